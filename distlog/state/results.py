"""The results of applying an entry: one value for each command, in order.

The result of a refused command is its error.
"""

from dataclasses import dataclass

from msgspec import Struct

from distlog.storage.retention import Retention

# A result is an instance of a class in this module, of a class that a file in kinds/ declares for
# its own command, or of DistlogError.
Result = object


@dataclass(frozen=True, slots=True)
class Done:
    """The command has taken effect, now or in an earlier attempt."""


class AppendResult(Struct, frozen=True, gc=False):
    """The records have the offsets [base_offset, base_offset + record_count)."""

    base_offset: int
    record_count: int
    # True for a retry: nothing was written, and the offsets are those of the original append.
    duplicate: bool
    # The time that the records got, if their topic has LogAppendTime.
    # -1 for other topics, and for a retry.
    append_time_ms: int = -1


@dataclass(frozen=True, slots=True)
class AtomicResult:
    """All parts of an atomic command were applied."""

    # One for each append, in order.
    base_offsets: tuple[int, ...]
    # True for a retry: nothing changed, and the offsets are those of the original command.
    duplicate: bool


@dataclass(frozen=True, slots=True)
class TopicCreated:
    """The topic was created, and is empty."""

    topic_id: int


@dataclass(frozen=True, slots=True)
class PartitionsAdded:
    """The topic now has `partition_count` partitions."""

    partition_count: int


@dataclass(frozen=True, slots=True)
class TopicTrimmed:
    """Records below `start_offset` are gone; it may be higher than the requested offset."""

    start_offset: int


@dataclass(frozen=True, slots=True)
class TopicConfigured:
    """The topic's settings were changed.  `retention` is the retention now in effect."""

    retention: Retention


@dataclass(frozen=True, slots=True)
class ProducerOpened:
    """The producer's id and the epoch to stamp appends with; sequences begin at 0."""

    producer_id: int
    epoch: int


@dataclass(frozen=True, slots=True)
class PolicyChanged:
    """The number of rules now in the policy, and the numbers actually added and removed."""

    rule_count: int
    added_count: int
    removed_count: int


@dataclass(frozen=True, slots=True)
class LevelRaised:
    """The cluster level after the command."""

    level: int


@dataclass(frozen=True, slots=True)
class TransactionBegun:
    """The transaction with this number is open, and has the command's participants."""

    number: int


@dataclass(frozen=True, slots=True)
class Cleaned:
    """A step of a compaction pass was applied to the hidden log with this id."""

    log_id: int
