"""Runs the readers of a consumer concurrently, and returns their results in turns.

The cost of one result hardly depends on the number of partitions, which may be 10,000.
"""

import asyncio
import heapq
import itertools
from collections.abc import Iterator
from functools import partial

from distlog.client.batches import PartitionCount, Received
from distlog.client.consuming.partition_reader import PartitionReader

Found = Received | PartitionCount | None
# A program that is back within this time gets more batches at once, up to so many further ones.
# A wait for each batch would take a sixth of its time.  A slow program gets no further ones,
# because they would delay the new records of other partitions.
QUICK_S = 0.02
FURTHER_COUNT_MAX = 7


class ReaderTurns:
    """A task for each reader that waits for its next batch."""

    def __init__(self) -> None:
        # The readers that need a new task.
        self._idle: list[PartitionReader] = []
        self._tasks: dict[PartitionReader, asyncio.Task[Found]] = {}
        # A new task gets the last turn, so the reader that was just served comes last.
        self._turns = itertools.count()
        # A heap of the readers whose tasks have ended, by turn.
        self._ended: list[tuple[int, PartitionReader]] = []
        # Set when a task ends, and by `clear`.
        self._changed = asyncio.Event()
        # The limit of `further_batches`, and when that last ran; None if `next` has run since.
        self._further_count = 0
        self._left_at: float | None = None

    @property
    def has_tasks(self) -> bool:
        return bool(self._tasks)

    def add(self, reader: PartitionReader) -> None:
        self._idle.append(reader)

    async def next(self, *, yields: bool) -> Found:
        """Return the result whose turn is first; None when all readers have ended.

        Raises the errors of the readers.  Cancelling this call cancels no reader.

        Args:
            yields: Whether to let the event loop run even if a result is ready.
        """
        if self._left_at is not None:
            is_quick = asyncio.get_running_loop().time() - self._left_at < QUICK_S
            count = min(2 * self._further_count + 1, FURTHER_COUNT_MAX)
            self._further_count = count if is_quick else 0
            self._left_at = None
        while True:
            self._start_idle()
            if not self._tasks:
                return None
            if not self._ended:
                self._changed.clear()
                await self._changed.wait()
            elif yields:
                await asyncio.sleep(0)
            if self._ended:
                _, reader = heapq.heappop(self._ended)
                self._idle.append(reader)
                if (found := self._tasks.pop(reader).result()) is not None:
                    return found

    def further_batches(self) -> Iterator[Received]:
        """Yield the next results that are ready batches, before the program goes on.

        Their readers rest until the call of `next`, so these batches count as their memory.
        """
        self._left_at = asyncio.get_running_loop().time()
        for _ in range(min(self._further_count, len(self._ended))):
            _, reader = self._ended[0]
            task = self._tasks[reader]
            if task.cancelled() or task.exception():
                return
            if not isinstance(found := task.result(), Received):
                return
            heapq.heappop(self._ended)
            del self._tasks[reader]
            self._idle.append(reader)
            yield found

    def _start_idle(self) -> None:
        for reader in self._idle:
            # Ctrl-C may have interrupted this loop before.
            if reader.is_at_end:
                # Frees its share of the memory.
                reader.close()
            elif reader not in self._tasks:
                task = asyncio.create_task(reader.next())
                task.add_done_callback(partial(self._note_end, next(self._turns), reader))
                self._tasks[reader] = task
        self._idle.clear()

    def _note_end(self, turn: int, reader: PartitionReader, task: asyncio.Task[Found]) -> None:
        if self._tasks.get(reader) is task:
            heapq.heappush(self._ended, (turn, reader))
            self._changed.set()

    def clear(self) -> None:
        """Cancel all tasks, and forget the readers."""
        for task in self._tasks.values():
            if not task.cancel() and not task.cancelled():
                # Marks the exception as retrieved.
                task.exception()
        self._tasks.clear()
        self._idle.clear()
        self._ended.clear()
        self._changed.set()
