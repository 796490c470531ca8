"""Builds Kafka batches from the records of distlog's own clients.

Only Kafka batches can be compressed, and hold null values and a time for each record.  So there is one format for these, and one reader.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Sequence

import cramjam

from distlog.records.block import ATTRIBUTE_KAFKA, PREFIX_SIZE, Block, crc32c
from distlog.records.kafka.encoding import encode_batch, encode_fields, encode_placed
from distlog.records.kafka.fetching import encoded_records
from distlog.records.kafka.header import (
    ATTRIBUTES_POSITION,
    CRC_POSITION,
    FIRST_TIMESTAMP_POSITION,
    HEADER,
    HEADER_SIZE,
)
from distlog.records.kafka.unpacking import CODEC_NAMES, GZIP_WINDOW

# The records have no time.  The leader adds it.
NO_TIME = -1
TIMESTAMPS = struct.Struct(">qq")
TIMESTAMP = struct.Struct(">q")
# The end of the year 9999.  Differences of times up to it fit the timestamp delta of a record.
TIME_MAX_MS = 253_402_300_799_999


def _gzip(data: bytes) -> bytes:
    packer = zlib.compressobj(wbits=GZIP_WINDOW)
    return packer.compress(data) + packer.flush()


# There is no LZ4: the library makes blocks that depend on each other, and Java clients cannot read them.
PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "zstd": lambda data: bytes(cramjam.zstd.compress(data)),
    "gzip": _gzip,
    "snappy": lambda data: bytes(cramjam.snappy.compress_raw(data)),
}


def loose_record(
    value: bytes | None,
    key: bytes | None,
    headers: Sequence[tuple[str, bytes | None]],
    timestamp_ms: int,
) -> bytes:
    """Return a record for `kafka_block`: its time, then its fields.  In a batch it takes at most PREFIX_SIZE bytes more."""
    return TIMESTAMP.pack(timestamp_ms) + encode_fields(value, key, headers)


def kafka_block(records: Sequence[bytes]) -> Block:
    """Return results of `loose_record` as an uncompressed Kafka batch.  All of them have a time, or all have NO_TIME."""
    times = [TIMESTAMP.unpack_from(record)[0] for record in records]
    first, greatest = min(times), max(times)
    assert first > NO_TIME or greatest == NO_TIME, "the leader sets all times of a batch, or none"
    data = b"".join(
        encode_placed(index, record[TIMESTAMP.size :], time - first)
        for index, (record, time) in enumerate(zip(records, times, strict=True))
    )
    return Block.from_kafka(encode_batch(data, len(records), 0, 0, first, 0, greatest - first))


def packed(block: Block, codec: str) -> Block:
    """Return the records of an uncompressed block as a compressed Kafka batch; the block itself if that is not smaller."""
    first = greatest = NO_TIME
    if block.attributes & ATTRIBUTE_KAFKA:
        first, greatest = HEADER.unpack_from(block.frames, PREFIX_SIZE)[7:9]
        records = bytes(block.frames[PREFIX_SIZE + HEADER_SIZE :])
    else:
        records = encoded_records(block.frames, block.record_count, block.attributes)
    data = PACKERS[codec](records)
    if PREFIX_SIZE + HEADER_SIZE + len(data) >= block.size:
        return block
    attributes = CODEC_NAMES.index(codec)
    return Block.from_kafka(
        encode_batch(data, block.record_count, 0, 0, first, attributes, greatest - first)
    )


def stamped(batch: bytes | memoryview, timestamp_ms: int) -> bytes:
    """Return a batch without times with this time for all of its records."""
    changed = bytearray(batch)
    TIMESTAMPS.pack_into(changed, FIRST_TIMESTAMP_POSITION, timestamp_ms, timestamp_ms)
    struct.pack_into(">I", changed, CRC_POSITION, crc32c(changed[ATTRIBUTES_POSITION:]))
    return bytes(changed)
