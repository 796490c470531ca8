"""The rules that make pysyncobj 0.3.17 keep Raft's guarantees, one class per rule.

    election   Candidacy, PreVote -> pysyncobj
    incoming   Identity -> VoteFilter | AcknowledgementFilter, CommitGate | AppendFilter
                        -> pysyncobj
    outgoing   entries -> SendWindow; every message -> PersistenceGate -> peers
    members    OneChange, CaughtUp -> journal -> ConfigurationLog -> pysyncobj's set of voters

Each rule works on typed messages and knows nothing of pysyncobj, asyncio or sockets.
A rule's docstring names the failure that the rule prevents.  `Rules` combines the rules, and no
setting disables a rule.  Tests build a node with one rule replaced by a no-op, and check that the
node then violates the guarantee.

Deliberately absent: rules for snapshots, which the library never sends (distlog/cluster/snapshot
copies files instead).
"""

from collections import deque
from collections.abc import Callable, Set
from dataclasses import dataclass, field

import msgspec

from distlog.cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    CheckpointNeeded,
    ClockReport,
    Delegate,
    Delegated,
    LeadershipQuery,
    LeadershipReply,
    Message,
    PreVoteReply,
    PreVoteRequest,
    ReadIndexReply,
    ReadIndexRequest,
    TermNotice,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from distlog.state.configuration import Configuration


class ConsensusViolated(Exception):
    """A Raft safety guarantee is violated.  The node must stop at once and keep its files."""


@dataclass(frozen=True, slots=True)
class Filtered:
    """An AppendEntries that is safe to pass to pysyncobj."""

    message: AppendEntries
    # The `next_index` for a successful reply.  None if pysyncobj's own value is correct.
    verified_next_index: int | None


class AppendFilter:
    """Rewrites AppendEntries so that a follower deletes only conflicting entries.

    The follower also acknowledges only the entries that the message verifies.

    pysyncobj deletes all entries after `previous_index` before it appends, even if they match the
    leader's.  A retransmission that is split differently would then delete acknowledged entries,
    and lose acknowledged records.  Raft (section 5.3 of the paper) deletes from the first entry
    whose term differs, and so does this filter.
    """

    def admit(
        self,
        message: AppendEntries,
        *,
        first_index: int,
        last_index: int,
        last_applied: int,
        term_at: Callable[[int], int | None],
    ) -> Filtered:
        """Return an equivalent message that makes pysyncobj delete only conflicting entries.

        Raises ConsensusViolated if the leader disagrees about an entry that is applied here.
        """
        previous = message.previous_index
        if previous < first_index or previous > last_index:
            return Filtered(message, None)
        if term_at(previous) != message.previous_term:
            if previous <= last_applied:
                raise ConsensusViolated(f"the leader disagrees about applied entry {previous}")
            return Filtered(message, None)
        return self._without_matching(message, last_index, last_applied, term_at)

    def _without_matching(
        self,
        message: AppendEntries,
        last_index: int,
        last_applied: int,
        term_at: Callable[[int], int | None],
    ) -> Filtered:
        entries = message.entries
        verified_end = message.previous_index + len(entries)
        # This message does not verify the entries after `verified_end`, so it must not commit them.
        commit_index = min(message.commit_index, verified_end)
        is_plain_append = bool(entries) and message.previous_index == last_index
        if is_plain_append and commit_index == message.commit_index:
            return Filtered(message, None)
        matching = 0
        for _, raft_index, term in entries:
            if raft_index > last_index or term_at(raft_index) != term:
                break
            matching += 1
        if matching == len(entries):
            last_term = term_at(last_index)
            assert last_term is not None, "the journal has a term for its last entry"
            unchanged = msgspec.structs.replace(
                message,
                previous_index=last_index,
                previous_term=last_term,
                entries=[],
                commit_index=commit_index,
            )
            return Filtered(unchanged, verified_end + 1)
        _, conflict, _ = entries[matching]
        if conflict <= min(last_applied, last_index):
            raise ConsensusViolated(f"the leader conflicts with applied entry {conflict}")
        previous_term = term_at(conflict - 1)
        assert previous_term is not None, "the entry before the first that differs matches"
        rest = msgspec.structs.replace(
            message,
            previous_index=conflict - 1,
            previous_term=previous_term,
            entries=entries[matching:],
            commit_index=commit_index,
        )
        return Filtered(rest, None)


class AcknowledgementFilter:
    """Drops replies from other terms, and lets the leader rewind once per gap in a follower's log.

    This prevents two failures.  First, pysyncobj's replies carry no term.  A delayed
    acknowledgement from an older term would count in a newer one, and could commit an entry that
    only two of five voters have.

    Second, AppendEntries are pipelined.  A follower that rejects one message also rejects the rest
    in flight.  These stale rejections would undo the rewind again and again, and a follower whose
    last entry conflicts would never catch up.  So the filter keeps, per voter, the number of the
    first AppendEntries after the last rewind.
    """

    def __init__(self) -> None:
        self._first_after_rewind: dict[str, int] = {}

    def admit(
        self, voter: str, reply: AppendReply, *, term: int, voters: Set[str], sent: int
    ) -> AppendReply | None:
        """Return the reply as the leader should process it, or None to drop it.

        Args:
            term: This leader's term.
            sent: The number of this leader's last AppendEntries to any follower.
        """
        if reply.sender_term != term or voter not in voters:
            return None
        if reply.reset:
            if reply.number < self._first_after_rewind.get(voter, 0):
                # This rejects an AppendEntries from before the rewind, so it only shows that the
                # voter is alive.
                return msgspec.structs.replace(reply, reset=False)
            self._first_after_rewind[voter] = sent + 1
        return reply

    def drop(self, voter: str) -> None:
        """Forget a voter whose connection is gone."""
        self._first_after_rewind.pop(voter, None)

    def clear(self) -> None:
        """Forget everything: the leadership or the term changed."""
        self._first_after_rewind.clear()


class Candidacy:
    """Lets a node campaign only if it is a voter in the newest configuration of its own log.

    pysyncobj campaigns whenever it hears no leader, and a node that knows no others needs no votes.
    A node that was started empty, to join later, would elect itself and form a second cluster.
    """

    def may_campaign(self, configuration: Configuration, node_id: str, directory_id: str) -> bool:
        """Tell whether `configuration` has a voter with this node id and directory id."""
        return configuration.voters.get(node_id) == directory_id


# The number of entries that a learner may lag, because under load some are always in flight.
LAG_MAX = 100
# How long a learner must stay within LAG_MAX.
# Reaching the end of a short log for a moment does not show that it keeps up.
STEADY_S = 0.25


class CaughtUp:
    """Tracks each learner's lag, so that the leader promotes a learner only after it has caught up.

    A voter without the log counts towards the quorum size, but cannot acknowledge new entries until
    it has caught up.  Until then, a cluster of one that adds such a voter accepts no writes, and a
    cluster of three tolerates no failure.
    """

    def __init__(self) -> None:
        # The time since which each learner has stayed caught up.
        self._caught_up_since: dict[str, float] = {}

    def watch(
        self,
        learner: str,
        *,
        is_silent: bool,
        match_index: int,
        needed_index: int,
        last_index: int,
        now: float,
    ) -> bool:
        """Record a learner's progress, and tell whether it may become a voter.

        Args:
            is_silent: The learner has not replied for a while, so `match_index` may be stale.
            match_index: The last entry that the learner has acknowledged to this leader, or 0.
            needed_index: The last entry that every voter has.  Nodes treat a voter without that
                entry as an old copy of a data directory.
        """
        if is_silent or match_index < needed_index or last_index - match_index > LAG_MAX:
            self._caught_up_since.pop(learner, None)
            return False
        return now - self._caught_up_since.setdefault(learner, now) >= STEADY_S

    def drop(self, learner: str) -> None:
        """Forget a disconnected learner."""
        self._caught_up_since.pop(learner, None)

    def clear(self) -> None:
        """Forget everything: the leadership or the term changed."""
        self._caught_up_since.clear()


class CommitGate:
    """Counts a follower's acknowledgement only as far as the leader's own entries are durable.

    pysyncobj counts the leader's copy at once.  With one follower's acknowledgement it would commit
    entries that are durable on only one disk of three.  A commit needs at least one follower's
    acknowledgement, so it is enough to delay the acknowledgements.  An acknowledgement covers all
    earlier entries, so the gate releases it piece by piece: after each of the leader's fsyncs, or
    with durability OS after each write.
    """

    def __init__(self) -> None:
        # By voter: the newest acknowledgement of this term that exceeds the acknowledgeable index.
        self._held: dict[str, AppendReply] = {}

    def admit(self, voter: str, reply: AppendReply, acknowledgeable_index: int) -> AppendReply:
        """Return the reply to deliver now.

        If `reply` is ahead of `acknowledgeable_index`, hold it and return a copy that ends there.
        """
        if not reply.success or reply.next_index - 1 <= acknowledgeable_index:
            return reply
        held = self._held.get(voter)
        if held is None or held.next_index <= reply.next_index:
            self._held[voter] = reply
        return msgspec.structs.replace(reply, next_index=acknowledgeable_index + 1)

    def release(self, acknowledgeable_index: int) -> list[tuple[str, AppendReply]]:
        """Return the held acknowledgements, each cut off at `acknowledgeable_index`.

        An acknowledgement that goes further also stays held.
        """
        held = self._held
        self._held = {}
        return [
            (voter, self.admit(voter, each, acknowledgeable_index)) for voter, each in held.items()
        ]

    def drop(self, voter: str) -> None:
        """Forget a voter whose connection is gone."""
        self._held.pop(voter, None)

    def clear(self) -> None:
        """Forget everything: the leadership or the term changed."""
        self._held.clear()


class ConfigurationLog:
    """The configurations of the journal, by the raft index of their entries.

    A configuration takes effect when its entry is appended, is reverted when the entry is
    truncated, and is restored after a restart.

    pysyncobj takes its voters from its constructor or its last dump, and learns of later changes
    only when it applies them again.  After a restart it would count majorities of an outdated set,
    and two disjoint majorities could commit different entries.  So this class holds the
    checkpoint's configuration and every later one in the journal, committed or not.
    """

    def __init__(self) -> None:
        # In ascending order; the last one is in force.  Never empty after `begin`.
        self._configurations: list[Configuration] = []

    def begin(self, configuration: Configuration) -> None:
        """Start from the checkpoint's configuration, or from the cluster's initial one."""
        self._configurations = [configuration]

    @property
    def newest(self) -> Configuration:
        """Return the configuration in force: the newest in the journal, committed or not."""
        return self._configurations[-1]

    def at(self, raft_index: int) -> Configuration:
        """Return the configuration in force at `raft_index`, which is not before the checkpoint."""
        fitting = [each for each in self._configurations if each.raft_index <= raft_index]
        return fitting[-1] if fitting else self._configurations[0]

    def restored(self, configuration: Configuration) -> None:
        """Add a configuration that startup found in the journal after the checkpoint."""
        self.appended(configuration)

    def appended(self, configuration: Configuration) -> None:
        """Add the configuration of a newly appended entry."""
        assert configuration.raft_index > self.newest.raft_index
        self._configurations.append(configuration)

    def truncated(self, raft_index: int) -> bool:
        """Drop the configurations from `raft_index` on, and tell whether there were any."""
        count = len(self._configurations)
        while len(self._configurations) > 1 and self.newest.raft_index >= raft_index:
            self._configurations.pop()
        return len(self._configurations) < count

    def forget_before(self, raft_index: int) -> None:
        """Drop the configurations superseded by `raft_index`, which a durable checkpoint covers."""
        while len(self._configurations) > 1 and self._configurations[1].raft_index <= raft_index:
            del self._configurations[0]


class Identity:
    """Checks that a peer is the member itself, and not another node with the same name.

    A node whose disk was wiped returns under its old name with an empty journal.
    It could vote for a candidate that lacks entries which it had acknowledged.
    So a member is identified by its node id and the random id of its data directory.
    Votes and acknowledgements count only if both match.
    """

    def is_member(self, *, directory_id: str, known_directory_id: str | None) -> bool:
        """Tell whether the peer has the member's directory id.

        `known_directory_id` is None if no member has the peer's name.
        """
        return directory_id == known_directory_id


class OneChange:
    """Allows only one membership change at a time.

    If two configurations differ by one voter, their majorities overlap.  With two changes in
    progress the majorities need not overlap, and two leaders could commit different entries.
    pysyncobj has a check for this, but the check never triggers.  A new leader must also commit an
    entry of its own term first.  Until then, a configuration from the previous leader could still
    replace a configuration that the new leader proposes.
    """

    def admits(self, *, newest_index: int, applied_index: int, is_ready: bool) -> bool:
        """Tell whether the leader may propose a membership change.

        Args:
            newest_index: The raft index of the newest configuration, which must be applied.
            is_ready: This leader has applied an entry of its own term.
        """
        return is_ready and newest_index <= applied_index


# With this many held messages, an acknowledgement replaces the previous acknowledgement.
# A follower whose disk hangs would otherwise collect a reply for each heartbeat.
MERGED_FROM = 1000


@dataclass(frozen=True, slots=True)
class _Held:
    sequence: int
    receiver: str
    message: Message


def _covers(receiver: str, message: Message, held: _Held) -> bool:
    """Tell whether `message` acknowledges everything that a held message does."""
    earlier = held.message
    if not isinstance(message, AppendReply) or not isinstance(earlier, AppendReply):
        return False
    return (
        receiver == held.receiver
        and message.sender_term == earlier.sender_term
        and message.success
        and earlier.success
        and not earlier.reset
        and message.next_index >= earlier.next_index
    )


class PersistenceGate:
    """Holds each outgoing message until the journal operations that it depends on are durable.

    Without this gate, a power cut could erase entries that a follower has acknowledged, or a vote
    that it has cast.  One crash could then lose an acknowledged record, or give a term two leaders.
    Simulated crash schedules show this within seconds.

    With durability OS, entries need only be written, but terms and votes must still be durable.
    The journal's `acknowledgeable_sequence` covers both cases.
    """

    def __init__(self, transmit: Callable[[str, Message], None]) -> None:
        self._transmit = transmit
        # Messages that wait for the journal, in the order in which they were sent.
        # Invariant: the first message's sequence is not acknowledgeable yet.
        self.held: deque[_Held] = deque()

    def send(
        self,
        receiver: str,
        message: Message,
        *,
        sequence: int,
        vote_sequence: int,
        acknowledgeable: int,
    ) -> None:
        """Transmit `message` now, or hold it until the operations it needs are acknowledgeable.

        Args:
            sequence: The journal's last operation.
            vote_sequence: The journal's last change of term or vote.
            acknowledgeable: The journal's last acknowledgeable operation.
        """
        # A fast path: most messages are AppendEntries.
        is_append = isinstance(message, AppendEntries)
        needed = vote_sequence if is_append else required_sequence(message, sequence, vote_sequence)
        if needed > acknowledgeable:
            if len(self.held) >= MERGED_FROM and _covers(receiver, message, self.held[-1]):
                self.held.pop()
            self.held.append(_Held(needed, receiver, message))
        else:
            self._transmit(receiver, message)

    def release(self, acknowledgeable: int) -> None:
        """Transmit the held messages that depend only on operations up to `acknowledgeable`."""
        held = self.held
        self.held = deque()
        for item in held:
            if item.sequence <= acknowledgeable:
                self._transmit(item.receiver, item.message)
            else:
                self.held.append(item)

    def drop(self, receiver: str) -> None:
        """Discard the held messages for a disconnected peer."""
        self.held = deque(item for item in self.held if item.receiver != receiver)


def required_sequence(message: Message, sequence: int, vote_sequence: int) -> int:
    """Return the journal sequence that must be acknowledgeable before `message` may leave."""
    match message:
        case AppendEntries() | CheckpointNeeded():
            # The entries acknowledge nothing by themselves, so they may travel during their fsync.
            # Only the term must be durable.
            return vote_sequence
        case AppendReply(success=False, reset=False):
            # A report of slow disks only shows that the follower is alive.
            return 0
        case AppendReply() | VoteRequest() | VoteReply():
            # Rejections wait too: they reveal the term, and a rewind hint can depend on a
            # truncation.
            return sequence
        case (
            LeadershipQuery()
            | LeadershipReply()
            | ReadIndexRequest()
            | ReadIndexReply()
            | ClockReport()
        ):
            # These messages state what is true now, and promise nothing that a crash could undo.
            return 0
        case Delegate() | Delegated():
            # The leader reports success only after the command is committed.
            return 0
        case PreVoteRequest() | PreVoteReply() | TermNotice() | TimeoutNow():
            # These messages promise nothing either.  The election that follows needs durable votes.
            return 0


class PreVote:
    """Checks that a voter could win an election before it starts one (Raft thesis, section 9.6).

    pysyncobj raises its term whenever it hears no leader for a while.  A partitioned voter would
    return with the highest term, and force a healthy leader to step down.  A voter whose incoming
    messages are lost would do so for ever.  So a voter first runs a pre-vote, which changes no term
    or vote.  Another voter grants the pre-vote only if it hears no leader either, and the asking
    voter's log is at least as up to date as its own.
    """

    def __init__(self) -> None:
        # The number of the last round of this process.  The replies repeat the number.
        self._number = 0
        # The term in which the current round began, or None if no round is running.
        self._term: int | None = None
        self._granted: set[str] = set()

    @property
    def is_asking(self) -> bool:
        return self._term is not None

    def begin(self, term: int) -> int:
        """Begin a new round in place of the previous one, and return its number."""
        self._number += 1
        self._term = term
        self._granted = set()
        return self._number

    def abandon(self) -> None:
        """End the round: a leader was heard, or another voter goes first."""
        self._term = None

    def take(self, sender: str, reply: PreVoteReply) -> None:
        """Count a granted pre-vote, once per sender."""
        if reply.number == self._number:
            self._granted.add(sender)

    def is_won(self, term: int, voters: Set[str]) -> bool:
        """Tell whether a round begun in `term` has a majority of this voter and `voters`."""
        if self._term != term:
            return False
        granted_count = len(self._granted & voters) + 1
        return 2 * granted_count > len(voters) + 1

    def grants(
        self,
        request: PreVoteRequest,
        *,
        term: int,
        last_index: int,
        last_term: int,
        hears_leader: bool,
    ) -> bool:
        """Tell whether this voter would vote for the sender of `request`.

        Args:
            hears_leader: This voter leads, or it has heard from a leader or started up within the
                minimum election timeout.
        """
        is_up_to_date = (request.last_term, request.last_index) >= (last_term, last_index)
        return not hears_leader and is_up_to_date and request.sender_term >= term


@dataclass(slots=True)
class _InFlight:
    # For each unacknowledged AppendEntries with entries: one past its last index, and its bytes.
    messages: deque[tuple[int, int]] = field(default_factory=deque)
    size: int = 0
    # True if the window filled up, and must drain to half before the leader sends more.
    is_closed: bool = False


class SendWindow:
    """Limits the unacknowledged bytes in flight to each follower.

    A follower that reconnects or has a slow disk can be far behind.  Sending the whole backlog at
    once would fill the memory of both nodes, and delay the heartbeats queued after it.  So at most
    `size_max` bytes of entries, plus one message, are in flight.
    """

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._in_flight: dict[str, _InFlight] = {}

    def has_room(self, follower: str) -> bool:
        """Tell whether more entries may be sent."""
        state = self._in_flight.get(follower)
        if state is None:
            return True
        if state.is_closed:
            state.is_closed = state.size > self._size_max // 2
        else:
            state.is_closed = state.size >= self._size_max
        return not state.is_closed

    def sent(self, follower: str, next_index: int, size: int) -> None:
        """Record a sent message with `size` bytes of entries that end before `next_index`."""
        state = self._in_flight.get(follower)
        if state is None:
            state = _InFlight()
            self._in_flight[follower] = state
        state.messages.append((next_index, size))
        state.size += size

    def acknowledged(self, follower: str, next_index: int) -> None:
        """Remove the acknowledged entries, which lie below `next_index`, from the window."""
        state = self._in_flight.get(follower)
        while state is not None and state.messages and state.messages[0][0] <= next_index:
            _, size = state.messages.popleft()
            state.size -= size

    def drop(self, follower: str) -> None:
        """Empty a follower's window after a disconnect or a rejection."""
        self._in_flight.pop(follower, None)

    def clear(self) -> None:
        """Forget everything: the leadership or the term changed."""
        self._in_flight.clear()


class VoteFilter:
    """Counts each voter's vote once, and only in this node's current term.

    pysyncobj counts every vote message.
    A duplicate could elect a leader without a majority, and give a term two leaders.
    A vote from another term does not answer this node's current request, so it must not count.
    """

    def __init__(self) -> None:
        self._term = 0
        self._voted: set[str] = set()

    def admits(self, sender: str, reply: VoteReply, *, term: int, voters: Set[str]) -> bool:
        """Tell whether a vote may be counted.  `term` is the term of this node."""
        if reply.sender_term != term or sender not in voters:
            return False
        if term > self._term:
            self._term = term
            self._voted = set()
        if sender in self._voted:
            return False
        self._voted.add(sender)
        return True


Transmit = Callable[[str, Message], None]


@dataclass(frozen=True, slots=True)
class Rules:
    """The rules around one pysyncobj instance."""

    persistence_gate: PersistenceGate
    commit_gate: CommitGate
    append_filter: AppendFilter
    acknowledgements: AcknowledgementFilter
    vote_filter: VoteFilter
    pre_vote: PreVote
    send_window: SendWindow
    configuration_log: ConfigurationLog
    one_change: OneChange
    caught_up: CaughtUp
    identity: Identity
    candidacy: Candidacy

    def drop(self, voter: str) -> None:
        """Forget a voter whose connection is gone."""
        self.persistence_gate.drop(voter)
        self.commit_gate.drop(voter)
        self.acknowledgements.drop(voter)
        self.send_window.drop(voter)
        self.caught_up.drop(voter)

    def clear(self) -> None:
        """Forget what a leader knows of its voters: the leadership or the term changed."""
        self.commit_gate.clear()
        self.acknowledgements.clear()
        self.send_window.clear()
        self.caught_up.clear()


def complete_rules(transmit: Transmit, in_flight_size_max: int) -> Rules:
    """Return the full set of rules that production nodes use.

    Messages leave through `transmit`.
    """
    return Rules(
        persistence_gate=PersistenceGate(transmit),
        commit_gate=CommitGate(),
        append_filter=AppendFilter(),
        acknowledgements=AcknowledgementFilter(),
        vote_filter=VoteFilter(),
        pre_vote=PreVote(),
        send_window=SendWindow(in_flight_size_max),
        configuration_log=ConfigurationLog(),
        one_change=OneChange(),
        caught_up=CaughtUp(),
        identity=Identity(),
        candidacy=Candidacy(),
    )
