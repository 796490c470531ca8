"""Assigns partitions to members: evenly and with as few moves as possible, or in ranges."""

import heapq
from collections.abc import Mapping, Sequence

from distlog.records.partitions import TopicPartition


def assign(
    partition_counts: Mapping[str, int],
    subscriptions: Mapping[str, Sequence[str]],
    owners: Mapping[TopicPartition, str],
) -> dict[TopicPartition, str]:
    """Return a member for each partition of the topics that have subscribers.

    The same arguments always give the same result.

    Args:
        partition_counts: The number of partitions of each topic.
        subscriptions: The topics of each member.
        owners: The present owner of each partition.
    """
    by_topic: dict[str, list[str]] = {}
    for member, topics in sorted(subscriptions.items()):
        for topic in topics:
            by_topic.setdefault(topic, []).append(member)
    assigned: dict[TopicPartition, str] = {}
    # The number of partitions that each member has.
    loads = dict.fromkeys(subscriptions, 0)
    # (topic, member) -> the member's partitions of that topic.
    held: dict[tuple[str, str], list[TopicPartition]] = {}

    def give(partition: TopicPartition, member: str) -> None:
        assigned[partition] = member
        loads[member] += 1
        held.setdefault((partition.topic, member), []).append(partition)

    unowned: dict[str, list[TopicPartition]] = {}
    for topic, members in sorted(by_topic.items()):
        eligible = set(members)
        for number in range(partition_counts.get(topic, 0)):
            partition = TopicPartition(topic, number)
            owner = owners.get(partition)
            if owner in eligible:
                give(partition, owner)
            else:
                unowned.setdefault(topic, []).append(partition)
    for topic, partitions in unowned.items():
        lightest = [(loads[member], member) for member in by_topic[topic]]
        heapq.heapify(lightest)
        for partition in partitions:
            load, member = lightest[0]
            give(partition, member)
            heapq.heapreplace(lightest, (load + 1, member))
    # Each round visits every topic: starting again after each move would take minutes with
    # thousands of topics.  Every move makes the load more even, so the loop ends.
    # If all members have the same topics, the second round moves nothing.
    order = sorted(by_topic)
    has_moved = True
    while has_moved:
        has_moved = False
        for topic in order:
            if _balance(topic, by_topic[topic], loads, held, assigned):
                has_moved = True
    return assigned


def assign_ranges(
    partition_counts: Mapping[str, int], subscriptions: Mapping[str, Sequence[str]]
) -> dict[TopicPartition, str]:
    """Divide each topic into one range for each subscriber, in the order of `subscriptions`.

    If topics have the same subscribers and partition count, a member gets the same partition
    numbers in all of them, and can join the topics by key.
    """
    by_topic: dict[str, list[str]] = {}
    for member, topics in subscriptions.items():
        for topic in topics:
            by_topic.setdefault(topic, []).append(member)
    assigned: dict[TopicPartition, str] = {}
    for topic, members in sorted(by_topic.items()):
        share, rest = divmod(partition_counts.get(topic, 0), len(members))
        for index, member in enumerate(members):
            first = index * share + min(index, rest)
            count = share + 1 if index < rest else share
            for number in range(first, first + count):
                assigned[TopicPartition(topic, number)] = member
    return assigned


def _balance(
    topic: str,
    members: Sequence[str],
    loads: dict[str, int],
    held: dict[tuple[str, str], list[TopicPartition]],
    assigned: dict[TopicPartition, str],
) -> bool:
    """Move partitions of one topic to members whose load is at least two below the owner's.

    Returns whether any partition has moved.
    """
    has_moved = False
    # Both heaps may hold outdated loads, which are corrected when they reach the top.
    lightest = [(loads[member], member) for member in members]
    heaviest = [(-loads[member], member) for member in members if held.get((topic, member))]
    heapq.heapify(lightest)
    heapq.heapify(heaviest)
    while heaviest:
        negated_load, giver = heaviest[0]
        load = -negated_load
        if load != loads[giver] or not held[topic, giver]:
            heapq.heappop(heaviest)
            if held[topic, giver]:
                heapq.heappush(heaviest, (-loads[giver], giver))
            continue
        least, taker = lightest[0]
        if least != loads[taker]:
            heapq.heapreplace(lightest, (loads[taker], taker))
            continue
        if load - least < 2:
            break
        partition = held[topic, giver].pop()
        held.setdefault((topic, taker), []).append(partition)
        assigned[partition] = taker
        loads[giver] -= 1
        loads[taker] += 1
        heapq.heapreplace(lightest, (loads[taker], taker))
        heapq.heapreplace(heaviest, (-loads[giver], giver))
        has_moved = True
    return has_moved
