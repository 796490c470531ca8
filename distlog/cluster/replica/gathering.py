"""Decides how long the leader's waiting commands wait for others, with which they then share an entry and its Raft round.

A round costs each node as much as ten small appends.  A lone caller is never delayed.  Two kinds of load are:

- Callers that send again as soon as they are answered.  Their requests arrive one by one.  If the next entry held only the first request,
  all others would wait for it, and the callers would take turns.  So the entry waits until they are all back.
- A stream: Kafka's producers send tiny batches, one for each partition, and do not wait for answers.  Entries then keep a distance.

Only a trial tells them apart: a stream goes on while the leader withholds its answers (docs/decisions/0049).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from distlog.base.runtime import Clock
from distlog.state.kafka_producers import BATCH_COUNT

# The wait for callers ends when none has arrived for GATHER_PAUSE_S, or after GATHER_TIME_MAX_S.
GATHER_PAUSE_S = 0.001
GATHER_TIME_MAX_S = 0.005
# The distance between the entries of a stream.  The stream has paused if it brought no more batches than one idempotent producer may
# have in flight, or none in the second half of the time since the last answer.
STREAM_INTERVAL_S = 0.007
# The distance ends when the entries with a pause outnumber those without.  At most this many of the latter count.
STREAM_CREDIT_MAX = 3
# Callers that wait for their answers lose one interval to each trial.
TRIAL_INTERVAL_S = 1.0


class Gathering:
    """The wait before the next entry.  `Proposals` reports what happens to its commands."""

    def __init__(self, clock: Clock, kick: Callable[[], None]) -> None:
        """kick(): called when a wait ends by time."""
        self._clock = clock
        self._kick = kick
        self._loop = asyncio.get_running_loop()
        # The commands that have arrived since the last entry, and when the last of them did.
        self._arrived_count = 0
        self._arrived_at_s = 0.0
        # All of them are tiny Kafka batches.
        self._are_tiny = True
        self._answered_at_s = 0.0
        # Set during a wait.  It ends early with this many commands; None: it is the distance of a stream, and does not.
        self._timer: asyncio.TimerHandle | None = None
        self._expected_count: int | None = 0
        # Above 0 while the load counts as a stream.
        self._credit = 0
        self._next_trial_s = 0.0

    @property
    def is_on(self) -> bool:
        """Tell whether the next entry must wait."""
        expected = self._expected_count
        return expected is None or self._arrived_count < expected

    def arrived(self, is_tiny_batch: bool) -> None:
        """Record that one more command waits.  A stream delays only its own kind."""
        if not is_tiny_batch:
            self._are_tiny = False
            if self._expected_count is None:
                self.end()
        self._arrived_count += 1
        self._arrived_at_s = self._clock.monotonic()

    def proposed(self) -> None:
        """Record that the waiting commands are in an entry."""
        self.end()
        now_s, count = self._clock.monotonic(), self._arrived_count
        may_be_stream = self._are_tiny and count > 1
        self._arrived_count, self._are_tiny = 0, True
        if self._credit:
            is_late = self._arrived_at_s >= (self._answered_at_s + now_s) / 2
            goes_on = may_be_stream and count > BATCH_COUNT and is_late
            self._credit = min(self._credit + 1, STREAM_CREDIT_MAX) if goes_on else self._credit - 1
        elif may_be_stream and now_s >= self._next_trial_s:
            self._credit, self._next_trial_s = 1, now_s + TRIAL_INTERVAL_S
        if self._credit and may_be_stream:
            self._expected_count = None
            self._timer = self._loop.call_later(STREAM_INTERVAL_S, self._time_out)

    def answered(self, count: int) -> None:
        """Wait until the `count` callers that are answered now have sent again."""
        self._answered_at_s = self._clock.monotonic()
        if self._expected_count is None:
            return
        self.end()
        if count + self._arrived_count > 1:
            self._expected_count = count + self._arrived_count
            self._watch(self._answered_at_s + GATHER_TIME_MAX_S)

    def end(self) -> None:
        """End the wait."""
        self._expected_count = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _watch(self, until_s: float) -> None:
        self._timer = self._loop.call_later(
            GATHER_PAUSE_S, self._check, self._arrived_count, until_s
        )

    def _check(self, count_before: int, until_s: float) -> None:
        if self._arrived_count > count_before and self._clock.monotonic() < until_s and self.is_on:
            self._watch(until_s)
        else:
            self._time_out()

    def _time_out(self) -> None:
        self.end()
        self._kick()
