"""Answers questions about the sizes and times of many segments, without a visit to each."""

from array import array
from collections.abc import Iterable, Iterator
from itertools import accumulate

# Each time on a higher level is the greatest of this many times on the level below.
GROUP_COUNT = 8


class SegmentSummary:
    """The sizes and the latest record times of consecutive sealed segments, numbered from 0.

    One thread appends.  Any thread may search, and lower times.  A race can only leave a time too
    high, which costs a needless look at a segment.
    """

    __slots__ = ("_levels", "_positions")

    def __init__(self, sizes: Iterable[int] = (), latest_times: Iterable[int] = ()) -> None:
        # The running sum of the sizes: one value before each segment, and one after the last.
        self._positions = list(accumulate(sizes, initial=0))
        # Level 0 has a time for each segment that none of its records exceeds.  A higher level has
        # a time only for each complete group, so an append changes no existing value.
        self._levels = [array("q", latest_times)]
        while len(below := self._levels[-1]) >= GROUP_COUNT:
            columns = [below[column::GROUP_COUNT] for column in range(GROUP_COUNT)]
            self._levels.append(array("q", map(max, zip(*columns, strict=False))))

    def __len__(self) -> int:
        return len(self._levels[0])

    def append(self, size: int, latest_ms: int) -> None:
        self._positions.append(self._positions[-1] + size)
        for times in self._levels:
            times.append(latest_ms)
            if len(times) % GROUP_COUNT:
                return
            latest_ms = max(times[-GROUP_COUNT:])
        self._levels.append(array("q", [latest_ms]))

    def without_first(self, count: int) -> SegmentSummary:
        """Return the summary of the later segments.  Running searches keep using this one."""
        rest = SegmentSummary((), self._levels[0][count:])
        rest._positions = self._positions[count:]
        return rest

    def size_from(self, number: int) -> int:
        """Return the size of segment `number` and all later segments."""
        return self._positions[-1] - self._positions[number]

    def lower(self, number: int, latest_ms: int) -> None:
        """Note that no record of a segment is later than `latest_ms`."""
        for times in self._levels:
            if number >= len(times) or times[number] <= latest_ms:
                return
            times[number] = latest_ms
            number //= GROUP_COUNT
            group = times[number * GROUP_COUNT : (number + 1) * GROUP_COUNT]
            if len(group) < GROUP_COUNT:
                # The other thread may be completing this group with a later time.
                return
            latest_ms = max(group)

    def reaching(self, timestamp_ms: int, numbers: range) -> Iterator[int]:
        """Yield those of `numbers` whose segments may have a record at or after a time."""
        top = len(self._levels) - 1
        level = top
        number = numbers.start
        while number < numbers.stop:
            times = self._levels[level]
            width = GROUP_COUNT**level
            slot = number // width
            if slot >= len(times) or times[slot] >= timestamp_ms:
                if level:
                    level -= 1
                    continue
                yield number
            slot += 1
            number = slot * width
            if level < top and not slot % GROUP_COUNT:
                level += 1
