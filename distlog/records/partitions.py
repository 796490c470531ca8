"""The name of a partition, and the partition of a key.

The name is a typed value inside a node, and a text in checkpoints and in the offline tools' output.
As text, partition 0 of the topic `orders` is `orders`, and partition 3 is `orders:3`.
Topic names contain no colon, so the text is unambiguous.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import NamedTuple

SEPARATOR = ":"
# Constants of MurmurHash2 in 32 bits; the seed is that of Kafka.
SEED = 0x9747B28C
MULTIPLIER = 0x5BD1E995
MASK = 0xFFFF_FFFF
# The number of keys whose partition is cached.  Computing a partition takes over a microsecond.
KEPT_COUNT_MAX = 1 << 14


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


@lru_cache(maxsize=KEPT_COUNT_MAX)
def partition_of_key(key: bytes, partition_count: int) -> int:
    """Return the partition of records with a key."""
    # Java makes the hash positive by dropping its sign bit.
    return (murmur2(key) & 0x7FFF_FFFF) % partition_count


def murmur2(data: bytes) -> int:
    """Return the MurmurHash2 of `data` as in Kafka's Java client, from 0 to 2^32 - 1."""
    size = len(data)
    number = SEED ^ size
    whole = size & ~3
    for word in struct.unpack_from(f"<{size >> 2}I", data):
        mixed = word * MULTIPLIER & MASK
        number = (number * MULTIPLIER ^ (mixed ^ mixed >> 24) * MULTIPLIER) & MASK
    if whole < size:
        number = (number ^ int.from_bytes(data[whole:], "little")) * MULTIPLIER & MASK
    number = (number ^ number >> 13) * MULTIPLIER & MASK
    return number ^ number >> 15
