"""Holds byte ranges of objects in memory, within a limit.

    reserve -> downloading -> fill -> unread -> read, or abandoned -> evicted, by last use

Only the last state can be evicted.  Otherwise many readers would evict each other's ranges before
they have read them, and download them again for ever.  So a caller must limit `pinned_size`.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

# The cache evicts ranges beyond this count, however small they are.
RANGE_COUNT_MAX = 20_000

_START = attrgetter("start")
_END = attrgetter("end")


@dataclass(slots=True, eq=False)
class CachedRange:
    """The bytes [start, end) of an object."""

    key: str
    start: int
    end: int
    download: asyncio.Future[Any]
    # None until the download has ended.
    data: bytes | None = None

    @property
    def size(self) -> int:
        return self.end - self.start


class RangeCache:
    """The ranges that are downloading or have arrived."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        # The ranges of each object, by key.  Invariant: they are sorted, and do not overlap.
        self._ranges: dict[str, list[CachedRange]] = {}
        # The unread ranges with the times of their arrival, the oldest first.
        self._unread: OrderedDict[CachedRange, float] = OrderedDict()
        # The ranges that may be evicted, the least recently used first.
        self._evictable: OrderedDict[CachedRange, None] = OrderedDict()
        self._size = 0
        # The bytes of the ranges that are downloading or unread.
        self.pinned_size = 0

    def within(self, key: str, start: int, end: int) -> list[CachedRange]:
        """Return the ranges that have any of the bytes [start, end) of an object."""
        ranges = self._ranges.get(key, [])
        return ranges[bisect_right(ranges, start, key=_END) : bisect_left(ranges, end, key=_START)]

    def gaps(self, key: str, start: int, end: int) -> list[range]:
        """Return the parts of [start, end) that are neither cached nor downloading."""
        gaps = []
        for cached in self.within(key, start, end):
            gaps.append(range(start, cached.start))
            start = cached.end
        gaps.append(range(start, end))
        return [gap for gap in gaps if gap]

    def readable_size(self, key: str, start: int, end: int) -> int:
        """Return how many of the bytes [start, end) have arrived, up to the first missing one."""
        reached = start
        for cached in self.within(key, start, end):
            if cached.start > reached or cached.data is None:
                break
            reached = cached.end
        return min(reached, end) - start

    def read(self, key: str, start: int, end: int) -> bytes:
        """Return bytes within `readable_size`, and count their ranges as read."""
        views = []
        for cached in self.within(key, start, end):
            if cached.data is None:
                break
            self.release(cached)
            views.append(memoryview(cached.data)[max(0, start - cached.start) : end - cached.start])
        return b"".join(views)

    def reserve(self, cached: CachedRange) -> None:
        """Add a range whose download has begun, in a gap."""
        ranges = self._ranges.setdefault(cached.key, [])
        ranges.insert(bisect_left(ranges, cached.start, key=_START), cached)
        self._size += cached.size
        self.pinned_size += cached.size
        while self._evictable and (
            self._size > self._size_max or len(self._evictable) > RANGE_COUNT_MAX
        ):
            self.remove(next(iter(self._evictable)))

    def fill(self, cached: CachedRange, data: bytes, now: float) -> None:
        """Store the result of a range's download."""
        cached.data = data
        self._unread[cached] = now

    def pin(self, key: str, start: int, end: int, now: float) -> None:
        """Count the ranges in [start, end) as unread again, because a read waits for the rest."""
        for cached in self.within(key, start, end):
            if cached in self._evictable:
                del self._evictable[cached]
                self._unread[cached] = now
                self.pinned_size += cached.size

    def release(self, cached: CachedRange) -> None:
        """Let a range that has arrived be evicted, after all others."""
        if self._unread.pop(cached, None) is not None:
            self.pinned_size -= cached.size
        self._evictable[cached] = None
        self._evictable.move_to_end(cached)

    def abandon(self, before: float) -> None:
        """Release the ranges that have been unread since before a time."""
        while self._unread:
            cached, arrived_at = next(iter(self._unread.items()))
            if arrived_at >= before:
                return
            self.release(cached)

    def remove(self, cached: CachedRange) -> None:
        """Forget a range in any state."""
        if cached in self._evictable:
            del self._evictable[cached]
        else:
            self._unread.pop(cached, None)
            self.pinned_size -= cached.size
        self._size -= cached.size
        ranges = self._ranges[cached.key]
        del ranges[bisect_left(ranges, cached.start, key=_START)]
        if not ranges:
            del self._ranges[cached.key]

    def drop(self, key: str) -> None:
        """Forget the ranges of an object that have arrived."""
        for cached in list(self._ranges.get(key, ())):
            if cached.data is not None:
                self.remove(cached)
