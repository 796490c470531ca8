"""Tells how long a consumer group has been stuck.

Neither lag nor an old commit alone shows that a group is stuck: a group that catches up has lag,
and a group with a quiet topic commits rarely.
A partition is stalled while a record waits in it and the group's offset there does not change.
"""

import contextlib
from collections.abc import Iterable
from typing import NamedTuple

from distlog.cluster.groups.group_progress import PartitionProgress
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import DistlogError
from distlog.records.partitions import TopicPartition

# Only this many partitions of a group are searched: those that have not advanced for longest.
PARTITION_COUNT_MAX = 64


class Behind(NamedTuple):
    """A partition in which a group has a lag."""

    advanced_ms: int
    name: TopicPartition
    # The next offset that the group can read.
    offset: int


def behind_in(
    log: ReplicatedLog, group: str, progress: Iterable[PartitionProgress]
) -> list[Behind]:
    """Return the partitions that may be stalled, the longest without an advance first.

    A group that has never committed in a partition may store its offsets elsewhere.  The groups of
    a mirror topic read at the source.
    """
    behind = []
    for each in progress:
        if each.lag and not log.reads.settings(each.topic).mirror_source:
            name = TopicPartition(each.topic, each.partition)
            advanced_ms = log.reads.advanced_ms(group, name)
            if advanced_ms is not None:
                behind.append(Behind(advanced_ms, name, each.high_watermark - each.lag))
    return sorted(behind)[:PARTITION_COUNT_MAX]


async def stalled_ms(log: ReplicatedLog, behind: Iterable[Behind]) -> int:
    """Return the longest stall in the result of `behind_in`."""
    now_ms = log.clock.wall_ms()
    since_ms = now_ms
    for advanced_ms, name, offset in behind:
        if advanced_ms >= since_ms:
            break
        # Other findings and alerts report a partition that cannot be read.
        with contextlib.suppress(DistlogError):
            waiting_ms = await log.shards.owners.waiting_since_ms(name, offset)
            if waiting_ms is not None:
                since_ms = min(since_ms, max(advanced_ms, waiting_ms))
    return now_ms - since_ms
