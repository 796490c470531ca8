"""Tells how long a consumer group has been stuck.

Neither lag nor an old commit alone shows that a group is stuck: a group that catches up has lag,
and a group with a quiet topic commits rarely.
A partition is stalled while a record waits in it and the group commits nothing there.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from distlog.cluster.coordinators.group_coordinator import GroupView
from distlog.cluster.coordinators.group_progress import PartitionProgress
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import OffsetOutOfRange, ShardUnavailable, TopicNotFound
from distlog.records.partitions import TopicPartition

# Only this many partitions of a group are searched: those with the oldest commits.
PARTITION_COUNT_MAX = 8


async def stalled_ms(
    log: ReplicatedLog, view: GroupView, progress: Iterable[PartitionProgress]
) -> int:
    """Return the longest stall among these partitions, if they have an owner and a commit."""
    owned = {each for assigned in log.groups.assignments(view) for each in assigned}
    behind = []
    for each in progress:
        name = TopicPartition(each.topic, each.partition)
        if each.lag and name in owned:
            committed_ms = log.reads.committed_ms(view.name, name)
            if committed_ms is not None:
                behind.append((committed_ms, name, each.high_watermark - each.lag))
    now_ms = log.clock.wall_ms()
    since_ms = now_ms
    for committed_ms, name, offset in sorted(behind)[:PARTITION_COUNT_MAX]:
        # Behind an open transaction, there is nothing that the group could read.
        with contextlib.suppress(OffsetOutOfRange, TopicNotFound, ShardUnavailable):
            waiting_ms = await log.shards.owners.waiting_since_ms(name, offset)
            if waiting_ms is not None:
                since_ms = min(since_ms, max(committed_ms, waiting_ms))
    return now_ms - since_ms
