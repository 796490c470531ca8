"""A signal handler may raise wherever a member takes records: the group skips none of them."""

from itertools import count

import pytest

import distlog
from distlog import NewRecord
from distlog.client.groups.progress import CurrentBatch, HeldPartition
from tests.support.interruptions import Signal

BATCHES = [[b"a"], [b"b", b"c"], [b"d"], [b"e", b"f", b"g"]]
END = sum(map(len, BATCHES))


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with distlog.open(tmp_path_factory.mktemp("signals"), durability="os") as client:
        with client.producer() as producer:
            for values in BATCHES:
                producer.produce_batch([NewRecord(value, b"key") for value in values]).result()
        yield client


def rest_by_record(program, _current):
    return [record.offset for record in iter(program.take_record, None)]


def rest_by_take(_program, current):
    offsets = []
    while current.taken < END:
        offsets += [record.offset for record in current.take_records(END)]
    return offsets


@pytest.mark.parametrize("rest", [rest_by_record, rest_by_take])
def test_no_record_is_lost_or_repeated(log, rest, monkeypatch):
    # The run is decoded in parts, so a signal can also come between two parts.
    monkeypatch.setattr("distlog.client.batches.PART_COUNT", 2)
    with log.consume(group=rest.__name__, auto_commit=False) as records:
        # The first batch comes alone, and the others as a run.
        next(records)
        next(records)
        program = records._program
        progress = records._session.progress
        run = progress.current
        assert run.batch.wanted == range(1, END)
        for number in count():
            held = HeldPartition(run.held.partition, run.held.reader, 1, 1)
            current = CurrentBatch(held, run.batch, 1)
            progress.current = current
            signal = Signal(number)
            offsets = []
            try:
                while (record := signal.call(program.take_record)) is not None:
                    offsets.append(record.offset)
            except TimeoutError:
                assert held.position <= current.taken == 1 + len(offsets), number
                offsets += rest(program, current)
            assert offsets == list(range(1, END)), number
            if signal.left_count >= 0:
                break
        assert number > END
