"""Detects stalls of the event loop, from the duration of each step and the delay of the timer.

A node runs on one event loop, so slow work there delays everything else: heartbeats, replies and
the start of fsyncs.  A replica's steps are timed directly.  A late timer shows that other work
blocked the loop, or that the process did not run.  The threshold for a stall is long enough for
clients to notice, but far below an election timeout.
"""

import logging
from dataclasses import dataclass

from distlog.base.histogram import Histogram
from distlog.base.throttle import Throttle

logger = logging.getLogger("distlog.consensus.stalls")

STALL_S = 0.02
# The shortest stall that is logged, and the minimum interval between two log lines.
LOGGED_S = 0.1
LOG_INTERVAL_S = 10.0
# Upper bounds of the histogram buckets for step durations.
BUCKETS_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)


@dataclass(frozen=True, slots=True)
class StallReport:
    """Stall statistics since the replica started."""

    # The longest delay, and the number of delays of at least STALL_S.
    longest_s: float
    count: int


NO_STALLS = StallReport(0.0, 0)


class Stalls:
    """Collects the stall statistics of one replica.

    All times are in seconds, from the same clock.
    """

    def __init__(self) -> None:
        # Whether to log long stalls.
        # Off if the event loop belongs to a host program, which may block it.
        self.are_logged = True
        self._longest_s = 0.0
        # Shorter delays can be ignored: they are neither a new maximum nor a stall.
        self.shortest_s = 0.0
        self._count = 0
        # Durations of the replica's steps.
        self.steps = Histogram(BUCKETS_S)
        # The end of the last stall.
        self._ended_at = float("-inf")
        self._throttle = Throttle(LOG_INTERVAL_S)

    def stepped(self, began_at: float, ended_at: float) -> None:
        """Record the duration of one step."""
        duration_s = ended_at - began_at
        self.steps.add(duration_s)
        if duration_s >= self.shortest_s:
            self._record(duration_s, ended_at, "a step of consensus")

    def was_due(self, due_at: float, began_at: float) -> None:
        """Record how late a timer or a step began.

        During the delay the event loop was busy, or the process did not run.
        """
        if self._ended_at < due_at:
            self._record(began_at - due_at, began_at, "other work, or the process did not run")

    def _record(self, duration_s: float, ended_at: float, cause: str) -> None:
        self._longest_s = max(self._longest_s, duration_s)
        self.shortest_s = min(self._longest_s, STALL_S)
        if duration_s < STALL_S:
            return
        self._count += 1
        self._ended_at = ended_at
        if self.are_logged and duration_s >= LOGGED_S and self._throttle.allows(ended_at):
            logger.warning(
                "the event loop was blocked: check for a busy machine or a slow disk "
                "duration_ms=%.0f cause=%s stalls=%d",
                duration_s * 1000,
                cause,
                self._count,
            )

    def report(self) -> StallReport:
        """Return the current statistics."""
        return StallReport(self._longest_s, self._count)
