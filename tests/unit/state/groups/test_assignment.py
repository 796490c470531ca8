"""Partition assignment is balanced and moves few partitions."""

from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.records.partitions import TopicPartition
from distlog.state.groups import assignment
from distlog.state.groups.assignment import assign
from distlog.state.groups.consumer_protocol import (
    decode_assignment,
    decode_assignments,
    decode_subscription,
    encode_assignment,
    encode_subscription,
)

TOPICS = ("blue", "green", "red")
MEMBERS = ("m1", "m2", "m3", "m4", "m5")
counts = st.fixed_dictionaries(dict.fromkeys(TOPICS, st.integers(0, 9)))
topics = st.lists(st.sampled_from(TOPICS), min_size=1, unique=True)
subscriptions = st.dictionaries(st.sampled_from(MEMBERS), topics, min_size=1)
owners = st.dictionaries(
    st.builds(TopicPartition, st.sampled_from(TOPICS), st.integers(0, 9)), st.sampled_from(MEMBERS)
)


def test_two_members_split_eight_partitions_evenly() -> None:
    first = assign({"jobs": 8}, {"a": ["jobs"]}, {})
    assert Counter(first.values()) == {"a": 8}
    both = assign({"jobs": 8}, {"a": ["jobs"], "b": ["jobs"]}, first)
    assert Counter(both.values()) == {"a": 4, "b": 4}
    assert sum(first[each] != both[each] for each in both) == 4


def test_many_topics_balance_in_few_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    balance = assignment._balance
    looks = list[str]()

    def counted(topic: str, *others: Any) -> bool:
        looks.append(topic)
        return balance(topic, *others)

    monkeypatch.setattr(assignment, "_balance", counted)
    topics = [f"topic-{number}" for number in range(100)]
    first = assign(dict.fromkeys(topics, 10), {"a": topics}, {})
    looks.clear()
    shared = assign(dict.fromkeys(topics, 10), dict.fromkeys("abcde", topics), first)
    assert Counter(shared.values()) == dict.fromkeys("abcde", 200)
    assert len(looks) <= 5 * len(topics)


@given(counts, subscriptions, owners)
def test_every_partition_has_one_subscriber(partition_counts, subscribed, owned) -> None:
    assigned = assign(partition_counts, subscribed, owned)
    read = {topic for each in subscribed.values() for topic in each}
    assert set(assigned) == {
        TopicPartition(topic, number) for topic in read for number in range(partition_counts[topic])
    }
    assert all(partition.topic in subscribed[member] for partition, member in assigned.items())
    assert assign(partition_counts, subscribed, owned) == assigned


@given(counts, st.sets(st.sampled_from(MEMBERS), min_size=1), topics, owners)
def test_equal_subscriptions_are_balanced(counted, members, subscribed, owned) -> None:
    assigned = assign(counted, dict.fromkeys(members, subscribed), owned)
    loads = Counter(dict.fromkeys(members, 0)) + Counter()
    loads.update(dict.fromkeys(members, 0))
    loads.update(assigned.values())
    assert max(loads.values()) - min(loads.values()) <= 1


@given(counts, subscriptions)
def test_nothing_moves_without_cause(partition_counts, subscribed) -> None:
    assigned = assign(partition_counts, subscribed, {})
    assert assign(partition_counts, subscribed, assigned) == assigned


@given(
    st.lists(st.text(max_size=5), max_size=4),
    st.sets(st.builds(TopicPartition, st.text(max_size=5), st.integers(0, 99))),
)
def test_member_data_round_trips(named, partitions) -> None:
    assert decode_subscription(encode_subscription(named)) == tuple(named)
    assert set(decode_assignment(encode_assignment(partitions))) == partitions


@given(st.binary(max_size=60))
def test_invalid_member_data_has_no_partitions(data: bytes) -> None:
    decode_subscription(data)
    decode_assignment(data)
    assert decode_subscription(data[:5]) == ()


def test_decoding_one_group_is_bounded() -> None:
    wide = encode_assignment(TopicPartition("jobs", number) for number in range(10_000))
    assert [len(each) for each in decode_assignments([wide] * 5)] == [10_000] * 3 + [0] * 2
