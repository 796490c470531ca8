"""Decides when a client sends partial blocks although earlier blocks are unanswered.

On a fast link it never does: waiting costs little, and larger blocks save CPU time.  On a
slow link, waiting would add half a round trip to the usual record
(docs/decisions/speed.md).  A slow link also needs small messages:
the node answers nothing of a message before its last byte has come.
"""

import asyncio
import math

# Overlapping adds at most one request in this time, because requests cost the leader far more than
# records.  So nothing overlaps if a round trip takes less than twice this time.
REQUEST_INTERVAL_S = 0.002
# The most rounds of blocks in one round trip.  A partition may have 16 blocks in flight.
ROUND_COUNT = 12
# A request waits for the leader's entry in flight, and then for its own.  So an answer may take
# this many times the shortest round trip.  Any more is time in a queue.
UNQUEUED_FACTOR = 2
# The first answers of a stream say little about its link.
ANSWER_COUNT_MIN = 8
# Event loops count whole milliseconds, and would spin on a shorter timer.
TIMER_MIN_S = 0.001
# The throughput is an average over about this time.
THROUGHPUT_SPAN_S = 1.0


class Pacing:
    """The round trips to one node, each from a request to its answer.  Times are in seconds."""

    def __init__(self) -> None:
        self._answer_count = 0
        # The shortest round trip never rises, so that overload does not look like a slow link.
        self._shortest_s = math.inf
        self._latest_s = 0.0
        # When the last request was sent.
        self.sent_at = 0.0

    def answered(self, round_trip_s: float) -> None:
        self._answer_count += 1
        self._shortest_s = min(self._shortest_s, round_trip_s)
        self._latest_s = round_trip_s

    def allows(self, in_flight_count: int) -> bool:
        """Tell whether the link is slow enough for so many partial blocks in flight."""
        if self._answer_count < ANSWER_COUNT_MIN:
            return False
        return in_flight_count * REQUEST_INTERVAL_S <= self._shortest_s

    def delay_s(self, in_flight_count: int, now: float) -> float:
        """Return how long the next round must wait; infinity if it waits for an answer.

        Args:
            in_flight_count: The number of blocks that would be in flight with that round.
        """
        if not self.allows(in_flight_count):
            return math.inf
        # A busy leader gets fewer and larger blocks.
        queued_s = self._latest_s - UNQUEUED_FACTOR * self._shortest_s
        interval_s = max(REQUEST_INTERVAL_S, self._shortest_s / ROUND_COUNT, queued_s)
        return max(0.0, self.sent_at + interval_s - now)


class Throughput:
    """The bytes that one stream has delivered lately.  Older bytes count exponentially less."""

    def __init__(self) -> None:
        self._size = 0.0
        self._noted_at = -math.inf

    def note(self, size: int, now: float) -> None:
        self._size = self.recent_size(now) + size
        self._noted_at = now

    def recent_size(self, now: float) -> float:
        """Return about as many bytes as the stream delivers in THROUGHPUT_SPAN_S."""
        return self._size * math.exp((self._noted_at - now) / THROUGHPUT_SPAN_S)


async def wait_at_most(event: asyncio.Event, delay_s: float) -> None:
    """Clear an event, and wait until it is set again or the delay is over."""
    event.clear()
    timer = None
    if delay_s < math.inf:
        timer = asyncio.get_running_loop().call_later(max(delay_s, TIMER_MIN_S), event.set)
    try:
        await event.wait()
    finally:
        if timer is not None:
            timer.cancel()
