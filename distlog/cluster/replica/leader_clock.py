"""The only source of the leader's time: the wall clock, unless there is reason to distrust it.

Timestamps in a log never decrease, and retention and the expiry of producers and groups follow
the timestamps.  So one entry that is a year ahead does lasting damage.  A node distrusts its wall
clock when the clock jumps against the monotonic clock, or differs from the other voters' clocks.

    trusted --- off by more than an hour ---> distrusted: stamp by the old time, trim nothing by age
            <-- the clock comes back, a majority reports the new time, or ten minutes pass --

A smaller or a lasting error deletes no record either.  The *agreed time* is the latest time that
the clocks of a majority of the voters have reached.  Ages count only up to it, so a fast clock
deletes nothing early.  Timestamps keep up with it, so a slow clock makes no record look old.
A single node has no witness, and all machines may boot with one wrong time.  So for ten minutes
after a start, ages leave out the time since the node's last entry.

Followers watch their clocks too, because they may lead next.  Every node reports its clock first on
each connection, so a new leader knows the clocks of the nodes that elected it.

A clock is stored as its *origin*: the time that the clock showed, in milliseconds, when this node's
monotonic clock was zero.  The origin of a clock that runs evenly is constant.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from distlog.base.runtime import Clock
from distlog.cluster.raft.messages import ClockReport, Message
from distlog.cluster.raft.voter import Raft
from distlog.state.entry import entry_time_ms
from distlog.state.machine import StateMachine

logger = logging.getLogger("distlog.consensus.leader_clock")

# Two clocks agree if they differ by at most this much.
SKEW_MAX_MS = 3_600_000
# Timestamps are at most this far behind the agreed time.  Synchronised clocks differ by less.
LAG_MAX_MS = 5000
# After this time a node accepts a distrusted clock, and counts the time before its start.
DISTRUST_S = 600.0
# A node reports its clock at this interval, and at once when the clock moves by more than STEP_MS.
REPORT_INTERVAL_S = 60.0
STEP_MS = 1000
# The number of accepted jumps that retention remembers.
GAP_COUNT_MAX = 64


@dataclass(frozen=True, slots=True)
class _AttachedReplica:
    """The parts of the node's replica that the clock needs."""

    raft: Raft
    state_machine: StateMachine
    transmit: Callable[[str, Message], None]


class LeaderClock:
    """A `Clock` whose wall time does not follow a wrong clock.  It lives as long as the process."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.monotonic = clock.monotonic
        # None until the cluster has formed.
        self._replica: _AttachedReplica | None = None
        # The origin of the wall clock and the term, at the last review.
        self._own = self._origin(clock.wall_ms())
        self._term = 0
        # The origin by which this node stamps.  Equal to `_own` while the clock is trusted.
        self._trusted = self._own
        # How far the wall clock is ahead of the expected time; negative if it is behind.
        self.skew_ms = 0
        # The monotonic time since which the clock has been off in this term; None if it is not off.
        self._off_since: float | None = None
        # The earliest time that this node may have stamped since it began to distrust its clock.
        # None while the clock is trusted.
        self._distrusted_from_ms: int | None = None
        # For each accepted jump: `_distrusted_from_ms`, and the new time when it was accepted.
        # Oldest first.
        self._gaps: deque[tuple[int, int]] = deque(maxlen=GAP_COUNT_MAX)
        # Connected peers that exchange reports -> the origin of their clock; None until their first
        # report.
        self._peers: dict[str, int | None] = {}
        self._report_at = 0.0
        # The origin of the agreed time, at the last review; None without a majority's reports.
        self._agreed: int | None = None
        # The origin of a clock that stood still from the last entry until the start; None without
        # such an entry.  It limits ages until the monotonic time `_resumed_until`.
        self._resumed: int | None = None
        self._resumed_until = 0.0

    def attach(
        self, raft: Raft, state_machine: StateMachine, transmit: Callable[[str, Message], None]
    ) -> None:
        """Serve a new replica, which has no connections yet."""
        if self._replica is None and (last_ms := _last_entry_ms(raft, state_machine)):
            self._resumed = self._origin(last_ms)
            self._resumed_until = self.monotonic() + DISTRUST_S
        self._replica = _AttachedReplica(raft, state_machine, transmit)
        self._peers.clear()

    # --- The time ------------------------------------------------------------------------------

    def wall_ms(self) -> int:
        """Return the timestamp for entries and records, in milliseconds since the Unix epoch."""
        wall_ms = self._clock.wall_ms()
        own = wall_ms - int(self.monotonic() * 1000)
        is_new_term = self._replica is not None and self._replica.raft.term != self._term
        if is_new_term or abs(own - self._own) > STEP_MS:
            self._review(own)
        origin = self._trusted
        if self._agreed is not None and not self.is_distrusted:
            origin = max(origin, self._agreed - LAG_MAX_MS)
        return wall_ms + origin - self._own

    def latest_ms(self) -> int:
        """Return the later of `wall_ms` and the machine's clock.

        Either may be right, so producers' timestamps may follow either.
        """
        return max(self.wall_ms(), self._clock.wall_ms())

    @property
    def is_distrusted(self) -> bool:
        """Tell whether this node stamps by its old time, or the others', and deletes nothing."""
        return self._distrusted_from_ms is not None

    def cutoff_ms(self, age_ms: int) -> int | None:
        """Return the timestamp below which records are older than `age_ms`.

        Return None while the clock is distrusted, or no majority has reported its clocks.
        """
        wall_ms = self._clock.wall_ms()
        self._review(self._origin(wall_ms))
        if self.is_distrusted or self._agreed is None:
            return None
        origin = min(self._own, self._agreed)
        if self._resumed is not None and self.monotonic() < self._resumed_until:
            origin = min(origin, self._resumed)
        plain_cutoff_ms = wall_ms + origin - self._own - age_ms
        # Records that were stamped by the old time look older than they are.
        # Their age counts from the end of the distrust.
        cutoff_ms = plain_cutoff_ms
        for distrusted_from_ms, accepted_at_ms in self._gaps:
            if plain_cutoff_ms < accepted_at_ms:
                cutoff_ms = min(cutoff_ms, distrusted_from_ms)
        return cutoff_ms

    # --- Reports -------------------------------------------------------------------------------

    def peer_connected(self, node_id: str) -> None:
        """Send the first report to a peer that accepts reports."""
        self._peers[node_id] = None
        self._report(node_id)

    def peer_disconnected(self, node_id: str) -> None:
        self._peers.pop(node_id, None)

    def receive(self, sender: str, report: ClockReport) -> None:
        """Take note of a peer's clock."""
        if sender in self._peers:
            self._peers[sender] = self._origin(report.wall_ms)
            self._review(self._origin(self._clock.wall_ms()))

    def tick(self) -> None:
        """Review the clock, and report it if that is due.  Call it once per heartbeat interval."""
        self._review(self._origin(self._clock.wall_ms()))
        if self.monotonic() >= self._report_at:
            self._report_at = self.monotonic() + REPORT_INTERVAL_S
            for node_id in self._peers:
                self._report(node_id)

    def _report(self, node_id: str) -> None:
        replica = self._replica
        assert replica is not None, "only a replica has peers"
        replica.transmit(node_id, ClockReport(replica.raft.term, self._clock.wall_ms()))

    # --- The decision --------------------------------------------------------------------------

    def _review(self, own: int) -> None:
        """Decide which time to trust, given the present origin of the wall clock."""
        now = self.monotonic()
        term = self._replica.raft.term if self._replica is not None else 0
        moved_ms = abs(own - self._own)
        if moved_ms > STEP_MS:
            self._report_at = now
        if moved_ms > SKEW_MAX_MS or term != self._term:
            # A new leader waits the whole time, however long its clock was off while it followed.
            self._off_since = None
        self._own = own
        self._term = term
        clocks = self._voter_clocks()
        voter_count = 1 + len(self._replica.raft.voters) if self._replica is not None else 1
        majority_count = voter_count // 2 + 1
        self._agreed = clocks[-majority_count] if len(clocks) >= majority_count else None
        expected = self._expected(clocks, majority_count)
        self.skew_ms = own - expected
        if abs(self.skew_ms) <= SKEW_MAX_MS:
            self._off_since = None
        elif self._off_since is None:
            self._off_since = now
        if self._off_since is not None and now - self._off_since < DISTRUST_S:
            self._distrust(expected, int(now * 1000))
        else:
            self._trust(int(now * 1000))

    def _voter_clocks(self) -> list[int]:
        """Return the origins of this node's clock and the connected voters', earliest first."""
        clocks = [self._own]
        for node_id, origin in self._peers.items():
            if origin is not None and self._replica and self._replica.raft.replicas.counts(node_id):
                clocks.append(origin)
        return sorted(clocks)

    def _expected(self, clocks: list[int], majority_count: int) -> int:
        """Return the origin that the wall clock should have, by this node's best evidence."""
        if self._replica is None:
            return self._trusted
        own = self._own
        median = clocks[(len(clocks) - 1) // 2]
        agreeing_count = len([each for each in clocks if abs(each - median) <= SKEW_MAX_MS])
        # A sole voter is a majority, but cannot confirm its own clock.
        if agreeing_count > 1 and agreeing_count >= majority_count:
            return median
        has_jumped = abs(own - self._trusted) > SKEW_MAX_MS
        candidates = [own, self._trusted] if has_jumped else clocks
        # Without a majority, the time of the last entry decides.
        # If the last entry lies in the future of the nearest clock, the earliest clock does least
        # harm.
        of_last_entry = self._origin(self._replica.state_machine.producers.now_ms)
        nearest = min(candidates, key=lambda each: abs(each - of_last_entry))
        return nearest if nearest >= of_last_entry - SKEW_MAX_MS else min(candidates)

    def _distrust(self, expected: int, monotonic_ms: int) -> None:
        if abs(expected - self._trusted) > SKEW_MAX_MS:
            # The old time is wrong too, as after a start with a wrong clock.
            self._trusted = expected
        from_ms = self._trusted + monotonic_ms
        if self._distrusted_from_ms is None:
            logger.warning(
                "the clock of this node has jumped, or differs from the others: if it is wrong, "
                "set it within ten minutes. Until then the node keeps its previous time and "
                "pauses retention by age ahead_s=%d",
                self.skew_ms // 1000,
            )
        else:
            from_ms = min(from_ms, self._distrusted_from_ms)
        self._distrusted_from_ms = from_ms

    def _trust(self, monotonic_ms: int) -> None:
        if self._distrusted_from_ms is not None:
            step_ms = self._own - self._trusted
            logger.info("this node follows its clock again step_s=%d", round(step_ms / 1000))
            if step_ms > SKEW_MAX_MS:
                self._gaps.append((self._distrusted_from_ms, self._own + monotonic_ms))
        self._trusted = self._own
        self._distrusted_from_ms = None

    def _origin(self, wall_ms: int) -> int:
        return wall_ms - int(self.monotonic() * 1000)


def _last_entry_ms(raft: Raft, state_machine: StateMachine) -> int:
    """Return the time of the last entry that has one, or 0.  It may not be applied yet."""
    journal = raft.journal
    for raft_index in range(journal.last_index, state_machine.last_applied_index, -1):
        if time_ms := entry_time_ms(journal.entry(raft_index).payload):
            return time_ms
    return state_machine.now_ms
