"""A consumer group's committed offset in each partition, next to the readable range.

Descriptions of groups and metrics show this progress.
"""

from collections.abc import Iterable
from typing import NamedTuple

from distlog.records.partitions import TopicPartition
from distlog.state.groups.stored import CommittedOffset
from distlog.state.machine import StateMachine
from distlog.state.topics import ForeignPartition


class PartitionProgress(NamedTuple):
    """A group's progress in one partition."""

    topic: str
    partition: int
    # The next offset to read; None: nothing was committed.
    offset: int | None
    start_offset: int
    high_watermark: int
    metadata: str = ""

    @property
    def lag(self) -> int:
        """The number of retained records at or after the committed offset."""
        return max(0, self.high_watermark - max(self.offset or 0, self.start_offset))


class ForeignProgress(NamedTuple):
    """A group's offset in a partition of another shard.  The lag needs that shard's answer."""

    topic: str
    partition: int
    partition_id: int
    shard: int
    committed: CommittedOffset | None


def progress_of(
    state: StateMachine, group: str, owned: Iterable[TopicPartition] = ()
) -> list[PartitionProgress | ForeignProgress]:
    """Return a group's progress in each partition that has a committed offset or is in `owned`.

    The result is sorted by topic and partition number.
    """
    offsets: dict[TopicPartition, CommittedOffset | None] = dict.fromkeys(owned)
    for each in state.groups.offsets_of(group):
        if topic := state.topic_by_id(each.topic_id):
            offsets[TopicPartition(topic.name, each.partition)] = each
    found: list[PartitionProgress | ForeignProgress] = []
    for name in sorted(offsets):
        partition = state.partition_by_name(name)
        committed = offsets[name]
        if isinstance(partition, ForeignPartition):
            found.append(ForeignProgress(*name, partition.partition_id, partition.shard, committed))
        elif partition is not None:
            stable_offset = state.stable_offset(partition)
            end = partition.log.next_offset
            found.append(progress_in(name, committed, partition.start_offset, stable_offset, end))
    return found


def progress_in(
    name: TopicPartition,
    committed: CommittedOffset | None,
    start_offset: int,
    stable_offset: int,
    high_watermark: int,
) -> PartitionProgress:
    """Return the progress in a partition with this readable range."""
    if committed is None:
        return PartitionProgress(*name, None, start_offset, high_watermark)
    offset = committed.resume_offset(start_offset, stable_offset, high_watermark)
    return PartitionProgress(*name, offset, start_offset, high_watermark, committed.metadata)
