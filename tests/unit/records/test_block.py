"""Blocks are stored exactly as framed, and inconsistent ones are refused."""

from itertools import product

import pytest

from distlog.errors import InvalidRequest
from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    ATTRIBUTES_KNOWN,
    HEADER,
    LOOP_COUNT_MAX,
    PREFIX,
    Block,
    FramesMalformed,
    crc32c,
    frame_positions,
    frames_match,
    kafka_offset_count,
    kafka_timestamp_ms,
    split_exactly,
)
from tests.support.kafka_batches import ZSTD, kafka_batch

THREE = kafka_batch([b"a", b"bb", b"ccc"], [5, 9, 7])
ONE = kafka_batch([b"one"], 11)


def test_kafka_batch_is_one_unchanged_frame() -> None:
    block = Block.from_kafka(memoryview(THREE))
    assert block.frames == PREFIX.pack(len(THREE)) + THREE
    assert (block.record_count, block.frame_count, block.attributes) == (3, 1, ATTRIBUTE_KAFKA)
    assert block.lengths.tolist() == [len(THREE)]
    assert block.data_crc32c == crc32c(block.frames)
    assert list(block.records()) == [THREE]


def test_compressed_batch_header_has_count_and_time() -> None:
    frames = Block.from_kafka(kafka_batch([b"x" * 100] * 50, range(50, 100), codec=ZSTD)).frames
    assert (kafka_offset_count(frames), kafka_timestamp_ms(frames)) == (50, 99)


def test_encoded_kafka_batch_has_one_length() -> None:
    block = Block.from_kafka(THREE)
    encoded = block.encode()
    assert HEADER.unpack_from(encoded)[:2] == (3, 2)
    assert len(encoded) == block.encoded_size == HEADER.size + 4 + 8 + len(THREE)
    decoded = Block.decode(encoded, known=ATTRIBUTES_KNOWN)
    assert (decoded.record_count, decoded.frame_count, decoded.attributes) == (3, 1, 2)
    assert decoded.frames == block.frames
    assert decoded.encode() == encoded


def test_joined_kafka_batches_keep_a_frame_each() -> None:
    joined = Block.join([Block.from_kafka(each) for each in (THREE, ONE, THREE)])
    assert (joined.record_count, joined.frame_count) == (7, 3)
    assert joined.offset_counts == (3, 1, 3)
    assert list(joined.records()) == [THREE, ONE, THREE]
    assert joined.data_crc32c == crc32c(joined.frames)


def test_joined_records_count_an_offset_each() -> None:
    joined = Block.join([Block.from_records([b"a", b""]), Block.from_records([b"b"])])
    assert (joined.record_count, joined.frame_count, joined.offset_counts) == (3, 3, ())


def test_client_cannot_send_unchecked_kafka_batch() -> None:
    with pytest.raises(InvalidRequest, match="unknown attributes 0x2"):
        Block.decode(Block.from_kafka(THREE).encode())


def encoded(frame: bytes, record_count: int, attributes: int = ATTRIBUTE_KAFKA) -> bytes:
    frames = PREFIX.pack(len(frame)) + frame
    header = HEADER.pack(record_count, attributes, 0, crc32c(frames), len(frames))
    return header + len(frame).to_bytes(4, "little") + frames


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(encoded(THREE, 2), id="another count"),
        pytest.param(encoded(THREE[:60], 3), id="shorter than a batch's header"),
        pytest.param(encoded(b"", 1), id="empty"),
        pytest.param(encoded(THREE, 3, 3), id="structured as well"),
        pytest.param(encoded(THREE[:23] + b"\xff" * 4 + THREE[27:], 1), id="no offsets"),
    ],
)
def test_kafka_block_with_wrong_count_is_refused(data: bytes) -> None:
    with pytest.raises(InvalidRequest, match="not a Kafka record batch of"):
        Block.decode(data, known=ATTRIBUTES_KNOWN)


@pytest.mark.parametrize("count", [1, 2, LOOP_COUNT_MAX, LOOP_COUNT_MAX + 1])
def test_frames_match_only_their_own_lengths(count: int) -> None:
    block = Block.from_records([b"x" * (number % 3) for number in range(count)])
    frames = bytes(block.frames)
    lengths = block.packed_lengths
    assert frames_match(frames, lengths)
    assert not frames_match(frames + b"\0", lengths)
    assert not any(frames_match(frames[:size], lengths) for size in range(len(frames)))
    for place in range(len(lengths)):
        assert not frames_match(frames, lengths[:place] + b"\xff" + lengths[place + 1 :])
    for position in frame_positions(block.lengths).tolist():
        assert not frames_match(frames[: position + 7] + b"\1" + frames[position + 8 :], lengths)


def test_frames_split_only_into_their_own_records() -> None:
    for sizes in product((0, 1, 2, 8, 16), repeat=3):
        records = [bytes(size) for size in sizes]
        frames = bytes(Block.from_records(records).frames)
        assert split_exactly(frames, 3) == records
        for data, count in (frames, 2), (frames, 4), (frames, 24), (frames[:-3], 3), (b"", 3):
            with pytest.raises(FramesMalformed):
                split_exactly(data, count)
