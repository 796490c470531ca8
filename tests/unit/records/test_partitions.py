"""Names of logs, and the partitions of keys."""

import sys
from random import Random

import pytest

from distlog.records.partitions import (
    KEPT_SIZE_MAX,
    TOGETHER_SIZE_MAX,
    log_name,
    partition_of_key,
    partitions_of_keys,
    split_log_name,
)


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


def test_cache_keeps_no_long_key_alive():
    key = Random(1).randbytes(KEPT_SIZE_MAX + 1)
    reference_count = sys.getrefcount(key)
    assert partitions_of_keys([key] * 9, 7) == [partition_of_key(key, 7)] * 9
    assert sys.getrefcount(key) == reference_count


def test_keys_hash_together_as_alone():
    random = Random(1)
    for size in (*range(41), TOGETHER_SIZE_MAX, TOGETHER_SIZE_MAX + 1):
        # The largest products must stay in their lanes.
        alike = [*(random.randbytes(size) for _ in range(20)), b"\xff" * size, bytes(size)]
        mixed = [key[: random.randrange(size + 1)] for key in alike * 9]
        for keys in alike, mixed:
            for count in 7, 1 << 31:
                expected = [partition_of_key(key, count) for key in keys]
                assert partitions_of_keys(keys, count) == expected
