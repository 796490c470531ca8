"""A group of distlog clients.

The leader of the cluster assigns the partitions.  Members continue to read while some partitions
move.

A member sends heartbeats (AttendGroup) that list its partitions, and gets a response when its
partitions should change.
A partition moves in three steps, and a majority stores each step before the next step begins:

1. The owner is told to release the partition.
2. The owner finishes its record, commits, and sends a heartbeat without the partition.
3. The next generation assigns the partition to the new owner, which is then told.

So a partition never has two owners, and a slow member delays only the partitions that it should
release.  If a member does not release a partition in time, or sends no heartbeat within its
session, the partition moves anyway, and the new owner reads the unfinished record again.

A member that has read its partitions to their ends asks whether it may end.  The group then answers
the waiting requests of the other members, so that each live member sends a heartbeat at once.  The
asking member is *finished* when every other owner has sent a heartbeat, or has lost its session and
its partitions.

Every response goes through the callback that came with its request.
After each call, the caller reads `deadline_s`, and calls `tick` at that time.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from distlog.errors import (
    DistlogError,
    GroupGenerationOld,
    GroupMemberUnknown,
    InvalidRequest,
    PartitionNotAssigned,
    TopicNotFound,
)
from distlog.records.partitions import TopicPartition
from distlog.state.groups.assignment import assign
from distlog.state.groups.consumer_protocol import (
    PROTOCOL_TYPE,
    decode_assignment,
    decode_subscription,
    encode_assignment,
    encode_subscription,
)
from distlog.state.groups.limits import SESSIONS, STORED, SessionLimits, StoredLimits
from distlog.state.groups.stored import PROTOCOL, StoredGroup, StoredMember

# The response to a request that was overtaken by a later one.
OUTDATED = InvalidRequest("number", "this member has sent a later request")
# How long a member at its end waits for a partition that a live owner has yet to release.
# After that time, the owner keeps the partition.
END_WAIT_S = 1.0


@dataclass(frozen=True, slots=True)
class HeartbeatRequest:
    """A member reports its partitions, and waits for changes."""

    # A random id that the member has chosen.
    member_id: str
    # The number of this request.  Later requests of the member have greater numbers.
    number: int
    # The last generation that the member knows; 0 for a new member.
    generation: int
    client_id: str
    client_host: str
    session_s: float
    # How long the member may take to release a partition.
    release_s: float
    topics: tuple[str, ...]
    # The partitions that the member reads, or in which it has an unfinished record.
    held: frozenset[TopicPartition]
    # Whether the member has read its partitions as far as it wants, and asks whether it may end.
    is_at_end: bool = False


@dataclass(frozen=True, slots=True)
class HeartbeatResponse:
    """The response: all partitions that the member should read from now on."""

    # 0 if the cluster has not stored the member yet; the member must then ask again.
    generation: int
    partitions: frozenset[TopicPartition]
    # Whether the member may end.
    is_finished: bool = False


class MemberState(NamedTuple):
    """The stored state of a member."""

    topics: tuple[str, ...]
    owned: frozenset[TopicPartition]
    # Any further state that the member's protocol needs.
    protocol_state: object = None


Reply = Callable[[HeartbeatResponse | DistlogError], None]
# By member id.
Members = dict[str, MemberState]


@dataclass(slots=True, eq=False)
class CooperativeMember:
    """The state of a member on the leader of the cluster."""

    member_id: str
    client_id: str
    client_host: str
    session_s: float
    release_s: float
    topics: tuple[str, ...]
    # The partitions that are stored as the member's own.
    owned: frozenset[TopicPartition] = frozenset()
    # The partitions that the member may be reading.
    held: frozenset[TopicPartition] = frozenset()
    # The last response to the member.
    last_response: HeartbeatResponse | None = None
    # The number of the member's last request.
    number: int = 0
    # The callback of a waiting request.
    reply: Callable[[Any], None] | None = None
    # When the waiting request gets its response at the latest.
    parked_until_s: float = float("inf")
    # When the session ends.
    expires_s: float = 0.0
    # Whether the member may end.  A finished member gets no further partitions.
    is_finished: bool = False


@dataclass(frozen=True, slots=True)
class EndRequest:
    """A member's unanswered question whether it may end."""

    # The other members that have sent no heartbeat since the question.
    silent: set[str]
    # Until this time, the member also waits for partitions that are moving to it.
    waits_until_s: float


@dataclass(slots=True, eq=False)
class CooperativeGroup:
    """A cooperative consumer group, on the leader of the cluster.

    `consumer.py` adapts it to Kafka's consumer protocol.
    """

    name: str
    # Returns the number of partitions of a topic; 0 if it does not exist.
    partition_count: Callable[[str], int]
    # Returns the id of a topic.  A topic that was deleted and created again has a new id.
    topic_id: Callable[[str], int] = lambda _topic: 0
    limits: StoredLimits = STORED
    sessions: SessionLimits = SESSIONS
    generation: int = 0
    members: dict[str, CooperativeMember] = field(default_factory=dict)
    to_store: StoredGroup | None = None
    # When to call `tick`.  This time may be a little early, because finding the exact time in each
    # call would mean checking all members.
    deadline_s: float = float("inf")
    # The member that should own each partition once all moves are complete.
    _wanted: dict[TopicPartition, str] = field(default_factory=dict)
    # For each moving partition, the time by which its present owner must release it.
    _release_ends_s: dict[TopicPartition, float] = field(default_factory=dict)
    # The id and the number of partitions of each subscribed topic, as last seen.
    _topics: dict[str, tuple[int, int]] = field(default_factory=dict)
    # Whether members or topics have changed since the last computation of `_wanted`.
    _is_changed: bool = False
    # The members that have asked whether they may end, by member id.
    _ending: dict[str, EndRequest] = field(default_factory=dict)
    # The members of the last stored generation.
    _last: Members = field(default_factory=dict)
    # The members of the generation that is being stored, if any.
    _storing: Members | None = None

    def restore(self, stored: StoredGroup, now_s: float) -> None:
        """Continue after a change of the cluster's leader, with new sessions."""
        self.generation = stored.generation
        for each in stored.members:
            member = self._restored(each)
            self.members[each.member_id] = member
            member.expires_s = now_s + member.session_s
            self._last[each.member_id] = self._restored_state(member)
        self._is_changed = bool(self.members)
        self._find_deadline()

    def _restored(self, stored: StoredMember) -> CooperativeMember:
        owned = frozenset(decode_assignment(stored.assignment))
        return CooperativeMember(
            stored.member_id,
            stored.client_id,
            stored.client_host,
            stored.session_ms / 1000,
            stored.rebalance_ms / 1000,
            decode_subscription(stored.subscription),
            owned=owned,
            held=owned,
        )

    def _restored_state(self, member: CooperativeMember) -> MemberState:
        return self._state_of(member, member.owned)

    # --- Requests ---

    def member_heartbeat(self, request: HeartbeatRequest, now_s: float, reply: Reply) -> None:
        """Take part in the group.

        The response comes when the member should change its partitions, or after a fraction of its
        session timeout.
        """
        member = self.members.get(request.member_id)
        refused = self._refusal_of(request, member)
        if refused is not None:
            reply(refused)
            return
        topics = tuple(sorted(set(request.topics)))
        if member is None:
            member = CooperativeMember(
                request.member_id,
                request.client_id,
                request.client_host,
                request.session_s,
                request.release_s,
                topics,
            )
            self.members[request.member_id] = member
            self._is_changed = True
        elif member.topics != topics:
            member.topics = topics
            self._is_changed = True
        member.number = request.number
        if member.reply is not None:
            # The client has given up that request.
            member.reply(OUTDATED)
        member.held = request.held & member.owned
        if (
            member.last_response is not None
            and request.generation != member.last_response.generation
        ):
            # The client has not received the last response.
            member.last_response = None
        member.session_s = request.session_s
        member.release_s = request.release_s
        member.expires_s = now_s + member.session_s
        member.reply = reply
        member.parked_until_s = now_s + member.session_s * self.sessions.parked_part
        is_awaited = self._note_end(member, request.is_at_end, now_s)
        self.deadline_s = min(self.deadline_s, member.parked_until_s)
        if self._is_changed or self._has_released(member) or is_awaited:
            self._review(now_s)
        elif self._storing is None and self._has_update(member):
            self._answer(member)

    def _has_released(self, member: CooperativeMember) -> bool:
        """Tell whether a member has stopped reading a partition that it was to release."""
        return not self._release_ends_s.keys().isdisjoint(member.owned - member.held)

    def _note_end(self, member: CooperativeMember, is_at_end: bool, now_s: float) -> bool:
        """Note that a member is alive, and whether it is at its end.

        Returns whether any member may be finished now.
        """
        member_id = member.member_id
        is_awaited = any(member_id in each.silent for each in self._ending.values())
        for each in self._ending.values():
            each.silent.discard(member_id)
        if not is_at_end:
            if member.is_finished:
                self._is_changed = True
            member.is_finished = False
            self._ending.pop(member_id, None)
        if not is_at_end or member.is_finished:
            return is_awaited
        if member_id not in self._ending:
            topics = set(member.topics)
            others = [
                each
                for each in self.members.values()
                if each is not member and not topics.isdisjoint(each.topics)
            ]
            self._ending[member_id] = EndRequest(
                {each.member_id for each in others}, now_s + END_WAIT_S
            )
            for other in others:
                if other.reply is not None and other.member_id in self._last:
                    self._answer(other)
        until_s = self._ending[member_id].waits_until_s
        if now_s < until_s:
            member.parked_until_s = min(member.parked_until_s, until_s)
        return True

    def leave(self, member_id: str, now_s: float) -> DistlogError | None:
        """Remove a member that has stopped reading."""
        member = self.members.get(member_id)
        if member is None:
            return GroupMemberUnknown(self.name, member_id)
        self._remove(member)
        self._is_changed = True
        self._review(now_s)
        return None

    def gone(self, member_id: str, reply: Callable[[Any], None]) -> None:
        """Handle a caller that has stopped waiting for its response."""
        member = self.members.get(member_id)
        if member is not None and member.reply is reply:
            member.reply = None
            member.parked_until_s = float("inf")

    def check_commit(
        self, member_id: str, generation: int, partition: TopicPartition, now_s: float
    ) -> DistlogError | None:
        """Renew a member's session, and return why it may not commit for a partition, or None.

        A partition that was taken from a slow member has a new owner, which may have committed
        already.
        """
        refused = self.check(member_id, generation, now_s)
        if refused is not None:
            return refused
        topic_id, _ = self._topics.get(partition.topic, (0, 0))
        # If the topic was created again, an offset of the old topic would skip records.
        is_recreated = topic_id not in (0, self.topic_id(partition.topic))
        if is_recreated or partition not in self.members[member_id].owned:
            return PartitionNotAssigned(self.name, *partition)
        return None

    def check(self, member_id: str, generation: int, now_s: float) -> DistlogError | None:
        """Renew a member's session, and return why it is not in this generation, or None."""
        member = self.members.get(member_id)
        if member is None:
            return GroupMemberUnknown(self.name, member_id)
        member.expires_s = now_s + member.session_s
        if generation != self.generation:
            return GroupGenerationOld(self.name, generation, self.generation)
        return None

    # --- Time, topics and storage ---

    def _find_deadline(self) -> None:
        ends = [min(each.expires_s, each.parked_until_s) for each in self.members.values()]
        if self._storing is None:
            # While the group is being stored, overdue releases wait: `stored` checks them.
            ends += self._release_ends_s.values()
        self.deadline_s = min(ends, default=float("inf"))

    def extend_sessions(self, stall_s: float, now_s: float) -> None:
        """Extend the sessions by the time in which this node could not receive anything."""
        for member in self.members.values():
            member.expires_s = min(member.expires_s + stall_s, now_s + member.session_s)

    def tick(self, now_s: float) -> None:
        """Remove members whose session has ended, and move partitions whose release is overdue."""
        for member in tuple(self.members.values()):
            if member.expires_s <= now_s:
                self._remove(member)
                self._is_changed = True
            elif member.parked_until_s <= now_s:
                self._answer(member)
        if self._is_changed or any(end_s <= now_s for end_s in self._release_ends_s.values()):
            self._review(now_s)
        self._find_deadline()

    def topics_changed(self, now_s: float) -> None:
        """Handle new and deleted topics, and new partitions."""
        changed = {
            topic: self.topic_id(topic)
            for topic, seen in self._topics.items()
            if seen != (self.topic_id(topic), self.partition_count(topic))
        }
        if not changed:
            return
        for topic, topic_id in changed.items():
            old_id, _ = self._topics[topic]
            if topic_id not in (0, old_id):
                self._remove_subscribers(topic)
        for member in self.members.values():
            missing = next((name for name in member.topics if not self.partition_count(name)), None)
            if missing is not None and member.reply is not None:
                reply = member.reply
                member.reply = None
                member.parked_until_s = float("inf")
                reply(TopicNotFound(missing))
        self._is_changed = True
        self._review(now_s)

    def _remove_subscribers(self, topic: str) -> None:
        """Remove the members that subscribe to a topic that was created again.

        They must join again, because their offsets belong to the old topic.
        """
        del self._topics[topic]
        for member in tuple(self.members.values()):
            if topic in member.topics:
                self._remove(member)

    def _remove(self, member: CooperativeMember) -> None:
        del self.members[member.member_id]
        self._ending.pop(member.member_id, None)
        if member.reply is not None:
            member.reply(GroupMemberUnknown(self.name, member.member_id))

    def take_to_store(self) -> StoredGroup | None:
        """Return the group to store, once.  Store one group at a time, and report the result."""
        found = self.to_store
        self.to_store = None
        return found

    def stored(self, group: StoredGroup, now_s: float) -> None:
        """Continue after a majority has stored the result of `take_to_store`."""
        assert self._storing is not None, "something was to be stored"
        self._last = self._storing
        self._storing = None
        self.generation = group.generation
        for member in self.members.values():
            state = self._last.get(member.member_id)
            member.owned = frozenset() if state is None else state.owned
            member.held &= member.owned
        self._review(now_s)

    def not_stored(self, error: DistlogError, now_s: float) -> None:
        """Report the error to the waiting members.  `take_to_store` returns the next attempt."""
        self._storing = None
        self._refuse_all(error)
        self._review(now_s)

    def abandon(self, refusal: DistlogError) -> None:
        """Refuse all waiting requests after another node has become the leader of the cluster.

        The members will then look for the new leader.
        """
        self._refuse_all(refusal)

    def _refuse_all(self, error: DistlogError) -> None:
        for member in self.members.values():
            reply = member.reply
            member.reply = None
            member.parked_until_s = float("inf")
            if reply is not None:
                reply(error)

    @property
    def is_idle(self) -> bool:
        """Tell whether the group is empty and stored, so the leader need not keep it in memory."""
        return not self.members and not self._last and self._storing is None

    @property
    def is_moving(self) -> bool:
        """Tell whether any partition is moving to another member."""
        return self._storing is not None or bool(self._release_ends_s)

    @property
    def protocol(self) -> str:
        """The name of the protocol in the stored group."""
        return PROTOCOL if self.members else ""

    # --- The next generation ---

    def _refusal_of(
        self, request: HeartbeatRequest, member: CooperativeMember | None
    ) -> DistlogError | None:
        sessions = self.sessions
        if not sessions.session_s_min <= request.session_s <= sessions.session_s_max:
            problem = f"must be {sessions.session_s_min:g} to {sessions.session_s_max:g} seconds"
            return InvalidRequest("session_timeout", problem)
        if not 0 <= request.release_s <= sessions.rebalance_s_max:
            problem = f"must be 0 to {sessions.rebalance_s_max:g} seconds"
            return InvalidRequest("release_timeout", problem)
        if not request.topics:
            return InvalidRequest("topics", "name at least one")
        for topic in request.topics:
            if not self.partition_count(topic):
                return TopicNotFound(topic)
        before = () if member is None else member.topics
        growth = sum(map(len, request.topics)) - sum(map(len, before))
        if growth > 0 and self.size + growth > self.limits.group_size_max:
            return InvalidRequest("topics", "the members of the group subscribe to too many topics")
        if member is not None:
            return OUTDATED if request.number <= member.number else None
        if request.generation:
            # The member has lost its partitions, and must learn of that before it continues.
            return GroupMemberUnknown(self.name, request.member_id)
        if len(self.members) >= self.limits.member_count_max:
            problem = f"has {len(self.members)} members, which is the limit"
            return InvalidRequest("group", problem)
        return None

    @property
    def size(self) -> int:
        """The bytes of all subscriptions."""
        return sum(len(topic) for member in self.members.values() for topic in member.topics)

    def _review(self, now_s: float) -> None:
        """Store the next generation if anything has changed, or else send members their updates."""
        if self._storing is not None:
            return
        owners = {
            partition: member.member_id
            for member in self.members.values()
            for partition in member.owned
        }
        if self._is_changed:
            self._is_changed = False
            # Partitions that are already moving continue.
            moving = {
                partition: self._wanted[partition]
                for partition in self._release_ends_s
                if self._wanted.get(partition) in self.members
            }
            topics = {topic for member in self.members.values() for topic in member.topics}
            self._topics = {topic: self._topic_seen(topic) for topic in topics}
            self._wanted = self._assign({**owners, **moving})
            self._pass_over_finished(owners)
        owned = self._next_owned(owners, now_s)
        following = {
            member.member_id: self._state_of(member, frozenset(owned[member.member_id]))
            for member in self.members.values()
        }
        if following != self._last:
            self._store(following)
            return
        if self._finish(now_s):
            self._is_changed = True
            self._review(now_s)
            return
        for member in self.members.values():
            if member.reply is not None and self._has_update(member):
                self._answer(member)

    def _topic_seen(self, topic: str) -> tuple[int, int]:
        """Return the id and the partition count of a topic.

        For a topic that was created again, this returns the old id until `topics_changed` has run.
        """
        topic_id = self._topics[topic][0] if topic in self._topics else self.topic_id(topic)
        return topic_id, self.partition_count(topic)

    def _assign(self, owners: Mapping[TopicPartition, str]) -> dict[TopicPartition, str]:
        return assign(
            {topic: partition_count for topic, (_, partition_count) in self._topics.items()},
            {member.member_id: member.topics for member in self.members.values()},
            owners,
        )

    def _state_of(self, member: CooperativeMember, owned: frozenset[TopicPartition]) -> MemberState:
        """Return the state to store for a member that will own these partitions."""
        return MemberState(member.topics, owned)

    def _finish(self, now_s: float) -> bool:
        """Finish the members that may end now.

        Returns whether partitions were moving to any of these members.
        """
        receivers = {self._wanted.get(partition) for partition in self._release_ends_s}
        was_receiver = False
        for member_id, request in tuple(self._ending.items()):
            if member_id in receivers and now_s < request.waits_until_s:
                continue
            is_owner_silent = any(
                each in self.members and self.members[each].owned for each in request.silent
            )
            if not is_owner_silent:
                del self._ending[member_id]
                self.members[member_id].is_finished = True
                if member_id in receivers:
                    was_receiver = True
        return was_receiver

    def _pass_over_finished(self, owners: Mapping[TopicPartition, str]) -> None:
        """Give no further partitions to finished members.

        Nobody would read those partitions, and the other members would end, too.
        """
        for partition, wanted in tuple(self._wanted.items()):
            if self.members[wanted].is_finished:
                readers = (
                    each.member_id
                    for each in self.members.values()
                    if not each.is_finished and partition.topic in each.topics
                )
                reader = owners.get(partition) or next(readers, None)
                if reader:
                    self._wanted[partition] = reader
                else:
                    del self._wanted[partition]

    def _next_owned(
        self, owners: Mapping[TopicPartition, str], now_s: float
    ) -> dict[str, set[TopicPartition]]:
        """Return the partitions that each member owns in the next generation.

        A moving partition stays with its owner until the owner has released it, or its time is up.
        """
        owned: dict[str, set[TopicPartition]] = {member_id: set() for member_id in self.members}
        ends_s = self._release_ends_s
        self._release_ends_s = {}
        for partition, wanted in self._wanted.items():
            owner = owners.get(partition, wanted)
            if owner != wanted:
                holder = self.members[owner]
                end_s = ends_s.get(partition, now_s + holder.release_s)
                if partition in holder.held and now_s < end_s:
                    self._release_ends_s[partition] = end_s
                    self.deadline_s = min(self.deadline_s, end_s)
                else:
                    owner = wanted
            owned[owner].add(partition)
        return owned

    def _store(self, following: Members) -> None:
        self._storing = following
        self.to_store = StoredGroup(
            self.name,
            self.generation + 1,
            PROTOCOL_TYPE,
            self.protocol,
            members=tuple(
                self._stored_member(member, following[member.member_id])
                for member in self.members.values()
            ),
        )

    def _stored_member(self, member: CooperativeMember, following: MemberState) -> StoredMember:
        return StoredMember(
            member.member_id,
            "",
            member.client_id,
            member.client_host,
            round(member.session_s * 1000),
            round(member.release_s * 1000),
            encode_subscription(member.topics),
            encode_assignment(following.owned),
        )

    def _has_update(self, member: CooperativeMember) -> bool:
        return member.last_response != self._response_for(member)

    def _response_for(self, member: CooperativeMember) -> HeartbeatResponse:
        if member.member_id not in self._last:
            return HeartbeatResponse(0, frozenset())
        partitions = (each for each in member.owned if self._wanted.get(each) == member.member_id)
        return HeartbeatResponse(self.generation, frozenset(partitions), member.is_finished)

    def _answer(self, member: CooperativeMember) -> None:
        """Send the present assignment to a waiting member."""
        reply = member.reply
        member.reply = None
        member.parked_until_s = float("inf")
        member.last_response = self._response_for(member)
        member.held |= member.last_response.partitions
        if reply is not None:
            reply(member.last_response)
