"""The offsets and times that a scan covers, from its arguments."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, TypeGuard

from distlog.base.task_group import map_concurrently
from distlog.client.consuming.consumer import LATEST, AtTime, Bound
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

        async def extent_of(each: PartitionRange) -> Extent:
            number = each.partition
            start = starts.get(number, each.start_offset)
            end = min(ends.get(number, each.stable_offset), each.stable_offset)
            if not each.start_offset <= start <= each.high_watermark:
                raise OffsetOutOfRange(start, each.start_offset, each.high_watermark)
            if isinstance(self.start, AtTime):
                start = max(start, await offset_for_time(number, self.start.timestamp_ms))
            if isinstance(self.end, AtTime):
                end = min(end, await offset_for_time(number, self.end.timestamp_ms))
            if start < end and _is_searchable(self.since_ms):
                first = await offset_for_time(number, self.since_ms)
                start = min(end, max(start, first))
            if self.in_time_order and _is_searchable(self.until_ms):
                end = min(end, await offset_for_time(number, self.until_ms))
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
