"""Timeouts that keep waiting while a slow line explains the delay (see `lines`)."""

import asyncio
import math
from collections.abc import Callable
from types import TracebackType

from distlog.client.transport.lines import LATE_MAX_S

# Gets `timeout_s` and `late_s`.  Returns whether a wait should go on, `late_s` after its timeout.
DelayCheck = Callable[[float, float], bool]
# The interval at which a late wait asks again.
RECHECK_S = 0.25
# A silence ends with so many checks.  If the program has blocked the event loop, each check gives
# the loop a turn to deliver the messages that have arrived meanwhile.
SILENCE_CHECK_COUNT = 8
# A node sends two heartbeats in each timeout, so one is missing after this part of the timeout.
HEARTBEAT_MISSING_PART = 0.55
# A batch is quick if it arrives within this part of the timeout.
QUICK_BATCH_PART = 1 / 8


class LineTimeout:
    """Like `asyncio.timeout`, but raises TimeoutError only if no slow line explains the delay."""

    __slots__ = ("_explains_delay", "_scope", "_timeout_s", "_timer")

    def __init__(self, timeout_s: float, explains_delay: DelayCheck) -> None:
        self._timeout_s = timeout_s
        self._explains_delay = explains_delay
        self._scope = asyncio.Timeout(None)

    async def __aenter__(self) -> None:
        await self._scope.__aenter__()
        self._timer = asyncio.get_running_loop().call_later(self._timeout_s, self._check, 0.0)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._timer.cancel()
        await self._scope.__aexit__(kind, error, trace)

    def _check(self, late_s: float) -> None:
        loop = asyncio.get_running_loop()
        if self._explains_delay(self._timeout_s, late_s):
            self._timer = loop.call_later(RECHECK_S, self._check, late_s + RECHECK_S)
        else:
            self._scope.reschedule(loop.time())


class IdleTimeout:
    """Cancels a stream if a message is due and none arrives for one to two times `timeout_s`.

    One timer serves many messages, because starting a timer costs more than reading a message.
    """

    def __init__(
        self,
        timeout_s: float,
        *,
        progress: Callable[[], int],
        is_waiting: Callable[[], bool],
        explains_delay: DelayCheck,
        cut: Callable[[], object],
    ) -> None:
        """Prepare a timeout, which `watch` starts.

        Args:
            progress: Returns a number that grows with every message.
            is_waiting: Returns whether a message is due.
            cut: Cancels the call.
        """
        self._timeout_s = timeout_s
        self._progress = progress
        self._is_waiting = is_waiting
        self._explains_delay = explains_delay
        self._cut = cut
        self._timer: asyncio.TimerHandle | None = None

    def watch(self) -> None:
        """Start the timer unless it runs.  Cheap enough to call for every message."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._timeout_s, self._check, self._progress())

    def stop(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self, progress: int, late_s: float = 0.0) -> None:
        self._timer = None
        if not self._is_waiting():
            # No message is due.  The next call of `watch` starts the timer again.
            return
        if self._progress() != progress:
            self.watch()
        elif self._explains_delay(self._timeout_s, late_s):
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(RECHECK_S, self._check, progress, late_s + RECHECK_S)
        else:
            self._cut()


class SilenceTimeout:
    """Cancels a stream whose reader has waited for `timeout_s`.  One timer serves many waits."""

    def __init__(
        self, timeout_s: float, *, explains_delay: DelayCheck, cut: Callable[[], object]
    ) -> None:
        self._timeout_s = timeout_s
        self._explains_delay = explains_delay
        self._cut = cut
        self._loop = asyncio.get_running_loop()
        # When the checks of the present wait begin, on the loop's clock; None without a wait.
        self._checks_at: float | None = None
        self._check_count = 0
        self._timer: asyncio.TimerHandle | None = None

    def begin_wait(self) -> None:
        self._checks_at = self._loop.time() + self._timeout_s - SILENCE_CHECK_COUNT * RECHECK_S
        self._check_count = 0
        if self._timer is None:
            self._timer = self._loop.call_at(self._checks_at, self._check)

    def end_wait(self) -> None:
        self._checks_at = None

    def stop(self) -> None:
        """End the wait, and stop the timer."""
        self.end_wait()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        self._timer = None
        if self._checks_at is None:
            return
        if self._loop.time() + RECHECK_S < self._checks_at:
            self._timer = self._loop.call_at(self._checks_at, self._check)
            return
        late_s = (self._check_count - SILENCE_CHECK_COUNT) * RECHECK_S
        self._check_count += 1
        if late_s < 0 or self._explains_delay(self._timeout_s, late_s):
            self._timer = self._loop.call_later(RECHECK_S, self._check)
        else:
            self._cut()


class BatchGrace:
    """More time for a reader's next stream, after the heartbeats of a stream have stopped.

    Heartbeats wait behind a batch.  If a proxy hides that the line is slow, a slow batch thus looks
    like a frozen node.  So the reader leaves the first time, and then doubles its wait with each
    attempt.  The grace ends when heartbeats are on time again.  It also ends if the next stream
    brings the missing batch quickly, because then the node was at fault, and not the line.

    Runs of many partitions can be slow together where single batches arrive in time.  So a stream
    that times out right after its first heartbeat also ends the use of runs.  A frozen node hardly
    ever looks like that.
    """

    def __init__(self, timeout_s: float) -> None:
        """Begin without a grace.  `timeout_s` is the usual timeout for heartbeats."""
        self._timeout_s = timeout_s
        # How long a batch may take while heartbeats are missing.
        self._grace_s = 0.0
        # Whether the timeout of the present stream has prolonged the grace.
        self.has_grown = False
        self._has_batch = False
        # When the stream was opened, or delivered its last batch.
        self._progress_at = 0.0
        # Infinite before the stream's first heartbeat.
        self._heartbeat_at = math.inf
        self._heartbeat_count = 0
        # Whether the next stream may ask for runs.
        self.allows_runs = True

    def begin_stream(self) -> None:
        self.has_grown = False
        self._has_batch = False
        self._progress_at = _now()
        self._heartbeat_at = math.inf
        self._heartbeat_count = 0

    def note_batch(self) -> None:
        is_quick = _now() - self._progress_at < QUICK_BATCH_PART * self._timeout_s
        if is_quick and not self._has_batch:
            self._grace_s = 0.0
        self._has_batch = True
        self._progress_at = _now()

    def note_heartbeat(self) -> None:
        self._heartbeat_count += 1
        if self._heartbeat_count == 1:
            # The node sends this one at once, so its next one is due counting from the opening.
            self._heartbeat_at = self._progress_at
            return
        # Before the first batch, the node may only be waiting for a quota or an object store.
        if not self._misses_heartbeat and (self._has_batch or not self._has_time):
            self._grace_s = 0.0
            self.allows_runs = True
        self._heartbeat_at = _now()

    def note_timeout(self) -> None:
        if self._heartbeat_count == 1:
            # On a slow line, the runs of many partitions arrive too late.
            self.allows_runs = False
        if self._misses_heartbeat and self._grace_s < LATE_MAX_S and not self.has_grown:
            self._grace_s = min(2 * max(self._grace_s, self._timeout_s), LATE_MAX_S)
            self.has_grown = True

    def explains_delay(self) -> bool:
        return self._misses_heartbeat and self._has_time

    @property
    def _misses_heartbeat(self) -> bool:
        return _now() - self._heartbeat_at > HEARTBEAT_MISSING_PART * self._timeout_s

    @property
    def _has_time(self) -> bool:
        return _now() - self._progress_at < self._grace_s


def _now() -> float:
    return asyncio.get_running_loop().time()
