"""Coordinates consumer groups on the cluster's leader.

The coordinator handles the groups' requests, runs their timers, and replicates their state.

    a member's request -> a group of `state/groups/` -> state to store -> proposal -> reply

The leader keeps the members in memory, and stores every completed rebalance in the replicated
state.  So a new leader resumes each group, and only the members' session timeouts restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, cast

from distlog.base.concurrency import shielded
from distlog.base.stalls import Stalls
from distlog.base.throttle import Throttle
from distlog.cluster.groups.group_commits import CommitQueue
from distlog.cluster.groups.group_lifetime import GroupLifetime
from distlog.cluster.groups.group_offsets import (
    MEMBER_ID_LENGTH_MAX,
    GroupOffsets,
    StableOffsets,
    require_no_queue,
)
from distlog.cluster.groups.group_progress import (
    ForeignProgress,
    PartitionProgress,
    progress_of,
)
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.replica.replica import Replica
from distlog.errors import (
    DistlogError,
    GroupNotFound,
    GroupProtocolMismatch,
    NoLeader,
    Overloaded,
)
from distlog.records.partitions import TopicPartition
from distlog.state.commands import (
    Command,
    CommitOffsets,
    DeleteOffsets,
    StoreGroup,
)
from distlog.state.groups.classic import (
    ClassicGroup,
    GroupProblem,
    GroupState,
    JoinRequest,
    JoinResponse,
    SyncResponse,
)
from distlog.state.groups.consumer import (
    RECONCILING,
    ConsumerGroup,
    ConsumerHeartbeat,
    ConsumerResponse,
    Resolved,
)
from distlog.state.groups.consumer_protocol import (
    PROTOCOL_TYPE,
    decode_assignments,
)
from distlog.state.groups.cooperative import (
    CooperativeGroup,
    CooperativeMember,
    HeartbeatRequest,
    HeartbeatResponse,
)
from distlog.state.groups.epochs import JOINING, LEAVING, PROTOCOLS
from distlog.state.groups.limits import SESSIONS, STORED
from distlog.state.groups.stored import (
    NAME_SIZE_MAX,
    PROTOCOL,
    StoredGroup,
    StoredMember,
    check_group_name,
    is_group_name,
)
from distlog.state.groups.timing import TimingTable
from distlog.state.machine import StateMachine

logger = logging.getLogger("distlog.consensus.group_coordinator")

# The protocol of each kind of group, as errors name it.
PROTOCOL_NAMES = {
    ClassicGroup: "Kafka's protocol (group.protocol=classic)",
    ConsumerGroup: "Kafka's protocol (group.protocol=consumer)",
    CooperativeGroup: "distlog's protocol",
}
# The deadline heap keeps stale items.
# The heap is rebuilt when it has more than two items per running group, plus this many.
DUE_SPARE_MAX = 10_000
# The number of stored groups that a new leader loads per tick.
# Loading starts their session timeouts.
LOADED_AT_ONCE_COUNT = 500
# The delay before a retry after a refusal, and the interval between checks for changed topics.
RETRY_DELAY_S = 1.0
TOPICS_INTERVAL_S = 1.0
# Minimum interval between warnings about groups that cannot be stored.
LOG_INTERVAL_S = 5.0


@dataclass(frozen=True, slots=True)
class GroupView:
    """The description of a group, with the members of its last stored generation."""

    name: str
    # Kafka's name for the state of the group.
    state: str
    generation: int
    protocol_type: str
    protocol: str
    members: tuple[StoredMember, ...]
    # Whether it is a group of Kafka's consumer protocol.
    has_epochs: bool = False


@dataclass(slots=True, eq=False)
class _Running:
    """The in-memory state of a group that has members, or that a client is joining."""

    group: ClassicGroup | CooperativeGroup
    # Resolves the next time the group is stored; None if no caller waits for that.
    stored: asyncio.Future[None] | None = None
    # The state that is being stored.
    storing: StoredGroup | None = None
    # The earliest time for a retry after a refused attempt to store the group.
    retry_at_s: float = 0.0
    # The time at which the group's next `tick` is due.
    due_s: float = field(default=float("inf"))
    # The memory of the group's members; None if the group has changed since the measurement.
    size: int | None = None

    def abandon(self, refusal: DistlogError) -> None:
        """Fail all waiting requests, so that their clients look for the leader."""
        self.resolve_stored(refusal)
        if isinstance(self.group, ClassicGroup):
            self.group.abandon()
        else:
            self.group.abandon(refusal)

    def resolve_stored(self, refusal: DistlogError | None = None) -> None:
        """Resolve `stored`, or fail it with `refusal`, if a caller waits for it."""
        stored = self.stored
        self.stored = None
        if stored is None:
            return
        if refusal is None:
            stored.set_result(None)
        else:
            stored.set_exception(refusal)


class GroupCoordinator:
    """The consumer groups of one cluster, on one node."""

    def __init__(
        self,
        *,
        clock: LeaderClock,
        propose: Callable[[Command], asyncio.Future[Any]],
        execute: Callable[[Callable[[], Command]], Awaitable[Any]],
        confirmed_refusal: Callable[[DistlogError], Awaitable[DistlogError]],
        leading_term: Callable[[], int],
        catch_up: Callable[[], Awaitable[None]],
        is_full: Callable[[], bool],
        stable_offsets: StableOffsets,
    ) -> None:
        """Create a coordinator that has no state until `attach`.

        Args:
            propose: Proposes a command, and returns a future of its result, or raises at once.
            execute: Proposes the command that its argument builds, and returns the result.  It
                confirms a refusal before raising it.
            confirmed_refusal: Returns the error to give the client for a refusal.  A deposed leader
                may refuse because its state is stale.
            leading_term: Returns the term in which this node leads.  Raises if it is no leader.
            catch_up: Waits until this node has applied all writes acknowledged before the call.
                Raises NoLeader.
            is_full: Tells whether the cluster refuses writes for lack of space.
        """
        self._clock = clock
        self._propose = propose
        self._execute = execute
        self._confirmed_refusal = confirmed_refusal
        self._leading_term = leading_term
        self.lifetime = GroupLifetime(clock, propose, execute)
        self.commits = CommitQueue(clock, propose, self._lead, self._may_join, is_full)
        self.offsets = GroupOffsets(
            clock=clock,
            commits=self.commits,
            state=lambda: self._known_state,
            lead=self._lead,
            find=self._group_of,
            members=lambda name: self.describe(name).members,
            execute=execute,
            confirmed_refusal=confirmed_refusal,
            catch_up=catch_up,
            stable_offsets=stable_offsets,
        )
        self._state: StateMachine | None = None
        self._random: Random | None = None
        # The term that `_running` belongs to; 0 if this node is not the leader.
        self._term = 0
        self._running: dict[str, _Running] = {}
        # An estimate of the memory of all members.
        # It grows with each join, and is measured again when it reaches the limit.
        self._members_size = 0
        # Names of the groups that were stored before this term and that `tick` has yet to load.
        self._unloaded: deque[str] = deque()
        # A heap of (deadline, group name).  A group whose deadline has moved earlier appears twice.
        self._due: list[tuple[float, str]] = []
        # The value of `partitions_seen` when cooperative groups were last notified.
        self._topics_seen = (0, 0, 0)
        # The time of the next check for changed topics.
        self._topics_due_s = 0.0
        self._throttle = Throttle(LOG_INTERVAL_S)
        self._stalls = Stalls()
        # The number of rebalances since the node started.
        self.rebalance_count = 0

    def attach(self, replica: Replica) -> None:
        """Follow the state of a new replica."""
        state = replica.state_machine
        self._state = state
        self._random = replica.random
        self.lifetime.attach(state)
        state.groups.members_removed.append(self._reload)
        self._stalls = Stalls(self._now, replica.tick_interval_s)
        self._term = 0

    # --- Members that speak Kafka's classic protocol ---------------------------------------------

    async def join(self, name: str, request: JoinRequest) -> JoinResponse:
        """Join the next generation of a group.

        Raises InvalidRequest, Overloaded, NotLeader, NoLeader, ShuttingDown.
        """
        names = [name for name, _ in request.protocols]
        texts = (request.instance_id, request.protocol_type, *names)
        # These names identify the other kinds of groups.
        is_reserved = not {PROTOCOL, *PROTOCOLS}.isdisjoint(names)
        if is_reserved or any(len(text) > NAME_SIZE_MAX for text in texts):
            return JoinResponse(GroupProblem.INCONSISTENT_GROUP_PROTOCOL, request.member_id)
        await self._admit(name)
        self._reserve_memory(sum(len(text) + len(data) for text, data in request.protocols))
        try:
            running, group = self._enter(name, ClassicGroup)
        except GroupProtocolMismatch:
            return JoinResponse(GroupProblem.INCONSISTENT_GROUP_PROTOCOL, request.member_id)
        future: asyncio.Future[JoinResponse] = asyncio.get_running_loop().create_future()
        reply = _reply_to(future)
        group.join(request, self._now, reply)
        self._changed(name, running)
        return await self._answer(name, running, group, reply, future)

    async def sync(
        self,
        name: str,
        member_id: str,
        instance_id: str,
        generation: int,
        assignments: Mapping[str, bytes],
        protocol: tuple[str | None, str | None] = (None, None),
    ) -> SyncResponse:
        """Return a member's partition assignment.  Raises the errors of `join`."""
        running = self._find(name)
        group = None if running is None else running.group
        if running is None or not isinstance(group, ClassicGroup):
            return SyncResponse(GroupProblem.UNKNOWN_MEMBER_ID)
        future: asyncio.Future[SyncResponse] = asyncio.get_running_loop().create_future()
        reply = _reply_to(future)
        group.sync(member_id, instance_id, generation, assignments, self._now, reply, protocol)
        self._changed(name, running)
        return await self._answer(name, running, group, reply, future)

    async def _answer[Response](
        self,
        name: str,
        running: _Running,
        group: ClassicGroup,
        reply: Callable[[Any], None],
        future: asyncio.Future[Response],
    ) -> Response:
        """Wait for the group's reply.

        If the client goes away first, its session timeout starts to run.
        """
        try:
            return await future
        except asyncio.CancelledError:
            group.gone(reply, self._now)
            self._changed(name, running)
            raise

    def heartbeat(
        self, name: str, member_id: str, instance_id: str, generation: int
    ) -> GroupProblem:
        """Record a member's heartbeat.  Raises the errors of `join`."""
        running = self._find(name)
        if running is None or not isinstance(running.group, ClassicGroup):
            return GroupProblem.UNKNOWN_MEMBER_ID
        return running.group.heartbeat(member_id, instance_id, generation, self._now)

    def restart_session(self, name: str, member_id: str) -> None:
        """Restart the session of a member whose heartbeats this node does not read for now.

        Does nothing if the member is gone.
        """
        running = self._running.get(name)
        member = None if running is None else running.group.members.get(member_id)
        if member:
            member.expires_s = max(member.expires_s, self._now + member.session_s)

    def leave(self, name: str, members: Iterable[tuple[str, str]]) -> list[GroupProblem]:
        """Remove members, each given as (member id, instance id).  Raises the errors of `join`."""
        running = self._find(name)
        problems = []
        for member_id, instance_id in members:
            if running is not None and isinstance(running.group, ConsumerGroup):
                problems.append(running.group.remove(member_id, instance_id, self._now))
            elif running is None or not isinstance(running.group, ClassicGroup):
                problems.append(GroupProblem.UNKNOWN_MEMBER_ID)
            else:
                problems.append(running.group.leave(member_id, instance_id, self._now))
        if running is not None:
            self._changed(name, running)
        return problems

    # --- Members that speak Kafka's consumer protocol --------------------------------------------

    def subscription_of(self, name: str, member_id: str) -> Resolved:
        """Return the last subscription of a member, or an empty subscription for an unknown member.

        Raises the errors of `join`.
        """
        running = self._find(name)
        group = None if running is None else running.group
        member = group.consumers.get(member_id) if isinstance(group, ConsumerGroup) else None
        return Resolved() if member is None else member.resolved

    @property
    def timings(self) -> TimingTable:
        """The settings of all groups, as this node has applied them.  Works on any node."""
        return self._known_state.group_timings

    def patterns_of(self, name: str) -> list[str]:
        """Return the regular expressions of a group's members, the most frequent first.

        Raises the errors of `join`.
        """
        running = self._find(name)
        if running is not None and isinstance(running.group, ConsumerGroup):
            return running.group.patterns
        return []

    async def consumer_heartbeat(self, name: str, request: ConsumerHeartbeat) -> ConsumerResponse:
        """Join a group, stay in it, or leave it.

        Raises the errors of `member_heartbeat`, except for TopicNotFound.
        """
        if request.epoch == JOINING:
            await self._admit(name)
        known = self.subscription_of(name, request.member_id)
        has_grown = request.resolved is not known and request.resolved.size > known.size
        if request.epoch == JOINING or has_grown:
            self._reserve_memory(request.resolved.size)
        found = self._running.get(name)
        if request.epoch != JOINING and not (found and isinstance(found.group, ConsumerGroup)):
            return ConsumerResponse(GroupProblem.UNKNOWN_MEMBER_ID)
        running, group = self._enter(name, ConsumerGroup)
        future: asyncio.Future[ConsumerResponse] = asyncio.get_running_loop().create_future()
        reply = _reply_to(future)
        group.consumer_heartbeat(request, self._now, reply)
        self._changed(name, running)
        try:
            response = await future
        finally:
            group.gone(request.member_id, reply)
        if response.epoch == LEAVING:
            await self.until_left(name, request.member_id)
        return response

    @property
    def topics_version(self) -> tuple[int, int, int]:
        """A value that changes whenever topics are created, deleted or get more partitions.

        Read it only on the leader.
        """
        return self._known_state.partitions_seen

    def targets(self, view: GroupView) -> Mapping[str, Sequence[TopicPartition]]:
        """Return the partitions that each member will have when all moves are complete.

        A follower knows of no moves, and returns the present partitions.
        """
        running = self._running.get(view.name)
        if running is not None and isinstance(running.group, ConsumerGroup):
            return running.group.targets()
        member_ids = [member.member_id for member in view.members]
        return dict(zip(member_ids, self.assignments(view), strict=True))

    # --- Members that speak distlog's protocol ---------------------------------------------------

    async def member_heartbeat(self, name: str, request: HeartbeatRequest) -> HeartbeatResponse:
        """Join a group or stay in it, and wait for an update.

        Raises GroupMemberUnknown, GroupProtocolMismatch, TopicNotFound, InvalidRequest, NotLeader,
        NoLeader, ShuttingDown, and any error from storing the group.
        """
        known = self._find(name)
        member = known.group.members.get(request.member_id) if known else None
        is_known = isinstance(member, CooperativeMember) and set(request.topics) <= set(
            member.topics
        )
        if not is_known:
            await self._admit(name)
            self._reserve_memory(sum(map(len, request.topics)))
        running, group = self._enter(name, CooperativeGroup)
        future: asyncio.Future[HeartbeatResponse] = asyncio.get_running_loop().create_future()
        reply = _reply_to(future)
        group.member_heartbeat(request, self._now, reply)
        self._changed(name, running)
        try:
            return await future
        except DistlogError as error:
            # Confirm the error first: it would make the member release all its partitions, or stop.
            raise await self._confirmed_refusal(error) from None
        finally:
            group.gone(request.member_id, reply)

    def leave_cooperative(self, name: str, member_id: str) -> None:
        """Remove a member from a group.

        Raises GroupMemberUnknown, and the errors of `member_heartbeat`.
        """
        running, group = self._enter(name, CooperativeGroup)
        refused = group.leave(member_id[:MEMBER_ID_LENGTH_MAX], self._now)
        self._changed(name, running)
        if refused is not None:
            raise refused

    async def until_left(self, name: str, member_id: str) -> None:
        """Wait until a member's removal is committed.

        Other clients may then change the group.  Raises the errors of `member_heartbeat`.
        """
        while (running := self._find(name)) is not None:
            stored = self._known_state.groups.find(name)
            if stored is None or member_id not in stored.member_ids:
                return
            if running.stored is None:
                running.stored = asyncio.get_running_loop().create_future()
            await shielded(running.stored)

    # --- Listing and deleting groups -------------------------------------------------------------

    def list(self) -> list[GroupView]:
        """Return all groups, sorted by name.  Raises the errors of `join`."""
        return [self.describe(name) for name in self.names()]

    def names(self) -> Sequence[str]:
        """Return the names of all groups, sorted.  Raises the errors of `join`."""
        self._lead()
        running = (name for name, each in self._running.items() if not each.group.is_idle)
        return sorted({*self._known_state.groups.names(), *running})

    def progress(self, view: GroupView) -> Sequence[PartitionProgress | ForeignProgress]:
        """Return a group's progress in each partition that is assigned or has a committed offset.

        Raises the errors of `join`.
        """
        self._lead()
        owned = (partition for each in self.assignments(view) for partition in each)
        return progress_of(self._known_state, view.name, owned)

    def used_ms(self, name: str) -> int:
        """Return when a group last committed or changed its members; 0 if it never did."""
        return self._known_state.groups.used_ms(name)

    def assignments(self, view: GroupView) -> Sequence[Sequence[TopicPartition]]:
        """Return the partitions of each member, in order.

        Leave out the partitions that do not exist: a faulty client may assign anything.
        """
        state = self._known_state
        return [
            [each for each in dict.fromkeys(partitions) if state.partition_by_name(each)]
            for partitions in decode_assignments(member.assignment for member in view.members)
        ]

    def describe(self, name: str) -> GroupView:
        """Return one group.  Raises GroupNotFound, and the errors of `join`."""
        self._lead()
        return self.describe_here(name)

    def describe_here(self, name: str) -> GroupView:
        """As `describe`, on any node that has caught up.  A follower sees no rebalance."""
        stored = self._known_state.groups.find(name)
        running = self._running.get(name)
        if stored is None and (running is None or running.group.is_idle):
            raise GroupNotFound(name[:NAME_SIZE_MAX])
        stored = stored or StoredGroup(name)
        state: str = GroupState.STABLE if stored.members else GroupState.EMPTY
        if running is not None and isinstance(running.group, ClassicGroup):
            state = running.group.state
        elif running is not None and cast(CooperativeGroup, running.group).is_moving:
            is_kafka = isinstance(running.group, ConsumerGroup)
            state = RECONCILING if is_kafka else GroupState.PREPARING
        return GroupView(
            name,
            str(state),
            stored.generation,
            stored.protocol_type,
            stored.protocol,
            stored.members,
            stored.has_epochs,
        )

    async def delete(self, name: str) -> None:
        """Delete a group and its offsets.

        Raises GroupNotFound, GroupNotEmpty, and the errors of `join`.
        """
        command = self.deletion(name)
        await self._execute(lambda: command)

    def deletion(self, name: str) -> Command:
        """Return the command that deletes a group.  Propose it in the same step."""
        self._lead()
        if not is_group_name(name):
            raise GroupNotFound(name[:NAME_SIZE_MAX])
        running = self._running.get(name)
        if running is not None and running.group.is_idle:
            del self._running[name]
        return DeleteOffsets(name)

    # --- Leading ---------------------------------------------------------------------------------

    @property
    def _now(self) -> float:
        return self._clock.monotonic()

    @property
    def _known_state(self) -> StateMachine:
        assert self._state is not None, "a node that leads, or has caught up, has a state"
        return self._state

    def _lead(self) -> None:
        """Check that this node is the leader, and raise if it is not.

        In a new term, start over from the stored groups.
        """
        term = self._leading_term()
        if term != self._term:
            if self._running:
                self.abandon(NoLeader("another node led meanwhile", RETRY_DELAY_S))
            self._term = term
            self.lifetime.begin_term()
            self._running = {}
            self._due = []
            self._unloaded = deque(self._known_state.groups.names())

    def abandon(self, refusal: DistlogError) -> None:
        """Drop all running groups and fail the waiting requests, because this node no longer leads.

        Clients retry on the new leader.
        """
        running = self._running
        self._running = {}
        self._term = 0
        self._unloaded.clear()
        for each in running.values():
            each.abandon(refusal)
        self.commits.refuse_all(refusal)

    def _reload(self, name: str) -> None:
        """Continue from the stored state of a group, whose members a command has removed."""
        if running := self._running.pop(name, None):
            running.abandon(NoLeader("a shard of the group's topics was replaced", RETRY_DELAY_S))
            self._unloaded.append(name)

    def tick(self) -> None:
        """Load stored groups, handle expired deadlines and groups, and check for changed topics.

        Call it often while this node leads.
        """
        self._lead()
        now = self._now
        if stall_s := self._stalls.tick(now):
            for each in self._running.values():
                each.group.extend_sessions(stall_s, now)
        for _ in range(min(LOADED_AT_ONCE_COUNT, len(self._unloaded))):
            name = self._unloaded.popleft()
            if name not in self._running:
                with self._confine_errors(name):
                    self._load(name)
        due = []
        # Collect the due groups first, so that a group that is due again immediately waits for the
        # next tick.
        while self._due and self._due[0][0] <= now:
            due.append(heapq.heappop(self._due))
        for due_s, name in due:
            running = self._running.get(name)
            if running is not None and running.due_s == due_s:
                running.due_s = float("inf")
                with self._confine_errors(name):
                    running.group.tick(now)
                    self._changed(name, running)
        if now >= self._topics_due_s:
            self._topics_due_s = now + TOPICS_INTERVAL_S
            self._check_topics(now)
        self.lifetime.tick(self._running)

    def _check_topics(self, now: float) -> None:
        """Tell cooperative groups when topics were created or deleted, or have more partitions."""
        seen = self._known_state.partitions_seen
        if seen == self._topics_seen:
            return
        self._topics_seen = seen
        for name, running in tuple(self._running.items()):
            if isinstance(running.group, CooperativeGroup):
                with self._confine_errors(name):
                    running.group.topics_changed(now)
                    self._changed(name, running)

    @contextlib.contextmanager
    def _confine_errors(self, name: str) -> Iterator[None]:
        """Confine an exception to one group.  Otherwise an exception in a tick would stop the node.

        The group loses its in-memory state, and its members rejoin from the stored state.
        """
        try:
            yield
        except Exception:
            logger.exception(
                "consumer group was reset after an internal error: please report it, with the "
                "lines below group=%r",
                name,
            )
            running = self._running.pop(name, None)
            if running is not None:
                running.abandon(NoLeader("an internal error in the group", RETRY_DELAY_S))

    def _partition_count(self, topic: str) -> int:
        found = self._known_state.topic_by_name(topic)
        return 0 if found is None else found.partition_count

    def _topic_id(self, topic: str) -> int:
        found = self._known_state.topic_by_name(topic)
        return 0 if found is None else found.topic_id

    # --- Groups ----------------------------------------------------------------------------------

    def _find(self, name: str) -> _Running | None:
        """Return a running group, and load it if needed.

        Return None if the group is not running and has no stored members.
        """
        self._lead()
        return self._running.get(name) or self._load(name)

    def _group_of(self, name: str) -> ClassicGroup | CooperativeGroup | None:
        """Like `_find`, but faster, for commits."""
        if not self._term:
            # A nonzero term needs no check: `abandon` resets it as soon as this node loses
            # leadership.
            self._lead()
        running = self._running.get(name) or self._load(name)
        return None if running is None else running.group

    def _may_join(self, commit: CommitOffsets) -> bool:
        """Tell whether a commit may share a command.

        It may not while its group is being stored: that rebalance may still fence the member.
        """
        running = self._running.get(commit.group)
        table = self._known_state.groups
        if running is None or running.storing is not None or commit.only_forward:
            return False
        return table.only_moves(commit.group, commit.member_id, commit.generation, commit.offsets)

    def _load(self, name: str) -> _Running | None:
        """Begin to run a stored group, if it has members."""
        stored = self._known_state.groups.find(name)
        if stored is None or not stored.members:
            return None
        if stored.has_epochs:
            return self._begin(stored, ConsumerGroup)
        is_own = (stored.protocol_type, stored.protocol) == (PROTOCOL_TYPE, PROTOCOL)
        if is_own:
            return self._begin(stored, CooperativeGroup)
        return self._begin(stored, ClassicGroup)

    def _enter[Group: ClassicGroup | CooperativeGroup](
        self, name: str, kind: type[Group]
    ) -> tuple[_Running, Group]:
        """Return the group that a client wants to join, creating it if needed.

        Raises GroupProtocolMismatch.
        """
        running = self._find(name)
        require_no_queue(self._known_state, name)
        stored = self._known_state.groups.find(name)
        if running is not None and type(running.group) is not kind:
            if running.group.members:
                raise GroupProtocolMismatch(name, PROTOCOL_NAMES[type(running.group)])
            # An empty group switches protocol.
            # Count one more generation for its empty state, which may not be stored yet.
            running.resolve_stored()
            stored = StoredGroup(name, running.group.generation + 1)
            running = None
        if running is None:
            check_group_name(name)
            if len(self._running) >= STORED.group_count_max:
                self._drop_memberless()
            stored = stored or StoredGroup(name)
            running = self._begin(stored, kind)
        return running, cast(Group, running.group)

    async def _admit(self, name: str) -> None:
        """Raise InvalidRequest if a full table has no room for the group.  Waits only to raise.

        The state would refuse the rebalance too, but Kafka's clients would retry that silently.
        """
        self._lead()
        state = self._known_state
        refused = state.groups.check_admission(name, max(state.now_ms, self._clock.wall_ms()))
        if refused is None:
            return
        if self._throttle.allows(self._now):
            # The response to JoinGroup has no room for the remedy.
            logger.warning(
                "consumer group refused group=%r problem=%s", name[:NAME_SIZE_MAX], refused
            )
        raise await self._confirmed_refusal(refused)

    def _reserve_memory(self, subscription_size: int) -> None:
        """Count a subscription towards the memory of all members.

        Raises Overloaded if the subscription does not fit.
        """
        is_usual = subscription_size <= SESSIONS.usual_subscription_size
        limit = SESSIONS.members_size_max if is_usual else SESSIONS.members_size_max // 2
        size = subscription_size + SESSIONS.member_overhead_size
        if self._members_size + size > limit:
            self._members_size = 0
            for each in self._running.values():
                if each.size is None:
                    overhead_size = len(each.group.members) * SESSIONS.member_overhead_size
                    each.size = each.group.size + overhead_size
                self._members_size += each.size
            if self._members_size + size > limit:
                raise Overloaded("bytes of the members of consumer groups", limit)
        self._members_size += size

    def _drop_memberless(self) -> None:
        """Drop the oldest running group that has only pending member ids.

        The clients with those ids ask again.  Raises Overloaded if there is no such group.
        """
        for name, each in self._running.items():
            if not each.group.members and each.storing is None and each.group.to_store is None:
                self._running.pop(name).resolve_stored()
                return
        raise Overloaded("consumer groups with members", STORED.group_count_max)

    def _begin[Group: ClassicGroup | CooperativeGroup](
        self, stored: StoredGroup, kind: type[Group]
    ) -> _Running:
        group: ClassicGroup | CooperativeGroup
        name = stored.name
        if issubclass(kind, CooperativeGroup):
            group = kind(name, self._partition_count, self._topic_id)
        else:
            group = ClassicGroup(name, self.new_member_id)
        group.restore(stored, self._now)
        running = _Running(group)
        self._running[name] = running
        if group.members:
            self._changed(name, running)
        return running

    def new_member_id(self, client_id: str) -> str:
        """Return a random id for a member.  Call it only on the leader."""
        assert self._random is not None, "a node that leads has a state"
        return f"{client_id[:NAME_SIZE_MAX]}-{self._random.getrandbits(128):032x}"

    def _changed(self, name: str, running: _Running) -> None:
        """Store the group's pending state, and schedule its next tick.

        Drop the group from memory if it is idle.
        """
        if self._running.get(name) is not running:
            return
        now = self._now
        group = running.group
        running.size = None
        due_s = group.deadline_s
        if running.storing is None:
            if now >= running.retry_at_s:
                stored = group.take_to_store()
                if stored is not None:
                    self._store(name, running, stored)
            elif group.to_store is not None:
                due_s = min(due_s, running.retry_at_s)
        if group.is_idle and running.storing is None and group.to_store is None:
            del self._running[name]
        elif due_s < running.due_s:
            running.due_s = due_s
            heapq.heappush(self._due, (due_s, name))
            if len(self._due) > DUE_SPARE_MAX + 2 * len(self._running):
                self._due = [(each.due_s, name) for name, each in self._running.items()]
                heapq.heapify(self._due)

    def _store(self, name: str, running: _Running, stored: StoredGroup) -> None:
        running.storing = stored
        try:
            proposed = self._propose(StoreGroup(stored))
        except DistlogError as error:
            self._not_stored(name, running, error)
            return

        def on_done(done: asyncio.Future[Any]) -> None:
            error = None if done.cancelled() else done.exception()
            if self._running.get(name) is not running or done.cancelled():
                return
            with self._confine_errors(name):
                if error is None:
                    running.storing = None
                    self.rebalance_count += 1
                    running.resolve_stored()
                    running.group.stored(stored, self._now)
                    self._changed(name, running)
                else:
                    assert isinstance(error, DistlogError), "proposals end with our own errors"
                    self._not_stored(name, running, error)

        proposed.add_done_callback(on_done)

    def _not_stored(self, name: str, running: _Running, error: DistlogError) -> None:
        """Report a failure to store the group to its members, and retry after a delay."""
        stored = running.storing
        running.storing = None
        assert stored is not None, "something was to be stored"
        now = self._now
        running.retry_at_s = now + RETRY_DELAY_S
        # Only distlog's own members report the error themselves.
        if type(running.group) is not CooperativeGroup and self._throttle.allows(now):
            logger.warning(
                "cannot store a consumer group, so its members will retry: fix the reported "
                "problem group=%r problem=%s",
                name,
                error,
            )
        if isinstance(running.group, ClassicGroup):
            running.group.not_stored(stored, now)
        else:
            running.group.not_stored(error, now)
        self._changed(name, running)


def _reply_to[Response](
    future: asyncio.Future[Response],
) -> Callable[[Response | DistlogError], None]:
    """Return a callback that completes `future` with a reply or an error, unless it is done."""

    def reply(response: Response | DistlogError) -> None:
        if future.done():
            return
        if isinstance(response, DistlogError):
            future.set_exception(response)
        else:
            future.set_result(response)

    return reply
