"""The node's side of `distlog backup`.

The node freezes the state at one raft index, and reads that state out while the cluster goes on.

    open -> capture the state, and pin the files of all segments   (event loop)
         -> list and read the segments (worker) -> unpin each segment

The node writes nothing.
Retention and deletion free everything but the segments that the caller still has to read.

Damage does not end a backup.  The node lists a damaged segment as well as it can, and only the read
of that segment fails.
"""

import asyncio
import contextlib
import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import NamedTuple

from distlog.base.object_store.interface import ObjectStore, is_intact
from distlog.cluster.archive.archiver import ArchiveInterfaces
from distlog.cluster.archive.store_mark import archived_rows
from distlog.cluster.reads.remote_reads import no_store
from distlog.cluster.reads.store_workers import StoreWorkers
from distlog.cluster.replica.replica import Replica
from distlog.errors import CorruptBatch, DiskFailed, InvalidRequest, Overloaded
from distlog.state.archive import Archive, ArchivedSegment
from distlog.state.checkpoint import CheckpointImage, encode_checkpoint
from distlog.storage.damaged_segment import empty_listing, guess_listing, read_remains
from distlog.storage.listing import TABLES_SIZE_MAX, SegmentListing, checksum_of, first_fault
from distlog.storage.log import Log
from distlog.storage.segment_files import STORE, TABLE, segment_path
from distlog.storage.segment_object import LogSegment, object_key, read_object

logger = logging.getLogger("distlog.consensus.backup")

BACKUP_COUNT_MAX = 2
# The limits on the bytes and on the segments in one response.
PART_SIZE = 2 << 20
PAGE_COUNT = 1000
# A backup downloads this many parts of an archived segment at a time.
DOWNLOAD_COUNT = 4


class _Source(NamedTuple):
    """Where the node has a segment: in the directory of its log, in its object store, or both."""

    log_id: int
    # Without a `key`, the listing has no checksum until the segment is listed.
    listing: SegmentListing
    directory: str = ""
    key: str = ""
    # Whether the segment was damaged at the node's start.  The node then knows only its offsets.
    is_quarantined: bool = False


class Backups:
    """The backups that one node serves."""

    def __init__(self, replica: Callable[[], Replica], interfaces: ArchiveInterfaces) -> None:
        """Begin without backups.  `replica` raises NoLeader while the node has no state."""
        self._replica = replica
        self._interfaces = interfaces
        self.workers = StoreWorkers(interfaces.make_worker, BACKUP_COUNT_MAX * DOWNLOAD_COUNT)
        self.open_count = 0
        # The instant of the last backup that a caller has completed from this process, or 0.
        self.completed_ms = 0

    @asynccontextmanager
    async def open(self, time_ms: int) -> AsyncIterator[FrozenState]:
        """Freeze the state that this node has applied.  Raises Overloaded, NoLeader."""
        if self.open_count >= BACKUP_COUNT_MAX:
            raise Overloaded("backups from this node", BACKUP_COUNT_MAX)
        frozen = FrozenState(self._replica(), self._interfaces, self.workers, time_ms)
        self.open_count += 1
        try:
            await frozen.prepare()
            yield frozen
        finally:
            self.open_count -= 1
            frozen.release()
            logger.info(
                "backup ended raft_index=%d is_complete=%s", frozen.raft_index, frozen.is_complete
            )
            if frozen.is_complete:
                self.completed_ms = time_ms


class FrozenState:
    """A checkpoint, and the segments that it needs.

    The local segments come first, log by log.  The segments that are only archived follow.
    """

    def __init__(
        self, replica: Replica, interfaces: ArchiveInterfaces, workers: StoreWorkers, time_ms: int
    ) -> None:
        self._replica = replica
        self._disk = interfaces.disk
        self._store = interfaces.store
        self._workers = workers
        self.time_ms = time_ms
        self.raft_index = replica.state_machine.last_applied_index
        self.cluster_id = replica.configuration.cluster_id
        shards = replica.state_machine.shards
        self.shard = shards.number
        self.shard_ids = {number: each.cluster_id for number, each in shards.by_number.items()}
        self.topics = [each.name for each in replica.state_machine.topics()]
        self.checkpoint = b""
        self.is_complete = False
        self._sources: list[_Source] = []
        # The log of each segment whose files are pinned, by the segment's number.
        self._pinned: dict[int, Log] = {}
        # The numbers of the archived segments whose local copies have proved damaged.
        self._read_from_store: set[int] = set()
        # The downloads of the parts that the caller will read next, by segment and position.
        self._downloads: dict[tuple[int, int], asyncio.Future[bytes]] = {}
        # The segments before this number are listed.
        self._listed_count = 0
        # The segments before this number cannot be read any more.
        self._passed_count = 0

    @property
    def segment_count(self) -> int:
        return len(self._sources)

    async def prepare(self) -> None:
        """Capture the state and pin its segments, both before the first await."""
        replica = self._replica
        index = self.raft_index
        # The image is never written here, so no log is synced for it.
        image = replica.state_machine.capture(
            previous=replica.journal.entry(index - 1),
            last=replica.journal.entry(index),
            configuration=replica.raft.configurations.at(index),
            durable_sequence=0,
        )
        state = replica.state_machine
        archives = state.topic_table.archives()
        for log_id, log in state.logs().items():
            self._pin(log_id, log, archives.get(log_id))
        rows = archived_rows(state)
        self.checkpoint = await self._workers.submit(_encoded, image)
        self._sources += await self._workers.submit(_only_archived, rows, self._sources)

    def _pin(self, log_id: int, log: Log, archive: Archive | None) -> None:
        """Add the segments of a log, and keep their files."""

        def add(source: _Source) -> None:
            log.pin(source.listing.base_offset)
            self._pinned[len(self._sources)] = log
            self._sources.append(source._replace(directory=log.path))

        for each in log.frozen_segments():
            first = each.base_offset
            end = each.next_offset
            if archive is not None and first < archive.end_offset:
                row = archive.segments[archive.number_at(first)]
                if row.listing.base_offset == first:
                    add(_archived_source(log_id, row))
                first = archive.end_offset
            if first >= end:
                continue
            if each.quarantine is not None:
                add(_Source(log_id, empty_listing(first, end), is_quarantined=True))
            else:
                sizes = each.store_size, each.batch_count, 0, each.unindexed_count
                add(_Source(log_id, SegmentListing(first, end, *sizes)))

    def release(self) -> None:
        """Unpin all files."""
        self._pass(len(self._sources))
        _discard(self._downloads)

    def _pass(self, number: int) -> None:
        self.skip(range(self._passed_count, number))
        self._passed_count = number

    def skip(self, numbers: Iterable[int]) -> None:
        """Unpin the files of segments that the caller will not read."""
        for number in numbers:
            if (log := self._pinned.pop(number, None)) is not None:
                log.unpin(self._sources[number].listing.base_offset)

    async def next_segments(self) -> list[LogSegment]:
        """Return the next page of the list of segments; nothing at its end."""
        first = self._listed_count
        sources = self._sources[first : first + PAGE_COUNT]
        for number, source in enumerate(sources, first):
            if source.directory and number not in self._pinned:
                raise InvalidRequest("skipped", "skip only listed segments")
        page = await self._workers.submit(self._with_checksums, sources)
        self._listed_count += len(page)
        self._sources[first : self._listed_count] = page
        return [LogSegment(each.log_id, each.listing) for each in page]

    def _with_checksums(self, sources: list[_Source]) -> list[_Source]:
        page = []
        read_size = 0
        for source in sources:
            listing = source.listing
            if source.is_quarantined:
                listing = guess_listing(
                    self._disk, source.directory, listing.base_offset, listing.next_offset
                )
            if not source.key:
                path = segment_path(source.directory, listing.base_offset, TABLE)
                # If the table is unreadable, the read of the segment fails, too.
                with contextlib.suppress(DiskFailed):
                    checksum = checksum_of(self._disk, path, listing.counts.table_size)
                    listing = listing._replace(table_crc32=checksum)
                read_size += listing.counts.table_size
            page.append(source._replace(listing=listing))
            if read_size > TABLES_SIZE_MAX:
                break
        return page

    async def read(self, number: int, position: int) -> bytes:
        """Return the next part of a listed segment's object.

        Earlier segments cannot be read afterwards.

        Raises InvalidRequest, CorruptBatch, ObjectStoreFailed.
        """
        source, size = self._begin_read(number, position)
        if source.directory and number not in self._read_from_store:
            try:
                return await self._read_files(source, position, size)
            except CorruptBatch:
                if not source.key or self._store is None:
                    raise
                self._read_from_store.add(number)
        if self._store is None:
            raise no_store()
        return await self._download(self._store, number, position)

    async def _download(self, store: ObjectStore, number: int, position: int) -> bytes:
        """Return a part of an archived segment, and begin to download the following ones."""
        source = self._sources[number]
        end = sum(source.listing.sizes)
        begun = self._downloads
        self._downloads = {}
        for start in range(position, end, PART_SIZE)[:DOWNLOAD_COUNT]:
            size = min(PART_SIZE, end - start)
            download = begun.pop((number, start), None)
            self._downloads[number, start] = download or self._workers.submit(
                store.get, source.key, start, size
            )
        _discard(begun)
        try:
            return await self._downloads.pop((number, position))
        except BaseException:
            # The caller repeats its request later, and must not get the errors of this moment.
            _discard(self._downloads)
            raise

    async def read_as_is(self, number: int, position: int) -> bytes:
        """Return the next part of a damaged segment, unchecked; nothing if no more is left.

        Raises InvalidRequest, ObjectStoreFailed.
        """
        source, size = self._begin_read(number, position)
        return await self._workers.submit(self._read_remains, source, position, size)

    def _begin_read(self, number: int, position: int) -> tuple[_Source, int]:
        """Check a request, and return its segment and the size of the part."""
        if not self._passed_count <= number < self._listed_count:
            raise InvalidRequest("segment", "read only listed segments, and in their order")
        source = self._sources[number]
        if source.directory and number not in self._pinned:
            raise InvalidRequest("segment", "it was skipped")
        size = min(PART_SIZE, sum(source.listing.sizes) - position)
        if size <= 0:
            raise InvalidRequest("position", "it is beyond the end of the segment")
        self._pass(number)
        return source, size

    def is_deleted(self, number: int) -> bool:
        """Tell whether the cluster has trimmed or deleted an archived segment since the instant."""
        source = self._sources[number]
        partition = self._replica.state_machine.partition_by_log(source.log_id)
        return partition is None or partition.start_offset >= source.listing.next_offset

    @property
    def has_store(self) -> bool:
        return self._store is not None

    async def _read_files(self, source: _Source, position: int, size: int) -> bytes:
        try:
            return await self._workers.submit(self._read_checked, source, position, size)
        except DiskFailed as error:
            raise CorruptBatch(error.path, 0, error.problem) from error
        except CorruptBatch as error:
            # This node then repairs the segment from another node.
            self._replica.state_machine.note_damaged(error.path)
            raise

    def _read_checked(self, source: _Source, position: int, size: int) -> bytes:
        if position == 0 and (fault := first_fault(self._disk, source.directory, source.listing)):
            path = segment_path(source.directory, source.listing.base_offset, STORE)
            problem = fault.problem if fault.path == path else f"{fault.path}: {fault.problem}"
            raise CorruptBatch(path, fault.position, problem)
        return read_object(self._disk, source.directory, source.listing, position, size)

    def _read_remains(self, source: _Source, position: int, size: int) -> bytes:
        table = segment_path(source.directory, source.listing.base_offset, TABLE)
        if source.directory and self._disk.exists(table):
            return read_remains(self._disk, source.directory, source.listing, position, size)
        if source.key and self._store is not None:
            return _read_up_to(self._store, source.key, position, size)
        return b""


def _discard(downloads: dict[tuple[int, int], asyncio.Future[bytes]]) -> None:
    while downloads:
        _, download = downloads.popitem()
        # Without this, asyncio would log the error of a download that has failed already.
        if not download.cancel() and not download.cancelled():
            download.exception()


def _read_up_to(store: ObjectStore, key: str, position: int, size: int) -> bytes:
    """Read from an object that may be too short, or missing."""

    def lacks(byte: int) -> bool:
        return not is_intact(store.get, key, byte, 1)

    if lacks(position):
        return b""
    if lacks(position + size - 1):
        size = bisect_left(range(position, position + size), True, key=lacks)
    return store.get(key, position, size)


def _encoded(image: CheckpointImage) -> bytes:
    return b"".join(encode_checkpoint(image))


def _only_archived(rows: dict[int, list[ArchivedSegment]], local: list[_Source]) -> list[_Source]:
    local_keys = {each.key for each in local}
    sources = (_archived_source(log_id, row) for log_id, each in rows.items() for row in each)
    return [each for each in sources if each.key not in local_keys]


def _archived_source(log_id: int, row: ArchivedSegment) -> _Source:
    return _Source(log_id, row.listing, key=object_key(row.cluster_id, log_id, row.listing))
