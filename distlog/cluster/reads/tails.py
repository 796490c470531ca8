"""Readers that wait at the end of a log.  They cost nothing until the log grows."""

import asyncio
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any

from distlog.errors import DistlogError, Overloaded, TopicNotFound


class Watch[Key: Hashable]:
    """Collects the changes of many logs for one reader, also between its waits.

    The cost of a wait then does not grow with the number of logs.
    """

    __slots__ = ("changed", "woken")

    def __init__(self) -> None:
        # The reader's keys for the logs that have changed.
        self.changed: dict[Key, None] = {}
        # The future that ends the present wait.
        self.woken: asyncio.Future[None] | None = None

    def take(self) -> dict[Key, None]:
        """Return the keys of the logs that have changed since the last call."""
        changed = self.changed
        self.changed = {}
        return changed

    def wake(self, _cause: object = None) -> None:
        """End the present wait, if there is one."""
        if self.woken is not None and not self.woken.done():
            self.woken.set_result(None)


class Tails:
    """The waiting readers of all partitions, on one node."""

    def __init__(self, waiting_max: int) -> None:
        """Allow at most `waiting_max` waiting readers per partition."""
        self._waiting_max = waiting_max
        # Partition id -> each reader's future -> the offset that the high watermark must exceed.
        self.waiting: dict[int, dict[asyncio.Future[None], int]] = {}
        # Partition id -> the key of each watcher -> its watch.
        # The owners of the watches limit their number.
        self.watched: dict[int, dict[Hashable, Watch[Any]]] = {}
        # The total number of partitions of the watches that wait now.
        self._watching_count = 0

    async def wait_for_any(self, offsets: Mapping[int, int]) -> None:
        """Wait until the high watermark of any partition exceeds its offset.

        `offsets` maps partition ids to offsets.  The caller must have checked that no high
        watermark has passed its offset yet.

        Raises Overloaded if too many readers wait, TopicNotFound if a topic is deleted, and any
        error passed to `fail`.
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

    def watch[Key: Hashable](self, partition_id: int, key: Key, watch: Watch[Key]) -> None:
        """Add `key` to `watch.changed` at the next change of the partition, and only then.

        A partition changes when it grows, is trimmed or is deleted, or a transaction ends in it.
        """
        self.watched.setdefault(partition_id, {})[key] = watch

    def unwatch(self, partition_id: int, key: Hashable) -> None:
        watchers = self.watched.get(partition_id)
        if watchers is not None:
            watchers.pop(key, None)
            if not watchers:
                del self.watched[partition_id]

    async def wait_for_change(self, watch: Watch[Any], partition_count: int) -> None:
        """Wait until `watch`, which covers `partition_count` partitions, changes or is woken."""
        if not watch.changed:
            watch.woken = asyncio.get_running_loop().create_future()
            self._watching_count += partition_count
            try:
                await watch.woken
            finally:
                self._watching_count -= partition_count

    @property
    def has_readers(self) -> bool:
        """Whether any reader waits.  Unlike `count`, this does not visit each partition."""
        return bool(self.waiting or self._watching_count)

    @property
    def count(self) -> int:
        """The number of waiting readers.  A reader counts once for each of its partitions."""
        return sum(map(len, self.waiting.values())) + self._watching_count

    def wake_all(self, high_watermark: Callable[[int], int | None]) -> None:
        """Run `wake` for all partitions.  Call it when any log may have changed."""
        self.wake([*self.waiting, *self.watched], high_watermark)

    def wake(
        self, partition_ids: Iterable[int], high_watermark: Callable[[int], int | None]
    ) -> None:
        """Wake the readers of the logs in `partition_ids`, which have changed or were deleted.

        Readers of other logs are not checked.

        Args:
            high_watermark: Returns the high watermark of a partition, or None if it no longer
                exists.
        """
        for partition_id in partition_ids:
            if partition_id in self.watched:
                for key, watch in self.watched.pop(partition_id).items():
                    watch.changed[key] = None
                    watch.wake()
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

    def interrupt(self) -> None:
        """End every wait early, so that its reader checks whether to wait on."""
        for waiting in self.waiting.values():
            for future in waiting:
                if not future.done():
                    future.set_result(None)

    def fail(self, error: DistlogError) -> None:
        """End every wait with `error`."""
        for waiting in self.waiting.values():
            _fail(waiting, error)


def _fail(waiting: dict[asyncio.Future[None], int], error: DistlogError) -> None:
    for future in list(waiting):
        if not future.done():
            future.set_exception(error)
