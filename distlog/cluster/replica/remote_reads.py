"""Reads archived segments through a cache in memory.

    read -> its ranges are cached -> batches, checked like local ones
         -> one is missing        -> start its download, raise Downloading -> the caller waits or does other work, and reads again

A read runs on the event loop and never blocks.  Readers of the same range share its download.  Every failure is an ObjectStoreFailed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeVar

import google_crc32c

from distlog.base.object_store.interface import DAMAGED, UNAVAILABLE, ObjectStore
from distlog.base.runtime import Clock, Worker
from distlog.cluster.replica.store_workers import StoreWorkers
from distlog.errors import CorruptBatch, ObjectStoreFailed
from distlog.state.archive import ArchivedSegment
from distlog.state.topics import Partition
from distlog.storage.remote_segment import remote_segment
from distlog.storage.segment import Segment
from distlog.storage.segment_files import STORE
from distlog.storage.segment_object import Part, object_key, parts_of
from distlog.storage.stored_batch import StoredBatch

logger = logging.getLogger("distlog.consensus.archive")

Result = TypeVar("Result")
RANGE_SIZE = 2 << 20
# The cache holds at least the largest batch with its table, or its reader would never finish.
RANGE_COUNT_MAX = 32
AHEAD_COUNT = 2
WORKER_COUNT, DOWNLOAD_COUNT_MAX = 8, 16
# Readers get an error after this time.  The download goes on.
STALL_S = 10.0
# Readers of an object get its last error for this long, before the node asks the store again.
FAILURE_KEPT_S = 1.0
# A failure shows in the node's status for this long, and is logged once in this time.
PROBLEM_KEPT_S = 60.0
# The objects whose last error, and whose checked table, the node remembers.
OBJECT_COUNT_MAX = 1024


class Downloading(Exception):
    """A read needs bytes that are on their way from the object store.  Repeat it after `wait`."""

    def __init__(self, done: asyncio.Future[bytes]) -> None:
        self.done = done

    async def wait(self) -> None:
        await asyncio.wait([self.done], timeout=STALL_S)


def no_store() -> ObjectStoreFailed:
    problem = "this node has none, but the cluster keeps records in one: set --object-store"
    return ObjectStoreFailed("(none)", UNAVAILABLE, problem)


class _Download(NamedTuple):
    done: asyncio.Future[bytes]
    began_at: float


class RemoteReads:
    """The cache of one node."""

    def __init__(
        self, store: ObjectStore | None, make_worker: Callable[[], Worker], clock: Clock
    ) -> None:
        self._store = store
        self.workers = StoreWorkers(make_worker, WORKER_COUNT)
        self._clock = clock
        # Both by key and range number.  The least recently used range and the oldest download come first.
        self._ranges: OrderedDict[tuple[str, int], bytes] = OrderedDict()
        self._downloads: dict[tuple[str, int], _Download] = {}
        # By key: how many bytes of the table were checked, with their checksum; the last error, with its time.
        self._checked: OrderedDict[str, tuple[int, int]] = OrderedDict()
        self._failures: OrderedDict[str, tuple[ObjectStoreFailed, float]] = OrderedDict()
        self._problem, self._problem_at = "", float("-inf")
        self.downloaded_size = self.failure_count = 0

    @property
    def problem(self) -> str:
        """A recent failure, or ""."""
        return self._problem if self._clock.monotonic() < self._problem_at + PROBLEM_KEPT_S else ""

    def read(self, partition: Partition, offset: int, size_max: int) -> list[StoredBatch]:
        """Return batches of one archived segment, as `Segment.read` does.  Raises Downloading, ObjectStoreFailed."""
        assert partition.archive is not None
        archived = partition.archive.segments[partition.archive.number_at(offset)]
        return self.use(partition, archived, lambda segment: segment.read(offset, size_max))

    def use(
        self, partition: Partition, archived: ArchivedSegment, read: Callable[[Segment], Result]
    ) -> Result:
        """Run a short read of an archived segment.  Raises Downloading, ObjectStoreFailed."""
        listing = archived.listing
        key = object_key(archived.cluster_id, partition.partition_id, listing)
        if self._store is None:
            raise self._failed(key, no_store())
        try:
            self._check_table(key, archived)
            return read(
                remote_segment(key, listing, archived.ahead_s, partial(self._bytes, key, archived))
            )
        except CorruptBatch as error:
            # The next read downloads the object again, which an operator may have replaced by then.
            self._checked.pop(key, None)
            for place in [place for place in self._ranges if place[0] == key]:
                del self._ranges[place]
            problem = f"the object {key} is damaged: {error.problem}"
            raise self._failed(key, ObjectStoreFailed(self._store.url, DAMAGED, problem)) from None

    def _check_table(self, key: str, archived: ArchivedSegment) -> None:
        """Compare the table with the replicated checksum, once.  That proves that the object holds this very segment."""
        table = parts_of(archived.listing)[0]
        position, checksum = self._checked.pop(key, (0, 0))
        try:
            while position < table.size:
                data = self._bytes(
                    key, archived, table, position, min(RANGE_SIZE, table.size - position)
                )
                position, checksum = position + len(data), google_crc32c.extend(checksum, data)
        finally:
            _remember(self._checked, key, (position, checksum), OBJECT_COUNT_MAX)
        if checksum != archived.listing.table_crc32c:
            raise CorruptBatch(key, 0, "the checksum of its batch table is wrong")

    def _bytes(
        self, key: str, archived: ArchivedSegment, part: Part, position: int, size: int
    ) -> bytes:
        object_size = sum(archived.listing.sizes)
        first, last = position // RANGE_SIZE, (position + size - 1) // RANGE_SIZE
        try:
            ranges = [self._range(key, number, object_size) for number in range(first, last + 1)]
        except Downloading:
            self._read_ahead(key, part, range(first, last + 1 + AHEAD_COUNT), object_size)
            raise
        self._read_ahead(key, part, range(last + 1, last + 1 + AHEAD_COUNT), object_size)
        views = [memoryview(each) for each in ranges]
        views[-1] = views[-1][: position + size - last * RANGE_SIZE]
        views[0] = views[0][position - first * RANGE_SIZE :]
        return b"".join(views)

    def _range(self, key: str, number: int, object_size: int) -> bytes:
        place, now = (key, number), self._clock.monotonic()
        if (data := self._ranges.get(place)) is not None:
            self._ranges.move_to_end(place)
            return data
        if (error := self._recent_failure(key)) is not None:
            raise ObjectStoreFailed(**error.fields())
        if place not in self._downloads and len(self._downloads) < DOWNLOAD_COUNT_MAX:
            self._download(key, number, object_size)
        download = self._downloads.get(place) or next(iter(self._downloads.values()))
        if now >= download.began_at + STALL_S:
            assert self._store is not None
            problem = f"it has not responded for {now - download.began_at:.0f} s"
            raise self._failed(key, ObjectStoreFailed(self._store.url, UNAVAILABLE, problem))
        raise Downloading(download.done)

    def _read_ahead(self, key: str, part: Part, numbers: range, object_size: int) -> None:
        if part.suffix != STORE or self._recent_failure(key):
            return
        for number in numbers:
            is_known = (key, number) in self._ranges or (key, number) in self._downloads
            has_room = len(self._downloads) < WORKER_COUNT
            if has_room and not is_known and number * RANGE_SIZE < object_size:
                self._download(key, number, object_size)

    def _download(self, key: str, number: int, object_size: int) -> None:
        assert self._store is not None
        position = number * RANGE_SIZE
        size = min(RANGE_SIZE, object_size - position)
        done = self.workers.submit(self._store.get, key, position, size)
        done.add_done_callback(partial(self._arrived, key, number))
        self._downloads[key, number] = _Download(done, self._clock.monotonic())

    def _arrived(self, key: str, number: int, done: asyncio.Future[bytes]) -> None:
        del self._downloads[key, number]
        try:
            data = done.result()
        except ObjectStoreFailed as error:
            self._failed(key, error)
        else:
            self.downloaded_size += len(data)
            _remember(self._ranges, (key, number), data, RANGE_COUNT_MAX)

    def _recent_failure(self, key: str) -> ObjectStoreFailed | None:
        error, failed_at = self._failures.get(key, (None, 0.0))
        return error if self._clock.monotonic() < failed_at + FAILURE_KEPT_S else None

    def _failed(self, key: str, error: ObjectStoreFailed) -> ObjectStoreFailed:
        now = self._clock.monotonic()
        self.failure_count += 1
        # A copy, because a traceback would keep the reader's memory.
        _remember(self._failures, key, (ObjectStoreFailed(**error.fields()), now), OBJECT_COUNT_MAX)
        if not self.problem:
            logger.warning("cannot read archived records, and clients retry problem=%s", error)
            self._problem, self._problem_at = str(error), now
        return error


Key = TypeVar("Key")


def _remember(table: OrderedDict[Key, Result], key: Key, value: Result, count_max: int) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > count_max:
        table.popitem(last=False)
