"""Knows which partitions of a queue have work, and wakes one waiting member for that work.

So a job costs the same however many partitions are idle, and however many members wait.

    the log grows, a time comes, an outcome is stored -> update -> ready -> one waiter wakes
    a take ends while a partition is still ready      -> pass_on          -> the next one wakes
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from distlog.cluster.queues.dispatch import Dispatcher, Member, Take
from distlog.cluster.queues.replay_turns import ReplayTurns
from distlog.cluster.reads.tails import Tails, Watch
from distlog.cluster.replica.leader_clock import LeaderClock

# Due times follow the wall clock, which may jump.
# So a timer checks that clock at least this often.
TIMER_S_MAX = 1.0


@dataclass(slots=True, eq=False)
class Feed:
    """One topic of a queue."""

    # Identifies the state of the topic and the queue for which the dispatchers were made.
    stamp: Hashable = None
    partition_count: int = 0
    # The dispatchers that have work, in the order of their turns.
    ready: OrderedDict[Dispatcher, None] = field(default_factory=OrderedDict)
    # The ready dispatchers that have suspects.
    suspected: dict[Dispatcher, None] = field(default_factory=dict)
    # The takes that wait, the oldest first.
    sleepers: OrderedDict[Waiter, None] = field(default_factory=OrderedDict)
    # Counts the announcements of work.
    # A take that was reading during an announcement must look again.
    wakeup_count: int = 0
    replay_turns: ReplayTurns = field(default_factory=ReplayTurns)

    def urgent_for(self, take: Take) -> Iterator[Dispatcher]:
        """Yield the dispatchers that a take visits out of turn.

        A member that has drained for a suspect must meet that suspect before any other record.
        Suspects that the member cannot take give their partition no priority, because that
        partition would then starve the others.
        """
        return (each for each in self.suspected if each.suspect_for(take) is not None)

    def drop(self, dispatcher: Dispatcher) -> None:
        """Note that a dispatcher has no work."""
        self.ready.pop(dispatcher, None)
        self.suspected.pop(dispatcher, None)


@dataclass(slots=True, eq=False)
class Waiter:
    """One take, from its start to its end."""

    member: Member
    # The partitions to take from; None: all partitions of the member's topics.
    partition_ids: Collection[int] | None
    feeds: Sequence[Feed] = ()
    watch: Watch[Any] = field(default_factory=Watch)

    def wants(self, dispatcher: Dispatcher) -> bool:
        return self.partition_ids is None or dispatcher.partition.partition_id in self.partition_ids

    @property
    def wakeup_count(self) -> int:
        return sum([each.wakeup_count for each in self.feeds])

    def wake(self) -> None:
        """End the present wait of the take, or prevent its next wait."""
        self.stop_sleeping()
        self.watch.changed[None] = None
        self.watch.wake()

    def stop_sleeping(self) -> None:
        for feed in self.feeds:
            feed.sleepers.pop(self, None)


class Growth(Watch[Dispatcher]):
    """Reports each dispatcher whose log has changed."""

    __slots__ = ("_report",)

    def __init__(self, report: Callable[[Dispatcher], None]) -> None:
        super().__init__()
        self._report = report

    def wake(self, _cause: object = None) -> None:
        for dispatcher in self.take():
            # `Tails` calls this method in the middle of the replica's step, so report afterwards.
            asyncio.get_running_loop().call_soon(self._report, dispatcher)


class Wakeups:
    """The ready partitions and the running takes of one queue."""

    def __init__(
        self,
        tails: Tails,
        clock: LeaderClock,
        now_s: Callable[[], float],
        next_work_ms: Callable[[Dispatcher, int], int | None],
    ) -> None:
        """Begin without dispatchers.

        Args:
            tails: Reports the changes of logs.
            clock: The clock of due times.
            now_s: Returns the time of the engine.
            next_work_ms: Takes a dispatcher and the time.  Returns when the dispatcher will have
                work, or None if only an event can bring work.
        """
        self._tails = tails
        self._clock = clock
        self._now_s = now_s
        self._next_work_ms = next_work_ms
        self._growth = Growth(self.update)
        # By the name of the topic, which need not exist.
        self.feeds: dict[str, Feed] = {}
        self._feed_of: dict[Dispatcher, Feed] = {}
        # For a dispatcher that is not ready: the time of its next work, and the timer for it.
        self._timers: dict[Dispatcher, tuple[int, asyncio.TimerHandle]] = {}
        self._waiters: dict[Member, list[Waiter]] = {}

    # --- Partitions ------------------------------------------------------------------------------

    def feed(self, topic: str) -> Feed:
        if topic not in self.feeds:
            self.feeds[topic] = Feed()
        return self.feeds[topic]

    def add(self, dispatcher: Dispatcher) -> None:
        self._feed_of[dispatcher] = self.feed(dispatcher.partition.name.topic)
        self.update(dispatcher)

    def remove(self, dispatcher: Dispatcher) -> None:
        feed = self._feed_of.pop(dispatcher)
        feed.drop(dispatcher)
        feed.replay_turns.drop(dispatcher)
        self._tails.unwatch(dispatcher.partition.partition_id, dispatcher)
        self._cancel_timer(dispatcher)

    def close(self) -> None:
        """Drop all dispatchers, and wake all takes."""
        for dispatcher in list(self._feed_of):
            self.remove(dispatcher)
        for member in self._waiters:
            self.wake(member)

    def update(self, dispatcher: Dispatcher) -> None:
        """Wake a take if a dispatcher has work now.

        Call this after each event that may bring work.
        """
        if self.classify(dispatcher):
            self._announce(dispatcher)

    def resume(self, dispatcher: Dispatcher) -> None:
        """End the pauses of a dispatcher, because its download or its turn has come."""
        dispatcher.resume()
        self.update(dispatcher)

    def has_work_within(self, dispatcher: Dispatcher, time_ms: int) -> bool:
        now_ms = self._clock.wall_ms()
        work_ms = self._next_work_ms(dispatcher, now_ms)
        return work_ms is not None and work_ms <= now_ms + time_ms

    def update_all(self) -> None:
        for dispatcher in self._feed_of:
            self.update(dispatcher)

    def start_over(self) -> None:
        """Wake all takes, and make them look for the partitions of their topics again."""
        for feed in self.feeds.values():
            feed.stamp = None
        self.update_all()
        for member in self._waiters:
            self.wake(member)

    def classify(self, dispatcher: Dispatcher) -> bool:
        """Note whether a dispatcher has work, and return that.

        A ready dispatcher moves to the end of the order of turns.
        """
        feed = self._feed_of.get(dispatcher)
        if feed is None:
            return False
        now_ms = self._clock.wall_ms()
        work_ms = self._next_work_ms(dispatcher, now_ms)
        is_ready = work_ms is not None and work_ms <= now_ms
        # New records change nothing for a partition that is ready already.
        # The exception is a partition with suspects, which some members cannot take: new records
        # are work for those members.
        if not is_ready or dispatcher.suspects:
            self._tails.watch(dispatcher.partition.partition_id, dispatcher, self._growth)
        feed.drop(dispatcher)
        if is_ready:
            feed.ready[dispatcher] = None
            if dispatcher.suspects:
                feed.suspected[dispatcher] = None
            return True
        timer = self._timers.get(dispatcher)
        if work_ms is not None and (timer is None or work_ms < timer[0]):
            self._cancel_timer(dispatcher)
            self._set_timer(dispatcher, work_ms)
        return False

    def _set_timer(self, dispatcher: Dispatcher, work_ms: int) -> None:
        wait_s = min((work_ms - self._clock.wall_ms() + 1) / 1000, TIMER_S_MAX)
        handle = asyncio.get_running_loop().call_later(wait_s, self._timer_expired, dispatcher)
        self._timers[dispatcher] = (work_ms, handle)

    def _timer_expired(self, dispatcher: Dispatcher) -> None:
        del self._timers[dispatcher]
        self.update(dispatcher)

    def _cancel_timer(self, dispatcher: Dispatcher) -> None:
        if dispatcher in self._timers:
            _, handle = self._timers.pop(dispatcher)
            handle.cancel()

    def _announce(self, dispatcher: Dispatcher) -> bool:
        """Wake a take for a ready dispatcher.  Tell whether any take was woken."""
        feed = self._feed_of[dispatcher]
        feed.wakeup_count += 1
        now_s = self._now_s()
        eligible = (
            each
            for each in feed.sleepers
            if each.wants(dispatcher) and not each.member.isolation.is_barred(now_s)
        )
        # Only some members may take a suspect, so wake all members for it.
        woken = list(eligible if dispatcher.suspects else islice(eligible, 1))
        for waiter in woken:
            waiter.wake()
        return bool(woken)

    def pass_on(self, feed: Feed) -> None:
        """Wake a take for the work that is left in a topic."""
        if feed.sleepers:
            for dispatcher in feed.ready:
                if self._announce(dispatcher):
                    return

    # --- Takes -----------------------------------------------------------------------------------

    def enter(self, waiter: Waiter) -> None:
        self._waiters.setdefault(waiter.member, []).append(waiter)

    def exit(self, waiter: Waiter) -> None:
        own = self._waiters[waiter.member]
        own.remove(waiter)
        if not own:
            del self._waiters[waiter.member]
        for feed in waiter.feeds:
            self.pass_on(feed)

    async def sleep(self, waiter: Waiter, wait_s: float) -> None:
        """Wait until a take is woken, but at most `wait_s`."""
        timer = asyncio.get_running_loop().call_later(max(wait_s, 0.001), waiter.wake)
        for feed in waiter.feeds:
            feed.sleepers[waiter] = None
        partition_count = sum([each.partition_count for each in waiter.feeds])
        try:
            await self._tails.wait_for_change(waiter.watch, partition_count)
        finally:
            timer.cancel()
            waiter.stop_sleeping()

    def wake(self, member: Member) -> None:
        """Wake the takes of a member."""
        for waiter in self._waiters.get(member, ()):
            waiter.wake()

    def offer(self, member: Member) -> None:
        """Wake the takes of a member if there is work, because the member may now take more."""
        for waiter in self._waiters.get(member, ()):
            if any(each.ready for each in waiter.feeds):
                waiter.wake()

    def drop_unused_feeds(self) -> None:
        used = set(self._feed_of.values())
        for waiters in self._waiters.values():
            for waiter in waiters:
                used.update(waiter.feeds)
        self.feeds = {name: feed for name, feed in self.feeds.items() if feed in used}
