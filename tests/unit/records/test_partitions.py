"""Names of logs."""

from __future__ import annotations

import pytest

from distlog.records.partitions import log_name, split_log_name


@pytest.mark.parametrize(
    ("topic", "partition", "name"),
    [
        ("orders", 0, "orders"),
        ("orders", 3, "orders:3"),
        ("a.b-c_d", 9_999, "a.b-c_d:9999"),
        # The default topic, as a request may name it.
        ("", 0, ""),
        ("", 7, ":7"),
    ],
)
def test_a_name_tells_topic_and_partition(topic: str, partition: int, name: str) -> None:
    assert log_name(topic, partition) == name
    assert split_log_name(name) == (topic, partition)
