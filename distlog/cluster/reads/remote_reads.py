"""Reads archived segments through a cache in memory.

    read -> its first batch is cached -> the cached batches, checked like local batches
         -> it is missing             -> download the batches of this read, or wait for a turn
                                      -> raise Downloading
                                      -> the caller waits or does other work, and reads again

A read runs on the event loop and never blocks.  Readers of the same range share its download.
Every failure is an ObjectStoreFailed.

Three rules keep the downloads close to the reads (docs/decisions/retention.md):

- A read downloads only the batches that it asks for, or a little more to save a round trip.
- Reading ahead follows the speed of a reader, so single reads and slow readers cause none.
- No download evicts a range that still waits for its reader.  It waits for room instead.

No row of a batch table is used before a checksum has tied it to the replicated state.  A small
table is checked whole at its first read, and a large one page by page (storage/page_checksums.py).
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from distlog.base.object_store.interface import UNAVAILABLE, ObjectStore, damaged_object
from distlog.base.runtime import Clock, Worker
from distlog.cluster.reads.download_lane import DOWNLOAD_COUNT_MAX, DownloadLane
from distlog.cluster.reads.range_cache import CachedRange, RangeCache
from distlog.cluster.reads.read_rates import ReadRates
from distlog.cluster.reads.store_workers import StoreWorkers
from distlog.errors import CorruptBatch, ObjectStoreFailed
from distlog.state.archive import ArchivedSegment
from distlog.state.topics import Partition
from distlog.storage.batch_table import BatchRow
from distlog.storage.listing import SegmentListing
from distlog.storage.page_checksums import (
    PAGE_SIZE,
    checked_table,
    checksums_of,
    get_checksums,
    has_pages,
)
from distlog.storage.remote_segment import remote_segment
from distlog.storage.segment import Segment
from distlog.storage.segment_files import TABLE
from distlog.storage.segment_object import Part, object_key, parts_of
from distlog.storage.stored_batch import StoredBatch

logger = logging.getLogger("distlog.consensus.archive")

# The cache of batches.  It must hold the largest batch, or that batch's reader would never finish.
CACHE_SIZE = 64 << 20
# Streams begin no download while this many bytes are downloading or unread.
# The rest of the cache is for lookups, and for batches that a reader takes in several steps.
STREAM_SIZE_MAX = 32 << 20
# Nobody reads ahead beyond this many such bytes.
ALL_AHEAD_SIZE_MAX = 24 << 20
# A range that nobody has read for this long may be evicted.
UNREAD_KEPT_S = 5.0
# One request to the store has at most this many bytes.
RANGE_SIZE = 1 << 20
# A read downloads the batches within the size that it asks for, but within these limits.
READ_SIZE_MIN = 16 << 10
READ_SIZE_MAX = 4 << 20
# A stream reads this many times as far ahead as it has just come, and a lookup once as far.
AHEAD_FACTOR = 4
AHEAD_SIZE_MAX = 16 << 20
# A new stream of large reads gets a head start, while few downloads are running.
FIRST_AHEAD_SIZE = 2 << 20
BULK_READ_SIZE_MIN = 256 << 10
FIRST_AHEAD_DOWNLOAD_COUNT_MAX = 12
# The limit for a read of a single batch.  With its table, such a read stays within 2.5 MiB.
SINGLE_AHEAD_SIZE_MAX = 5 << 18
# While a lookup waits for its table, it downloads the bytes around the expected place of its batch:
# one mean batch and this margin on either side, if these are no more than the limit.
EXPECTED_MARGIN_SIZE = 32 << 10
EXPECTED_SIZE_MAX = 512 << 10
# Every read needs the batch table again, so tables have a cache of their own.
# Its ranges are not pinned: nothing would limit them, and they are cheap to download again.
TABLE_CACHE_SIZE = 16 << 20
# Tables are downloaded in ranges of this size.  The check of a table leaves the first in the cache.
TABLE_RANGE_SIZE = 128 << 10
# A slow stream takes smaller ranges, so that the cache has room for one of every partition.
TABLE_RANGE_SIZE_MIN = PAGE_SIZE
# Readers get an error after this time.  The download goes on.
STALL_S = 10.0
# The Python client gives a node 5 s for a record, so it must hear of a silent store before that.
SILENCE_S = 4.0
# Readers of an object get its last error for this long, before the node asks the store again.
FAILURE_KEPT_S = 1.0
# A failure shows in the node's status for this long, and is logged once in this time.
PROBLEM_KEPT_S = 60.0
# For this many objects, the node remembers the last error and whether it has checked the table.
# One Fetch may name every partition of a cluster.
OBJECT_COUNT_MAX = 10_000


class Downloading(Exception):
    """A read needs bytes that are on their way from the object store.  Read again after `wait`."""

    def __init__(self, done: asyncio.Future[Any]) -> None:
        self.done = done

    async def wait(self) -> None:
        await asyncio.wait([self.done], timeout=STALL_S)


def no_store() -> ObjectStoreFailed:
    problem = "this node has none, but the cluster keeps records in one: set --object-store"
    return ObjectStoreFailed("(none)", UNAVAILABLE, problem)


class _NotCached(Exception):
    """A table lacks bytes, and the caller wants no download."""


class _Source(NamedTuple):
    """The object of one read, and the lane of its downloads."""

    key: str
    archived: ArchivedSegment
    # None: download nothing.
    lane: DownloadLane | None
    # How many bytes of batches to read ahead.
    ahead_size: int = 0

    @property
    def store_part(self) -> Part:
        _, _, part = parts_of(self.archived.listing)
        return part


class RemoteReads:
    """Reads archived segments for one node, and owns their cache.

    A *lookup* waits for its download, and reads it at once.  A *stream* does other work meanwhile,
    and may come back late.  Each kind has its own lane, so that a replay does not delay lookups.
    """

    def __init__(
        self, store: ObjectStore | None, make_worker: Callable[[], Worker], clock: Clock
    ) -> None:
        self._store = store
        self.url = "" if store is None else store.url
        self.workers = StoreWorkers(make_worker, DOWNLOAD_COUNT_MAX)
        self._clock = clock
        self._batches = RangeCache(CACHE_SIZE)
        self._tables = RangeCache(TABLE_CACHE_SIZE)
        self._lookups = DownloadLane(lambda: self._pinned_size() < CACHE_SIZE)
        self._streams = DownloadLane(lambda: self._pinned_size() < STREAM_SIZE_MAX)
        self._rates = ReadRates()
        # What a stream waits for, by key and offset.
        # A Fetch repeats all its reads whenever any range arrives.
        self._awaited: OrderedDict[tuple[str, int], asyncio.Future[Any]] = OrderedDict()
        # The running checks of tables, and the objects whose tables were checked, by key.
        self._checks: dict[str, asyncio.Future[bytes]] = {}
        self._checked: OrderedDict[str, None] = OrderedDict()
        # The last error of each object and its time, by key.
        self._failures: OrderedDict[str, tuple[ObjectStoreFailed, float]] = OrderedDict()
        self._problem = ""
        self._problem_at = float("-inf")
        self.downloaded_size = 0
        self.failure_count = 0

    @property
    def problem(self) -> str:
        """A recent failure, or ""."""
        return self._problem if self._clock.monotonic() < self._problem_at + PROBLEM_KEPT_S else ""

    def read(
        self,
        partition: Partition,
        offset: int,
        size_max: int,
        *,
        is_stream: bool = False,
        archived: ArchivedSegment | None = None,
    ) -> list[StoredBatch]:
        """Return batches of one archived segment, as `Segment.read` does, but only cached ones.

        Args:
            archived: The segment of the offset, if the partition may have dropped it meanwhile.

        Raises Downloading, ObjectStoreFailed.
        """
        lane = self._streams if is_stream else self._lookups
        source = _source_of(partition, archived or _segment_at(partition, offset), lane)
        awaited = self._awaited.get((source.key, offset))
        if is_stream and awaited is not None and not awaited.done():
            raise self._waiting_for(source, awaited)
        ahead_size = self._ahead_size(partition, offset, size_max, is_stream=is_stream)
        source = source._replace(ahead_size=ahead_size)
        read = partial(
            self._read, source, partition.partition_id, offset, min(size_max, READ_SIZE_MAX)
        )
        try:
            return self._use(source, read)
        except Downloading as downloading:
            if is_stream:
                _remember(self._awaited, (source.key, offset), downloading.done)
                downloading.done.add_done_callback(partial(self._forget, (source.key, offset)))
            elif not ahead_size and self._cached_row(source, offset) is None:
                self._download_expected(source, offset)
            raise

    async def wait_unless_silent(self, downloading: Downloading) -> None:
        """Wait for a stream's download, or for a while.

        Raises ObjectStoreFailed if the store sends nothing meanwhile.  The download goes on, and
        the store may only be slow, so this counts as no failure of the node.
        """
        size = self.downloaded_size
        running = set(self._streams.began_at)
        await asyncio.wait([downloading.done], timeout=SILENCE_S)
        is_stuck = bool(running & self._streams.began_at.keys()) and not downloading.done.done()
        if is_stuck and self.downloaded_size == size:
            problem = f"it has completed no download for {SILENCE_S:g} s"
            raise ObjectStoreFailed(self.url, UNAVAILABLE, problem)

    def _forget(self, wanted: tuple[str, int], done: asyncio.Future[Any]) -> None:
        # The future of a download would keep its bytes in memory.
        if self._awaited.get(wanted) is done:
            del self._awaited[wanted]

    def find_time(
        self, partition: Partition, archived: ArchivedSegment, timestamp_ms: int, start_offset: int
    ) -> BatchRow:
        """Return the first row from `start_offset` on that may have a record at or after a time.

        Raises Downloading, ObjectStoreFailed.
        """

        def find(segment: Segment) -> BatchRow:
            earliest_ms = min(timestamp_ms - segment.ahead_ms, archived.last_ms)
            return segment.find_time(earliest_ms, start_offset)

        return self._use(_source_of(partition, archived, self._lookups), find)

    def prefetch(self, partition: Partition, offset: int) -> None:
        """Begin the download of an archived offset's batch, if there is room.  Raises nothing."""
        if self._streams.has_room and not self.has_begun(partition, offset):
            with suppress(Downloading, ObjectStoreFailed):
                self.read(partition, offset, 1, is_stream=True)

    def has_begun(self, partition: Partition, offset: int) -> bool:
        """Tell whether any of the batch of an archived offset is cached or downloading."""
        source = _source_of(partition, _segment_at(partition, offset), None)
        row = self._cached_row(source, offset)
        if row is None:
            return False
        start = source.store_part.position + row.position
        return bool(self._batches.within(source.key, start, start + row.size))

    def _cached_row(self, source: _Source, offset: int) -> BatchRow | None:
        try:
            return self._segment(source._replace(lane=None)).batch_of(offset)
        except _NotCached, CorruptBatch:
            return None

    def _use[Result](self, source: _Source, use: Callable[[Segment], Result]) -> Result:
        key = source.key
        if self._store is None:
            raise self._failed(key, no_store())
        try:
            if key not in self._checked:
                self._require_check(source)
            return use(self._segment(source))
        except CorruptBatch as error:
            # The next read downloads the object again, which an operator may have replaced by then.
            self._checked.pop(key, None)
            self._tables.drop(key)
            self._batches.drop(key)
            raise self._failed(key, damaged_object(self._store.url, key, error.problem)) from None

    def _segment(self, source: _Source) -> Segment:
        def bytes_of(part: Part, position: int, size: int) -> bytes:
            if part.suffix == TABLE:
                return self._table_bytes(source, part, position, position + size)
            # `_read` asks only for batches that have arrived.
            return self._batches.read(source.key, position, position + size)

        archived = source.archived
        return remote_segment(source.key, archived.listing, archived.ahead_s, bytes_of)

    # --- Batches ---------------------------------------------------------------------------------

    def _read(
        self, source: _Source, partition_id: int, offset: int, size_max: int, segment: Segment
    ) -> list[StoredBatch]:
        key = source.key
        part = source.store_part
        first = segment.batch_of(offset)
        if first.end_position > part.size:
            raise CorruptBatch(key, first.position, "a batch ends after its segment")
        start = part.position + first.position
        now = self._clock.monotonic()
        size = self._batches.readable_size(key, start, start + max(size_max, first.size))
        if size < first.size:
            end = part.position + segment.end_of_read(offset, max(size_max, READ_SIZE_MIN))
            awaited = self._download_batches(source, start, start + first.size, end)
            self._read_ahead(source, end)
            raise self._waiting_for(source, awaited)
        batches = segment.read(offset, min(size_max, size))
        size = sum([len(batch.frames) for batch in batches])
        next_offset = batches[-1].next_offset
        record_size = size / (next_offset - first.base_offset)
        self._rates.note(partition_id, range(offset, next_offset), record_size, now)
        self._read_ahead(source, start + size)
        return batches

    def _download_batches(
        self, source: _Source, start: int, first_end: int, end: int
    ) -> asyncio.Future[Any]:
        """Download [start, end) if its first batch needs that.  Return what that batch awaits."""
        cache = self._batches
        key = source.key
        if cache.gaps(key, start, first_end):
            gaps = cache.gaps(key, start, end)
            fits = self._pinned_size() + sum(map(len, gaps)) <= CACHE_SIZE
            if not self._has_room(source) or not fits:
                return _lane_of(source).turn((key, start))
            cache.pin(key, start, first_end, self._clock.monotonic())
            for gap in gaps:
                for position in gap[::RANGE_SIZE]:
                    self._download(source, cache, position, min(position + RANGE_SIZE, gap.stop))
        return _last_download(cache.within(key, start, first_end))

    def _download_expected(self, source: _Source, offset: int) -> None:
        """Download the bytes that hold an offset's batch if all records have about one size."""
        listing = source.archived.listing
        part = source.store_part
        radius = part.size // listing.batch_count + EXPECTED_MARGIN_SIZE
        if 2 * radius > EXPECTED_SIZE_MAX or not _lane_of(source).has_room:
            return
        offsets = range(listing.base_offset, listing.next_offset)
        middle = part.size * (offset - offsets.start) // len(offsets)
        start = part.position + max(0, middle - radius)
        end = part.position + min(part.size, middle + radius)
        for gap in self._batches.gaps(source.key, start, end):
            # Nobody may want these bytes, so they must not keep their room.
            self._download(source, self._batches, gap.start, gap.stop, is_pinned=False)

    def _ahead_size(
        self, partition: Partition, offset: int, size_max: int, *, is_stream: bool
    ) -> int:
        size = self._rates.passed_size(partition.partition_id, offset, self._clock.monotonic())
        if size is None:
            is_alone = len(self._streams.began_at) < FIRST_AHEAD_DOWNLOAD_COUNT_MAX
            is_bulk = is_stream and size_max >= BULK_READ_SIZE_MIN
            return FIRST_AHEAD_SIZE if is_bulk and is_alone else 0
        if is_stream:
            size *= AHEAD_FACTOR
        return min(size, AHEAD_SIZE_MAX if size_max > 1 else SINGLE_AHEAD_SIZE_MAX)

    def _read_ahead(self, source: _Source, start: int) -> None:
        """Download the bytes from `start` on, as far as no other read needs the room."""
        size = source.ahead_size
        lane = _lane_of(source)
        part = source.store_part
        object_end = part.position + part.size
        end = min(start + size, object_end)
        if size < READ_SIZE_MIN or lane.has_waiting or self._recent_failure(source.key):
            return
        for gap in self._batches.gaps(source.key, start, end):
            for position in gap[::RANGE_SIZE]:
                stop = min(position + RANGE_SIZE, gap.stop)
                # Each read moves `end` a little, which is not worth a request.
                is_small = stop == end < object_end and stop - position < min(RANGE_SIZE, size // 2)
                if is_small or not lane.has_room or self._pinned_size() >= ALL_AHEAD_SIZE_MAX:
                    return
                self._download(source, self._batches, position, stop)

    def _pinned_size(self) -> int:
        self._batches.abandon(self._clock.monotonic() - UNREAD_KEPT_S)
        return self._batches.pinned_size

    # --- Tables ----------------------------------------------------------------------------------

    def _require_check(self, source: _Source) -> None:
        """Raise Downloading for an unchecked table, unless its pages can be checked one by one."""
        key = source.key
        if key not in self._checks:
            if has_pages(source.archived.listing):
                return
            if not self._has_room(source):
                raise self._waiting_for(source, _lane_of(source).turn((key, 0)))
            self._check_table(source)
        raise self._waiting_for(source, self._checks[key])

    def _check_table(self, source: _Source) -> None:
        """Begin the check of a whole table."""
        key = source.key
        listing = source.archived.listing
        check = self.workers.submit(_first_range, self._store, key, listing)
        check.add_done_callback(partial(self._table_checked, key, listing.counts.table_size))
        _lane_of(source).add(check, listing.counts.table_size, self._clock.monotonic())
        self._checks[key] = check

    def _table_checked(self, key: str, size: int, check: asyncio.Future[bytes]) -> None:
        del self._checks[key]
        try:
            data = check.result()
        except ObjectStoreFailed as error:
            self._batches.drop(key)
            self._failed(key, error)
            return
        self.downloaded_size += size
        _remember(self._checked, key, None)
        if not self._tables.within(key, 0, len(data)):
            cached = CachedRange(key, 0, len(data), check)
            self._tables.reserve(cached)
            self._fill(self._tables, cached, data, is_pinned=False)

    def _table_bytes(self, source: _Source, part: Part, start: int, end: int) -> bytes:
        cache = self._tables
        key = source.key
        if cache.readable_size(key, start, end) == end - start:
            return cache.read(key, start, end)
        if source.lane is None:
            raise _NotCached
        if cache.gaps(key, start, end):
            if not self._has_room(source):
                raise self._waiting_for(source, source.lane.turn((key, start)))
            is_slow = source.lane is self._streams and source.ahead_size < TABLE_RANGE_SIZE
            size = TABLE_RANGE_SIZE_MIN if is_slow else TABLE_RANGE_SIZE
            range_start = start - start % size
            range_end = min(end + -end % size, part.size)
            for gap in cache.gaps(key, range_start, range_end):
                if key in self._checked:
                    self._download(source, cache, gap.start, gap.stop, is_pinned=False)
                else:
                    self._download_pages(source, gap.start, gap.stop)
        raise self._waiting_for(source, _last_download(cache.within(key, start, end)))

    def _download_pages(self, source: _Source, start: int, end: int) -> None:
        """Download pages of an unchecked table, together with their checksums."""
        assert self._store is not None
        pages = self.workers.submit(self._store.get, source.key, start, end - start)
        checksums = self.workers.submit(get_checksums, self._store, source.key, start, end)
        download = asyncio.gather(pages, checksums)
        cached = CachedRange(source.key, start, end, download)
        self._tables.reserve(cached)
        download.add_done_callback(partial(self._pages_arrived, source, cached))
        _lane_of(source).add(download, cached.size, self._clock.monotonic())

    def _pages_arrived(
        self, source: _Source, cached: CachedRange, download: asyncio.Future[tuple[bytes, bytes]]
    ) -> None:
        with suppress(ObjectStoreFailed):
            pages, checksums = download.result()
            self.downloaded_size += len(pages) + len(checksums)
            if checksums == checksums_of(source.archived.listing, pages):
                self._fill(self._tables, cached, pages, is_pinned=False)
                return
        # The checksums may be missing or damaged, so only the whole table can decide.
        self._tables.remove(cached)
        if source.key not in self._checked and source.key not in self._checks:
            self._check_table(source)

    # --- Downloads -------------------------------------------------------------------------------

    def _has_room(self, source: _Source) -> bool:
        """Tell whether one more read may begin its downloads.  Raises the object's recent error."""
        if (error := self._recent_failure(source.key)) is not None:
            raise ObjectStoreFailed(**error.fields())
        return _lane_of(source).has_room

    def _download(
        self, source: _Source, cache: RangeCache, start: int, end: int, *, is_pinned: bool = True
    ) -> None:
        """Begin a download.  Unless `is_pinned`, its bytes may be evicted before they are read."""
        assert self._store is not None
        download = self.workers.submit(self._store.get, source.key, start, end - start)
        cached = CachedRange(source.key, start, end, download)
        cache.reserve(cached)
        download.add_done_callback(partial(self._arrived, cache, cached, is_pinned))
        _lane_of(source).add(download, cached.size, self._clock.monotonic())

    def _arrived(
        self,
        cache: RangeCache,
        cached: CachedRange,
        is_pinned: bool,
        download: asyncio.Future[bytes],
    ) -> None:
        try:
            data = download.result()
        except ObjectStoreFailed as error:
            cache.remove(cached)
            self._failed(cached.key, error)
        else:
            self.downloaded_size += len(data)
            self._fill(cache, cached, data, is_pinned=is_pinned)

    def _fill(
        self, cache: RangeCache, cached: CachedRange, data: bytes, *, is_pinned: bool
    ) -> None:
        cache.fill(cached, data, self._clock.monotonic())
        if not is_pinned:
            cache.release(cached)

    def _waiting_for(
        self, source: _Source, awaited: asyncio.Future[Any]
    ) -> Downloading | ObjectStoreFailed:
        """Return the exception for a read that waits for a download, or for its turn."""
        now = self._clock.monotonic()
        # A read that waits for its turn is stuck if no download could begin for long.
        began_at = next(reversed(_lane_of(source).began_at.values()), now)
        for lane in (self._lookups, self._streams):
            began_at = lane.began_at.get(awaited, began_at)
        if now - began_at < STALL_S:
            return Downloading(awaited)
        assert self._store is not None
        problem = f"it has not responded for {now - began_at:.0f} s"
        return self._failed(source.key, ObjectStoreFailed(self._store.url, UNAVAILABLE, problem))

    def _recent_failure(self, key: str) -> ObjectStoreFailed | None:
        error, failed_at = self._failures.get(key, (None, 0.0))
        return error if self._clock.monotonic() < failed_at + FAILURE_KEPT_S else None

    def _failed(self, key: str, error: ObjectStoreFailed) -> ObjectStoreFailed:
        now = self._clock.monotonic()
        self.failure_count += 1
        # Keep a copy of the error, because its traceback would keep the reader's memory.
        _remember(self._failures, key, (ObjectStoreFailed(**error.fields()), now))
        if not self.problem:
            logger.warning("cannot read archived records, and clients retry problem=%s", error)
            self._problem = str(error)
            self._problem_at = now
        return error


def _segment_at(partition: Partition, offset: int) -> ArchivedSegment:
    assert partition.archive is not None
    return partition.archive.segments[partition.archive.number_at(offset)]


def _source_of(
    partition: Partition, archived: ArchivedSegment, lane: DownloadLane | None
) -> _Source:
    key = object_key(archived.cluster_id, partition.log_id, archived.listing)
    return _Source(key, archived, lane)


def _lane_of(source: _Source) -> DownloadLane:
    assert source.lane is not None, "only a read with a lane downloads"
    return source.lane


def _last_download(ranges: list[CachedRange]) -> asyncio.Future[Any]:
    return next(cached.download for cached in reversed(ranges) if cached.data is None)


def _first_range(store: ObjectStore, key: str, listing: SegmentListing) -> bytes:
    """Verify the batch table of an object, and return the table's first range.  Blocks."""
    first = b""
    for chunk in checked_table(store, key, listing):
        first = first or chunk[:TABLE_RANGE_SIZE]
    return first


def _remember[Key, Result](table: OrderedDict[Key, Result], key: Key, value: Result) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > OBJECT_COUNT_MAX:
        table.popitem(last=False)
