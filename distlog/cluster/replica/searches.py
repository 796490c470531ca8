"""Searches a whole partition by time: its archived segments, its clean log and its own log.

Each search takes all its parts at the start.  Compaction or a local trim may move records from one part to another while it waits.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import methodcaller
from typing import TypeVar

from distlog.base.runtime import Worker
from distlog.cluster.replica.remote_reads import Downloading, RemoteReads
from distlog.cluster.replica.status import OffsetAtTime
from distlog.state.archive import ArchivedSegment
from distlog.state.topics import Partition
from distlog.storage.read_plan import FoundRecord, first_not_before
from distlog.storage.segment import Segment
from distlog.storage.stored_batch import StoredBatch

Result = TypeVar("Result")
# The bytes of an archived segment that one step reads on the event loop.
STEP_SIZE = 1 << 20


class Searches:
    """The searches of one node.  They raise CorruptBatch and ObjectStoreFailed."""

    def __init__(self, worker: Worker, remote: RemoteReads) -> None:
        self._worker = worker
        self._remote = remote

    async def first_at(self, partition: Partition, timestamp_ms: int) -> OffsetAtTime:
        """Find the first record whose timestamp is `timestamp_ms` or later."""
        searches = [log.plan_time_search(timestamp_ms) for log in partition.logs]
        try:
            for archived in _remote_segments(partition):
                if archived.latest_ms >= timestamp_ms:
                    record = await self._first_in(partition, archived, timestamp_ms)
                    if record is not None:
                        return OffsetAtTime(record.offset, True, record.timestamp_ms)
            for search in searches:
                found = await self._finish(search.step, search.blocking)
                if found.found:
                    break
            return found
        finally:
            # A search that never ran would hold its files until the next garbage collection.
            for search in searches:
                search.release()

    async def latest(self, partition: Partition) -> OffsetAtTime:
        """Find the record with the highest timestamp."""
        searches = [log.plan_latest_search() for log in partition.logs]
        remote = _remote_segments(partition)
        local = [await self._finish(search.step, blocking=True) for search in searches]
        best = max(local, key=lambda each: (each.found, each.timestamp_ms or 0))
        for archived in sorted(remote, key=lambda each: -each.latest_ms):
            lowest_ms = -1 if best.timestamp_ms is None else best.timestamp_ms
            # The latest record of the first segment may be trimmed.  Then bisect the times for the latest one that is left.
            wanted_ms = highest_ms = archived.latest_ms
            while lowest_ms < highest_ms:
                record = await self._first_in(partition, archived, wanted_ms)
                if record is None or record.timestamp_ms is None:
                    highest_ms = wanted_ms - 1
                else:
                    best = OffsetAtTime(record.offset, True, record.timestamp_ms)
                    lowest_ms = record.timestamp_ms
                wanted_ms = (lowest_ms + highest_ms + 1) // 2
        return best

    async def _finish(self, step: Callable[[], FoundRecord | None], blocking: bool) -> OffsetAtTime:
        found = None
        while found is None:
            found = await self._worker.submit(step) if blocking else step()
        return OffsetAtTime(found.offset, found.timestamp_ms is not None, found.timestamp_ms)

    async def _first_in(
        self, partition: Partition, archived: ArchivedSegment, timestamp_ms: int
    ) -> FoundRecord | None:
        listing = archived.listing
        start = max(partition.start_offset, listing.base_offset)
        if start >= listing.next_offset:
            return None
        row = await self._use(
            partition,
            archived,
            lambda each: each.find_time(min(timestamp_ms - each.ahead_ms, archived.last_ms), start),
        )
        offset = row.base_offset
        while offset < listing.next_offset:
            read = methodcaller("read", offset, STEP_SIZE)
            batches = await self._use(partition, archived, read, STEP_SIZE)
            found = await self._worker.submit(_first_of, batches, timestamp_ms, start)
            if found is not None:
                return found
            offset = batches[-1].next_offset
        return None

    async def _use(
        self,
        partition: Partition,
        archived: ArchivedSegment,
        read: Callable[[Segment], Result],
        size: int = 0,
    ) -> Result:
        while True:
            try:
                return self._remote.use(partition, archived, read, size)
            except Downloading as downloading:
                await downloading.wait()


def _remote_segments(partition: Partition) -> list[ArchivedSegment]:
    archive = partition.archive
    return archive.segments[: archive.number_at(partition.log.start_offset)] if archive else []


def _first_of(batches: list[StoredBatch], timestamp_ms: int, start: int) -> FoundRecord | None:
    found = (first_not_before(timestamp_ms, each, start, "an archived segment") for each in batches)
    return next(filter(None, found), None)
