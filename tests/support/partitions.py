"""Short ways to name a partition in a test."""

from distlog.records.partitions import TopicPartition, split_log_name
from distlog.state.machine import DEFAULT_TOPIC

DEFAULT = TopicPartition(DEFAULT_TOPIC, 0)


def partition_named(text: str) -> TopicPartition:
    """Return partition 3 for "orders:3", partition 0 for "orders", and `DEFAULT` for ""."""
    return split_log_name(text or DEFAULT_TOPIC)
