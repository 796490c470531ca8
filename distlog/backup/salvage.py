"""Saves the intact batches in the damaged segments of a backup.

Each batch has its own checksum.  The replacement of a segment has the intact batches, and control
batches for the offsets of the lost batches.  So all records keep their offsets.

A lost batch may have been a *spill*: the only record of which earlier transactions were aborted
(state/transactions/aborted.py).  Its replacement then aborts every transaction in the offsets that
the spill described.
"""

import contextlib
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby

from distlog.backup.repository import Contents, Offsets, Repository
from distlog.backup.selection import selected
from distlog.base.disk import Disk
from distlog.base.object_store.interface import (
    RANGE_SIZE,
    UNAVAILABLE,
    ObjectStore,
    is_intact,
    read_chunks,
)
from distlog.cluster.archive.archiver import describe_segment
from distlog.errors import ObjectStoreFailed
from distlog.records.block import ATTRIBUTE_KAFKA, LENGTH, PREFIX_SIZE, Block, crc32c
from distlog.records.kafka.control import control_batch
from distlog.records.kafka.header import (
    ATTRIBUTES_POSITION,
    CONTROL,
    OFFSET_COUNT_MAX,
    TRANSACTIONAL,
)
from distlog.state.archive import ArchivedSegment
from distlog.state.checkpoint import parked_in
from distlog.state.tables import ABORTED_RANGES
from distlog.state.transaction_commands import PARTITION_ID
from distlog.state.transactions.aborted import (
    ATTRIBUTES_AND_PRODUCER,
    ROW,
    spilled_ranges,
    split_rows,
)
from distlog.storage.batch_table import ROW_SIZE, decode_row
from distlog.storage.listing import SegmentListing
from distlog.storage.segment import Segment, SegmentCache, SegmentFiles
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.segment_object import LogSegment, parts_of
from distlog.storage.stored_batch import StoredBatch


class Salvage:
    """The damage of one log.  All methods block, and raise ObjectStoreFailed."""

    def __init__(
        self,
        repository: Repository,
        contents: Contents,
        sizes: dict[str, int],
        damaged: Sequence[LogSegment],
    ) -> None:
        """Find the lost offsets.

        Args:
            sizes: From `Repository.sizes`.
            damaged: The segments of the log that have failed their check.
        """
        self._repository = repository
        self._contents = contents
        self._sizes = sizes
        log_id = damaged[0].log_id
        self._mark = contents.image.marks()[log_id]
        self._start_offset = (contents.archives.get(log_id) or self._mark).start_offset
        self._segments = sorted(each for each in contents.segments if each.log_id == log_id)
        self._gaps = {each: _gaps_in(each, self._read(each)) for each in damaged}
        # The last result of `_stamp_from`, and the offsets for which it holds.
        self._stamp = (0, 0, 0)
        self._stamp_offsets = range(0)
        # The rows of the spills that replace lost spills, by their offsets.
        self._spills: dict[int, bytes] = {}
        # The offsets of intact records that count as aborted, because their outcome is lost.
        self.hidden: list[range] = []
        partition_id = contents.image.partition_ids()[log_id]
        for row in contents.image.sections.get(ABORTED_RANGES, ()):
            if PARTITION_ID.unpack_from(row) == (partition_id,):
                self._follow(split_rows(row[PARTITION_ID.size :]))
        parked = parked_in(contents.image).get(partition_id)
        if parked is not None and parked.handover is not None:
            self._follow(parked.handover.aborted)
        self.hidden = _joined(self.hidden)

    @property
    def lost(self) -> list[range]:
        """The offsets that are lost."""
        gaps = chain.from_iterable(self._gaps.values())
        return _joined(range(max(each.start, self._start_offset), each.stop) for each in gaps)

    def _follow(self, rows: Iterable[bytes]) -> None:
        """Follow the rows that point to spills, and prepare a replacement for each lost spill."""
        for owner, first, end in map(ROW.unpack, rows):
            offset = ~owner
            if owner >= 0 or offset < self._start_offset:
                continue
            if batches := list(self._batches(offset, offset + 1)):
                self._follow(spilled_ranges(batches[0], offset).pointers)
                continue
            producer_ids = set()
            for batch in self._batches(max(first, self._start_offset), end):
                for producer_id, offsets in _transactional(batch):
                    if max(first, self._start_offset) < offsets.stop and offsets.start < end:
                        producer_ids.add(producer_id)
                        self.hidden.append(offsets)
            self._spills[offset] = b"".join(
                ROW.pack(each, first, end) for each in sorted(producer_ids)
            )

    def write(self, segment: LogSegment, disk: Disk, path: str, cluster_id: str) -> ArchivedSegment:
        """Write a damaged segment's replacement durably into a directory, and describe it."""
        base_offset = segment.listing.base_offset
        end = segment.listing.next_offset
        files = SegmentFiles.create(disk, path, base_offset, SegmentLimits())
        with contextlib.closing(Segment(disk, path, base_offset, SegmentCache(), files)) as new:
            for batch in chain(self._batches(base_offset, end), [None]):
                gap_end = batch.base_offset if batch else end
                if new.next_offset < gap_end:
                    # Times never decrease, and retention must not find the gap older than its
                    # neighbours.
                    stamp = _stamp_of(batch) if batch else self._stamp_from(end)
                    for block in self._fill(new.next_offset, gap_end):
                        new.append(block, *stamp)
                if batch:
                    new.append(_block_of(batch), *_stamp_of(batch))
            new.files.flush()
            new.seal().sync()
            disk.sync_directory(path)
            return describe_segment(disk, path, new.frozen(), cluster_id)

    def _stamp_from(self, offset: int) -> tuple[int, int, int]:
        """Return the time, raft index and term of the first intact batch from an offset on.

        If there is no such batch, return the values at the log's end.
        """
        if offset not in self._stamp_offsets:
            image = self._contents.image
            mark = self._mark
            batch = next(self._batches(offset, mark.next_offset), None)
            if batch:
                self._stamp = _stamp_of(batch)
                self._stamp_offsets = range(offset, batch.base_offset + 1)
            else:
                self._stamp = (mark.last_timestamp_ms, image.raft_index, image.term)
                self._stamp_offsets = range(offset, mark.next_offset + 1)
        return self._stamp

    def _fill(self, offset: int, end: int) -> Iterator[Block]:
        """Yield control batches for the offsets [offset, end)."""
        while offset < end:
            stop = min([end, *(each for each in self._spills if each > offset)])
            count = 1 if offset in self._spills else min(stop - offset, OFFSET_COUNT_MAX)
            yield Block.from_kafka(control_batch(count, self._spills.get(offset, b"")))
            offset += count

    def _batches(self, first: int, end: int) -> Iterator[StoredBatch]:
        """Yield the intact batches that have offsets in [first, end).

        Fail if this read finds other gaps than the first read did.
        """
        number = bisect_right(self._segments, first, key=lambda each: each.listing.next_offset)
        for segment in map(self._segments.__getitem__, range(number, len(self._segments))):
            offset = segment.listing.base_offset
            gaps = set(self._gaps.get(segment, ()))
            if offset >= end:
                return
            if range(offset, segment.listing.next_offset) in gaps:
                continue
            for batch in chain(self._read(segment), [None]):
                gap = range(offset, batch.base_offset if batch else segment.listing.next_offset)
                if gap and gap not in gaps:
                    raise self._unsteady(segment)
                gaps.discard(gap)
                if batch is None:
                    break
                if any(each.start <= batch.base_offset < each.stop for each in gaps):
                    raise self._unsteady(segment)
                if batch.base_offset >= end:
                    return
                offset = batch.next_offset
                if offset > first:
                    yield batch

    def _unsteady(self, segment: LogSegment) -> ObjectStoreFailed:
        key = self._contents.key_of(segment)
        problem = (
            f"two reads of the object {key} differ: check the store, and run the restore again"
        )
        return ObjectStoreFailed(self._repository.store.url, UNAVAILABLE, problem)

    def _read(self, segment: LogSegment) -> Iterator[StoredBatch]:
        store = self._repository.store
        key = self._contents.key_of(segment)
        if key not in self._sizes and is_intact(store.get, key, 0, 1):
            raise self._unsteady(segment)
        return _intact_batches(store, key, self._sizes.get(key, 0), segment.listing)


def missing_offsets(store: ObjectStore, contents: Contents) -> list[Offsets]:
    """Return the records that an incomplete backup lacks.  Blocks.  Raises ObjectStoreFailed."""
    # The output of an unfinished compaction pass is never restored.
    contents = selected(contents, ())
    marks = contents.image.marks()
    missing = []
    damaged = sorted(contents.remains.keys() & contents.segments)
    for log_id, segments in groupby(damaged, key=lambda each: each.log_id):
        start_offset = (contents.archives.get(log_id) or marks[log_id]).start_offset
        gaps = []
        for segment in segments:
            key = contents.key_of(segment)
            size = contents.remains[segment].size
            gaps += _gaps_in(segment, _intact_batches(store, key, size, segment.listing))
        kept = _joined(range(max(each.start, start_offset), each.stop) for each in gaps)
        missing += [Offsets.of(contents.image, log_id, each) for each in kept]
    return missing


def _intact_batches(
    store: ObjectStore, key: str, size: int, listing: SegmentListing
) -> Iterator[StoredBatch]:
    """Yield the batches of an object whose rows and frames match their checksums."""
    table_part, _, store_part = parts_of(listing)
    table = b"".join(read_chunks(store, key, min(size, table_part.size)))
    rows = [decode_row(table[at : at + ROW_SIZE]) for at in range(0, table_part.size, ROW_SIZE)]
    if all(rows) and zlib.crc32(table) != listing.table_crc32:
        # The object holds another segment.
        return
    readable = min(size - store_part.position, store_part.size)
    offset = listing.base_offset
    position = 0
    data = b""
    for row in filter(None, rows):
        fits = offset <= row.base_offset and row.next_offset <= listing.next_offset
        if not fits or row.end_position > readable:
            continue
        if not position <= row.position <= row.end_position <= position + len(data):
            position = row.position
            wanted = min(max(row.size, RANGE_SIZE), readable - row.position)
            data = b"".join(read_chunks(store, key, wanted, store_part.position + position))
        frames = data[row.position - position : row.end_position - position]
        if crc32c(frames) == row.data_crc32c:
            offset = row.next_offset
            stamp = (row.timestamp_ms, row.raft_index, row.term)
            yield StoredBatch(
                row.base_offset,
                row.record_count,
                row.attributes,
                *stamp,
                row.data_crc32c,
                frames,
            )


def _gaps_in(segment: LogSegment, batches: Iterable[StoredBatch]) -> list[range]:
    offset = segment.listing.base_offset
    gaps = []
    for batch in batches:
        gaps.append(range(offset, batch.base_offset))
        offset = batch.next_offset
    return list(filter(None, (*gaps, range(offset, segment.listing.next_offset))))


def _joined(ranges: Iterable[range]) -> list[range]:
    joined: list[range] = []
    for each in sorted(filter(None, ranges), key=lambda each: each.start):
        if joined and each.start <= joined[-1].stop:
            joined[-1] = range(joined[-1].start, max(joined[-1].stop, each.stop))
        else:
            joined.append(each)
    return joined


def _transactional(batch: StoredBatch) -> Iterator[tuple[int, range]]:
    """Yield the producer and the offsets of each Kafka batch with records of a transaction."""
    if not batch.attributes & ATTRIBUTE_KAFKA:
        return
    for frame in batch.split():
        at = frame.position + PREFIX_SIZE + ATTRIBUTES_POSITION
        attributes, producer_id = ATTRIBUTES_AND_PRODUCER.unpack_from(batch.frames, at)
        if attributes & (TRANSACTIONAL | CONTROL) == TRANSACTIONAL:
            yield producer_id, range(frame.base_offset, frame.next_offset)


def _stamp_of(batch: StoredBatch) -> tuple[int, int, int]:
    return batch.timestamp_ms, batch.raft_index, batch.term


def _block_of(batch: StoredBatch) -> Block:
    frames = list(batch.split())
    lengths = b"".join(
        [LENGTH.pack(each.end_position - each.position - PREFIX_SIZE) for each in frames]
    )
    counts = [
        each.next_offset - each.base_offset for each in frames if batch.attributes & ATTRIBUTE_KAFKA
    ]
    return Block(
        batch.attributes,
        batch.data_crc32c,
        batch.record_count,
        lengths,
        batch.frames,
        tuple(counts),
    )
