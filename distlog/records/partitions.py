"""Names of logs.  A topic has one log per partition.

Partition 0 of the topic `orders` is the log `orders`, and partition 3 is the log `orders:3`.  Topic names contain no colon, so a log name
is unambiguous.  Requests have separate fields for topic and partition: check both, then join them here.
"""

from __future__ import annotations

SEPARATOR = ":"


def log_name(topic: str, partition: int) -> str:
    """Return the name of the log of a partition.  `topic` may be "", the default topic."""
    assert partition >= 0, "partitions are numbered from 0"
    return f"{topic}{SEPARATOR}{partition}" if partition else topic


def split_log_name(name: str) -> tuple[str, int]:
    """Return the topic and the partition in a name from `log_name`."""
    topic, _, partition = name.partition(SEPARATOR)
    return topic, int(partition or 0)
