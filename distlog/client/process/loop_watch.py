"""Detects stalls of the event loop: the process was frozen, or the program has blocked the loop.

The client cannot talk to the cluster during a stall, so that time is no outage.
"""

import asyncio
from collections import deque
from collections.abc import Callable

# The interval at which a `LoopWatch` checks the event loop.
POLL_INTERVAL_S = 0.5
# The shortest stall that counts, and how many stalls `total_s` knows.
STALL_MIN_S = 0.5
STALL_COUNT_MAX = 16


class LoopWatch:
    """A periodic timer, which shows a stall by firing late."""

    def __init__(self, is_needed: Callable[[], bool] = lambda: True) -> None:
        """Prepare a watch, which runs from `begin` until `end`, or until it is not needed."""
        self._is_needed = is_needed
        # The end of each recent stall, on the loop's clock, and its duration.
        self._stalls: deque[tuple[float, float]] = deque(maxlen=STALL_COUNT_MAX)
        self._stalled_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0

    def begin(self) -> None:
        """Start the timer unless it runs."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._due_at = loop.time() + POLL_INTERVAL_S
            self._timer = loop.call_at(self._due_at, self._check)

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def now(self) -> float:
        """Return the time of a clock that stands still during the watched stalls."""
        return self._note_stall() - self._stalled_s

    @property
    def stalled_s(self) -> float:
        """The duration of all watched stalls."""
        self._note_stall()
        return self._stalled_s

    def total_s(self, since: float) -> float:
        """Return the duration of the stalls that ended after `since`, on the loop's clock."""
        self._note_stall()
        return sum(late_s for ended_at, late_s in self._stalls if ended_at > since)

    def _note_stall(self) -> float:
        """Return the loop's time.  After a stall, other callbacks may run before the timer."""
        now = asyncio.get_running_loop().time()
        late_s = now - self._due_at
        if self._timer is not None and late_s >= STALL_MIN_S:
            self._stalls.append((now, late_s))
            self._stalled_s += late_s
            self._due_at = now
        return now

    def _check(self) -> None:
        self._note_stall()
        self._timer = None
        if self._is_needed():
            self.begin()
