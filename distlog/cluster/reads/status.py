"""The status of a node and its topics.

`ReplicatedLog` returns these values, and the services send them to clients.  The values are
immutable snapshots, each taken in one step of the event loop.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from distlog.base.disk import SYNC_WAIT_MAX_S
from distlog.base.levels import FIRST_LEVEL, HIGHEST_LEVEL
from distlog.cluster.replica.replica import Replica
from distlog.cluster.replica.staleness import LAG_MAX_S
from distlog.cluster.replica.stalls import NO_STALLS, StallReport
from distlog.errors.shortages import shortage_of
from distlog.state.configuration import Addresses
from distlog.state.machine import StateMachine
from distlog.state.settings import (
    NO_SETTINGS,
    ExplicitConfigs,
    SettingsChange,
    TopicConfiguration,
    TopicSettings,
)
from distlog.state.topics import ForeignPartition, Partition, Topic
from distlog.storage.journal.durability import Durability
from distlog.storage.retention import KEEP_ALL, Retention
from distlog.storage.segment_files import SegmentLimits

# Includes re-exports of the types that callers need to create a topic and to read its description.
__all__ = [
    "KEEP_ALL",
    "NO_SETTINGS",
    "ClusterNodes",
    "Consistency",
    "CopyStatus",
    "ExplicitConfigs",
    "ForeignDescription",
    "KnownNode",
    "LogExtent",
    "MemberStatus",
    "NodeReport",
    "OffsetAtTime",
    "PartitionDescription",
    "PlannedStep",
    "Readiness",
    "Retention",
    "ScrubStatus",
    "SegmentLimits",
    "SettingsChange",
    "TopicConfiguration",
    "TopicDescription",
    "TopicSettings",
]


class Consistency(Enum):
    """The check that a read makes before it reports that an offset does not exist."""

    # Confirm with the leader that the offset does not exist.
    LINEARIZABLE = auto()
    # Use only this node's applied state; a follower may lag.
    LOCAL = auto()


@dataclass(frozen=True, slots=True)
class Readiness:
    """Whether a node serves its clients."""

    # One of `STATES`.
    state: str
    # Whether the node can confirm a read, and accept or redirect a write.
    is_ready: bool
    # The reason why the node is not ready, or a restriction while it is ready; "" if there is none.
    problem: str

    @property
    def text(self) -> str:
        """Return the readiness as one human-readable line."""
        summary = f"{'ready' if self.is_ready else 'not ready'}: {self.state}"
        return f"{summary}: {self.problem}" if self.problem else summary


# The states of a node.  A node is ready only in the first two states.
STATES = (
    "leading",
    "following",
    "starting",
    "forming",
    "recovering",
    "copying",
    "leaderless",
    "removed",
    "stopping",
)


class LogExtent(NamedTuple):
    """The readable range of a log, [start_offset, high_watermark)."""

    start_offset: int
    high_watermark: int
    # Distinguishes this partition from a deleted or recreated partition with the same name.
    partition_id: int
    # The first offset of any open transaction; None if there is none.
    first_open: int | None = None
    # Kafka's clients see the term plus this number as the leader epoch.
    epoch_offset: int = 0
    # The end of the offsets that are in the object store, or 0.
    archived_end: int = 0
    # The end of the offsets that are only in the object store, or 0.
    remote_end: int = 0

    @property
    def stable_offset(self) -> int:
        """The end of the log for readers of committed records."""
        first = self.first_open
        return self.high_watermark if first is None else max(first, self.start_offset)


@dataclass(frozen=True, slots=True)
class PartitionDescription:
    """One log of a topic, and its readable range, [start_offset, high_watermark)."""

    partition: int
    start_offset: int
    high_watermark: int
    # The timestamp of the last record, in milliseconds since the Unix epoch; 0 while the partition
    # is empty.
    last_timestamp_ms: int
    # Bytes in the store files, counting whole segments.
    size: int
    # The number of offsets between the stable offset and the high watermark.
    unstable_count: int = 0
    # The part of `size` that only the object store has.
    remote_size: int = 0
    shard: int = 0

    @property
    def stable_offset(self) -> int:
        return self.high_watermark - self.unstable_count


@dataclass(frozen=True, slots=True)
class ForeignDescription:
    """A partition of another shard, which has not described it (cluster/shards/owners.py)."""

    partition: int
    partition_id: int
    shard: int


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """A topic: its settings and its partitions."""

    topic_id: int
    name: str
    # The limits at which a segment is full.
    limits: SegmentLimits
    # The retention limits, which apply to each partition.
    retention: Retention
    # Indexed by partition number.  A topic has at least one partition.
    partitions: tuple[PartitionDescription | ForeignDescription, ...]
    settings: TopicSettings = NO_SETTINGS

    @property
    def partition_count(self) -> int:
        return len(self.partitions)

    @property
    def described(self) -> list[PartitionDescription]:
        """The partitions whose logs are known.  Without shards, these are all."""
        return [each for each in self.partitions if isinstance(each, PartitionDescription)]

    @property
    def size(self) -> int:
        """Bytes in the store files of the `described` partitions, counting whole segments."""
        return sum([each.size for each in self.described])


@dataclass(frozen=True, slots=True)
class OffsetAtTime:
    """The result of a search for a record by timestamp."""

    # The offset of the record; the high watermark if none was found.
    offset: int
    found: bool
    # The timestamp of the record; None if none was found.
    timestamp_ms: int | None = None


@dataclass(frozen=True, slots=True)
class CopyStatus:
    """The progress of a node that copies another node's state."""

    # The current source node and the index of its checkpoint; "" and 0 until a source is found.
    source: str
    raft_index: int
    # The total bytes, and the bytes that this node already has.
    # Both numbers grow when the node switches to a newer checkpoint.
    size: int
    done_size: int
    # Bytes that came over the network.
    fetched_size: int
    # The reason why the transfer is waiting; "" while it makes progress.
    problem: str


@dataclass(frozen=True, slots=True)
class ScrubStatus:
    """The results of rereading and verifying this node's segments, since the node started."""

    # The number of completed passes over all segments, and the total bytes checked.
    pass_count: int = 0
    checked_size: int = 0
    fault_count: int = 0
    repaired_count: int = 0
    # Descriptions of the damage that is not repaired yet.
    damaged: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """One member of the cluster, as the reporting node sees it."""

    node_id: str
    # host:port for clients; "" until this node has learned it.
    client_address: str
    is_leader: bool
    # Whether the reporting node is connected to the member, or is the member.
    connected: bool
    # The last raft index that the member has acknowledged, and the number of entries that it lacks.
    # Both are None unless the reporting node is the leader.
    match_index: int | None
    lag: int | None
    # Whether the member's disk is full.
    # A node knows this of itself, and the leader also of its followers.
    is_storage_full: bool = False
    # False for a learner, which receives all entries and becomes a voter once it has caught up.
    is_voter: bool = True
    # host:port where the other nodes reach the member; "" while this node does not know it.
    peer_address: str = ""
    # The highest cluster level that the member supports; 0 while the member is not connected.
    level_max: int = 0
    # "" if the member has no rack, or is not connected.
    rack: str = ""
    # How long the running sync has waited, on the journal's disk and on the data's disk.  A node
    # knows this of itself, and the leader also of its followers.
    journal_wait_ms: int = 0
    data_wait_ms: int = 0
    # Why the member's disk is full, as a key of SHORTAGES; "" if the disk is not full.
    storage_cause: str = ""
    # Why the snapshot transfer to the member makes no progress, or "".  A node knows this of
    # itself, and of the members that try to copy from it.
    copy_stall: str = ""
    # How often in a row the reporting node has lost its connection to the member (drops.py).
    drop_count: int = 0


class KnownNode(NamedTuple):
    """One member, with the fields that Kafka clients need."""

    node_id: str
    is_leader: bool
    # Whether the answering node is connected to the member, or is the member.
    connected: bool
    # HOST:PORT of each listener for Kafka clients, separated by commas; "" if the member has no
    # listener, or this node has not learned the addresses.
    kafka_address: str
    # The member's last addresses, for some seconds after the connection to it was lost.
    lost_kafka_address: str = ""
    rack: str = ""
    # Whether the member serves a share of all Kafka consumers as a follower.
    spreads_reads: bool = False


class ClusterNodes(NamedTuple):
    """The members, sorted by node id, and their leader."""

    # "" while no leader is known.
    leader_id: str
    term: int
    members: tuple[KnownNode, ...]


@dataclass(frozen=True, slots=True)
class PlannedStep:
    """A membership change that the leader plans, or deliberately does not make."""

    # "add learner", "promote", "locate", "remove", "hand over", "set target" or "keep".
    change: str
    node_id: str
    why: str
    # The condition that the change waits for; "" if it is next.
    waits_for: str


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The status of one node, from its local state only."""

    node_id: str
    # "" until the cluster has formed.
    cluster_id: str
    # "leader", "follower", "candidate", "learner", "removed", "forming" or "copying".
    role: str
    term: int
    # "" while no leader is known.
    leader_id: str
    leader_address: str
    commit_index: int
    applied_index: int
    last_index: int
    # Bytes of journal on disk.
    journal_size: int
    # 0 while the cluster forms, 1 before the first checkpoint.
    checkpoint_index: int
    # Sorted by node id; includes this node.
    members: tuple[MemberStatus, ...]
    # Sorted by name.
    topics: tuple[TopicDescription, ...]
    # Whether this node takes no writes until there is space on its disk again.
    is_storage_full: bool = False
    # Stalls of the event loop since the node started.
    stalls: StallReport = NO_STALLS
    # "fsync" if the node syncs an entry before acknowledging it; "os" if it only writes it to the
    # operating system.
    durability: str = Durability.FSYNC.value
    # None unless the node is copying another node's state.
    copy: CopyStatus | None = None
    scrub: ScrubStatus = ScrubStatus()
    # The target number of voters.  With 0, every node that joins becomes a voter.
    target: int = 0
    # The planned membership changes, in order.  Empty unless this node is the leader.
    planned: tuple[PlannedStep, ...] = ()
    # The cluster level, which determines the features that members may use
    # (cluster/replica/cluster_level.py).
    level: int = FIRST_LEVEL
    # The number of consumer groups, including the groups without members.
    group_count: int = 0


# --- Describing a node ----------------------------------------------------------------------------
#
# A node reports its own state, and its current view of the members.


def describe_node(
    node_id: str,
    replica: Replica | None,
    addresses_of: Callable[[str], Addresses],
    topics: tuple[TopicDescription, ...],
    durability: str,
    is_between_states: bool,
) -> NodeReport:
    """Describe a node.

    `replica` is None until its cluster has formed, and while the node installs a snapshot.
    """
    if replica is None:
        return NodeReport(
            node_id=node_id,
            cluster_id="",
            role="copying" if is_between_states else "forming",
            term=0,
            leader_id="",
            leader_address="",
            commit_index=0,
            applied_index=0,
            last_index=0,
            journal_size=0,
            checkpoint_index=0,
            members=(),
            topics=(),
            durability=durability,
        )
    raft = replica.raft
    leader = raft.leader_id or ""
    return NodeReport(
        node_id=node_id,
        cluster_id=replica.configuration.cluster_id,
        role=_role(replica),
        term=raft.term,
        leader_id=leader,
        leader_address=addresses_of(leader).client if leader else "",
        commit_index=raft.commit_index,
        applied_index=raft.last_applied,
        last_index=replica.journal.last_index,
        journal_size=replica.journal.size,
        checkpoint_index=replica.checkpoints.index,
        members=tuple(
            _member(each, replica, addresses_of) for each in replica.configuration.members
        ),
        topics=topics,
        is_storage_full=replica.space.is_full,
        stalls=replica.stalls.report(),
        durability=durability,
        target=replica.configuration.target,
        planned=tuple(
            PlannedStep(each.change, each.node_id, each.why, each.waits_for)
            for each in replica.membership.planned()
        ),
        level=replica.state_machine.level,
        group_count=len(replica.state_machine.groups),
    )


def _role(replica: Replica) -> str:
    replicas = replica.raft.replicas
    configuration = replica.configuration
    known = configuration.directory_of(replicas.node_id)
    if (replicas.node_id, replicas.directory_id) in configuration.removed:
        return "removed"
    is_voter = replicas.node_id in configuration.voters and known == replicas.directory_id
    return replica.raft.role if is_voter else "learner"


def _member(
    node_id: str, replica: Replica, addresses_of: Callable[[str], Addresses]
) -> MemberStatus:
    raft = replica.raft
    own = node_id == replica.raft.replicas.node_id
    match_index = None
    if raft.is_leader:
        known = raft.followers.get(node_id).last_match_index or 0
        match_index = replica.journal.acknowledgeable_index if own else known
    addresses = addresses_of(node_id)
    disk_times = replica.disk_watch.times if own else raft.disk_times_of(node_id)
    cause = replica.space.cause if own else raft.followers.get(node_id).space_cause
    return MemberStatus(
        node_id=node_id,
        client_address=addresses.client,
        is_leader=node_id == raft.leader_id,
        connected=own or node_id in raft.replicas.reachable,
        match_index=match_index,
        lag=None if match_index is None else replica.journal.last_index - match_index,
        is_storage_full=bool(cause),
        is_voter=node_id in replica.configuration.voters,
        peer_address=addresses.peer,
        level_max=HIGHEST_LEVEL if own else raft.replicas.levels.get(node_id, 0),
        journal_wait_ms=disk_times.journal_wait_ms,
        data_wait_ms=disk_times.data_wait_ms,
        storage_cause=cause,
        drop_count=replica.drops.recent_count(node_id),
    )


# --- Readiness ------------------------------------------------------------------------------------
#
# A readiness says whether a node serves its clients, and if not, why.
# Health checks, probes and the node's status use it.
#
#     starting     not ready: it is opening its files
#     forming      not ready: its cluster has not formed, or has not added it yet; or shard 0 does
#                  not accept its shard
#     copying      not ready: it is copying the state of another node
#     recovering   not ready: it has not yet applied the entries that were committed when it came
#                  back or became leader; or it is stale; or the other nodes commit without it
#                  because its journal's disk hangs
#     leaderless   not ready: it hears from no leader, or it leads and hears from no majority
#     removed      not ready: it is no longer a member
#     stopping     not ready: it has been told to stop
#     leading, following   ready, even with a full disk, as long as it serves reads
#
# A node is ready if it can confirm a read, and accept or redirect a write.


MIB = 1 << 20


def readiness_of(
    replica: Replica | None,
    *,
    is_stopping: bool,
    is_stale: bool,
    opening: str,
    detached_because: str,
    waiting_for: Sequence[str],
    copy: CopyStatus | None,
) -> Readiness:
    """Return the current state and readiness of a node.

    Args:
        replica: None while the node opens its files (`opening`), installs a snapshot
            (`detached_because`), or waits for other nodes to form the cluster (`waiting_for`).
    """
    if is_stopping:
        return _not_ready("stopping", "this node stops")
    if replica is None:
        if detached_because:
            return _not_ready("copying", detached_because)
        if opening:
            return _not_ready("starting", opening)
        missing = ", ".join(waiting_for) or "its configuration"
        return _not_ready("forming", f"the cluster is not formed yet: waiting for {missing}")
    raft = replica.raft
    replicas = replica.raft.replicas
    if (replicas.node_id, replicas.directory_id) in replica.configuration.removed:
        return _not_ready("removed", "this node is no longer a member of its cluster")
    if copy is not None:
        return _not_ready("copying", _copying(copy))
    if raft.is_leader and raft.last_applied < raft.commit_index and not raft.is_ready_leader:
        return _not_ready("recovering", _applied(raft.last_applied, raft.commit_index))
    if not raft.is_led:
        return _not_ready("leaderless", _leaderless(replica))
    if replica.disk_watch.is_left_behind:
        return _not_ready("recovering", f"{_slow_sync(replica)}, and the others commit without it")
    if is_stale:
        return _not_ready("recovering", _stale(replica))
    if not raft.has_caught_up:
        return _not_ready("recovering", _applied(raft.last_applied, raft.catch_up_target))
    problem = _no_writes(replica) or _slow_sync(replica)
    return Readiness("leading" if raft.is_leader else "following", True, problem)


def _not_ready(state: str, problem: str) -> Readiness:
    return Readiness(state, False, problem)


def _no_writes(replica: Replica) -> str:
    if not replica.space.refuses_writes:
        return ""
    match replica.space.cause:
        case "":
            why = "no majority of the voters has disk space"
        case "descriptors":
            why = "no file can be opened, raise its limit"
        case "bytes":
            why = "its disk is full"
        case cause:
            why = f"it has no {shortage_of(cause).resource} left"
    if replica.space.cause != "descriptors" and (problem := replica.space.allowance_problem):
        why += f", and {problem}"
    return f"it takes no writes: {why}"


def _slow_sync(replica: Replica) -> str:
    times = replica.disk_watch.times
    for disk, waited_ms in (("journal", times.journal_wait_ms), ("data", times.data_wait_ms)):
        if waited_ms > 1000 * SYNC_WAIT_MAX_S:
            return f"a sync of its {disk} has waited for {waited_ms // 1000} s"
    return ""


def _stale(replica: Replica) -> str:
    raft = replica.raft
    lag = f"it is more than {LAG_MAX_S:g} s behind its leader, and refuses authentication and reads"
    parts = lag, _applied(raft.last_applied, raft.leader_commit_index), _no_writes(replica)
    return "; ".join(filter(None, parts))


def _applied(done: int, target: int) -> str:
    return f"{done} of {target} entries are applied"


def _copying(copy: CopyStatus) -> str:
    share = f"{copy.done_size / MIB:.1f} of {copy.size / MIB:.1f} MiB"
    source = f" from {copy.source}" if copy.source else ""
    wait = f", and it waits: {copy.problem}" if copy.problem else ""
    return f"{share} are copied{source}{wait}"


def _leaderless(replica: Replica) -> str:
    """Explain why there is no leader.  Check first whether this node reaches a majority."""
    raft = replica.raft
    voters = replica.configuration.voters
    own = raft.replicas.node_id
    up = [each for each in voters if each == own or each in raft.replicas.connected]
    away = ", ".join(sorted(set(voters) - set(up)))
    needed = len(voters) // 2 + 1
    if len(up) < needed:
        return (
            f"no majority: {len(up)} of {len(voters)} voters are reachable, {needed} are needed; "
            f"start {away}, or fix the network. If they are up, the log of this node says whether "
            "they refuse it"
        )
    if raft.is_leader:
        return "it leads, and is not ready yet or does not hear a majority"
    return "no leader is heard: an election is under way"


# --- Describing topics ----------------------------------------------------------------------------
#
# A node describes its topics all at once or in pages.
# Describing ten thousand topics at once would block the event loop for too long.


def describe(topic: Topic, state: StateMachine | None = None) -> TopicDescription:
    """Return the description of a topic.  Without `state`, ignore open transactions."""
    return TopicDescription(
        topic_id=topic.topic_id,
        name=topic.name,
        limits=topic.limits,
        retention=topic.retention,
        partitions=tuple([_describe_any(state, each) for each in topic.partitions]),
        settings=topic.settings,
    )


def _describe_any(
    state: StateMachine | None, partition: Partition | ForeignPartition
) -> PartitionDescription | ForeignDescription:
    if isinstance(partition, ForeignPartition):
        return ForeignDescription(partition.name.partition, partition.partition_id, partition.shard)
    return describe_partition(state, partition)


def describe_partition(state: StateMachine | None, partition: Partition) -> PartitionDescription:
    log = partition.log
    return PartitionDescription(
        partition=partition.name.partition,
        start_offset=partition.start_offset,
        high_watermark=log.next_offset,
        last_timestamp_ms=log.last_timestamp_ms,
        unstable_count=0 if state is None else log.next_offset - state.stable_offset(partition),
        size=partition.size,
        remote_size=partition.remote_size,
        shard=partition.shard,
    )


def described_pages(state: StateMachine, count: int) -> Iterator[tuple[TopicDescription, ...]]:
    """Yield all topics sorted by name, about `count` partitions per page.

    Each page shows the state at the time it is requested.

    Topics that are deleted or created during the iteration are left out.
    """
    page: list[Topic] = []
    partition_count = 0
    for topic in sorted(state.topics(), key=lambda topic: topic.name):
        page.append(topic)
        partition_count += topic.partition_count
        if partition_count >= count:
            yield _described(state, page)
            page = []
            partition_count = 0
    if page:
        yield _described(state, page)


def _described(state: StateMachine, page: Sequence[Topic]) -> tuple[TopicDescription, ...]:
    return tuple(
        [describe(topic, state) for topic in page if state.topic_by_id(topic.topic_id) is topic]
    )
