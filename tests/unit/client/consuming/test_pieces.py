"""Records that are decoded together equal those that were written, however a run is cut."""

from dataclasses import replace
from random import Random

import numpy  # noqa: F401 (A client uses NumPy only once it is loaded.)
import pytest

from distlog import NULL
from distlog.client import batches
from distlog.client.batches import batch_of, columns_from
from distlog.errors import AnswerInvalid
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block, crc32c
from distlog.records.kafka.header import LOG_APPEND_TIME
from distlog.server.grpc.log.rendering import serialized_run
from tests.support.gaps import sparse_batch
from tests.support.mixed_blocks import block_of, drawn_records, message_of
from tests.support.record_batches import ENCODERS, InputRecord, encoded
from tests.support.runs import alike_blocks, stored_batches

USUAL = InputRecord(-1, b"k", b"v", [("n", b"1")])


def run_of(blocks, start=0, end=None):
    return batch_of(serialized_run(stored_batches(blocks), 3), "n1", start, end, 3)


def decoded(run, found=None):
    found = [] if found is None else found
    offset = run.wanted.start
    while offset < run.wanted.stop:
        records, offset = run.decode_from(offset)
        found += records
    return found


@pytest.mark.seeds(100, sample=10)
def test_drawn_records_come_back(seed, monkeypatch):
    source = Random(seed)
    monkeypatch.setattr(batches, "PART_COUNT", source.choice((150, 2000)))
    blocks = []
    expected = []
    is_kafka = source.random() < 0.5
    for number in range(6):
        is_kafka ^= source.random() < 0.2
        records = drawn_records(source, source.choice((1, 2, 40, 130, 300)))
        times_ms = [source.randrange(1 << 40) if is_kafka else 1000 + number for _ in records]
        records = [
            InputRecord(ms, each.key, each.value, each.headers)
            for ms, each in zip(times_ms, records, strict=True)
        ]
        if is_kafka:
            batch = encoded(ENCODERS["aiokafka"], records, source.randrange(2))
            blocks.append(Block.from_kafka(batch))
        else:
            blocks.append(block_of(records))
        for ms, each in zip(times_ms, records, strict=True):
            expected.append((len(expected), each.value, each.key, tuple(each.headers), ms))
    start = source.randrange(len(expected) // 3 + 1)
    end = len(expected) - source.randrange(len(expected) // 3 + 1)
    found = decoded(run_of(blocks, start, end))
    assert found == expected[start:end]
    assert {record.partition for record in found} == {3}
    assert {type(record.value) for record in found} == {bytes}


@pytest.mark.parametrize("size", [1, 127, 128, 16_384])
def test_fields_of_one_size_keep_their_zeros(size):
    record = InputRecord(-1, bytes(size), bytes(size), [("\0", bytes(size))] * 2)
    run = run_of([block_of([record] * 100)] * 2)
    assert columns_from(run, 0)
    assert {each[1:4] for each in decoded(run)} == {
        (record.value, record.key, tuple(record.headers))
    }


def test_gaps_nulls_and_append_times_of_several_batches():
    blocks = alike_blocks(Random(1), ["nulls", "packed", "xx", "--", "-r-r-"], 30)
    records = dict.fromkeys(range(1, 20, 3), (b"k", None))
    blocks += [Block.from_kafka(sparse_batch(records, 20, LOG_APPEND_TIME))]
    for start in range(0, 60, 7):
        run = run_of(blocks, start)
        assert columns_from(run, start)
        found = decoded(run)
        assert found == [record for batch in run.split() for record in batch.records()]
        assert found[-1].value is NULL
        assert any(content is NULL for each in found for _, content in each.headers)


def test_times_near_the_limit_do_not_wrap():
    times_ms = [(1 << 63) - 2, (1 << 63) - 1] * 5
    batch = encoded(ENCODERS["aiokafka"], [InputRecord(ms, None, b"") for ms in times_ms], 0)
    found = decoded(run_of([Block.from_kafka(batch)] * 12))
    assert [record.timestamp_ms for record in found] == times_ms * 12


@pytest.mark.parametrize("data", [b"\xff no message", b"\x1a\x01v\x0a\x01k", b"\x12\x00" * 500])
def test_unusual_message_is_left_to_protobuf(data):
    odd = Block.from_records([data], ATTRIBUTE_STRUCTURED)
    run = run_of([block_of([USUAL] * 70), odd, block_of([USUAL] * 70)])
    assert columns_from(run, 0) is None
    assert decoded(run) == [record for batch in run.split() for record in batch.records()]


@pytest.mark.parametrize("is_kafka", [False, True])
def test_record_cannot_reach_into_the_next_batch(is_kafka):
    """Joined, the two malformed batches have the bytes of two good ones."""
    good = Block.from_records([message_of(USUAL)] * 60, ATTRIBUTE_STRUCTURED)
    frames = good.frames[:-1], good.frames[-1:] + good.frames
    if is_kafka:
        batch = encoded(ENCODERS["aiokafka"], [USUAL] * 60, 0)
        good = Block.from_kafka(batch)
        batches = batch[:-1], batch[:61] + batch[-1:] + batch[61:]
        frames = [Block.from_kafka(each).frames for each in batches]
    bad = [replace(good, frames=each, data_crc32c=crc32c(each)) for each in frames]
    found = []
    with pytest.raises(AnswerInvalid):
        decoded(run_of([good, good, *bad]), found)
    assert len(found) == 120
