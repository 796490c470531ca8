"""Searches a whole partition by time: its archived segments, its clean log and its own log.

Each search fixes the list of these parts at its start, because compaction or a local trim may move
records from one part to another while the search waits.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.read_worker import ReadWorker
from distlog.cluster.reads.remote_reads import Downloading, RemoteReads
from distlog.cluster.reads.status import Consistency, OffsetAtTime
from distlog.errors import TopicNotFound
from distlog.records.partitions import TopicPartition
from distlog.state.archive import ArchivedSegment
from distlog.state.topics import Partition
from distlog.storage.read_plan import FoundRecord, first_not_before
from distlog.storage.stored_batch import StoredBatch

# The bytes that one step reads on the event loop.
STEP_SIZE = 1 << 20
# The first batches usually have the record, so steps in the object store double from this size.
FIRST_STEP_SIZE = 16 << 10
# One request searches this many partitions at a time, because each may wait for the object store.
SEARCH_COUNT_MAX = 32


class Searches:
    """The searches of one node, for all protocols.

    The searches raise TopicNotFound, CorruptBatch, ObjectStoreFailed and NoLeader.

    The caller must set a timeout: a search may cover days of records with old timestamps.
    """

    def __init__(
        self,
        worker: ReadWorker,
        remote: RemoteReads,
        find: Callable[[TopicPartition], Partition],
        read: Callable[[TopicPartition, int, int], Awaitable[list[StoredBatch]]],
        has_aborts: Callable[[Partition], bool],
        confirm: Callable[[], Awaitable[None]],
    ) -> None:
        """Search through these functions of `TopicReads`.

        Args:
            find: Returns a partition.  Raises TopicNotFound.
            read: Takes a partition, an offset and a size limit.  Returns batches without aborted
                records, also behind an open transaction, or nothing if the read must be repeated.
                Raises Downloading.
            has_aborts: Tells whether a partition has aborted ranges.
            confirm: Waits for a read index.
        """
        self._worker = worker
        self._remote = remote
        self._find = find
        self._read = read
        self._has_aborts = has_aborts
        self._confirm = confirm

    async def offset_for_time(
        self,
        partition: TopicPartition,
        timestamp_ms: int,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        uncommitted: bool = False,
    ) -> OffsetAtTime:
        """Find the first record whose timestamp is `timestamp_ms` or later.

        Records of open transactions count.  Aborted records count only if `uncommitted` is set.
        Unless `consistency` is LOCAL, a read index confirms a result of "not found".
        Raises NoLeader if no leader can confirm the read.
        """
        if consistency is Consistency.LINEARIZABLE:
            with suppress(TopicNotFound):
                # The first local match is the first on every node: a lagging log lacks only later
                # records.
                position = await self._first_at(partition, timestamp_ms, uncommitted)
                if position.found:
                    return position
            await self._confirm()
        return await self._first_at(partition, timestamp_ms, uncommitted)

    async def latest_record(
        self, partition: TopicPartition, *, uncommitted: bool = False
    ) -> OffsetAtTime:
        """Find the first record with the highest timestamp that this node has applied.

        The same records count as for `offset_for_time`.
        """
        latest = await self._latest_stored(self._find(partition))
        best = OffsetAtTime(-1, False)
        lowest_ms = -1
        highest_ms = -1 if latest.timestamp_ms is None else latest.timestamp_ms
        wanted_ms = highest_ms
        # If only aborted records have that time, bisect the earlier times.
        while lowest_ms < highest_ms:
            found = await self._first_at(partition, wanted_ms, uncommitted)
            if found.timestamp_ms is None:
                highest_ms = wanted_ms - 1
            else:
                best = found
                lowest_ms = found.timestamp_ms
            wanted_ms = (lowest_ms + highest_ms + 1) // 2
        return best

    async def _first_at(
        self, name: TopicPartition, timestamp_ms: int, uncommitted: bool
    ) -> OffsetAtTime:
        partition = self._find(name)
        # Check for aborts before the search too: a compaction may drop the aborted ranges while the
        # search reads the old log.
        has_aborts = self._has_aborts(partition)
        first = await self._first_stored(partition, timestamp_ms)
        if uncommitted or not first.found:
            return first
        partition = self._find(name)
        has_aborts = has_aborts or self._has_aborts(partition)
        if not has_aborts and first.offset >= partition.start_offset:
            return first
        # The logs know nothing of transactions, so read on until a record is not aborted.
        # Usually the first read confirms the result of the search.
        offset = first.offset
        size_max = 1
        while True:
            partition = self._find(name)
            offset = max(offset, partition.start_offset)
            if offset >= partition.log.next_offset:
                return OffsetAtTime(partition.log.next_offset, False)
            try:
                batches = await self._read(name, offset, size_max)
            except Downloading as downloading:
                await downloading.wait()
                continue
            if found := await self._worker.submit(_first_of, batches, timestamp_ms, offset):
                return OffsetAtTime(found.offset, True, found.timestamp_ms)
            if batches:
                offset = batches[-1].next_offset
            size_max = STEP_SIZE

    async def _first_stored(self, partition: Partition, timestamp_ms: int) -> OffsetAtTime:
        """Find the first record at or after `timestamp_ms`, even if it is aborted."""
        searches = [log.plan_time_search(timestamp_ms) for log in partition.logs]
        try:
            for archived in _remote_segments(partition, timestamp_ms):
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

    async def _latest_stored(self, partition: Partition) -> OffsetAtTime:
        """Find a record with the highest timestamp, even if it is aborted."""
        searches = [log.plan_latest_search() for log in partition.logs]
        local = [await self._finish(search.step, blocking=True) for search in searches]
        best = max(local, key=lambda each: (each.found, each.timestamp_ms or 0))
        # A segment that was archived meanwhile has no later record, unless the record is new.
        remote = _remote_segments(partition, 0 if best.timestamp_ms is None else best.timestamp_ms)
        for archived in sorted(remote, key=lambda each: -each.latest_ms):
            lowest_ms = -1 if best.timestamp_ms is None else best.timestamp_ms
            # The latest record of the first segment may be trimmed.
            # Then bisect the times for the latest record that is left.
            highest_ms = archived.latest_ms
            wanted_ms = highest_ms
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
        find = partial(self._remote.find_time, partition, archived, timestamp_ms, start)
        offset = (await self._downloaded(partition, find)).base_offset
        size = FIRST_STEP_SIZE
        while offset < listing.next_offset:
            read = partial(self._remote.read, partition, offset, size, archived=archived)
            batches = await self._downloaded(partition, read)
            size = min(2 * size, STEP_SIZE)
            found = await self._worker.submit(_first_of, batches, timestamp_ms, start)
            if found is not None:
                return found
            offset = batches[-1].next_offset
        return None

    async def _downloaded[Result](self, partition: Partition, read: Callable[[], Result]) -> Result:
        while True:
            try:
                return read()
            except Downloading as downloading:
                await downloading.wait()
            # The search goes on in local files, which a copied checkpoint may have removed.
            if self._find(partition.name) is not partition:
                raise no_leader("this node replaced the partition during the search")


def _remote_segments(partition: Partition, timestamp_ms: int) -> Iterable[ArchivedSegment]:
    """Return the segments that only the object store has, with a record at or after a time."""
    archive = partition.archive
    return archive.reaching(timestamp_ms, partition.log.start_offset) if archive else ()


def _first_of(batches: list[StoredBatch], timestamp_ms: int, start: int) -> FoundRecord | None:
    found = (first_not_before(timestamp_ms, each, start) for each in batches)
    return next(filter(None, found), None)
