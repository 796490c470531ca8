"""The name of a partition, and the partition of a key.

The name is a typed value inside a node, and a text in checkpoints and in the offline tools' output.
As text, partition 0 of the topic `orders` is `orders`, and partition 3 is `orders:3`.
Topic names contain no colon, so the text is unambiguous.
"""

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

SEPARATOR = ":"
# In a condition: the offset of a key without a record.
ABSENT = -1
# Constants of MurmurHash2 in 32 bits; the seed is that of Kafka.
SEED = 0x9747B28C
MULTIPLIER = 0x5BD1E995
MASK = 0xFFFF_FFFF
# The number of keys whose partition is cached.  Computing a partition takes over a microsecond.
KEPT_COUNT_MAX = 1 << 14
# The cache keeps its keys alive, so it takes no longer ones.
KEPT_SIZE_MAX = 1 << 10
# Hashing keys of one size together pays from this many on.  Longer keys gain more from the cache.
TOGETHER_COUNT_MIN = 8
TOGETHER_SIZE_MAX = 256


class TopicPartition(NamedTuple):
    """A topic and the number of one of its partitions.

    Attributes:
        topic: The name of the topic.
        partition: The number of the partition.
    """

    topic: str
    partition: int


def log_name(topic: str, partition: int) -> str:
    """Return the name of a partition as text."""
    assert partition >= 0, "partitions are numbered from 0"
    return f"{topic}{SEPARATOR}{partition}" if partition else topic


def split_log_name(name: str) -> TopicPartition:
    """Parse a text from `log_name`.  Raises ValueError if the partition is not a number."""
    topic, _, partition = name.partition(SEPARATOR)
    return TopicPartition(topic, int(partition or 0))


def partition_of_key(key: bytes, partition_count: int) -> int:
    """Return the partition of records with a key."""
    if len(key) <= KEPT_SIZE_MAX:
        return _cached_partition(key, partition_count)
    return _hashed_partition(key, partition_count)


def _hashed_partition(key: bytes, partition_count: int) -> int:
    # Java makes the hash positive by dropping its sign bit.
    return (murmur2(key) & 0x7FFF_FFFF) % partition_count


_cached_partition = lru_cache(maxsize=KEPT_COUNT_MAX)(_hashed_partition)


def partitions_of_keys(keys: Sequence[bytes], partition_count: int) -> list[int]:
    """Return `partition_of_key` for each key, up to ten times as fast."""
    if len(keys) >= TOGETHER_COUNT_MIN:
        size, *other_sizes = set(map(len, keys))
        if other_sizes:
            return _partitions_by_size(keys, partition_count)
        if size <= TOGETHER_SIZE_MAX:
            return [number % partition_count for number in _positive_hashes(keys, size)]
    return [partition_of_key(key, partition_count) for key in keys]


def _partitions_by_size(keys: Sequence[bytes], partition_count: int) -> list[int]:
    by_key: dict[bytes, int] = {}
    for _, group in groupby(sorted(set(keys), key=len), len):
        alike = list(group)
        by_key.update(zip(alike, partitions_of_keys(alike, partition_count), strict=True))
    return [by_key[key] for key in keys]


def _positive_hashes(keys: Sequence[bytes], size: int) -> tuple[int, ...]:
    """Return `murmur2` without its sign bit, for keys of one size.

    One long integer has a lane of 64 bits for each key, which holds any product of two 32-bit
    blocks.  So each step of `murmur2` serves all keys at once.  NumPy would be faster, but it takes
    160 ms to import, and releases the GIL at each step.
    """
    padding = bytes(-size % 8)
    block_pairs = memoryview(padding.join(keys) + padding).cast("Q")
    pair_count = len(block_pairs) // len(keys)
    ones = int.from_bytes((1).to_bytes(8, "little") * len(keys), "little")
    mask = MASK * ones
    numbers = (SEED ^ size) * ones
    pairs = 0
    for start in range(0, size, 4):
        if start % 8 == 0:
            pairs = int.from_bytes(block_pairs[start // 8 :: pair_count].tobytes(), "little")
            blocks = pairs & mask
        else:
            blocks = pairs >> 32 & mask
        if start + 4 > size:
            numbers = (numbers ^ blocks) * MULTIPLIER & mask
        else:
            mixed = blocks * MULTIPLIER & mask
            mixed = (mixed ^ mixed >> 24) & mask
            numbers = (numbers * MULTIPLIER ^ mixed * MULTIPLIER) & mask
    numbers = ((numbers ^ numbers >> 13) & mask) * MULTIPLIER & mask
    numbers = (numbers ^ numbers >> 15) & (MASK >> 1) * ones
    return struct.unpack(f"<{len(keys)}Q", numbers.to_bytes(8 * len(keys), "little"))


def murmur2(data: bytes) -> int:
    """Return the MurmurHash2 of `data` as in Kafka's Java client, from 0 to 2^32 - 1."""
    size = len(data)
    number = SEED ^ size
    whole = size & ~3
    for block in struct.unpack_from(f"<{size >> 2}I", data):
        mixed = block * MULTIPLIER & MASK
        number = (number * MULTIPLIER ^ (mixed ^ mixed >> 24) * MULTIPLIER) & MASK
    if whole < size:
        number = (number ^ int.from_bytes(data[whole:], "little")) * MULTIPLIER & MASK
    number = (number ^ number >> 13) * MULTIPLIER & MASK
    return number ^ number >> 15
