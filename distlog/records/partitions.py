"""The name of a partition: a typed value inside a node, and a text in checkpoints and in the offline tools' output.

As text, partition 0 of the topic `orders` is `orders`, and partition 3 is `orders:3`.  Topic names contain no colon, so the text is
unambiguous.
"""

from __future__ import annotations

from typing import NamedTuple

SEPARATOR = ":"


class TopicPartition(NamedTuple):
    """A topic and the number of one of its partitions."""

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
