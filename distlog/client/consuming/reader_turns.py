"""Runs the readers of a consumer concurrently, and returns their results in turns.

The cost of one result hardly depends on the number of partitions, which may be 10,000.
"""

import asyncio
import heapq
import itertools
from functools import partial

from distlog.client.batches import PartitionCount, Received
from distlog.client.consuming.partition_reader import PartitionReader

Found = Received | PartitionCount | None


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
