"""Tells a slow network from a dead node.  Every timeout asks here before it gives up.

A *line* is the path of one connection.  When a response is late, there are three cases:

    no bytes move                        the node or the connection is dead: give up
    bytes move, and a check is quick     the node is stuck with this one call: give up
    bytes move, and a check is late      the line is *slow*: keep waiting

A *check* is a tiny call of gRPC's health service, which waits behind all data on its connection.
A proxy may send a check to a dead node, and the other calls to live ones.  So a late check is
repeated, and one quick answer clears the line.

Bytes can also move unseen: a tunnel takes a whole request at once, and some kernels have no
counters.  The first attempt then times out, and the next connection *assumes* that they move.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Protocol

from distlog.base.tcp_counters import Traffic

# A machine that lost power closes no connection, so gRPC sends a ping after this long without data.
# A node treats more than one ping in 10 s as an attack.
PING_AFTER_S = 15.0
# A connection is dead if nothing arrives for this long after the ping.
PING_TIMEOUT_S = 10.0
SAMPLE_INTERVAL_S = 1.0
# Unseen bytes are assumed to move at this rate: a quarter of 256 kbit/s, in bytes per second.  They
# share the line with those of the failed attempt.
UNSEEN_RATE = 8_000
# Fewer bytes between two samples are only polls, pings and checks.
MOVED_SIZE_MIN = 1000
# A check is late after this time plus two of the line's shortest round trips.
CHECK_LATE_S = 0.2
# How long a slow line may stand still, for example after a lost packet.
STALL_MAX_S = 5.0
# The longest time for which bytes are assumed to move: 4 MiB at 256 kbit/s.
UNSEEN_MAX_S = 150.0
# A slow line prolongs a wait by at most this time: enough for the largest message at 256 kbit/s.
LATE_MAX_S = 3600.0
# Round trips from this length on prolong all timeouts of a client, by the time that a new
# connection with TLS needs for its first response.
ROUND_TRIP_LONG_S = 0.4
ROUND_TRIP_COUNT = 4
ALLOWANCE_MAX_S = 15.0


class Wire(Protocol):
    """The connection that a line observes."""

    # When the node's last message arrived, on the loop's clock.
    heard_at: float
    call_count: int

    @property
    def is_ready(self) -> bool:
        """Whether the node has answered the handshake of HTTP/2."""

    @property
    def is_urgent(self) -> bool:
        """Whether a call must learn of a slow line before any wait is late."""

    def traffic(self) -> Traffic | None:
        """Return the kernel's counters; None if there are none."""

    async def check_health(self, timeout_s: float) -> None:
        """Make a tiny call, and return when it has ended in any way."""

    def shut_down(self) -> None:
        """End the connection, so that its calls fail."""


class Lines:
    """All lines of a client.  They usually share their slowest part."""

    def __init__(self) -> None:
        self.open: set[Line] = set()
        # The time to add to every timeout, because packets wait in the queue of a router.
        self.allowance_s = 0.0
        # When any line was last slow, on the loop's clock.
        self.slow_at = -math.inf

    def explains_delay(self, timeout_s: float, late_s: float) -> bool:
        """Like `Line.explains_delay`, for a wait that may depend on any line."""
        # Ask every line, so that all checks run at the same time.
        answers = [each.explains_delay(timeout_s, late_s) for each in self.open]
        return any(answers)

    def update_allowance(self) -> None:
        longest_s = max((each.traffic.round_trip_s for each in self.open), default=0.0)
        is_long = longest_s >= ROUND_TRIP_LONG_S
        self.allowance_s = min(ROUND_TRIP_COUNT * longest_s, ALLOWANCE_MAX_S) if is_long else 0.0


class Line:
    """Observes one connection until `close`.  All times are on the loop's clock."""

    def __init__(
        self, wire: Wire, lines: Lines, on_slow: Callable[[], None], *, assumes_unseen: bool
    ) -> None:
        """Begin to take samples.

        Args:
            on_slow: Called with each sample that finds the line slow.
            assumes_unseen: Whether bytes are assumed to move while a check is late.
        """
        self._wire = wire
        self._lines = lines
        self._on_slow = on_slow
        self._assumes_unseen = assumes_unseen
        self._loop = asyncio.get_running_loop()
        self._opened_at = self._loop.time()
        # The last sample.
        self.traffic = Traffic()
        self._has_counters = False
        # When bytes last moved, or were assumed to move.
        self._moved_at = -math.inf
        # When bytes last moved while a check was late.
        self._slow_at = -math.inf
        # Until this time, bytes could move unseen.
        self._unseen_until = -math.inf
        # When the unanswered check was sent; infinite if there is none.
        self._checked_at = math.inf
        # That check, and the latest of its repetitions.
        self._check: asyncio.Task[None] | None = None
        self._repetition: asyncio.Task[None] | None = None
        # When the last check ended, and whether it was quick.
        self._check_ended_at = -math.inf
        self._was_check_quick = False
        # When the connection last had no call, and therefore no pings.
        self._unused_at = self._opened_at
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer = self._loop.call_later(SAMPLE_INTERVAL_S, self._tick)
        lines.open.add(self)

    def close(self) -> None:
        self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        self._lines.open.discard(self)
        self._lines.update_allowance()

    def explains_delay(self, timeout_s: float, late_s: float) -> bool:
        """Return whether a wait should go on, `late_s` after the end of its `timeout_s`.

        Ask again soon: the result is also True while a check decides.
        """
        if self not in self._lines.open or late_s > LATE_MAX_S:
            return False
        self._sample()
        if self._is_slow:
            return True
        if self._loop.time() - self._moved_at < min(timeout_s, STALL_MAX_S):
            self._send_check()
            if not self._was_check_quick:
                return True
        return late_s < self._lines.allowance_s

    @property
    def may_move_unseen(self) -> bool:
        """Whether a slow line could be the cause of the present silence."""
        return self._loop.time() < self._unseen_until

    @property
    def _is_slow(self) -> bool:
        return self._loop.time() - self._slow_at < STALL_MAX_S + self._lines.allowance_s

    # --- Samples ---

    def _tick(self) -> None:
        self._timer = self._loop.call_later(SAMPLE_INTERVAL_S, self._tick)
        self._sample()
        now = self._loop.time()
        if not self._wire.call_count:
            self._unused_at = now
        elif now - self._moved_at > SAMPLE_INTERVAL_S:
            self._check_silence()
        elif self.traffic.sent_age_s > PING_AFTER_S:
            # A node pings a client that sends nothing, and that ping would be late too.
            self._keep(self._loop.create_task(self._wire.check_health(PING_TIMEOUT_S)))
        elif self._is_slow or (
            self._has_counters and (self._assumes_unseen or self._wire.is_urgent)
        ):
            self._send_check()

    def _sample(self) -> None:
        now = self._loop.time()
        traffic = self._wire.traffic()
        self._has_counters = traffic is not None
        if traffic is None:
            self.traffic = Traffic()
            self._moved_at = self._wire.heard_at
            if self._wire.is_ready:
                self._unseen_until = max(self._opened_at, self._moved_at) + UNSEEN_MAX_S
        else:
            self._count(traffic, now)
        if self._assumes_unseen and self.may_move_unseen:
            self._moved_at = now
        if self._moved_at > self._checked_at + self._check_late_s:
            self._note_slow()
            self._repeat_check()
        self._lines.update_allowance()

    def _count(self, traffic: Traffic, now: float) -> None:
        received_size = traffic.received_size - self.traffic.received_size
        sent_size = traffic.acknowledged_size - self.traffic.acknowledged_size
        if received_size >= MOVED_SIZE_MIN:
            self._moved_at = max(self._moved_at, now - traffic.received_age_s)
        if sent_size >= MOVED_SIZE_MIN:
            # The kernel of a frozen node acknowledges bytes too, but all at once.
            if self.traffic.has_backlog and (traffic.has_backlog or self._is_slow):
                self._moved_at = now
            arrival = max(now, self._unseen_until) + sent_size / UNSEEN_RATE
            self._unseen_until = min(arrival, now + UNSEEN_MAX_S)
        self.traffic = traffic

    def _note_slow(self) -> None:
        if self._moved_at > self._slow_at:
            self._slow_at = self._moved_at
            self._lines.slow_at = max(self._lines.slow_at, self._slow_at)
            self._on_slow()

    def _check_silence(self) -> None:
        """End a dead connection.  gRPC's timeout for pings would also end a slow one."""
        now = self._loop.time()
        silent_s = min(self.traffic.received_age_s, now - self._moved_at, now - self._unused_at)
        if silent_s > PING_AFTER_S + PING_TIMEOUT_S / 4:
            # The ping may be missing because this process was suspended.
            self._send_check()
            is_due = silent_s + SAMPLE_INTERVAL_S > PING_AFTER_S + PING_TIMEOUT_S
            if is_due and now - self._checked_at > PING_TIMEOUT_S / 2:
                self._wire.shut_down()

    # --- Health checks ---

    @property
    def _check_late_s(self) -> float:
        return CHECK_LATE_S + 2 * self.traffic.round_trip_min_s

    def _send_check(self) -> None:
        """Send a check, unless one is under way or has just ended."""
        now = self._loop.time()
        if self._checked_at == math.inf and now - self._check_ended_at > SAMPLE_INTERVAL_S:
            self._checked_at = now
            self._was_check_quick = False
            self._check = self._loop.create_task(self._wire.check_health(LATE_MAX_S))
            self._check.add_done_callback(self._check_ended)
            self._keep(self._check)

    def _repeat_check(self) -> None:
        if self._repetition is None or self._repetition.done():
            self._repetition = self._loop.create_task(self._overtake_check())
            self._keep(self._repetition)

    async def _overtake_check(self) -> None:
        """Give up the late check if another one is quick, because the line has not delayed it."""
        late_check = self._check
        began_at = self._loop.time()
        await self._wire.check_health(self._check_late_s + SAMPLE_INTERVAL_S)
        if late_check is not None and self._loop.time() - began_at <= self._check_late_s:
            late_check.cancel()

    def _check_ended(self, task: asyncio.Task[None]) -> None:
        now = self._loop.time()
        is_overtaken = task.cancelled()
        if is_overtaken:
            self._slow_at = -math.inf
        self._was_check_quick = is_overtaken or now - self._checked_at <= self._check_late_s
        if not self._was_check_quick and self in self._lines.open:
            self._sample()
        elif self._has_counters:
            if self._unseen_until > now + STALL_MAX_S:
                # Many bytes have just arrived at once, so no tunnel holds them back.
                self._assumes_unseen = False
            self._unseen_until = now
        self._checked_at = math.inf
        self._check_ended_at = now

    def _keep(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
