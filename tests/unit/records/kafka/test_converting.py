"""Records that are converted together equal those that are converted one by one."""

from dataclasses import replace
from random import Random

import pytest

from distlog.records.block import ATTRIBUTE_STRUCTURED, PREFIX, Block, FramesMalformed
from distlog.records.kafka.fetching import (
    converted_singly,
    converted_together,
    kafka_frames,
    worth_converting,
)
from distlog.storage.stored_batch import StoredBatch
from tests.support.batch_readers import READERS, seen, stored
from tests.support.mixed_blocks import block_of, drawn_records, message_of
from tests.support.record_batches import InputRecord

USUAL = message_of(InputRecord(-1, b"k", b"value", [("n", b"1")]))
IRREGULAR = {
    "no message": b"\xff no message",
    "value before key": b"\x1a\x01v\x0a\x01k",
    "two keys": b"\x0a\x01a\x0a\x01b",
    "header after value": b"\x1a\x01v\x12\x00",
    "unknown field": b"\x1a\x01v\x20\x01",
    "null header": b"\x12\x05\x0a\x01n\x18\x01",
    "only a tag": b"\x0a",
    "key beyond the record": b"\x0a\x7fk",
    "value beyond the block": b"\x1a\xff\xff\xff\x7f",
    "endless size": b"\x1a" + b"\x80" * 12,
    "name beyond the header": b"\x12\x02\x0a\x03\x1a\x01v",
    "name is no text": b"\x12\x03\x0a\x01\xff",
    "surrogate in a name": b"\x12\x05\x0a\x03\xed\xa0\x80",
    "character in two names": b"\x12\x03\x0a\x01\xc3\x12\x03\x0a\x01\xa9",
    "header beyond the block": b"\x12\xff\xff\xff\x7f",
    "long size of a header": b"\x12\x80\x80\x80\x80\x80\x00",
}


def together(batches):
    return converted_together(worth_converting(batches))


def singly(batch: StoredBatch) -> bytes:
    return converted_singly(batch.frames, batch.record_count, batch.attributes)


@pytest.mark.seeds(100, sample=12)
def test_kafka_clients_read_the_same_records(seed: int) -> None:
    source = Random(seed)
    is_plain = source.random() < 0.3
    counts = [*source.choices((1, 1, 2, 64, 65), k=source.randrange(6)), 260]
    source.shuffle(counts)
    blocks = [drawn_records(source, count, is_plain=is_plain) for count in counts]
    batches = [stored(block_of(records, is_plain=is_plain)) for records in blocks]
    converted = together(batches)
    assert converted == dict(enumerate(map(singly, batches)))
    for index, records in enumerate(blocks):
        fetched = b"".join(kafka_frames(batches[index], 100, 1, converted=converted[index]))
        expected = [
            (offset, record.value, record.key, tuple(record.headers), 9_000)
            for offset, record in enumerate(records, 100)
        ]
        for name, reader in READERS.items():
            assert seen(reader, fetched) == expected, name


@pytest.mark.parametrize("is_plain", [False, True])
def test_large_fields_and_counts(is_plain: bool) -> None:
    data = Random(1).randbytes(1 << 21)
    records = [InputRecord(-1, None, b"")] * 8200
    records += [InputRecord(-1, data[:size], data[-size:]) for size in (1 << 20, 1 << 21)]
    records += [InputRecord(-1, None, b"", [("n", b"%d" % at) for at in range(5000)])]
    batch = stored(block_of(records, is_plain=is_plain))
    assert together([batch]) == {0: singly(batch)}


def test_few_records_are_left_out() -> None:
    plain = stored(Block.from_records([b"v"] * 10))
    keyed = stored(Block.from_records([USUAL] * 100, ATTRIBUTE_STRUCTURED))
    assert not together([plain, keyed])
    assert list(together([keyed, plain, keyed])) == [0, 2]


@pytest.mark.parametrize("problem", IRREGULAR)
def test_irregular_messages_are_left_to_protobuf(problem: str) -> None:
    for place in (0, 100, 200):
        messages = [USUAL] * 200
        messages.insert(place, IRREGULAR[problem])
        assert not together([Block.from_records(messages, ATTRIBUTE_STRUCTURED)])


@pytest.mark.parametrize("attributes", [0, ATTRIBUTE_STRUCTURED])
@pytest.mark.parametrize("last", [USUAL, b""], ids=["one size", "two sizes"])
def test_malformed_frames_are_refused(attributes: int, last: bytes) -> None:
    good = stored(Block.from_records([*[USUAL] * 299, last], attributes))
    frames = good.frames
    for malformed in (
        [replace(good, record_count=299)],
        [replace(good, record_count=301)],
        [replace(good, record_count=(1 << 32) - 1)],
        [replace(good, frames=b"")],
        [replace(good, frames=frames[:-1])],
        [replace(good, frames=frames + b"\0")],
        [replace(good, frames=PREFIX.pack(len(USUAL) + (1 << 32)) + frames[8:])],
        # The errors of two batches cancel out.
        [replace(good, record_count=299), replace(good, record_count=301)],
        [replace(good, frames=frames[:-1]), replace(good, frames=frames[-1:] + frames)],
    ):
        assert not together(malformed)
        with pytest.raises(FramesMalformed):
            kafka_frames(malformed[0], 100, 1)
