"""Records with a key go where Kafka's clients send them."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st
from kafka.partitioner.default import murmur2 as murmur2_of_kafka_python

from distlog.client.producing.partitioning import (
    SPREAD_COUNT_MAX,
    TOPIC_COUNT_MAX,
    KnownPartitions,
    Turns,
)
from distlog.records.partitions import murmur2, partition_of_key

# From Kafka's own tests, where the numbers are signed.
KNOWN = {
    b"21": -973932308,
    b"foobar": -790332482,
    b"a-little-bit-long-string": -985981536,
    b"a-little-bit-longer-string": -1486304829,
    b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8": -58897971,
    b"abc": 479470107,
}


def test_hash_matches_java_client() -> None:
    assert {key: murmur2(key) for key in KNOWN} == {
        key: number & 0xFFFF_FFFF for key, number in KNOWN.items()
    }


@given(st.binary(max_size=40), st.integers(1, 1000))
def test_partition_matches_other_client(key: bytes, partition_count: int) -> None:
    expected = (murmur2_of_kafka_python(key) & 0x7FFF_FFFF) % partition_count
    assert partition_of_key(key, partition_count) == expected


def test_evenly_spaced_ids_start_at_all_partitions() -> None:
    for step in 1, 2, 4, 8:
        firsts = {Turns().choose(run * step << 16, 8, 0) for run in range(1, 65)}
        assert firsts == set(range(8))


def test_turns_stay_within_allowed_partitions() -> None:
    turns = Turns()
    assert len({turns.choose(7, 5000, 0) for _ in range(5000)}) == SPREAD_COUNT_MAX


def test_wide_topic_batches_bursts_and_spreads_files() -> None:
    turns = Turns()
    counts = Counter[int]()
    for number in range(5000):
        counts[turns.choose(7, 100, len(counts))] += 1
        if number == 100:
            assert 16 <= len(counts) <= 25
    assert len(counts) == 100
    assert max(counts.values()) <= 64


def test_client_forgets_the_topics_that_it_no_longer_uses() -> None:
    known = KnownPartitions()
    known.learn("busy", 3)
    for number in range(TOPIC_COUNT_MAX):
        known.learn(f"single-{number}", 1)
        known.learn(f"day-{number}", 2)
        known.choose(f"day-{number}", None, 1, 0)
        known.choose("busy", None, 1, 0)
    assert [known.count(each) for each in ("busy", "day-0", "day-1")] == [3, 1, 2]
    assert len(known._counts) == len(known._turns) == TOPIC_COUNT_MAX
