"""A cooperative group whose members speak Kafka's consumer protocol (KIP-848).

Clients choose this protocol with `group.protocol=consumer`.  Sessions, assignment, storage and the
three steps of a move work as in `cooperative.py`.  This file has the differences:

- A heartbeat is not a long poll, because commits share its connection.  A heartbeat waits only
  until a majority has stored its changes.
- A heartbeat has only the fields that changed.  The response has the assignment only if the member
  may not know that assignment.
- Each member has its own epoch (`epochs.py`).
- A member cannot notice that a single partition was taken from it.  So a member keeps each
  partition until it reports the release, even if the topic is deleted or created again.  The group
  removes a member that takes too long.
- A member that must release partitions gets no new partitions until it has reported the release.
  Clients report their list of partitions only if it differs from their last list, so they might
  never report a partition that came and went in the meantime.
- A new topic is assigned at once to all members whose regular expressions match it, before their
  permissions are checked.  A member learns of the topic only after its own permission was checked.
- A static member that leaves keeps its partitions for one session, and its successor takes them
  over.
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from distlog.errors import DistlogError, TopicNotFound
from distlog.records.partitions import TopicPartition
from distlog.state.groups.assignment import assign_ranges
from distlog.state.groups.classic import GroupProblem
from distlog.state.groups.consumer_protocol import (
    decode_subscription,
    encode_subscription,
    subscription_user_data,
)
from distlog.state.groups.cooperative import (
    CooperativeGroup,
    CooperativeMember,
    HeartbeatResponse,
    MemberState,
)
from distlog.state.groups.epochs import (
    AWAY,
    JOINING,
    LEAVING,
    PROTOCOL_PREFIX,
    RANGE,
    UNIFORM,
    Grant,
    decode_grants,
    encode_grants,
    epoch_in,
)
from distlog.state.groups.stored import StoredGroup, StoredMember

# Kafka's name for the state of such a group while partitions move.
RECONCILING = "Reconciling"
# Partitions as the protocol names them: by topic id and number.
PartitionIds = frozenset[tuple[int, int]]


class Subscription(NamedTuple):
    """The subscription as a member has sent it.  "" means that the member has left out a field."""

    names: tuple[str, ...] = ()
    pattern: str = ""
    assignor: str = ""
    rack: str = ""

    def encode(self, topics: tuple[str, ...]) -> bytes:
        """Return the stored subscription.

        Args:
            topics: The named topics, and the topics that match the pattern.
        """
        names = self.names if self.pattern else ()
        own = encode_subscription((self.pattern, self.assignor, self.rack, *names))
        return encode_subscription(topics, own)

    @classmethod
    def decode(cls, data: bytes) -> Subscription:
        pattern, assignor, rack, *names = decode_subscription(subscription_user_data(data))
        if not pattern:
            # Without a pattern, the stored topics are exactly the named topics.
            return cls(decode_subscription(data), pattern, assignor, rack)
        return cls(tuple(names), pattern, assignor, rack)


class Resolved(NamedTuple):
    """A subscription with its topics."""

    subscription: Subscription = Subscription()
    # Sorted.  Named topics need not exist.
    topics: tuple[str, ...] = ()
    # An opaque value by which the caller can tell which topics and permissions it resolved the
    # subscription against; None if unknown.
    basis: Hashable = None

    @property
    def size(self) -> int:
        """The approximate size of the stored subscription, in bytes."""
        names, pattern, assignor, rack = self.subscription
        texts = [*self.topics, pattern, assignor, rack]
        if pattern:
            texts += names
        return sum(map(len, texts))


@dataclass(frozen=True, slots=True)
class ConsumerHeartbeat:
    """A member joins, stays or leaves."""

    member_id: str
    # The last epoch that the member knows, or JOINING, LEAVING or AWAY.
    epoch: int
    resolved: Resolved
    session_s: float
    # How long the member may take to release a partition; None: unchanged.
    release_s: float | None = None
    # The partitions that the member reads; None: unchanged.
    held: PartitionIds | None = None
    # "" if the member is not static.
    instance_id: str = ""
    client_id: str = ""
    client_host: str = ""
    # Whether the member repeats all fields, as it does after an error, and expects a full response.
    is_full: bool = False
    # The topics that the group's other regular expressions match, by expression.
    # Empty unless the member's own expression matches more topics than before.
    matches: Mapping[str, Collection[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ConsumerResponse:
    """The response to a heartbeat."""

    problem: GroupProblem = GroupProblem.NONE
    epoch: int = 0
    # All partitions that the member should read from now on; None: unchanged.
    partitions: PartitionIds | None = None
    # Partitions are moving to the member, so the member should send its next heartbeat soon.
    is_receiving: bool = False


ConsumerReply = Callable[[ConsumerResponse | DistlogError], None]


class ConsumerState(NamedTuple):
    """The stored state of a member, in addition to its topics and partitions."""

    member_id: str = ""
    epoch: int = JOINING
    grants: Mapping[TopicPartition, Grant] = {}
    subscription: Subscription = Subscription()
    release_s: float = 0.0
    # Stored so that a new leader does not apply an old, shorter session timeout to a member that
    # now has a long heartbeat interval.
    session_s: float = 0.0


@dataclass(slots=True, eq=False)
class ConsumerMember(CooperativeMember):
    """The state of a member on the leader of the cluster."""

    instance_id: str = ""
    resolved: Resolved = field(default_factory=Resolved)
    # The state that a majority has stored.
    # While a successor takes over, this state still has the predecessor's member id.
    state: ConsumerState = field(default_factory=ConsumerState)
    # The greatest epoch that the member has sent to this leader.
    confirmed_epoch: int = JOINING
    # True for a static member that has left.
    is_away: bool = False
    # Whether the next response must have the assignment.
    needs_assignment: bool = True


@dataclass(eq=False)
class ConsumerGroup(CooperativeGroup):
    """A group of Kafka's consumer protocol, on the leader of the cluster."""

    # The members that have partitions moving to them.
    _receivers: set[str | None] = field(default_factory=set)
    # The next state of each member, while the next generation is being stored.
    _next_states: dict[ConsumerMember, MemberState] = field(default_factory=dict)

    @property
    def consumers(self) -> dict[str, ConsumerMember]:
        return cast("dict[str, ConsumerMember]", self.members)

    def _restored(self, stored: StoredMember) -> CooperativeMember:
        subscription = Subscription.decode(stored.subscription)
        grants = decode_grants(stored.assignment)
        topics = decode_subscription(stored.subscription)
        epoch = epoch_in(stored.assignment)
        release_s = stored.rebalance_ms / 1000
        session_s = stored.session_ms / 1000
        return ConsumerMember(
            stored.member_id,
            stored.client_id,
            stored.client_host,
            session_s,
            release_s,
            topics,
            owned=frozenset(grants),
            held=frozenset(() if epoch == AWAY else grants),
            instance_id=stored.instance_id,
            resolved=Resolved(subscription, topics),
            state=ConsumerState(
                stored.member_id, epoch, grants, subscription, release_s, session_s
            ),
            is_away=epoch == AWAY,
        )

    # --- Requests ---

    def consumer_heartbeat(
        self, request: ConsumerHeartbeat, now_s: float, reply: ConsumerReply
    ) -> None:
        """Join the group, stay in it, or leave it."""
        member = self._find_member(request.member_id, request.instance_id)
        if problem := self._problem_of(request, member):
            reply(ConsumerResponse(problem))
            return
        if request.epoch == LEAVING or (request.epoch == AWAY and not request.instance_id):
            self.leave(request.member_id, now_s)
            reply(ConsumerResponse(epoch=LEAVING))
            return
        if member is None:
            member = ConsumerMember(
                request.member_id,
                client_id="",
                client_host="",
                session_s=0.0,
                release_s=0.0,
                topics=(),
                instance_id=request.instance_id,
            )
            self.consumers[request.member_id] = member
            self._is_changed = True
        if member.reply is not None:
            # The client has given up that request.
            member.reply(ConsumerResponse(GroupProblem.COORDINATOR_NOT_AVAILABLE))
        if request.epoch in (JOINING, AWAY):
            self._begin_or_end(member, request)
        # A request that a later request has overtaken says nothing about the member.
        if request.epoch >= member.confirmed_epoch:
            self._update(member, request)
        if request.is_full or request.epoch != member.state.epoch:
            member.needs_assignment = True
        member.session_s = request.session_s
        member.expires_s = now_s + request.session_s
        member.reply = reply
        self.deadline_s = min(self.deadline_s, member.expires_s)
        if self._is_changed or self._has_released(member) or not self._is_stored(member):
            self._review(now_s)
        if member.reply is not None and self._is_stored(member):
            self._answer(member)

    def _find_member(self, member_id: str, instance_id: str) -> ConsumerMember | None:
        """Look up a member by its instance id, or by its member id if the instance id is empty."""
        member = self.consumers.get(member_id)
        if not instance_id or (member is not None and member.instance_id == instance_id):
            return member
        others = self.consumers.values()
        return next((each for each in others if each.instance_id == instance_id), None)

    def _problem_of(
        self, request: ConsumerHeartbeat, member: ConsumerMember | None
    ) -> GroupProblem:
        if member is None:
            if request.epoch != JOINING:
                return GroupProblem.UNKNOWN_MEMBER_ID
            if len(self.members) >= self.limits.member_count_max:
                return GroupProblem.GROUP_MAX_SIZE_REACHED
        elif member.member_id != request.member_id:
            if request.epoch != JOINING:
                return GroupProblem.FENCED_INSTANCE_ID
            if not member.is_away:
                return GroupProblem.UNRELEASED_INSTANCE_ID
        if self.members.get(request.member_id, member) is not member:
            # The member id belongs to another instance.
            return GroupProblem.FENCED_INSTANCE_ID
        if request.epoch < JOINING:
            return GroupProblem.NONE
        if member is not None and request.epoch > JOINING and self._is_fenced(member, request):
            return GroupProblem.FENCED_MEMBER_EPOCH
        before = Resolved() if member is None else member.resolved
        growth = 0 if request.resolved is before else request.resolved.size - before.size
        if growth > 0 and self.size + growth > self.limits.group_size_max:
            return GroupProblem.GROUP_MAX_SIZE_REACHED
        return GroupProblem.NONE

    def _is_fenced(self, member: ConsumerMember, request: ConsumerHeartbeat) -> bool:
        """Tell whether the member must give up its partitions and join again.

        An older epoch alone is no reason, because responses get lost.
        """
        if member.is_away or request.epoch > member.state.epoch:
            return True
        if request.epoch == member.state.epoch:
            return False
        if request.held is None:
            return request.epoch < member.confirmed_epoch
        granted = {(each.topic_id, each.partition) for each in member.state.grants.values()}
        return not request.held <= granted

    def _begin_or_end(self, member: ConsumerMember, request: ConsumerHeartbeat) -> None:
        """Handle a member that joins, or a static member that leaves for a while.

        A joining member may take the place of a static member.
        In all these cases, the member reads no partition.
        """
        old_id = member.member_id
        new_id = request.member_id
        if old_id != new_id:
            self.members[new_id] = self.members.pop(old_id)
            member.member_id = new_id
            self._wanted = {
                partition: new_id if wanted == old_id else wanted
                for partition, wanted in self._wanted.items()
            }
        member.client_id = request.client_id
        member.client_host = request.client_host
        member.held = frozenset()
        member.last_response = None
        member.confirmed_epoch = JOINING
        member.is_away = request.epoch == AWAY

    def _update(self, member: ConsumerMember, request: ConsumerHeartbeat) -> None:
        member.confirmed_epoch = request.epoch
        if request.release_s is not None:
            member.release_s = request.release_s
        if request.resolved is not member.resolved:
            self._spread_matches(member, request)
        if (
            request.resolved.subscription != member.resolved.subscription
            or request.resolved.topics != member.topics
        ):
            self._is_changed = True
        member.resolved = request.resolved
        member.topics = request.resolved.topics
        if request.held is None:
            return
        grants = member.state.grants
        response = member.last_response
        member.held = frozenset(
            each
            for each, grant in grants.items()
            if (grant.topic_id, grant.partition) in request.held
        )
        if response is not None:
            # A client reports a partition only after its callback has run, but may begin to read as
            # soon as it knows of the partition.
            member.held |= {
                each
                for each in response.partitions
                if each in grants and grants[each].epoch <= request.epoch
            }

    def _spread_matches(self, member: ConsumerMember, request: ConsumerHeartbeat) -> None:
        """Add the member's new topics to the other members whose expressions match these topics.

        Otherwise this member would get all new partitions, and give away old partitions to even out
        the load.  The next heartbeat of each other member confirms or undoes the addition.
        """
        subscription, topics, _ = request.resolved
        new = set(topics).difference(member.topics, subscription.names)
        if not new:
            return
        for pattern, matches in {**request.matches, subscription.pattern: new}.items():
            others = [
                each
                for each in self.consumers.values()
                if each is not member and each.resolved.subscription.pattern == pattern
            ]
            # If any of these members has a topic already, that topic was spread to them before.
            added = new.intersection(matches).difference(*(each.topics for each in others))
            growth = len(others) * sum(map(len, added))
            if added and self.size + growth <= self.limits.group_size_max:
                for other in others:
                    other.topics = tuple(sorted({*other.topics, *added}))

    def remove(self, member_id: str, instance_id: str, now_s: float) -> GroupProblem:
        """Remove a member at the request of a tool, which may name only its instance id."""
        member = self._find_member(member_id, instance_id)
        if member is None:
            return GroupProblem.UNKNOWN_MEMBER_ID
        if member_id not in ("", member.member_id):
            return GroupProblem.FENCED_INSTANCE_ID
        self.leave(member.member_id, now_s)
        return GroupProblem.NONE

    def check_commit(
        self, member_id: str, generation: int, partition: TopicPartition, now_s: float
    ) -> DistlogError | None:
        """Refuse an offset that belongs to a deleted topic of the same name.

        Applying the commit checks the member and its epoch.

        This also renews the member's session: while a commit waits for a slow majority, heartbeats
        wait behind the commit on the connection.
        """
        member = self.consumers.get(member_id)
        if member is None or member.is_away:
            return None
        member.expires_s = now_s + member.session_s
        grant = member.state.grants.get(partition)
        if grant is not None and grant.topic_id != self.topic_id(partition.topic):
            return TopicNotFound(partition.topic)
        return None

    # --- Time, topics and storage ---

    def topics_changed(self, now_s: float) -> None:
        if any(seen != self._topic_seen(topic) for topic, seen in self._topics.items()):
            self._is_changed = True
            self._review(now_s)

    def _topic_seen(self, topic: str) -> tuple[int, int]:
        return self.topic_id(topic), self.partition_count(topic)

    def stored(self, group: StoredGroup, now_s: float) -> None:
        assert self._storing is not None, "something was to be stored"
        self._last = self._storing
        self._storing = None
        self.generation = group.generation
        for member, (_, owned, state) in self._next_states.items():
            member.state = cast(ConsumerState, state)
            member.owned = owned
            member.held &= owned
        self._next_states = {}
        # Answer before the next generation begins.
        # In a group that changes all the time, there would be no other moment.
        for member in self.consumers.values():
            if member.reply is not None and self._is_stored(member):
                self._answer(member)
        self._review(now_s)

    @property
    def is_moving(self) -> bool:
        return super().is_moving or any(
            each.last_response is not None and each.last_response.generation != each.state.epoch
            for each in self.consumers.values()
        )

    @property
    def size(self) -> int:
        return sum(
            each.resolved._replace(topics=each.topics).size for each in self.consumers.values()
        )

    @property
    def patterns(self) -> list[str]:
        """The regular expressions of the members, the most frequent first."""
        counts = Counter(each.resolved.subscription.pattern for each in self.consumers.values())
        return [pattern for pattern, _ in counts.most_common() if pattern]

    @property
    def protocol(self) -> str:
        """The stored protocol, with the assignor that most members name."""
        votes = Counter(each.resolved.subscription.assignor for each in self.consumers.values())
        return PROTOCOL_PREFIX + (RANGE if votes[RANGE] > votes[UNIFORM] else UNIFORM)

    def targets(self) -> dict[str, list[TopicPartition]]:
        """Return the partitions that each member will have when all moves are complete."""
        found: dict[str, list[TopicPartition]] = {}
        if self._topics:
            pairs = list(self._wanted.items())
        else:
            # A new leader computes the assignment only at the first heartbeat.
            pairs = [
                (each, member.member_id)
                for member in self.members.values()
                for each in member.owned
            ]
        for partition, member_id in pairs:
            found.setdefault(member_id, []).append(partition)
        return found

    # --- The next generation ---

    def _review(self, now_s: float) -> None:
        if self._storing is None:
            self._remove_late_members(now_s)
        super()._review(now_s)

    def _remove_late_members(self, now_s: float) -> None:
        """Remove the members that still read a partition whose release is overdue."""
        overdue = {each for each, end_s in self._release_ends_s.items() if end_s <= now_s}
        if not overdue:
            return
        for member in tuple(self.members.values()):
            if not overdue.isdisjoint(member.held):
                self._remove(member)
                self._is_changed = True

    def _assign(self, owners: Mapping[TopicPartition, str]) -> dict[TopicPartition, str]:
        if self.protocol != PROTOCOL_PREFIX + RANGE:
            return super()._assign(owners)
        # A static member keeps its place when it gets another member id.
        members = sorted(
            self.consumers.values(), key=lambda each: (each.instance_id, each.member_id)
        )
        return assign_ranges(
            {topic: count for topic, (_, count) in self._topics.items()},
            {member.member_id: member.topics for member in members},
        )

    def _stays(self, member: ConsumerMember, partition: TopicPartition) -> bool:
        """Tell whether a member should continue to read one of its partitions.

        Once the member was told to release a partition, that release is never cancelled.
        """
        response = member.last_response
        return (
            self._wanted.get(partition) == member.member_id
            and (
                response is None or partition in response.partitions or partition not in member.held
            )
            and member.state.grants[partition].topic_id == self._topics[partition.topic][0]
        )

    def _next_owned(
        self, owners: Mapping[TopicPartition, str], now_s: float
    ) -> dict[str, set[TopicPartition]]:
        ends_s = self._release_ends_s
        self._release_ends_s = {}
        following = dict(self._wanted)
        for member in self.consumers.values():
            for partition in member.held:
                if not self._stays(member, partition):
                    following[partition] = member.member_id
                    end_s = ends_s.get(partition, now_s + member.release_s)
                    self._release_ends_s[partition] = end_s
                    self.deadline_s = min(self.deadline_s, end_s)
        self._receivers = {self._wanted.get(each) for each in self._release_ends_s}
        owned: dict[str, set[TopicPartition]] = {member_id: set() for member_id in self.members}
        for partition, member_id in following.items():
            owned[member_id].add(partition)
        return owned

    def _state_of(self, member: CooperativeMember, owned: frozenset[TopicPartition]) -> MemberState:
        assert isinstance(member, ConsumerMember)
        old = member.state
        epoch = self.generation + 1
        is_same = old.member_id == member.member_id and old.epoch != AWAY
        grants = {}
        for partition in owned:
            grant = old.grants.get(partition)
            topic_id, _ = self._topics.get(partition.topic, (0, 0))
            is_kept = grant is not None and (is_same or member.is_away)
            if grant and is_kept and (grant.topic_id == topic_id or partition in member.held):
                grants[partition] = grant
            else:
                grants[partition] = Grant(topic_id, partition.partition, epoch)
        if member.is_away:
            epoch = AWAY
        elif is_same and grants == old.grants:
            epoch = old.epoch
        state = ConsumerState(
            member.member_id,
            epoch,
            grants,
            member.resolved.subscription,
            member.release_s,
            member.session_s,
        )
        return MemberState(member.topics, owned, state)

    def _restored_state(self, member: CooperativeMember) -> MemberState:
        return MemberState(member.topics, member.owned, cast(ConsumerMember, member).state)

    def _stored_member(self, member: CooperativeMember, following: MemberState) -> StoredMember:
        assert isinstance(member, ConsumerMember)
        self._next_states[member] = following
        state = cast(ConsumerState, following.protocol_state)
        return StoredMember(
            member.member_id,
            member.instance_id,
            member.client_id,
            member.client_host,
            round(member.session_s * 1000),
            round(member.release_s * 1000),
            state.subscription.encode(member.topics),
            encode_grants(state.epoch, state.grants),
        )

    def _is_stored(self, member: ConsumerMember) -> bool:
        """Tell whether a majority has stored all fields that the member has sent.

        After a response, the member will not send these fields again.
        """
        state = member.state
        last = self._last.get(member.member_id)
        return (
            last is not None
            and last.topics == member.topics
            and state.member_id == member.member_id
            and state.subscription == member.resolved.subscription
            and (state.release_s, state.session_s) == (member.release_s, member.session_s)
            and (state.epoch == AWAY) == member.is_away
        )

    def _has_update(self, member: CooperativeMember) -> bool:
        return True

    def _answer(self, member: CooperativeMember) -> None:
        assert isinstance(member, ConsumerMember)
        assert member.reply is not None, "only a waiting member gets an update"
        reply = member.reply
        member.reply = None
        if member.is_away:
            reply(ConsumerResponse(epoch=AWAY))
            return
        state = member.state
        partitions = frozenset(each for each in member.owned if self._stays(member, each))
        if not member.held <= partitions:
            # The member must release partitions, so it gets no new partitions yet.
            partitions &= member.held
        if member.topics is not member.resolved.topics:
            # Hide the topics from `_spread_matches`: the member's permission is not checked yet.
            confirmed = set(member.resolved.topics)
            partitions = frozenset(each for each in partitions if each.topic in confirmed)
        response = HeartbeatResponse(state.epoch, partitions)
        is_update = member.needs_assignment or response != member.last_response
        member.last_response = response
        member.needs_assignment = False
        member.held |= partitions
        ids = None
        if is_update:
            grants = (state.grants[each] for each in partitions)
            ids = frozenset((grant.topic_id, grant.partition) for grant in grants)
        is_receiving = member.member_id in self._receivers
        reply(ConsumerResponse(GroupProblem.NONE, state.epoch, ids, is_receiving))
