"""One prefetch count for all consumers of a channel, which take turns.

Each task queue has its own stream, so the cluster cannot choose among them.  And to tell all
streams whenever the room changes would make each task cost as much as the number of queues.  So:

- A quiet queue keeps asking for a job, even while the worker is full.
- A full worker gives such a job back, and that queue then *rests*: it asks for nothing.
- When there is room again, the resting queue whose last turn is the oldest asks first.
"""

import asyncio
import contextlib
import itertools
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from distlog.celery.bridge.subscription import Subscription

# The most jobs in one write to the worker.
TAKE_COUNT_MAX = 500
# The limit for consumers that set none.  A worker of distlog holds no more jobs either.
PREFETCH_COUNT_MAX = 8000
# The most jobs that one queue asks for.
WANTED_COUNT_MAX = 500
# A worker that has been full for this long is busy, and leaves waiting jobs to other workers.
BUSY_S = 0.1
# If the first resting queues have not filled the room after this time, all others ask too.
TURN_S = 0.05

# Pairs of a subscription and the tag of its job.
Taken = list[tuple[Subscription, int]]


class Budget:
    """Delivers jobs while the consumers together have fewer than the prefetch count."""

    def __init__(self, deliver: Callable[[Taken], Awaitable[None]]) -> None:
        self._deliver = deliver
        self._prefetch_count = 0
        # The number of jobs of each subscription, and their sum.
        self._counts: dict[Subscription, int] = {}
        self._held_count = 0
        # When each subscription has last had its turn.  Lower numbers are earlier.
        self._turns: dict[Subscription, int] = {}
        self._turn_numbers = itertools.count()
        # The subscriptions that may have a job to take, and those that ask for none.
        self._ready: set[Subscription] = set()
        self._resting: set[Subscription] = set()
        self._changed = asyncio.Event()

    @property
    def is_empty(self) -> bool:
        return not self._counts

    @property
    def _room(self) -> int:
        return max(0, (self._prefetch_count or PREFETCH_COUNT_MAX) - self._held_count)

    def set_prefetch(self, count: int) -> None:
        self._prefetch_count = count
        self._changed.set()

    def add(self, subscription: Subscription) -> None:
        self._counts[subscription] = 0
        self._turns[subscription] = next(self._turn_numbers)
        self._resting.add(subscription)
        subscription.changes.append(self._note)
        self._changed.set()

    def _note(self, subscription: Subscription) -> None:
        self._recount(subscription)
        self._ready.add(subscription)
        if subscription.is_finished:
            subscription.changes.remove(self._note)
            del self._counts[subscription]
            del self._turns[subscription]
            self._ready.discard(subscription)
            self._resting.discard(subscription)
        self._changed.set()

    def _recount(self, subscription: Subscription) -> None:
        self._held_count += len(subscription.held) - self._counts[subscription]
        self._counts[subscription] = len(subscription.held)

    async def run(self) -> None:
        """Deliver until the task is cancelled.  Raises the failure of a subscription."""
        while True:
            await self._fill()
            await self._wait_for_room()

    async def _fill(self) -> None:
        now = asyncio.get_running_loop().time
        turn_ends_at = now() + TURN_S
        self._ask(self._in_turn(self._resting)[: self._room])
        while self._room:
            self._changed.clear()
            if taken := self._take():
                await self._deliver(taken)
            elif not self._resting:
                await self._changed.wait()
            elif now() < turn_ends_at:
                await self._wait_until(turn_ends_at)
            if self._room and now() >= turn_ends_at:
                self._ask(list(self._resting))

    async def _wait_for_room(self) -> None:
        now = asyncio.get_running_loop().time
        busy_at = now() + BUSY_S
        while not self._room:
            self._changed.clear()
            if now() < busy_at:
                await self._wait_until(busy_at)
                continue
            for subscription in self._ready:
                subscription.return_prefetched()
                self._rest(subscription)
            self._ready.clear()
            await self._changed.wait()

    async def _wait_until(self, moment: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(moment):
                await self._changed.wait()

    def _take(self) -> Taken:
        """Take one job from each ready subscription in turn, while there is room."""
        taken: Taken = []
        line = deque(self._in_turn(self._ready))
        while line and self._room and len(taken) < TAKE_COUNT_MAX:
            subscription = line.popleft()
            if (tag := subscription.take()) is None:
                self._ready.remove(subscription)
                continue
            taken.append((subscription, tag))
            line.append(subscription)
            self._recount(subscription)
            self._turns[subscription] = next(self._turn_numbers)
        served = list(dict.fromkeys(subscription for subscription, _ in taken))
        if self._room:
            self._ask(served, among_count=len(served))
        else:
            for subscription in served:
                self._rest(subscription)
        return taken

    def _in_turn(self, subscriptions: Iterable[Subscription]) -> list[Subscription]:
        return sorted(subscriptions, key=self._turns.__getitem__)

    def _ask(self, subscriptions: list[Subscription], among_count: int = 0) -> None:
        """Let subscriptions ask for a share of the room; by default as one among all."""
        for subscription in subscriptions:
            share = self._room // (among_count or len(self._counts))
            subscription.want(max(1, min(share, WANTED_COUNT_MAX)))
            self._resting.discard(subscription)
            self._ready.add(subscription)

    def _rest(self, subscription: Subscription) -> None:
        subscription.want(0)
        self._resting.add(subscription)
