"""The client's values for consumer groups, and the settings of a group member."""

from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypedDict

from distlog.api.log.v1 import log_pb2
from distlog.client.arguments import Duration, check_functions, duration_s, whole_number
from distlog.errors import InvalidRequest
from distlog.records.partitions import TopicPartition as TopicPartition

# The interval of automatic commits.
COMMIT_INTERVAL_S = 1.0
SESSION_TIMEOUT_S = 10.0
# Long enough for records that take minutes to process.  If a partition moves while a record is in
# progress, another member repeats that record.
RELEASE_TIMEOUT_S = 300.0


# The sessions whose callback runs this code, or has started its task.
# A commit in a callback must not include the record that the program is processing.
CALLED_BACK_BY: ContextVar[tuple[object, ...]] = ContextVar("called_back_by", default=())
# Called with the partitions that are assigned or revoked.
OnChange = Callable[[frozenset[TopicPartition]], Awaitable[None] | None]


class GroupOptions(TypedDict, total=False):
    """Options of `Client.consume` for a group.  Each duration is in seconds, or a timedelta.

    Attributes:
        auto_commit: Whether offsets are committed in the background, as by default.  With False,
            only `commit` and transactions commit them.  The first transaction sets it to False.
        commit_interval_s: The interval of these commits; by default 1 s.  After a crash, the
            records of one interval are redelivered.
        session_timeout_s: If the cluster does not hear from the program for this long, its
            partitions go to other members; by default 10 s.  A member that hears from no leader for
            this long gives up its partitions until a leader answers.
        release_timeout_s: How long an in-flight record may delay the move of its partition to
            another member; by default 300 s.
        handler_timeout_s: If the program does not ask for the next record for this long, its
            partitions go to other members; by default None, for no limit.
        on_assigned: Called with newly assigned partitions, before their first record.
        on_revoked: Called with revoked partitions, after their last record is processed.
    """

    auto_commit: bool
    commit_interval_s: Duration
    session_timeout_s: Duration
    release_timeout_s: Duration
    handler_timeout_s: Duration | None
    on_assigned: OnChange | None
    on_revoked: OnChange | None


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """`GroupOptions` with the defaults filled in."""

    auto_commit: bool = True
    commit_interval_s: float = COMMIT_INTERVAL_S
    session_timeout_s: float = SESSION_TIMEOUT_S
    release_timeout_s: float = RELEASE_TIMEOUT_S
    on_assigned: OnChange | None = None
    on_revoked: OnChange | None = None
    handler_timeout_s: float | None = None

    def __post_init__(self) -> None:
        check_functions(on_assigned=self.on_assigned, on_revoked=self.on_revoked)
        if not self.commit_interval_s:
            raise InvalidRequest("commit_interval_s", "must be above 0")
        if self.handler_timeout_s == 0:
            raise InvalidRequest("handler_timeout_s", "must be above 0, or None for no limit")


def settings_of(options: Mapping[str, Any]) -> GroupSettings:
    """Return the group options of `Client.consume`.

    Raises TypeError for an unknown option, as a function does for an unknown keyword.
    """
    checked = dict(options)
    for name, value in options.items():
        if name not in GroupOptions.__annotations__:
            raise TypeError(f"consume() got an unexpected keyword argument {name!r}")
        has_no_limit = name == "handler_timeout_s" and value is None
        if name.endswith("_s") and not has_no_limit:
            checked[name] = duration_s(name, value)
    return GroupSettings(**checked)


def check_record_count_max(count: int | None) -> None:
    if count is not None and not whole_number("record_count_max", count):
        raise InvalidRequest("record_count_max", "must be above 0, or None for whole batches")


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """A consumer group in `Client.list_groups`.

    Attributes:
        name: The name of the group.
        state: Kafka's names: Empty, Stable, PreparingRebalance, CompletingRebalance or Reconciling.
        protocol: "distlog", the assignor of Kafka clients, or "" for a group that never had
            members.
        member_count: The number of members.
        lag: The number of records after the committed offsets.  Partitions without a committed
            offset count all their records.
        topics: The names of the topics.
    """

    name: str
    state: str
    protocol: str
    member_count: int
    lag: int
    topics: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class GroupMember:
    """A consumer in a group.

    Attributes:
        member_id: The id of the member.
        client_id: The name that the client gave itself.
        host: The host that the member connects from.
        partitions: The partitions that are assigned to the member.
    """

    member_id: str
    client_id: str
    host: str
    partitions: tuple[TopicPartition, ...]


@dataclass(frozen=True, slots=True)
class GroupPartition:
    """The progress of a group in a partition.

    Attributes:
        topic: The name of the topic.
        partition: The number of the partition.
        offset: The committed offset, which is the next one to read; None: none is committed.
        start_offset: The first offset that is still kept.
        high_watermark: One past the last committed record.
        lag: The number of existing records that the group has not read yet.
        metadata: The text that a client committed with the offset.
    """

    topic: str
    partition: int
    offset: int | None
    start_offset: int
    high_watermark: int
    lag: int
    metadata: str = ""


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """A group with its members and its partitions, which are ordered by topic and number.

    Attributes:
        name: The name of the group.
        state: As in `GroupSummary`.
        protocol: As in `GroupSummary`.
        generation: Grows with each new assignment.
        members: The consumers in the group.
        partitions: The progress in each partition.
    """

    name: str
    state: str
    protocol: str
    generation: int
    members: tuple[GroupMember, ...]
    partitions: tuple[GroupPartition, ...]


@dataclass(frozen=True, slots=True)
class OffsetReset:
    """The change of a committed offset by `Client.reset_group`.

    Attributes:
        topic: The name of the topic.
        partition: The number of the partition.
        old_offset: The offset before the reset; None if none was committed.
        new_offset: The offset after the reset.
    """

    topic: str
    partition: int
    old_offset: int | None
    new_offset: int


def summary_of(group: log_pb2.GroupSummary) -> GroupSummary:
    return GroupSummary(
        group.group,
        group.state,
        group.protocol,
        group.member_count,
        group.lag,
        tuple(group.topics),
    )


def description_of(response: log_pb2.DescribeGroupResponse) -> GroupDescription:
    return GroupDescription(
        name=response.group,
        state=response.state,
        protocol=response.protocol,
        generation=response.generation,
        members=tuple(
            GroupMember(
                member.member_id,
                member.client_id,
                member.host,
                tuple(TopicPartition(each.topic, each.partition) for each in member.partitions),
            )
            for member in response.members
        ),
        partitions=tuple(
            GroupPartition(
                each.topic,
                each.partition,
                each.offset if each.HasField("offset") else None,
                each.start_offset,
                each.high_watermark,
                each.lag,
                each.metadata,
            )
            for each in response.partitions
        ),
    )


def reset_of(reset: log_pb2.OffsetReset) -> OffsetReset:
    old_offset = reset.old_offset if reset.HasField("old_offset") else None
    return OffsetReset(reset.topic, reset.partition, old_offset, reset.new_offset)
