"""Records that a producer has accepted, and that wait in front of its windows.

    any thread -- add --> the intake -- a task in the event loop --> the windows

A `SyncProducer` puts its records here, so that it need not switch threads for each.
`produce_nowait` does so if the producer must first look up the topic's partitions or its limit.

`add` takes no lock, so a signal handler may call it while it interrupts another call.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator

from distlog.client.loop_thread import call_soon
from distlog.client.producing.callers import Caller
from distlog.client.producing.futures import AnyFuture

# Callers wait while the intake holds this many bytes.
INTAKE_SIZE_MAX = 1 << 20

# One call of `produce`: the stored record, its form, its key, the caller's choice of a partition,
# and the future of its offset.  A named tuple would take ten times as long to create.
Given = tuple[bytes, int, bytes | None, int | None, AnyFuture[int]]
# A record with its serial, its cost in bytes and its caller.  A plain value has no future.
Item = tuple[int, int, Given | bytes, "Caller"]


class Intake:
    """A queue of records that any thread fills, and that the event loop empties in order."""

    def __init__(self, take_first: Callable[[], Awaitable[None]]) -> None:
        """Begin empty.  `take_first` moves one or more records on, and calls `pop` after each."""
        self._take_first = take_first
        self._loop = asyncio.get_running_loop()
        self.items: deque[Item] = deque()
        # The cost of the items.  Threads may lose an update, so an empty intake resets the sum.
        self.size = 0
        # Whether the event loop will look at the items without a further notification.
        self._is_notified = False
        self._task: asyncio.Task[None] | None = None
        self._progress = asyncio.Event()

    @property
    def oldest_serial(self) -> float:
        try:
            return self.items[0][0]
        except IndexError:
            return math.inf

    def add(self, serial: int, cost: int, record: Given | bytes, caller: Caller) -> None:
        """Queue a record, from any thread."""
        self.size += cost
        try:
            self.items.append((serial, cost, record, caller))
        finally:
            # Also after Ctrl-C.
            if not self._is_notified:
                self._notify()

    def _notify(self) -> None:
        try:
            self._is_notified = True
            call_soon(self._loop, self._start)
        except BaseException:
            self._is_notified = False
            raise

    # --- In the event loop ---

    def pop(self) -> None:
        """Remove the first record, after a window or a loss has taken over its serial."""
        _, cost, _, _ = self.items.popleft()
        self.size -= cost
        self._progress.set()

    def plain_values(self, caller: Caller) -> Iterator[tuple[bytes, int]]:
        """Yield a caller's plain values at the front with their serials, and then remove each."""
        items = self.items
        for _ in range(len(items)):
            serial, cost, value, owner = items[0]
            if owner is not caller or not isinstance(value, bytes):
                return
            yield value, serial
            items.popleft()
            self.size -= cost

    async def until_taken(self, serial: int) -> None:
        """Wait until all records before a serial have left.  Safe to cancel."""
        while self.oldest_serial < serial:
            self._start()
            self._progress.clear()
            await self._progress.wait()

    def interrupt(self) -> None:
        """Cancel the running `take_first`, so that the caller can remove the records."""
        if self._task is not None:
            self._task.cancel()

    def _start(self) -> None:
        self._is_notified = True
        if self._task is None:
            self._task = self._loop.create_task(self._take_all())
            self._task.add_done_callback(self._ended)

    async def _take_all(self) -> None:
        # Only the present records, or busy threads would keep the event loop from sending.
        last_serial = max(self.items[0][0], self.items[-1][0]) if self.items else 0
        while self.oldest_serial <= last_serial:
            await self._take_first()
            self._progress.set()

    def _ended(self, _task: asyncio.Task[None]) -> None:
        self._task = None
        self._is_notified = False
        self._progress.set()
        if not self.items:
            self.size = 0
        else:
            self._start()
