"""The loop of background work, such as retention, compaction and archiving.

A job runs one round at a time, and the replica's tick starts the rounds.

Invariant: a job changes a log only by proposing a command, so all nodes keep the same files.
The term owns the rounds (`Attachment.term_tasks`): its end cancels them, and their errors stop the
node.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any

from distlog.base.runtime import Clock
from distlog.base.tasks import Tasks

Round = Coroutine[Any, Any, None]


class Job:
    """Runs the rounds of one background job."""

    def __init__(
        self, owner: Tasks, clock: Clock, interval_s: float, first_s: float | None = None
    ) -> None:
        """Schedule the first round.

        Args:
            owner: Cancels a running round, and gets the error that escapes one.
            interval_s: The time between the starts of two rounds.
            first_s: The time until the first round, if it differs from `interval_s`.
        """
        self._clock = clock
        self._interval_s = interval_s
        self._due_at = clock.monotonic() + (interval_s if first_s is None else first_s)
        self._tasks = owner.child()
        self._ticked = asyncio.Event()

    def tick(self, begin: Callable[[], Round | None], *, is_urgent: bool = False) -> None:
        """Start the round that `begin` returns, if no round runs and a round is due or urgent."""
        self._ticked.set()
        if self._tasks.is_running:
            return
        now = self._clock.monotonic()
        if is_urgent or now >= self._due_at:
            self._due_at = now + self._interval_s
            work = begin()
            if work is not None:
                self._tasks.start(work)

    async def next_tick(self) -> None:
        self._ticked.clear()
        await self._ticked.wait()


async def paced[T](items: Sequence[T], count: int) -> AsyncIterator[T]:
    """Yield the items, and let the event loop run after every `count` of them."""
    for number, item in enumerate(items, 1):
        yield item
        if number % count == 0:
            await asyncio.sleep(0)
