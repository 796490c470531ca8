"""Finds the keys in stored batches, and in blocks that are not stored yet."""

from array import array
from collections.abc import Iterator
from typing import NamedTuple

from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    ATTRIBUTE_STRUCTURED,
    Block,
    BlockKeys,
    crc32c_of_bytes,
)
from distlog.records.kafka.fetching import native_keyed_records
from distlog.records.kafka.reading import KeyedRecords, StoredRecords, kafka_batches, keyed_records
from distlog.records.partitions import partitions_of_keys

# The hash of the key index.  It has 32 bits, and is independent of the hash for partitions.
key_hash = crc32c_of_bytes


class _Unstored(NamedTuple):
    """A block in the form of a stored batch."""

    record_count: int
    attributes: int
    frames: bytes | memoryview
    base_offset: int = 0
    timestamp_ms: int = 0


def keyed_parts(stored: StoredRecords) -> Iterator[KeyedRecords]:
    """Yield the records of a batch that can have keys.  Raises BatchRefused and FramesMalformed."""
    if stored.attributes & ATTRIBUTE_KAFKA:
        for first, _, start, stop in kafka_batches(stored):
            yield keyed_records(bytes(stored.frames[start:stop]), first)
    elif stored.attributes & ATTRIBUTE_STRUCTURED:
        yield native_keyed_records(stored)


def keys_of_block(block: Block, partition_count: int) -> BlockKeys:
    """Return the keys of a checked block, for a topic with this many partitions.

    The block remembers the result.  So a worker can call this function ahead of the event loop.
    """
    if block.keys is None or block.keys.partition_count != partition_count:
        keys: set[bytes | None] = set()
        has_values = False
        for part in keyed_parts(_Unstored(block.record_count, block.attributes, block.frames)):
            keys.update(part.keys())
            has_values = has_values or not all(part.are_null)
        distinct = [key for key in keys if key is not None]
        hashes = array("I", map(key_hash, distinct))
        partitions = _partitions(distinct, partition_count)
        block.keys = BlockKeys(hashes, partition_count, partitions, has_values)
    return block.keys


def _partitions(keys: list[bytes], partition_count: int) -> frozenset[int]:
    if partition_count == 1:
        return frozenset([0] if keys else [])
    return frozenset(partitions_of_keys(keys, partition_count))
