"""Readers that wait at the end of a log for it to grow.  They cost nothing until it does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping

from distlog.errors import DistlogError, Overloaded, TopicNotFound


class Tails:
    """The waiting readers of all partitions, on one node."""

    def __init__(self, waiting_max: int) -> None:
        """waiting_max: the maximum number of waiting readers per partition."""
        self._waiting_max = waiting_max
        # Partition id -> each reader's future -> the offset that the high watermark must exceed.
        self.waiting: dict[int, dict[asyncio.Future[None], int]] = {}

    async def wait(self, partition_id: int, offset: int) -> None:
        """Wait until the partition's high watermark exceeds `offset`.  The caller must have checked that it does not yet.

        Raises Overloaded if too many readers wait, TopicNotFound if the topic is deleted, and any error passed to `fail`.
        """
        await self.wait_for_any({partition_id: offset})

    async def wait_for_any(self, offsets: Mapping[int, int]) -> None:
        """Wait until the high watermark of any partition exceeds its offset.  The caller must have checked that none does yet.

        offsets: partition id -> offset.  Raises as `wait` does, for any of the partitions.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            for partition_id, offset in offsets.items():
                waiting = self.waiting.setdefault(partition_id, {})
                if len(waiting) >= self._waiting_max:
                    raise Overloaded(queue="readers waiting at the end", limit=self._waiting_max)
                waiting[future] = offset
            await future
        finally:
            for partition_id in offsets:
                waiting = self.waiting.get(partition_id, {})
                waiting.pop(future, None)
                if not waiting:
                    self.waiting.pop(partition_id, None)

    @property
    def count(self) -> int:
        """The number of waiting readers.  A reader counts once for each of its partitions."""
        return sum(map(len, self.waiting.values()))

    def wake_all(self, high_watermark: Callable[[int], int | None]) -> None:
        """Run `wake` for all partitions.  Call it when any log may have changed."""
        self.wake(list(self.waiting), high_watermark)

    def wake(
        self, partition_ids: Iterable[int], high_watermark: Callable[[int], int | None]
    ) -> None:
        """Wake the readers of these logs, which have grown or were deleted.  Readers of other logs are not checked.

        high_watermark(partition_id): returns None if the log no longer exists.
        """
        for partition_id in partition_ids:
            waiting = self.waiting.get(partition_id)
            if waiting is None:
                continue
            end = high_watermark(partition_id)
            if end is None:
                _fail(waiting, TopicNotFound(topic=f"id {partition_id}"))
                del self.waiting[partition_id]
                continue
            for future, offset in list(waiting.items()):
                if offset < end and not future.done():
                    future.set_result(None)

    def fail(self, error: DistlogError) -> None:
        """End every wait with `error`."""
        for waiting in self.waiting.values():
            _fail(waiting, error)


def _fail(waiting: dict[asyncio.Future[None], int], error: DistlogError) -> None:
    for future in list(waiting):
        if not future.done():
            future.set_exception(error)
