"""Builds Kafka batches from the records of distlog's own clients.

Only Kafka batches can be compressed, and hold null values and a time for each record.
So distlog's clients use Kafka's format for these features, and one reader serves both.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from typing import Literal

import cramjam

from distlog.base.lazy_numpy import is_numpy_loaded, np
from distlog.records.block import ATTRIBUTE_KAFKA, ATTRIBUTE_STRUCTURED, PREFIX_SIZE, Block, crc32c
from distlog.records.kafka.encoding import (
    encode_all_placed,
    encode_batch,
    encode_fields,
    encode_placed,
)
from distlog.records.kafka.fetching import converted_singly, converted_together, worth_converting
from distlog.records.kafka.header import (
    ATTRIBUTES_POSITION,
    CRC_POSITION,
    FIRST_TIMESTAMP,
    FIRST_TIMESTAMP_POSITION,
    GREATEST_TIMESTAMP,
    HEADER,
    HEADER_SIZE,
)
from distlog.records.kafka.unpacking import (
    CODEC_NAMES,
    GZIP,
    GZIP_WINDOW,
    LZ4_MAGIC,
    SNAPPY,
    U32_LITTLE,
    ZSTD,
)

# The timestamp of records that have no time yet.  The leader fills in its own time.
NO_TIME = -1
TIMESTAMPS = struct.Struct(">qq")
TIMESTAMP = struct.Struct(">q")
# The end of the year 9999.  Differences of times up to it fit the timestamp delta of a record.
TIME_MAX_MS = 253_402_300_799_999
# With fewer records than this, a block is encoded faster without NumPy.
NUMPY_COUNT_MIN = 256
# The codecs that distlog's own producers offer.
PACKERS = ("zstd", "gzip", "snappy")
# An LZ4 frame as Java writes it: independent blocks of 64 KiB without checksums.
# The library's own frames have linked blocks, which Java cannot read.
LZ4_HEADER = LZ4_MAGIC + b"\x60\x40\x82"
LZ4_BLOCK_SIZE = 64 << 10
# This bit in the size of a block says that the block is not compressed.
LZ4_STORED = 1 << 31


def pack(
    codec: int, data: bytes, *, is_strong: bool = False, zstd_level: int | None = None
) -> bytes:
    """Compress records.

    Args:
        is_strong: Whether to compress as well as any producer can, however long that takes.
        zstd_level: Otherwise the level for zstd; None for the library's default.
    """
    if codec == GZIP:
        packer = zlib.compressobj(9 if is_strong else -1, wbits=GZIP_WINDOW)
        return packer.compress(data) + packer.flush()
    if codec == SNAPPY:
        return bytes(cramjam.snappy.compress_raw(data))
    if codec == ZSTD:
        # Level 21 is the lowest whose window covers the largest batch.
        return bytes(cramjam.zstd.compress(data, 21 if is_strong else zstd_level))
    mode: Literal["high_compression"] | None = "high_compression" if is_strong else None
    parts = [LZ4_HEADER]
    for start in range(0, len(data), LZ4_BLOCK_SIZE):
        plain = data[start : start + LZ4_BLOCK_SIZE]
        block = bytes(cramjam.lz4.compress_block(plain, mode=mode, store_size=False))
        if len(block) < len(plain):
            parts += U32_LITTLE.pack(len(block)), block
        else:
            parts += U32_LITTLE.pack(len(plain) | LZ4_STORED), plain
    return b"".join([*parts, U32_LITTLE.pack(0)])


def loose_record(
    value: bytes | None,
    key: bytes | None,
    headers: Sequence[tuple[str, bytes | None]],
    timestamp_ms: int,
) -> bytes:
    """Return a record for `kafka_block`: its time, then its fields.

    In a batch, the record takes at most PREFIX_SIZE bytes more.
    """
    return TIMESTAMP.pack(timestamp_ms) + encode_fields(value, key, headers)


def kafka_block(records: Sequence[bytes]) -> Block:
    """Return results of `loose_record` as an uncompressed Kafka batch.

    Either all records have a time, or all have NO_TIME.
    """
    times = [TIMESTAMP.unpack_from(record)[0] for record in records]
    first = min(times)
    greatest = max(times)
    assert first > NO_TIME or greatest == NO_TIME, "the leader sets all times of a batch, or none"
    fields = [record[TIMESTAMP.size :] for record in records]
    # The speed-up is not worth the import of NumPy.
    if len(records) >= NUMPY_COUNT_MIN and is_numpy_loaded():
        data = encode_all_placed(np.arange(len(records)), fields, np.array(times) - first)
    else:
        deltas_ms = [time - first for time in times]
        data = b"".join(map(encode_placed, range(len(records)), fields, deltas_ms, strict=False))
    return Block.from_kafka(encode_batch(data, len(records), 0, 0, first, 0, greatest - first))


def packed(block: Block, codec: str) -> Block:
    """Return the records of an uncompressed block as a compressed Kafka batch.

    Returns the block itself if the batch would not be smaller.
    """
    first = NO_TIME
    greatest = NO_TIME
    if block.attributes & ATTRIBUTE_KAFKA:
        header = HEADER.unpack_from(block.frames, PREFIX_SIZE)
        first = header[FIRST_TIMESTAMP]
        greatest = header[GREATEST_TIMESTAMP]
        records = bytes(block.frames[PREFIX_SIZE + HEADER_SIZE :])
    elif not block.attributes & ATTRIBUTE_STRUCTURED and (
        values := converted_together(worth_converting([block]))
    ):
        # Keys and headers would take NumPy many more calls, and after each the client's thread
        # would wait for the GIL.
        records = values[0]
    else:
        records = converted_singly(block.frames, block.record_count, block.attributes)
    attributes = CODEC_NAMES.index(codec)
    data = pack(attributes, records)
    if PREFIX_SIZE + HEADER_SIZE + len(data) >= block.size:
        return block
    return Block.from_kafka(
        encode_batch(data, block.record_count, 0, 0, first, attributes, greatest - first)
    )


def stamped(batch: bytes | memoryview, timestamp_ms: int) -> bytes:
    """Return a copy of a batch that has no times, with this time for all its records."""
    changed = bytearray(batch)
    TIMESTAMPS.pack_into(changed, FIRST_TIMESTAMP_POSITION, timestamp_ms, timestamp_ms)
    struct.pack_into(">I", changed, CRC_POSITION, crc32c(changed[ATTRIBUTES_POSITION:]))
    return bytes(changed)
