"""The offsets and times that a scan covers, from its arguments."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, TypeGuard

from distlog.base.concurrency import map_concurrently
from distlog.client.consuming.consumer import LATEST, AtTime, Bound, time_range
from distlog.client.consuming.time_search import SEARCH_COUNT_MAX
from distlog.client.transport.placement import TopicPart
from distlog.client.values import PartitionRange
from distlog.errors import InvalidRequest, OffsetOutOfRange, PartitionNotFound


class Extent(NamedTuple):
    """The offsets [start, end) of a partition."""

    partition: int
    start: int
    end: int
    # Whether `start` only stands for the earliest record, so that retention may move it.
    follows_trim: bool = False


@dataclass(frozen=True, slots=True)
class Bounds:
    """The checked arguments of `Client.scan`."""

    partition: int | None = None
    start: Bound = None
    end: Bound = None
    since_ms: int | None = None
    until_ms: int | None = None
    in_time_order: bool = False
    limit: int | None = None

    @property
    def earliest_ms(self) -> int | None:
        """The earliest time of a row, if it has a limit."""
        times = time_range(self.start, self.end)
        if times is None or not isinstance(self.start, AtTime):
            return self.since_ms
        return times.start if self.since_ms is None else max(times.start, self.since_ms)

    @property
    def before_ms(self) -> int | None:
        """The time before which all rows lie, if there is one."""
        times = time_range(self.start, self.end)
        if times is None:
            return self.until_ms
        return times.stop if self.until_ms is None else min(times.stop, self.until_ms)

    @property
    def is_open(self) -> bool:
        """Whether the scan ends only because the topic does."""
        return self.end in (None, LATEST) and self.until_ms is None

    @property
    def may_skip_rows(self) -> bool:
        """Whether the scan may leave out rows before its ends that a later scan would need."""
        return self.limit is not None or (self.before_ms is not None and not self.in_time_order)

    async def extents(
        self, topic: TopicPart, offset_for_time: Callable[[int, int], Awaitable[int]]
    ) -> list[Extent]:
        """Return the offsets to read in each chosen partition.

        Args:
            offset_for_time: Takes a partition and a time in milliseconds.  Returns the first offset
                with that time or a later one.
        """
        starts = self._offsets("start", self.start, topic)
        ends = self._offsets("end", self.end, topic)
        before_ms = self.before_ms

        async def extent_of(each: PartitionRange) -> Extent:
            number = each.partition
            start = starts.get(number, each.start_offset)
            end = min(ends.get(number, each.stable_offset), each.stable_offset)
            if not each.start_offset <= start <= each.high_watermark:
                raise OffsetOutOfRange(start, each.start_offset, each.high_watermark)
            if isinstance(self.start, AtTime):
                start = max(start, await offset_for_time(number, self.start.timestamp_ms))
            if start < end and _is_searchable(self.since_ms):
                first = await offset_for_time(number, self.since_ms)
                start = min(end, max(start, first))
            if before_ms is not None and (self.in_time_order or topic.is_in_time_order):
                end = min(end, await offset_for_time(number, max(0, before_ms)))
            follows_trim = number not in starts and start == each.start_offset
            return Extent(number, start, max(start, end), follows_trim)

        chosen = [each for each in topic.partitions if not ends or each.partition in ends]
        return await map_concurrently(extent_of, chosen, SEARCH_COUNT_MAX)

    def _offsets(self, name: str, given: Bound, topic: TopicPart) -> dict[int, int]:
        count = topic.partition_count
        if isinstance(given, str) and given == LATEST:
            return {each.partition: each.stable_offset for each in topic.partitions}
        if given is None or isinstance(given, str | AtTime):
            return {}
        if not isinstance(given, Mapping):
            if self.partition is None and count > 1:
                problem = (
                    f"{topic.name} has {count} partitions, each with offsets of its own: name one, "
                    "or give offsets by partition"
                )
                raise InvalidRequest(name, problem)
            return {self.partition or 0: given}
        if max(given) >= count:
            raise PartitionNotFound(topic.name, max(given))
        return dict(given)


def _is_searchable(timestamp_ms: int | None) -> TypeGuard[int]:
    """Tell whether there is a time that nodes can search for."""
    return timestamp_ms is not None and timestamp_ms > 0
