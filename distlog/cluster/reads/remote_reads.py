"""Reads archived segments through a cache in memory.

    read -> its ranges are cached -> batches, checked like local batches
         -> a range is missing    -> start its download, raise Downloading
                                  -> the caller waits or does other work, and reads again

A read runs on the event loop and never blocks.  Readers of the same range share its download.
Every failure is an ObjectStoreFailed.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from distlog.base.object_store.interface import (
    UNAVAILABLE,
    ObjectStore,
    damaged_object,
    read_chunks,
)
from distlog.base.runtime import Clock, Worker
from distlog.cluster.reads.store_workers import StoreWorkers
from distlog.errors import CorruptBatch, ObjectStoreFailed
from distlog.state.archive import ArchivedSegment
from distlog.state.topics import Partition
from distlog.storage.listing import SegmentListing
from distlog.storage.remote_segment import remote_segment
from distlog.storage.segment import Segment
from distlog.storage.segment_files import STORE, TABLE
from distlog.storage.segment_object import Part, object_key, parts_of
from distlog.storage.stored_batch import StoredBatch

logger = logging.getLogger("distlog.consensus.archive")

Result = TypeVar("Result")
# The store files of segments are cached in ranges.  These are the sizes of a range and the cache.
# The cache must hold the largest batch, or the reader of that batch would never finish.
RANGE_SIZE = 1 << 20
CACHE_SIZE = 64 << 20
# Every read needs the batch table again, so tables have a cache of their own.
TABLE_RANGE_SIZE = 128 << 10
TABLE_CACHE_SIZE = 16 << 20
READ_SIZE_MAX = 4 << 20
# The partitions that were read within this time share the cache.
READER_KEPT_S = 2.0
# The node tracks at most this many recently read partitions.  At this count, none reads ahead.
READER_COUNT_MAX = 32
WORKER_COUNT = 8
DOWNLOAD_COUNT_MAX = 16
# Readers get an error after this time.  The download goes on.
STALL_S = 10.0
# Readers of an object get its last error for this long, before the node asks the store again.
FAILURE_KEPT_S = 1.0
# A failure shows in the node's status for this long, and is logged once in this time.
PROBLEM_KEPT_S = 60.0
# For this many objects, the node remembers the last error and whether it has checked the table.
# One Fetch may name every partition of a cluster.
OBJECT_COUNT_MAX = 10_000


class Downloading(Exception):
    """A read needs bytes that are on their way from the object store.  Read again after `wait`."""

    def __init__(self, done: asyncio.Future[bytes], place: _Place | None = None) -> None:
        self.done = done
        self.place = place

    async def wait(self) -> None:
        await asyncio.wait([self.done], timeout=STALL_S)


def no_store() -> ObjectStoreFailed:
    problem = "this node has none, but the cluster keeps records in one: set --object-store"
    return ObjectStoreFailed("(none)", UNAVAILABLE, problem)


class _Place(NamedTuple):
    """One range of the table or the store in an object."""

    key: str
    suffix: str
    number: int


class _Cache:
    """A cache of ranges, which evicts them in the order of their arrival.

    If it evicted by last use, waiting readers would evict each other's newest ranges for ever.
    """

    def __init__(self, range_size: int, size_max: int) -> None:
        self.range_size = range_size
        self.ranges: OrderedDict[_Place, bytes] = OrderedDict()
        self._size = 0
        self._size_max = size_max

    def add(self, place: _Place, data: bytes) -> None:
        self._size += len(data) - len(self.ranges.pop(place, b""))
        self.ranges[place] = data
        while self._size > self._size_max or len(self.ranges) > OBJECT_COUNT_MAX:
            _, evicted = self.ranges.popitem(last=False)
            self._size -= len(evicted)

    def drop(self, key: str) -> None:
        for place in [place for place in self.ranges if place.key == key]:
            self._size -= len(self.ranges.pop(place))


class _Download(NamedTuple):
    done: asyncio.Future[bytes]
    began_at: float


class RemoteReads:
    """Reads archived segments for one node, and owns their cache."""

    def __init__(
        self, store: ObjectStore | None, make_worker: Callable[[], Worker], clock: Clock
    ) -> None:
        self._store = store
        self.workers = StoreWorkers(make_worker, WORKER_COUNT)
        self._clock = clock
        self._caches = {
            STORE: _Cache(RANGE_SIZE, CACHE_SIZE),
            TABLE: _Cache(TABLE_RANGE_SIZE, TABLE_CACHE_SIZE),
        }
        # The running downloads, the oldest first.
        self._downloads: dict[_Place, _Download] = {}
        # The range that a read lacked, by partition id and offset.
        # A Fetch repeats all its reads whenever any range arrives.
        self._lacking: OrderedDict[tuple[int, int], _Place | None] = OrderedDict()
        # When each partition was last read, by its id.
        self._read_at: OrderedDict[int, float] = OrderedDict()
        # The keys of the objects whose tables were checked.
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

    def read(self, partition: Partition, offset: int, size_max: int) -> list[StoredBatch]:
        """Return batches of one archived segment, as `Segment.read` does.

        Raises Downloading, ObjectStoreFailed.
        """
        assert partition.archive is not None
        wanted = (partition.partition_id, offset)
        size_max = min(size_max, READ_SIZE_MAX)
        place = self._lacking.pop(wanted, None)
        try:
            if place is not None and self._is_pending(place):
                raise self._waiting_for(place)
            archived = partition.archive.segments[partition.archive.number_at(offset)]
            return self.use(partition, archived, lambda each: each.read(offset, size_max), size_max)
        except Downloading as downloading:
            _remember(self._lacking, wanted, downloading.place, OBJECT_COUNT_MAX)
            raise

    def _is_pending(self, place: _Place) -> bool:
        """Tell whether a range is being downloaded, or waits because too many downloads run."""
        if place in self._downloads:
            return True
        return place not in self._caches[place.suffix].ranges and not self._may_download(place.key)

    def use(
        self,
        partition: Partition,
        archived: ArchivedSegment,
        read: Callable[[Segment], Result],
        size: int = 0,
    ) -> Result:
        """Run a short read of an archived segment.

        Args:
            size: The bytes of the segment's store that the read may need.

        Raises Downloading, ObjectStoreFailed.
        """
        listing = archived.listing
        key = object_key(archived.cluster_id, partition.log_id, listing)
        if self._store is None:
            raise self._failed(key, no_store())
        _remember(self._read_at, partition.partition_id, self._clock.monotonic(), READER_COUNT_MAX)
        is_first = True

        def bytes_of(part: Part, position: int, wanted: int) -> bytes:
            nonlocal is_first
            if is_first and part.suffix == STORE:
                # A segment reads its batches one by one.  Ask for all their ranges at once, or the
                # first range may be evicted before the last arrives.
                is_first = False
                numbers = self._require(key, part, position, max(size, wanted))
                self._read_ahead(key, part, numbers)
            return self._bytes(key, part, position, wanted)

        try:
            self._require_checked(key, listing)
            return read(remote_segment(key, listing, archived.ahead_s, bytes_of))
        except CorruptBatch as error:
            # The next read downloads the object again, which an operator may have replaced by then.
            self._checked.pop(key, None)
            for cache in self._caches.values():
                cache.drop(key)
            raise self._failed(key, damaged_object(self._store.url, key, error.problem)) from None

    def _require_checked(self, key: str, listing: SegmentListing) -> None:
        if key not in self._checked:
            place = _Place(key, TABLE, 0)
            if place not in self._downloads and self._may_download(key):
                done = self._start(place, _checked_table, self._store, key, listing)
                done.add_done_callback(partial(self._table_checked, key))
            raise self._waiting_for(place)

    def _table_checked(self, key: str, done: asyncio.Future[bytes]) -> None:
        if not done.cancelled() and done.exception() is None:
            _remember(self._checked, key, None, OBJECT_COUNT_MAX)

    def _bytes(self, key: str, part: Part, position: int, size: int) -> bytes:
        cache = self._caches[part.suffix]
        numbers = self._require(key, part, position, size)
        start = position - part.position - numbers[0] * cache.range_size
        views = [memoryview(cache.ranges[_Place(key, part.suffix, each)]) for each in numbers]
        end_in_last_range = start + size - (len(views) - 1) * cache.range_size
        views[-1] = views[-1][:end_in_last_range]
        views[0] = views[0][start:]
        return b"".join(views)

    def _require(self, key: str, part: Part, position: int, size: int) -> range:
        """Return the numbers of the ranges that hold `size` bytes of an object at `position`.

        Raises Downloading unless all these ranges are cached.
        """
        cache = self._caches[part.suffix]
        start = position - part.position
        last = (min(start + size, part.size) - 1) // cache.range_size
        numbers = range(start // cache.range_size, last + 1)
        places = [_Place(key, part.suffix, number) for number in numbers]
        missing = [place for place in places if place not in cache.ranges]
        if not missing:
            return numbers
        new = [place for place in missing if place not in self._downloads]
        if new and self._may_download(key):
            for place in new:
                self._download(place, part)
            self._read_ahead(key, part, numbers)
        raise self._waiting_for(missing[-1])

    def _may_download(self, key: str) -> bool:
        """Tell whether there is room for the downloads of one more read.

        Raises the recent error of the object.
        """
        if (error := self._recent_failure(key)) is not None:
            raise ObjectStoreFailed(**error.fields())
        return len(self._downloads) < DOWNLOAD_COUNT_MAX

    def _waiting_for(self, place: _Place) -> Downloading | ObjectStoreFailed:
        """Return the exception for a read that waits for a range, or for room to download it."""
        # If the range's download has not begun, wait for the oldest download to make room.
        download = self._downloads.get(place) or next(iter(self._downloads.values()))
        waited_s = self._clock.monotonic() - download.began_at
        if waited_s < STALL_S:
            return Downloading(download.done, place)
        assert self._store is not None
        problem = f"it has not responded for {waited_s:.0f} s"
        return self._failed(place.key, ObjectStoreFailed(self._store.url, UNAVAILABLE, problem))

    def _read_ahead(self, key: str, part: Part, numbers: range) -> None:
        """Download the ranges after `numbers`, within the partition's share of the cache."""
        if part.suffix != STORE or self._recent_failure(key):
            return
        cache = self._caches[STORE]
        since = self._clock.monotonic() - READER_KEPT_S
        reader_count = len([read_at for read_at in self._read_at.values() if read_at >= since])
        # Half of the cache is for reading ahead.  The other half holds ranges that were read.
        ahead_range_count = CACHE_SIZE // 2 // RANGE_SIZE
        share = ahead_range_count // reader_count
        ahead_count = min(share - len(numbers), WORKER_COUNT)
        for number in range(numbers.stop, numbers.stop + ahead_count):
            place = _Place(key, STORE, number)
            is_new = place not in cache.ranges and place not in self._downloads
            if is_new and len(self._downloads) < WORKER_COUNT and number * RANGE_SIZE < part.size:
                self._download(place, part)

    def _download(self, place: _Place, part: Part) -> None:
        assert self._store is not None
        range_size = self._caches[part.suffix].range_size
        start = place.number * range_size
        size = min(range_size, part.size - start)
        self._start(place, self._store.get, place.key, part.position + start, size)

    def _start(self, place: _Place, get: Callable[..., bytes], *args: Any) -> asyncio.Future[bytes]:
        done = self.workers.submit(get, *args)
        done.add_done_callback(partial(self._arrived, place))
        self._downloads[place] = _Download(done, self._clock.monotonic())
        return done

    def _arrived(self, place: _Place, done: asyncio.Future[bytes]) -> None:
        del self._downloads[place]
        try:
            data = done.result()
        except ObjectStoreFailed as error:
            self._failed(place.key, error)
        else:
            self.downloaded_size += len(data)
            self._caches[place.suffix].add(place, data)

    def _recent_failure(self, key: str) -> ObjectStoreFailed | None:
        error, failed_at = self._failures.get(key, (None, 0.0))
        return error if self._clock.monotonic() < failed_at + FAILURE_KEPT_S else None

    def _failed(self, key: str, error: ObjectStoreFailed) -> ObjectStoreFailed:
        now = self._clock.monotonic()
        self.failure_count += 1
        # Keep a copy of the error, because its traceback would keep the reader's memory.
        _remember(self._failures, key, (ObjectStoreFailed(**error.fields()), now), OBJECT_COUNT_MAX)
        if not self.problem:
            logger.warning("cannot read archived records, and clients retry problem=%s", error)
            self._problem = str(error)
            self._problem_at = now
        return error


def _checked_table(store: ObjectStore, key: str, listing: SegmentListing) -> bytes:
    """Verify the batch table of an object, and return the table's first range.  Blocks.

    The replicated checksum of the table proves that the object holds this very segment.
    """
    first = b""
    checksum = 0
    table_part, _, _ = parts_of(listing)
    for chunk in read_chunks(store, key, table_part.size):
        first = first or chunk[:TABLE_RANGE_SIZE]
        checksum = zlib.crc32(chunk, checksum)
    if checksum != listing.table_crc32:
        raise damaged_object(store.url, key, "the checksum of its batch table is wrong")
    return first


Key = TypeVar("Key")


def _remember(table: OrderedDict[Key, Result], key: Key, value: Result, count_max: int) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > count_max:
        table.popitem(last=False)
