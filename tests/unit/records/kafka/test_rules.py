"""A refused batch names exactly the records that break a rule of its topic."""

from random import Random

import pytest

from distlog.records.kafka import BatchRefused, check_batch
from distlog.records.kafka.columns import COLUMNS_COUNT_MAX, COLUMNS_COUNT_MIN
from distlog.records.kafka.refusals import KeyMissing, RecordTooNew, RecordTooOld
from distlog.records.kafka.rules import RecordRules
from tests.support.kafka_batches import GZIP, NONE, kafka_batch

RULES = RecordRules(needs_key=True, earliest_ms=1000, latest_ms=2000)
# The key and the time of a record, with the rule that it breaks.
FAULTS = [
    (None, 1000, KeyMissing),
    (None, 2001, KeyMissing),
    (b"k", 999, RecordTooOld),
    (b"", 2001, RecordTooNew),
]


def refusal_of(batch, rules, bad_count_max=100):
    with pytest.raises(BatchRefused) as raised:
        check_batch(batch, size_max=1 << 30, rules=rules, bad_count_max=bad_count_max)
    return raised.value


@pytest.mark.parametrize("codec", [NONE, GZIP])
@pytest.mark.parametrize("count", [8, COLUMNS_COUNT_MIN + 8, COLUMNS_COUNT_MAX + 8])
def test_bad_records_are_named(count, codec):
    random = Random(count + codec)
    keys = [b"k"] * count
    times = random.choices([1000, 2000, -1], k=count)
    times[0] = 1000
    numbers = [*sorted(random.sample(range(count - 1), len(FAULTS) - 1)), count - 1]
    expected = []
    for number, (key, time_ms, kind) in zip(numbers, FAULTS, strict=True):
        keys[number] = key
        times[number] = time_ms
        expected.append((number, kind))
    batch = kafka_batch([b""] * count, times, keys=keys, codec=codec)
    refusal = refusal_of(batch, RULES)
    assert [(each.number, type(each.refusal)) for each in refusal.bad_records] == expected
    assert isinstance(refusal, RecordTooOld)
    refusal = refusal_of(batch, RULES, bad_count_max=2)
    assert [each.number for each in refusal.bad_records] == numbers[:2]
    assert isinstance(refusal, KeyMissing)
    refusal = refusal_of(batch, RecordRules(latest_ms=2000))
    assert [each.number for each in refusal.bad_records] == numbers[1::2]


def test_malformed_batch_blames_no_record():
    assert refusal_of(kafka_batch([b"a"])[:-1], RULES).bad_records == ()
