"""The replicated state after one entry, without the records, as an immutable value.

checkpoint.py stores the image in a file.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from distlog.base.levels import FIRST_LEVEL
from distlog.base.shard_roles import CONTROLLER
from distlog.records.partitions import TopicPartition
from distlog.security.policy import NO_POLICY, Policy
from distlog.state.configuration import Configuration
from distlog.state.ids import first_owner_of
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.log_mark import EMPTY_MARK, LogMark
from distlog.storage.retention import KEEP_ALL, Retention
from distlog.storage.segment_files import SegmentLimits


class PartitionImage(NamedTuple):
    """The checkpointed state of one partition.

    The image is a plain tuple, because a checkpoint creates thousands at once.
    """

    partition_id: int
    name: TopicPartition
    # The topic's limits and retention.  The format repeats them for each partition.
    limits: SegmentLimits
    mark: LogMark
    retention: Retention = KEEP_ALL
    # 0 for the first owner's log, which has the partition's id.
    later_log_id: int = 0

    @property
    def log_id(self) -> int:
        return self.later_log_id or self.partition_id

    @property
    def has_files(self) -> bool:
        """Tell whether the log has a directory.

        The first log of a partition above 0, or on a data shard, gets it with its first append.
        """
        if self.mark != EMPTY_MARK or self.later_log_id:
            return True
        return self.name.partition == 0 and first_owner_of(self.partition_id) == CONTROLLER


class ForeignImage(NamedTuple):
    """The checkpointed state of a partition of which this shard has no log."""

    partition_id: int
    name: TopicPartition
    limits: SegmentLimits
    retention: Retention


class Role(IntEnum):
    """The role of a hidden log.  A partition has at most one hidden log of each role."""

    # The records that compaction has kept.
    CLEAN = 1
    # The output of a compaction pass that has not finished.
    CLEANING = 2


class HiddenLogImage(NamedTuple):
    """The checkpointed state of one hidden log."""

    log_id: int
    partition_id: int
    role: Role
    mark: LogMark


class StableRows(list[bytes]):
    """The rows of a large section that seldom changes.

    A table captures the same object until it changes, so checkpoints join the rows only once.
    """

    # Set by the first checkpoint that writes the rows.
    joined: Sequence[bytes] | None = None


@dataclass(frozen=True, slots=True)
class CheckpointImage:
    """The state after one entry.  Immutable: a worker may write it while the loop goes on."""

    # The raw entries at the checkpoint's index and before it, which pysyncobj compares with the
    # journal.
    previous: JournalEntry
    last: JournalEntry
    configuration: Configuration
    # The journal was durable up to this sequence: a later loss below it is corruption, not a torn
    # tail.
    durable_sequence: int
    # Replicated time.
    now_ms: int
    # Every partition of every topic, in the order of their creation.
    partitions: tuple[PartitionImage | ForeignImage, ...]
    # Rows of the producer table, the least recently used first.
    producer_rows: Sequence[bytes]
    policy: Policy = NO_POLICY
    # The cluster level, which determines the parts of the format that members may write.
    level: int = FIRST_LEVEL
    # Section kind -> rows.  Each section has at least one row.  The rows are opaque to this module.
    sections: Mapping[int, Sequence[bytes]] = field(default_factory=dict)
    # The hidden logs of all partitions, in the order of their creation.
    hidden_logs: tuple[HiddenLogImage, ...] = ()
    # Functions that start to sync the logs, at least up to their marks.  Call them on the event
    # loop, a few at a time.  Each returns a function that finishes the sync in a worker.  Empty in
    # an image that was read from a file.
    syncs: Sequence[Callable[[], Callable[[], None]]] = field(default=(), compare=False, repr=False)

    @property
    def raft_index(self) -> int:
        return self.last.raft_index

    @property
    def term(self) -> int:
        return self.last.term

    @property
    def own_partitions(self) -> list[PartitionImage]:
        """The partitions that this shard stores."""
        return [each for each in self.partitions if isinstance(each, PartitionImage)]

    def marks(self) -> dict[int, LogMark]:
        """Return the mark of every log that has a directory, hidden or not, by log id."""
        marks = {each.log_id: each.mark for each in self.own_partitions if each.has_files}
        return marks | {each.log_id: each.mark for each in self.hidden_logs}

    def partition_ids(self) -> dict[int, int]:
        """Return the id of the partition of every log, hidden or not, by log id."""
        ids = {each.log_id: each.partition_id for each in self.own_partitions}
        return ids | {each.log_id: each.partition_id for each in self.hidden_logs}

    def sync_logs(self) -> None:
        """Make every log durable up to its mark, for callers without an event loop.

        Blocks.  A failed sync must stop the process.
        """
        for begin in self.syncs:
            finish = begin()
            finish()
