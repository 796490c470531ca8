"""A group whose members speak Kafka's classic protocol.

The members join, the group's leader assigns the partitions, and each member fetches its share.

    EMPTY -> PREPARING (everybody joins again) -> COMPLETING (the group's leader assigns) -> STABLE

This module reads the topics of a subscription, but never the content of an assignment.
Members get their assignments only after a majority has stored them: the caller stores the result of
`take_to_store`, and then calls `stored` or `not_stored`.

Every response goes through the callback that came with its request.
After each call, the caller reads `deadline_s`, and calls `tick` at that time.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum

from distlog.state.groups.consumer_protocol import PROTOCOL_TYPE, decode_subscription
from distlog.state.groups.limits import SESSIONS, STORED, SessionLimits, StoredLimits
from distlog.state.groups.stored import StoredGroup, StoredMember


class GroupState(StrEnum):
    """The state of a group, with Kafka's names."""

    EMPTY = "Empty"
    PREPARING = "PreparingRebalance"
    COMPLETING = "CompletingRebalance"
    STABLE = "Stable"


class GroupProblem(IntEnum):
    """The reason why a request of a member failed.  The numbers are Kafka's error codes."""

    NONE = 0
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    MEMBER_ID_REQUIRED = 79
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111


class MemberRefused(Exception):
    """The caller is not a member of this generation, or may not commit now."""

    def __init__(self, problem: GroupProblem) -> None:
        super().__init__(problem.name)
        self.problem = problem


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A request to take part in the next generation."""

    # "" if the member has no id yet.
    member_id: str
    # "" if the member is not static.
    instance_id: str
    client_id: str
    client_host: str
    session_s: float
    rebalance_s: float
    protocol_type: str
    # The name and the metadata of each protocol that the member supports, in order of preference.
    protocols: tuple[tuple[str, bytes], ...]
    # Whether the client needs to know its id before it joins.
    needs_id_first: bool = False
    # Whether the client can accept that the partitions are assigned already.
    can_skip_assignment: bool = False


@dataclass(frozen=True, slots=True)
class JoinResponse:
    """The response to a JoinRequest: the new generation, or a problem."""

    problem: GroupProblem
    member_id: str
    generation: int = -1
    protocol_type: str = ""
    protocol: str = ""
    leader_id: str = ""
    # The id, the instance id and the metadata of all members.
    # Only the leader of the group gets this list.
    members: Sequence[tuple[str, str, bytes]] = ()
    skips_assignment: bool = False


@dataclass(frozen=True, slots=True)
class SyncResponse:
    """The response with the assignment of a member."""

    problem: GroupProblem
    protocol_type: str = ""
    protocol: str = ""
    assignment: bytes = b""


JoinReply = Callable[[JoinResponse], None]
SyncReply = Callable[[SyncResponse], None]


@dataclass(slots=True, eq=False)
class ClassicMember:
    """The state of a member on the leader of the cluster."""

    member_id: str
    instance_id: str
    client_id: str
    client_host: str
    session_s: float
    rebalance_s: float
    protocols: tuple[tuple[str, bytes], ...]
    assignment: bytes = b""
    # The callback of a waiting JoinRequest.
    join_reply: JoinReply | None = None
    # The callback of a waiting request for the assignment.
    sync_reply: SyncReply | None = None
    # When the session ends, unless the member waits for a response.
    expires_s: float = 0.0

    def metadata(self, protocol: str) -> bytes:
        return next((data for name, data in self.protocols if name == protocol), b"")

    @property
    def size(self) -> int:
        return len(self.assignment) + _size_of(self.protocols)


@dataclass(slots=True, eq=False)
class ClassicGroup:
    """A classic consumer group, on the leader of the cluster."""

    name: str
    # Creates the id of a new member from the name of its client.
    new_member_id: Callable[[str], str]
    limits: StoredLimits = STORED
    sessions: SessionLimits = SESSIONS
    state: GroupState = GroupState.EMPTY
    generation: int = 0
    protocol_type: str = ""
    protocol: str = ""
    leader_id: str = ""
    members: dict[str, ClassicMember] = field(default_factory=dict)
    # The next group to store.  The caller takes it with `take_to_store`.
    to_store: StoredGroup | None = None
    # The static members, by instance id.
    _statics: dict[str, ClassicMember] = field(default_factory=dict)
    # Member ids that were given out but have not joined yet, with the time at which each expires.
    _pending_ids: dict[str, float] = field(default_factory=dict)
    # When a running rebalance continues without the missing members.
    _rebalance_ends_s: float = float("inf")
    # The latest end of an empty group's first rebalance, which waits for further members.
    # 0 at all other times.
    _gathers_until_s: float = 0.0
    # The last generation for which the leader of the group has sent an assignment.
    _assigned_generation: int = 0
    # The last stored generation.  Members can commit offsets only in this generation.
    _stored_generation: int = 0
    _has_stored_members: bool = False
    # Static members that came back and got a new member id, by that id.
    # Their responses wait until the new id is stored.
    _replaced: dict[str, tuple[JoinReply, JoinResponse]] = field(default_factory=dict)

    def restore(self, stored: StoredGroup, now_s: float) -> None:
        """Continue after a change of the cluster's leader, with new sessions."""
        self.generation = stored.generation
        self._stored_generation = stored.generation
        self._has_stored_members = bool(stored.members)
        self.protocol_type = stored.protocol_type
        self.protocol = stored.protocol
        self.leader_id = stored.leader_id
        for member in stored.members:
            self.members[member.member_id] = ClassicMember(
                member.member_id,
                member.instance_id,
                member.client_id,
                member.client_host,
                member.session_ms / 1000,
                member.rebalance_ms / 1000,
                ((stored.protocol, member.subscription),),
                member.assignment,
                expires_s=now_s + member.session_ms / 1000,
            )
        self._statics = {
            each.instance_id: each for each in self.members.values() if each.instance_id
        }
        self.state = GroupState.STABLE if self.members else GroupState.EMPTY

    # --- Requests ---

    def join(self, request: JoinRequest, now_s: float, reply: JoinReply) -> None:
        """Take part in the next generation.  The response comes when that generation begins."""
        problem, member = self._admit(request, now_s)
        if problem is GroupProblem.MEMBER_ID_REQUIRED:
            member_id = self.new_member_id(request.client_id)
            pending_s = min(request.session_s, self.sessions.pending_s_max)
            self._pending_ids[member_id] = now_s + pending_s
            reply(JoinResponse(problem, member_id))
            return
        if problem:
            reply(JoinResponse(problem, request.member_id))
            return
        if member is None:
            member = self._new_member(request)
        elif request.instance_id and request.member_id != member.member_id:
            if self._replace(member, request, reply):
                return
        elif member.protocols == request.protocols and (
            self.state is GroupState.COMPLETING
            or (self.state is GroupState.STABLE and member.member_id != self.leader_id)
        ):
            # The member is up to date, and has only missed the response.
            self._renew_session(member, now_s)
            reply(self._joined(member))
            return
        _end_sync(member, GroupProblem.REBALANCE_IN_PROGRESS)
        if member.join_reply is not None:
            member.join_reply(JoinResponse(GroupProblem.UNKNOWN_MEMBER_ID, member.member_id))
        member.protocols = request.protocols
        member.session_s = request.session_s
        member.rebalance_s = request.rebalance_s
        member.join_reply = reply
        self._prepare(now_s, is_new=True)

    def sync(
        self,
        member_id: str,
        instance_id: str,
        generation: int,
        assignments: Mapping[str, bytes],
        now_s: float,
        reply: SyncReply,
        protocol: tuple[str | None, str | None] = (None, None),
    ) -> None:
        """Reply with the assignment of a member.  The group's leader sends all `assignments`.

        Args:
            protocol: The protocol type and the protocol name that the member expects; None accepts
                any.
        """
        problem = self.check(member_id, instance_id, generation)
        expected_type, expected_name = protocol
        is_consistent = expected_type in (None, self.protocol_type) and expected_name in (
            None,
            self.protocol,
        )
        if not problem and not is_consistent:
            problem = GroupProblem.INCONSISTENT_GROUP_PROTOCOL
        if not problem and self.state is GroupState.PREPARING:
            problem = GroupProblem.REBALANCE_IN_PROGRESS
        if problem:
            reply(SyncResponse(problem))
            return
        member = self.members[member_id]
        self._renew_session(member, now_s)
        if self.state is not GroupState.COMPLETING:
            reply(self._synced(member))
            return
        _end_sync(member, GroupProblem.REBALANCE_IN_PROGRESS)
        member.sync_reply = reply
        if member_id == self.leader_id and self._assigned_generation < self.generation:
            self._assigned_generation = self.generation
            for other in self.members.values():
                other.assignment = assignments.get(other.member_id, b"")
            if self.size > self.limits.group_size_max:
                self._fail_sync(GroupProblem.GROUP_MAX_SIZE_REACHED, now_s)
            else:
                self._store()

    def heartbeat(
        self, member_id: str, instance_id: str, generation: int, now_s: float
    ) -> GroupProblem:
        """Renew the session of a member.  The result says whether the member must join again."""
        problem = self.check(member_id, instance_id, generation)
        if problem:
            return problem
        self._renew_session(self.members[member_id], now_s)
        is_preparing = self.state is GroupState.PREPARING
        return GroupProblem.REBALANCE_IN_PROGRESS if is_preparing else GroupProblem.NONE

    def leave(self, member_id: str, instance_id: str, now_s: float) -> GroupProblem:
        """Remove a member.  For a static member, the instance id is enough."""
        if self._pending_ids.pop(member_id, None) is not None:
            return GroupProblem.NONE
        member = self._statics.get(instance_id) if instance_id else self.members.get(member_id)
        if member is None:
            return GroupProblem.UNKNOWN_MEMBER_ID
        if instance_id and member_id and member_id != member.member_id:
            return GroupProblem.FENCED_INSTANCE_ID
        self._remove(member)
        self._prepare(now_s)
        return GroupProblem.NONE

    def check(self, member_id: str, instance_id: str, generation: int) -> GroupProblem:
        """Check that the caller is a member of this generation."""
        static = self._statics.get(instance_id)
        if static is not None and static.member_id != member_id:
            return GroupProblem.FENCED_INSTANCE_ID
        if member_id not in self.members:
            return GroupProblem.UNKNOWN_MEMBER_ID
        if generation != self.generation:
            return GroupProblem.ILLEGAL_GENERATION
        return GroupProblem.NONE

    def check_commit(
        self, member_id: str, instance_id: str, generation: int, now_s: float
    ) -> GroupProblem:
        """Check that a member may commit now, and renew its session."""
        problem = self.check(member_id, instance_id, generation)
        if problem:
            return problem
        self._renew_session(self.members[member_id], now_s)
        # A new rebalance may begin before the previous generation was stored.
        is_stored = (
            self.state is not GroupState.COMPLETING and generation == self._stored_generation
        )
        return GroupProblem.NONE if is_stored else GroupProblem.REBALANCE_IN_PROGRESS

    def gone(self, reply: JoinReply | SyncReply, now_s: float) -> None:
        """Handle a caller that has stopped waiting for its response.

        The member's session runs again from now on.
        """
        for member in self.members.values():
            if reply in (member.join_reply, member.sync_reply):
                member.join_reply = None
                member.sync_reply = None
                self._renew_session(member, now_s)

    # --- Time and storage ---

    @property
    def deadline_s(self) -> float:
        """Return when to call `tick`."""
        sessions = [member.expires_s for member in self._not_waiting()]
        return min((self._rebalance_ends_s, *self._pending_ids.values(), *sessions))

    def extend_sessions(self, stall_s: float, now_s: float) -> None:
        """Extend the sessions by the time in which this node could not receive anything."""
        for member in self.members.values():
            member.expires_s = min(member.expires_s + stall_s, now_s + member.session_s)
        if self.members and not self._gathers_until_s and self._rebalance_ends_s < float("inf"):
            timeout_s = max(member.rebalance_s for member in self.members.values())
            self._rebalance_ends_s = min(self._rebalance_ends_s + stall_s, now_s + timeout_s)

    def tick(self, now_s: float) -> None:
        """Remove members whose session has ended, and end a rebalance at its time limit."""
        for member_id, end_s in tuple(self._pending_ids.items()):
            if end_s <= now_s:
                del self._pending_ids[member_id]
        dead = [member for member in self._not_waiting() if member.expires_s <= now_s]
        for member in dead:
            self._remove(member)
        if dead:
            self._prepare(now_s)
        if self._rebalance_ends_s > now_s:
            return
        if self.state is GroupState.PREPARING:
            self._complete(now_s)
        elif self.state is GroupState.COMPLETING:
            # The leader of the group has sent no assignment in time.
            for member in tuple(self.members.values()):
                if member.sync_reply is None:
                    self._remove(member)
            self._prepare(now_s)

    def take_to_store(self) -> StoredGroup | None:
        """Return the group to store, once.  Store one group at a time, and report the result."""
        found = self.to_store
        self.to_store = None
        return found

    def stored(self, group: StoredGroup, now_s: float) -> None:
        """Continue after a majority has stored the result of `take_to_store`."""
        self._stored_generation = group.generation
        self._has_stored_members = bool(group.members)
        for each in group.members:
            if each.member_id in self._replaced:
                reply, response = self._replaced.pop(each.member_id)
                self._renew_session(self.members[each.member_id], now_s)
                reply(response)
        if self.state is not GroupState.COMPLETING or group.generation < self.generation:
            return
        self.state = GroupState.STABLE
        self._rebalance_ends_s = float("inf")
        for member in self.members.values():
            if member.sync_reply is not None:
                reply_to = member.sync_reply
                member.sync_reply = None
                self._renew_session(member, now_s)
                reply_to(self._synced(member))

    def not_stored(self, group: StoredGroup, now_s: float) -> None:
        """Continue after storing has failed: the members try again."""
        for member in group.members:
            if member.member_id in self._replaced:
                self._renew_session(self.members[member.member_id], now_s)
            self._end_replacement(member.member_id, GroupProblem.COORDINATOR_NOT_AVAILABLE)
        if group.generation < self.generation or self.state is GroupState.PREPARING:
            # The next generation will be stored instead.
            return
        if self.state is GroupState.COMPLETING:
            self._fail_sync(GroupProblem.COORDINATOR_NOT_AVAILABLE, now_s)
        elif self.members or self._has_stored_members:
            # An empty group need not be stored.
            self._store()

    def abandon(self) -> None:
        """Refuse all waiting requests after another node has become the leader of the cluster.

        The members will then look for the new leader.
        """
        for member in self.members.values():
            if member.join_reply is not None:
                member.join_reply(JoinResponse(GroupProblem.NOT_COORDINATOR, member.member_id))
            _end_sync(member, GroupProblem.NOT_COORDINATOR)
        for reply, response in self._replaced.values():
            reply(JoinResponse(GroupProblem.NOT_COORDINATOR, response.member_id))

    @property
    def is_idle(self) -> bool:
        """Tell whether the group is empty, so that the leader need not keep it in memory."""
        return not self.members and not self._pending_ids and self.state is GroupState.EMPTY

    # --- Members ---

    def _admit(
        self, request: JoinRequest, now_s: float
    ) -> tuple[GroupProblem, ClassicMember | None]:
        """Return why a member cannot join, and the existing member if there is one."""
        sessions = self.sessions
        if not sessions.session_s_min <= request.session_s <= sessions.session_s_max:
            return GroupProblem.INVALID_SESSION_TIMEOUT, None
        if (
            not 0 < len(request.protocols) <= sessions.protocol_count_max
            or not request.protocol_type
        ):
            return GroupProblem.INCONSISTENT_GROUP_PROTOCOL, None
        member = self.members.get(request.member_id)
        static = self._statics.get(request.instance_id)
        if static is not None:
            if request.member_id and request.member_id != static.member_id:
                return GroupProblem.FENCED_INSTANCE_ID, None
            member = static
        if self.members and not self._shares_protocol(request, member):
            return GroupProblem.INCONSISTENT_GROUP_PROTOCOL, None
        old_size = 0 if member is None else member.size
        growth = _size_of(request.protocols) - old_size
        if self.size + growth > self.limits.group_size_max:
            return GroupProblem.GROUP_MAX_SIZE_REACHED, None
        if member is not None:
            return GroupProblem.NONE, member
        if request.member_id and self._pending_ids.pop(request.member_id, None) is None:
            return GroupProblem.UNKNOWN_MEMBER_ID, None
        if len(self.members) + len(self._pending_ids) >= self.limits.member_count_max:
            return GroupProblem.GROUP_MAX_SIZE_REACHED, None
        if not request.member_id and request.needs_id_first and not request.instance_id:
            return GroupProblem.MEMBER_ID_REQUIRED, None
        return GroupProblem.NONE, None

    def _shares_protocol(self, request: JoinRequest, member: ClassicMember | None) -> bool:
        """Tell whether the request has a protocol in common with all other members."""
        others = [other for other in self.members.values() if other is not member]
        if not others:
            return True
        names = {name for name, _ in request.protocols}
        return request.protocol_type == self.protocol_type and bool(
            names & _common_protocols(others)
        )

    def _new_member(self, request: JoinRequest) -> ClassicMember:
        member_id = request.member_id or self.new_member_id(
            request.instance_id or request.client_id
        )
        if not self.members:
            self.protocol_type = request.protocol_type
        member = ClassicMember(
            member_id,
            request.instance_id,
            request.client_id,
            request.client_host,
            request.session_s,
            request.rebalance_s,
            request.protocols,
        )
        self.members[member_id] = member
        if member.instance_id:
            self._statics[member.instance_id] = member
        return member

    def _replace(self, member: ClassicMember, request: JoinRequest, reply: JoinReply) -> bool:
        """Give a new member id to a static member that came back.

        Returns True if no rebalance is needed.  The response then waits until the new id is stored.
        """
        is_leader = member.member_id == self.leader_id
        old_id = member.member_id
        joined = member.join_reply
        if joined is not None:
            member.join_reply = None
            joined(JoinResponse(GroupProblem.FENCED_INSTANCE_ID, old_id))
        _end_sync(member, GroupProblem.FENCED_INSTANCE_ID)
        self._end_replacement(old_id, GroupProblem.FENCED_INSTANCE_ID)
        member.member_id = self.new_member_id(request.instance_id)
        # Rebuild the mapping, so that the member keeps its place in the order of the members.
        self.members = {each.member_id: each for each in self.members.values()}
        if is_leader:
            self.leader_id = member.member_id
        topics = self._topics_of(member)
        member.protocols = request.protocols
        member.client_id = request.client_id
        member.client_host = request.client_host
        # Only the topics count.  The rest of a subscription, such as the generation and the owned
        # partitions, changes at every restart.
        if (
            self.state is not GroupState.STABLE
            or _elect_protocol(list(self.members.values())) != self.protocol
            or self._topics_of(member) != topics
        ):
            return False
        member.session_s = request.session_s
        member.rebalance_s = request.rebalance_s
        response = self._joined(member)
        if is_leader:
            # The returning leader must not assign partitions.  A client that cannot be told to skip
            # the assignment is told that another member leads.
            skips = request.can_skip_assignment
            response = JoinResponse(
                GroupProblem.NONE,
                member.member_id,
                self.generation,
                self.protocol_type,
                self.protocol,
                member.member_id if skips else old_id,
                response.members if skips else (),
                skips,
            )
        self._replaced[member.member_id] = reply, response
        self._store()
        return True

    def _topics_of(self, member: ClassicMember) -> set[str]:
        """Return the topics that a consumer subscribes to; none in other kinds of groups."""
        if self.protocol_type != PROTOCOL_TYPE:
            return set()
        return set(decode_subscription(member.metadata(self.protocol)))

    @property
    def size(self) -> int:
        """The bytes of all subscriptions and assignments."""
        return sum(member.size for member in self.members.values())

    def _renew_session(self, member: ClassicMember, now_s: float) -> None:
        member.expires_s = now_s + member.session_s

    def _not_waiting(self) -> Iterator[ClassicMember]:
        """Yield the members whose sessions can expire.

        A member cannot send heartbeats while it waits for a response.
        """
        for member in self.members.values():
            has_request = member.join_reply is not None or member.sync_reply is not None
            if not has_request and member.member_id not in self._replaced:
                yield member

    def _remove(self, member: ClassicMember) -> None:
        del self.members[member.member_id]
        self._statics.pop(member.instance_id, None)
        if member.join_reply is not None:
            member.join_reply(JoinResponse(GroupProblem.UNKNOWN_MEMBER_ID, member.member_id))
        _end_sync(member, GroupProblem.UNKNOWN_MEMBER_ID)
        self._end_replacement(member.member_id, GroupProblem.UNKNOWN_MEMBER_ID)

    def _end_replacement(self, member_id: str, problem: GroupProblem) -> None:
        """Answer a static member that came back and waits until its new id is stored."""
        if member_id in self._replaced:
            reply, _ = self._replaced.pop(member_id)
            reply(JoinResponse(problem, member_id))

    # --- Rebalances ---

    def _prepare(self, now_s: float, *, is_new: bool = False) -> None:
        """Start a rebalance because a member came, left or changed: all members must join again."""
        if self.state is not GroupState.PREPARING:
            is_first = self.state is GroupState.EMPTY
            self.state = GroupState.PREPARING
            self._end_syncs(GroupProblem.REBALANCE_IN_PROGRESS, now_s)
            timeout_s = max((member.rebalance_s for member in self.members.values()), default=0.0)
            self._gathers_until_s = now_s + self.sessions.gather_s_max if is_first else 0.0
            self._rebalance_ends_s = now_s + timeout_s
        if self._gathers_until_s:
            if is_new or not self.members:
                gathered_s = now_s + self.sessions.gather_s if self.members else now_s
                self._rebalance_ends_s = min(self._gathers_until_s, gathered_s)
            return
        if all(member.join_reply is not None for member in self.members.values()):
            self._complete(now_s)

    def _complete(self, now_s: float) -> None:
        """Begin the next generation with the members that have joined."""
        self._gathers_until_s = 0.0
        joined = [member for member in self.members.values() if member.join_reply is not None]
        for member in tuple(self.members.values()):
            if member.join_reply is None and not member.instance_id:
                self._remove(member)
        if self.members and not joined:
            # Only static members are left, and none has come back.  Wait until their sessions end.
            timeout_s = max(member.rebalance_s for member in self.members.values())
            self._rebalance_ends_s = now_s + max(timeout_s, self.sessions.session_s_min)
            return
        self.generation += 1
        self._rebalance_ends_s = float("inf")
        if not self.members:
            self.state = GroupState.EMPTY
            self.protocol = ""
            self.leader_id = ""
            self._store()
            return
        self.state = GroupState.COMPLETING
        members = list(self.members.values())
        if self.leader_id not in {member.member_id for member in joined}:
            self.leader_id = joined[0].member_id
        self.protocol = _elect_protocol(members)
        self._rebalance_ends_s = now_s + max(member.rebalance_s for member in members)
        for member in joined:
            reply = member.join_reply
            member.join_reply = None
            self._renew_session(member, now_s)
            if reply is not None:
                reply(self._joined(member))

    def _store(self) -> None:
        self.to_store = StoredGroup(
            self.name,
            self.generation,
            self.protocol_type,
            self.protocol,
            self.leader_id,
            tuple(
                StoredMember(
                    member.member_id,
                    member.instance_id,
                    member.client_id,
                    member.client_host,
                    round(member.session_s * 1000),
                    round(member.rebalance_s * 1000),
                    member.metadata(self.protocol),
                    member.assignment,
                )
                for member in self.members.values()
            ),
        )

    def _fail_sync(self, problem: GroupProblem, now_s: float) -> None:
        for member in self.members.values():
            member.assignment = b""
        self._end_syncs(problem, now_s)
        self._prepare(now_s)

    def _end_syncs(self, problem: GroupProblem, now_s: float) -> None:
        """Refuse the members that wait for their assignments, and renew their sessions."""
        for member in self.members.values():
            if member.sync_reply is not None:
                self._renew_session(member, now_s)
                _end_sync(member, problem)

    def _joined(self, member: ClassicMember) -> JoinResponse:
        members = []
        if member.member_id == self.leader_id:
            members = [
                (each.member_id, each.instance_id, each.metadata(self.protocol))
                for each in self.members.values()
            ]
        return JoinResponse(
            GroupProblem.NONE,
            member.member_id,
            self.generation,
            self.protocol_type,
            self.protocol,
            self.leader_id,
            members,
        )

    def _synced(self, member: ClassicMember) -> SyncResponse:
        return SyncResponse(GroupProblem.NONE, self.protocol_type, self.protocol, member.assignment)


def _size_of(protocols: Sequence[tuple[str, bytes]]) -> int:
    return sum(len(name) + len(data) for name, data in protocols)


def _common_protocols(members: Sequence[ClassicMember]) -> set[str]:
    """Return the names of the protocols that all members support."""
    return set.intersection(*({name for name, _ in member.protocols} for member in members))


def _elect_protocol(members: Sequence[ClassicMember]) -> str:
    """Return the common protocol that most members prefer."""
    common = _common_protocols(members)
    votes = Counter(
        next(name for name, _ in member.protocols if name in common) for member in members
    )
    [(winner, _)] = votes.most_common(1)
    return winner


def _end_sync(member: ClassicMember, problem: GroupProblem) -> None:
    reply = member.sync_reply
    member.sync_reply = None
    if reply is not None:
        reply(SyncResponse(problem))
