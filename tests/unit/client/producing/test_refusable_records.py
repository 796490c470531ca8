"""A record that may stop the producer leaves no earlier record of another partition behind."""

from itertools import count

from distlog.client.producing.window import Window
from distlog.client.records import NULLABLE, STRUCTURED, TIMED, structured

LARGE = bytes(70_000)


class Records:
    def __init__(self):
        self.window = Window(now=lambda: 0.0)
        self.serials = count(1)

    def add(self, partition, value=b"v", key=b"k", form=STRUCTURED):
        record = structured(value, key, [("a", b"b")])
        self.window.add(record, form, None, partition, next(self.serials), key is not None)


def test_large_record_sends_all_behind_a_record_without_a_key():
    records = Records()
    records.add(0)
    records.add(1, key=None)
    records.add(1, LARGE)
    assert records.window.open_count == 0


def test_large_record_sends_all_behind_a_tombstone():
    records = Records()
    records.add(0, form=NULLABLE)
    records.add(1, LARGE)
    assert records.window.open_count == 0


def test_record_without_a_key_joins_none_from_before_a_large_record():
    records = Records()
    records.add(0)
    records.add(1, LARGE)
    assert records.window.open_count == 1
    records.add(0, key=None)
    assert [block.record_count for block in records.window.take_all()] == [1, 1, 1]


def test_first_value_may_follow_a_large_record():
    records = Records()
    records.add(0)
    records.add(1, LARGE)
    assert records.window.add_converted(b"v", None, 0, next(records.serials))
    assert [block.record_count for block in records.window.take_all()] == [1, 1, 1]


def test_value_is_not_mixed_with_records_from_before_a_time():
    records = Records()
    records.add(0, key=None)
    records.add(1, form=TIMED)
    records.window.add_converted(b"v", None, 0, next(records.serials))
    assert records.window.take_next().partition == 0


def test_acknowledgement_sends_no_record_without_a_key_alone():
    records = Records()
    records.add(0)
    records.add(1, form=TIMED)
    records.add(1)
    records.add(0, key=None)
    records.window.take_next()
    records.window.take_answered(0)
    assert records.window.open_count == 0


def test_time_sends_no_mixed_block_alone():
    records = Records()
    records.add(0)
    records.add(1)
    records.window.add_converted(b"v", None, 1, next(records.serials))
    records.add(2, form=TIMED)
    assert records.window.open_form(0) is None
