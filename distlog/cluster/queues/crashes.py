"""Finds the record that crashes its workers, and spares the records that ran beside it.

This module reads no clock: all times are arguments.

The leader sees only that a member has lost its locks.  The more often a record's lock is lost, the
fewer other records run beside it:

    lost once   The record runs among others.  A member that reports starts announces the record
                before running it.
    a suspect   The record has a member to itself, but only for `ALONE_S`.
    on trial    The record has no attempts left.  Its member gets no other record that was
                ever lost.

Invariants, for a member that reports starts
- A lost lock counts as an attempt only if the member has begun the record.
- A lost lock makes a dead letter only if it was the member's only lock, or at the record's second
  trial.  A bad record can spoil at most one trial of a neighbour, because the bad record then
  counts as lost, too.

A member of several shards is never known to have only one lock.  It tells each leader about its
lost records of the other shards, so that trials stay apart.
"""

import math
from dataclasses import dataclass

from distlog.state.queues.rows import Row, Status
from distlog.state.queues.settings import QueueSettings

# After this many lost locks, a record is a suspect.
SUSPECT_LOST_COUNT = 2
# After this many lost locks, a record without attempts left is on trial.
TRIAL_LOST_COUNT = 3
# A member that has got no record for this long is *quiet*, even if long jobs still run.
# Without this limit, ten long jobs could stop a queue after two deployments.
ALONE_S = 4.0
# A member drains for suspects, and takes suspects, only during the first seconds of each cycle: its
# *turn*.  So suspects hold up the member's other work for at most TURN_S + ALONE_S at a time.
TURN_S = ALONE_S + 1.0
CYCLE_S = 3 * ALONE_S


def is_last_retry(row: Row, settings: QueueSettings) -> bool:
    """Tell whether a record has been delivered before, and has at most one attempt left."""
    return row.delivery_count > 0 and row.delivery_count + 1 >= settings.delivery_count_max


def is_suspect(row: Row, settings: QueueSettings) -> bool:
    lost_count_min = 1 if is_last_retry(row, settings) else SUSPECT_LOST_COUNT
    return row.lost_count >= lost_count_min


def trial_of(row: Row, settings: QueueSettings) -> int:
    """Return which trial the record's next delivery is, counted from 1; 0 if it is not a trial."""
    extra_delivery_count = row.delivery_count - settings.delivery_count_max
    extra_lost_count = row.lost_count - TRIAL_LOST_COUNT
    return max(0, 1 + min(extra_delivery_count, extra_lost_count))


def row_after_crash(
    row: Row, settings: QueueSettings, *, has_begun: bool, is_alone: bool, reports_starts: bool
) -> Row:
    """Return the state of a record whose lock is lost; FAILED if the record needs a dead letter.

    Args:
        row: The state of the record before this delivery.
        settings: The settings of the queue.
        has_begun: Whether the member has reported the start of the record.
        is_alone: Whether the member has no other lock.
        reports_starts: Whether the member reports starts.  If not, each delivery counts as begun.
    """
    if reports_starts and not has_begun:
        # The record may have crashed the member before the report was sent.
        # That cannot happen twice, because a member announces a record that was lost before.
        return Row(row.first, row.end, 0, row.delivery_count, max(row.lost_count, 1))
    delivery_count = min(row.delivery_count + 1, 0xFFFF)
    lost_count = min(row.lost_count + 1, 0xFF)
    # For Kafka's clients a delivery limit of 1 is exact: it means "at most once".
    may_be_spared = reports_starts or is_last_retry(row, settings)
    is_spared = may_be_spared and not is_alone and trial_of(row, settings) < 2
    has_failed = delivery_count >= settings.delivery_count_max and not is_spared
    status = Status.FAILED if has_failed else Status.WAITING
    return Row(row.first, row.end, 0, delivery_count, lost_count, status)


@dataclass(slots=True)
class Isolation:
    """Decides when one member takes suspects, and when it takes nothing else."""

    # The number of the member's locks.
    lock_count: int = 0
    # How many of the locked records were lost before.
    lost_count: int = 0
    # How many of the locked records are on trial.
    trial_count: int = 0
    # Whether the member takes records from other shards, too.
    is_spread: bool = False
    # Whether it has a record from there that was lost before, and one that is on trial.
    has_foreign_lost: bool = False
    has_foreign_trial: bool = False
    # When the member got its newest record.
    delivered_s: float = -math.inf
    # Whether that newest record is a suspect.
    has_new_suspect: bool = False
    # A draining member gets no new records until it is quiet.  A suspect can then run alone.
    is_draining: bool = False
    cycle_began_s: float = -math.inf
    # The next time at which the member may take more records, even if none of its locks has ended.
    wake_s: float = math.inf

    def is_quiet(self, now_s: float) -> bool:
        """Tell whether the member may begin a suspect without waiting for its other records."""
        return not self.lock_count or now_s >= self.delivered_s + ALONE_S

    def is_barred(self, now_s: float) -> bool:
        """Tell whether the member gets no record now, because of a suspect."""
        makes_room = self.is_draining and now_s < self.cycle_began_s + TURN_S
        return (self.has_new_suspect or makes_room) and not self.is_quiet(now_s)

    def has_turn(self, now_s: float) -> bool:
        """Tell whether the member serves suspects now.

        That is true during its turn, and after the end of the cycle, when a new turn may begin.
        The rest of a cycle is for other records.
        """
        elapsed_s = now_s - self.cycle_began_s
        return elapsed_s < TURN_S or elapsed_s >= CYCLE_S

    def admits(self, *, is_trial: bool) -> bool:
        """Tell whether a record that was lost before may join the member's other records."""
        if is_trial:
            return self.lost_count == 0 and not self.has_foreign_lost
        return self.trial_count == 0 and not self.has_foreign_trial

    def count_lost(self, difference: int, *, is_trial: bool) -> None:
        """Count a new lock (1) or an ended lock (-1) of a record that was lost before."""
        self.lost_count += difference
        if is_trial:
            self.trial_count += difference

    def drain(self, now_s: float) -> None:
        """Take no new records until the member is quiet, to make room for a suspect."""
        self.is_draining = True
        self._use_turn(now_s)

    def delivered(self, now_s: float, *, is_suspect: bool) -> None:
        self.delivered_s = now_s
        self.has_new_suspect = is_suspect
        self.is_draining = False
        if is_suspect:
            self._use_turn(now_s)

    def _use_turn(self, now_s: float) -> None:
        if now_s >= self.cycle_began_s + CYCLE_S:
            self.cycle_began_s = now_s
        self.plan_wake(now_s)

    def plan_wake(self, now_s: float) -> None:
        """Set `wake_s` to the next time at which the member becomes quiet, or its cycle ends."""
        times = self.delivered_s + ALONE_S, self.cycle_began_s + CYCLE_S
        self.wake_s = min((each for each in times if each > now_s), default=math.inf)
