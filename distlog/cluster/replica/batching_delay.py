"""Decides how long the leader waits for more commands to share an entry and its Raft round.

Clients usually send again as soon as they are answered, and their requests arrive one by one.  If
the next entry held only the first request, all other requests would wait for that entry, and
clients would take turns.  So the entry waits until as many commands have arrived as there are
active callers.  A lone caller is never delayed, and nothing waits longer
(docs/decisions/speed.md).
"""

import asyncio
from collections.abc import Callable

from distlog.base.runtime import Clock

# The wait also ends when no command has arrived for PAUSE_MAX_S, and after DELAY_MAX_S.
# The event loop counts whole milliseconds, so a pause of one millisecond could end before the
# answers have left.
PAUSE_MAX_S = 0.002
DELAY_MAX_S = 0.005


class BatchingDelay:
    """The wait before the next entry."""

    def __init__(self, clock: Clock, schedule_step: Callable[[], None]) -> None:
        """Begin without a wait.  `schedule_step` is called when a wait times out."""
        self._clock = clock
        self._schedule_step = schedule_step
        self._loop = asyncio.get_running_loop()
        # The next entry waits for this many more commands.
        self.missing_count = 0
        # Set until the wait has ended.
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, answered_count: int, waiting_count: int) -> None:
        """Wait until the callers that are answered now have sent again."""
        self.end()
        if answered_count + waiting_count > 1:
            self.missing_count = answered_count
            self._watch(self._clock.monotonic() + DELAY_MAX_S)

    def arrived(self) -> None:
        """Count a new command."""
        if self.missing_count > 1:
            self.missing_count -= 1
        elif self.missing_count:
            self.end()

    def end(self) -> None:
        self.missing_count = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _watch(self, until_s: float) -> None:
        self._timer = self._loop.call_later(PAUSE_MAX_S, self._check, self.missing_count, until_s)

    def _check(self, missing_before: int, until_s: float) -> None:
        if self.missing_count < missing_before and self._clock.monotonic() < until_s:
            self._watch(until_s)
        else:
            self.end()
            self._schedule_step()
