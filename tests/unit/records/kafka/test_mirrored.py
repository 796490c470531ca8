"""The check of mirrored batches allows gaps and LogAppendTime, and nothing else beyond that."""

import pytest

from distlog.records.block import PREFIX_SIZE
from distlog.records.kafka import BatchRefused, check_batch
from distlog.records.kafka.columns import COLUMNS_COUNT_MAX
from distlog.records.kafka.control import control_batch
from distlog.records.kafka.encoding import encode_batch, encode_record
from distlog.records.kafka.header import LOG_APPEND_TIME, OFFSET_COUNT_MAX, TRANSACTIONAL
from distlog.records.kafka.mirrored import mirrored_block
from tests.support.kafka_batches import kafka_batch

SIZE_MAX = 1 << 20
# The check reads this many records at once.
STEP = range(0, 2 * COLUMNS_COUNT_MAX, 2)


def batch_at(deltas, offset_count, attributes=0, greatest_delta_ms=0):
    records = b"".join(encode_record(delta, b"v") for delta in deltas)
    return encode_batch(records, len(deltas), 0, 0, 5, attributes, greatest_delta_ms, offset_count)


ACCEPTED = {
    "gaps": batch_at([3, 9], 10),
    "gaps in two steps": batch_at([*STEP, 50_000], 50_001),
    "widest batch": batch_at([OFFSET_COUNT_MAX - 1], OFFSET_COUNT_MAX),
    "widest gap": control_batch(OFFSET_COUNT_MAX),
    "append time": batch_at([0], 1, LOG_APPEND_TIME, greatest_delta_ms=100),
}
REFUSED = {
    "no bytes": b"",
    "no records": batch_at([], 5),
    "gap at the end": batch_at([0, 1], 3),
    "gap after many": batch_at(range(100), 101),
    "beyond the end": batch_at([0, 5], 5),
    "repeated offset": batch_at([4, 4], 5),
    "repeated in the next step": batch_at([*STEP, STEP[-1], 50_000], 50_001),
    "too wide": batch_at([OFFSET_COUNT_MAX], OFFSET_COUNT_MAX + 1),
    "marker with a payload": control_batch(1, b"aborted ranges"),
    "producer": kafka_batch([b"v"], producer=(1, 0, 0)),
    "transactional": batch_at([0], 1, TRANSACTIONAL),
    "append time out of range": batch_at([0], 1, LOG_APPEND_TIME, greatest_delta_ms=1 << 62),
}


@pytest.mark.parametrize("name", ACCEPTED)
def test_only_a_mirror_takes_the_batch(name):
    assert mirrored_block(ACCEPTED[name], SIZE_MAX).frames[PREFIX_SIZE:] == ACCEPTED[name]
    with pytest.raises(BatchRefused):
        check_batch(ACCEPTED[name], size_max=SIZE_MAX)


@pytest.mark.parametrize("name", REFUSED)
def test_batch_is_refused(name):
    with pytest.raises(BatchRefused):
        mirrored_block(REFUSED[name], SIZE_MAX)


def test_greatest_time_is_corrected():
    block = mirrored_block(batch_at([3], 4, greatest_delta_ms=-6), SIZE_MAX)
    assert block.kafka_timestamp_ms() == 5
