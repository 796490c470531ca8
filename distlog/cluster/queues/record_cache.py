"""Decodes the records that queues hand out, and keeps the records that members will take next.

Each read unpacks a whole batch, but members usually take far fewer records.  So a read decodes more
records than were asked for, in one of two forms.  A *chunk* has the records that follow in the log.
*Picks* are for jobs that are delivered in the order of their due times: they are the single records
of the batch that are due soonest.  An ordered queue picks the next jobs of each key, because its
heads can lie far apart.

An archived batch with more jobs than its picks goes to the disk (disk_cache.py).
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse, islice
from typing import NamedTuple

import numpy as np

from distlog.base.runtime import Worker
from distlog.cluster.queues.disk_cache import DiskCache
from distlog.cluster.queues.unpacking import Unpacking
from distlog.cluster.reads.status import Consistency
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import not_found
from distlog.errors import DistlogError
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.records.kafka import KafkaRecord
from distlog.records.kafka.fetching import native_reader
from distlog.records.kafka.reading import LazyBatch, kafka_batches
from distlog.state.queues.rows import RowArray, Rows, are_folded, job_counts
from distlog.state.queues.table import Position
from distlog.state.topics import Partition
from distlog.storage.log import StoredBatch

# The limits on all chunks and on all picks.  The leader reads evicted records again.
CACHE_SIZE_MAX = 16 << 20
PICKS_SIZE_MAX = 32 << 20
# One read keeps picks of at least this many bytes, if it finds that many.
PICKED_SIZE_MIN = 8 << 10
# One read for picks stops after it has unpacked about this many bytes.
UNPACKED_SIZE_MAX = 16 << 20
# The memory of a pick, beyond the bytes of its record.
PICK_OVERHEAD_SIZE = 500
CHUNK_COUNT_MAX = 2000
CHUNK_SIZE_MAX = 1 << 20
READ_SIZE = 128 << 10
# The memory of a decoded record, beyond its bytes.
RECORD_OVERHEAD_SIZE = 200
# The event loop decodes up to this many uncompressed records itself; a worker decodes the rest.
INLINE_COUNT_MAX = 200
# Below this share of unfinished records, it is quicker to decode those one by one.
SPARSE_SHARE = 0.25


@dataclass(frozen=True, slots=True)
class Chunk:
    """All records in [first, end).  Missing offsets were aborted or compacted."""

    first: int
    end: int
    records: Sequence[KafkaRecord]
    size: int

    def between(self, first: int, end: int) -> Iterator[KafkaRecord]:
        records = self.records
        for index in range(bisect_left(records, first, key=lambda each: each.offset), len(records)):
            if records[index].offset >= end:
                return
            yield records[index]


def size_of(record: KafkaRecord) -> int:
    size = len(record.value or b"") + len(record.key or b"")
    for name, value in record.headers:
        size += len(name.encode()) + len(value or b"") + 8
    return size


def decode(
    batches: Sequence[StoredBatch], first: int, count_max: int, size_max: int = CHUNK_SIZE_MAX
) -> Chunk:
    """Return the records from `first` on, up to the limits of a chunk.  Raises CorruptBatch."""
    records: list[KafkaRecord] = []
    size = 0
    for batch in batches:
        for record in batch.decoded(first):
            if len(records) >= count_max or size >= size_max:
                return Chunk(first, record.offset, records, size)
            records.append(record)
            size += RECORD_OVERHEAD_SIZE + size_of(record)
    return Chunk(first, batches[-1].next_offset, records, size)


def decode_picks(
    batches: Sequence[StoredBatch], offsets: Sequence[int], size_max: int
) -> list[Chunk]:
    """Return a chunk for each offset, until the chunks have `size_max` bytes.

    Raises CorruptBatch.
    """
    unpacked = UnpackedBatches(batches)
    picks = []
    size = 0
    for offset in offsets:
        records = unpacked.records_at(offset)
        pick = Chunk(offset, offset + 1, records, PICK_OVERHEAD_SIZE + sum(map(size_of, records)))
        picks.append(pick)
        size += pick.size
        if size >= size_max or unpacked.size >= UNPACKED_SIZE_MAX:
            break
    return picks


def decode_sparse(batches: Sequence[StoredBatch], offsets: Sequence[int], size_max: int) -> Chunk:
    """Return a chunk that has only the records at ascending offsets.  Raises CorruptBatch."""
    picks = decode_picks(batches, offsets, size_max)
    records = [record for pick in picks for record in pick.records]
    return Chunk(offsets[0], picks[-1].end, records, sum([pick.size for pick in picks]))


class UnpackedBatches:
    """Decodes single records of consecutive batches, and unpacks each batch at most once."""

    def __init__(self, batches: Sequence[StoredBatch]) -> None:
        # A stored batch may join several producers' batches.  These are their first offsets.
        self._firsts: list[int] = []
        # For each producer's batch: the stored batch that holds it, and its slice of the frames.
        self._frame_slices: list[tuple[StoredBatch, slice]] = []
        self._unpacked: dict[int, LazyBatch | Callable[[int], KafkaRecord]] = {}
        # The total size of the Kafka batches that were unpacked.
        self.size = 0
        for batch in batches:
            if not batch.attributes & ATTRIBUTE_KAFKA:
                self._firsts.append(batch.base_offset)
                self._frame_slices.append((batch, slice(None)))
                continue
            with batch.guard():
                for first, _, start, stop in kafka_batches(batch):
                    self._firsts.append(first)
                    self._frame_slices.append((batch, slice(start, stop)))

    def records_at(self, offset: int) -> tuple[KafkaRecord, ...]:
        """Return a tuple of the record with this offset; empty for a gap.  Raises CorruptBatch."""
        number = bisect_right(self._firsts, offset) - 1
        batch, frame_slice = self._frame_slices[number]
        with batch.guard():
            found = self._unpacked.get(number)
            if found is None:
                if batch.attributes & ATTRIBUTE_KAFKA:
                    found = LazyBatch(batch.frames[frame_slice], self._firsts[number])
                    self.size += found.size
                else:
                    found = native_reader(batch)
                self._unpacked[number] = found
            if isinstance(found, LazyBatch):
                return tuple(map(found.record, found.rows(range(offset, offset + 1))))
            return (found(offset),)


def soonest_offsets(rows: RowArray, within: range, count_max: int) -> list[int]:
    """Return offsets of the rows that lie within a range, in the order of their due times.

    Stops after the row with which the result reaches `count_max` offsets.
    """
    offsets: list[int] = []
    chosen = rows[np.argsort(rows["due_ms"], kind="stable")[:count_max]]
    for first, end in zip(chosen["first"].tolist(), chosen["end"].tolist(), strict=True):
        offsets += range(max(first, within.start), min(end, within.stop))[:count_max]
        if len(offsets) >= count_max:
            break
    return offsets


class _Plan(NamedTuple):
    """The arguments of `decode_picks`."""

    offsets: list[int]
    size_max: int


class RecordCache:
    """The last chunk of each reader, and the picks of all readers."""

    def __init__(self, reads: TopicReads, worker: Worker, disk_cache: DiskCache) -> None:
        self._reads = reads
        self.unpacking = Unpacking(worker)
        self.disk_cache = disk_cache
        # The least recently read first.
        self._chunks: OrderedDict[Hashable, Chunk] = OrderedDict()
        self._size = 0
        # By reader and offset, the oldest first.
        self._picks: OrderedDict[tuple[Hashable, int], Chunk] = OrderedDict()
        self._picks_size = 0

    def find(self, key: Hashable, offset: int) -> Chunk | None:
        chunk = self._chunks.get(key)
        return chunk if chunk is not None and chunk.first <= offset < chunk.end else None

    def keep(self, key: Hashable, chunk: Chunk) -> None:
        old = self._chunks.pop(key, None)
        if old is not None:
            self._size -= old.size
        while self._chunks and self._size + chunk.size > CACHE_SIZE_MAX:
            _, evicted = self._chunks.popitem(last=False)
            self._size -= evicted.size
        self._chunks[key] = chunk
        self._size += chunk.size

    def find_pick(self, key: Hashable, offset: int) -> Chunk | None:
        return self._picks.get((key, offset))

    def needs_download(
        self, key: Hashable, partition: Partition, offset: int, *, committed: bool
    ) -> bool:
        """Tell whether `pick` would need the object store for a record."""
        return (
            partition.is_remote(offset)
            and self.find_pick(key, offset) is None
            and not self.disk_cache.offsets_around((partition.partition_id, committed), offset)
        )

    def drop_pick(self, key: Hashable, offset: int) -> None:
        pick = self._picks.pop((key, offset), None)
        if pick is not None:
            self._picks_size -= pick.size

    def clear(self) -> None:
        self._chunks.clear()
        self._size = 0
        self._picks.clear()
        self._picks_size = 0
        self.disk_cache.stop()

    async def read(
        self,
        partition: Partition,
        offset: int,
        count_max: int = CHUNK_COUNT_MAX,
        *,
        committed: bool,
        waits: bool = False,
        size_max: int = CHUNK_SIZE_MAX,
        position: Position | None = None,
        read_size: int | None = None,
    ) -> Chunk:
        """Return the chunk that begins at `offset`.  Raises the errors of `TopicReads.read`.

        Args:
            position: The chunk may lack the records that are finished in this position.
            read_size: The stored bytes to read; None: enough for `count_max` tiny records.
        """
        count_max = min(count_max, CHUNK_COUNT_MAX)
        size_max = min(size_max, CHUNK_SIZE_MAX)
        if read_size is None:
            read_size = min(size_max, READ_SIZE * count_max // CHUNK_COUNT_MAX)
        batches = await self._batches(partition, offset, read_size, committed, waits)
        if _is_small(batches):
            return decode(batches, offset, count_max, size_max)
        if position is not None:
            end = batches[-1].next_offset
            rows = position.unfinished(offset + 1, end)
            later = (each for row in rows for each in range(row.first, row.end))
            offsets = [offset, *islice(later, count_max)]
            if len(offsets) > count_max:
                end = offsets[-1]
            if len(offsets) < SPARSE_SHARE * (end - offset):
                return await self.unpacking.run(decode_sparse, batches, offsets, size_max)
        return await self.unpacking.run(decode, batches, offset, count_max, size_max)

    async def pick(
        self,
        key: Hashable,
        partition: Partition,
        offset: int,
        rows: Rows,
        *,
        is_taken: Callable[[int], bool],
        all_count: int,
        committed: bool,
    ) -> int:
        """Keep the record at `offset`, and those of its neighbours that are due soonest.

        The neighbours get the same share of the cache as they have of all jobs.  So a batch is read
        again only after all picks from that batch were delivered.

        Args:
            key: The reader.
            partition: The partition of the record.
            offset: The offset of the record.
            rows: The unfinished records of the reader.
            is_taken: Tells whether a job was delivered.  Its row stays until its outcome is stored.
            all_count: The number of delayed and retried jobs of all readers.
            committed: Whether aborted records are gaps.

        Returns:
            The number of new picks.

        Raises:
            DistlogError: As `TopicReads.read` does.
        """

        def plan(stored: range) -> _Plan:
            within = range(max(stored.start, partition.start_offset), stored.stop)
            near = rows.array(within.start, within.stop)
            is_scheduled = (near["due_ms"] > 0) | (near["delivery_count"] > 0)
            near = near[is_scheduled & ~are_folded(near)]
            share = min(1.0, int(job_counts(near).sum()) / max(1, all_count))
            # Half of the cache is for jobs that came earlier or later than their share suggests.
            size_max = max(PICKED_SIZE_MIN, int(share * PICKS_SIZE_MAX / 2))
            count_max = min(size_max // PICK_OVERHEAD_SIZE, CHUNK_COUNT_MAX)
            soonest = soonest_offsets(near, within, count_max)
            return self._plan(key, offset, list(filterfalse(is_taken, soonest)), size_max)

        disk_key = (partition.partition_id, committed)
        picks = None
        if stored := self.disk_cache.offsets_around(disk_key, offset):
            offsets, size_max = plan(stored)
            decode_stored = partial(decode_picks, offsets=offsets, size_max=size_max)
            picks = await self.disk_cache.read(disk_key, offset, decode_stored)
        if picks is None:
            near_count = len(rows.array(offset, offset + CHUNK_COUNT_MAX))
            read_size = READ_SIZE * near_count // CHUNK_COUNT_MAX
            batches = await self._batches(partition, offset, read_size, committed, waits=False)
            stored = range(batches[0].base_offset, batches[-1].next_offset)
            picks = await self._decode_picks(batches, *plan(stored))
            if partition.is_remote(offset) and _has_more_jobs(rows, stored, len(picks)):
                await self.disk_cache.keep(disk_key, batches)
        # Other takes may have delivered some of these jobs during the read.
        wanted, *others = picks
        self._keep_picks(key, [wanted, *(each for each in others if not is_taken(each.first))])
        return len(picks)

    async def pick_lines(
        self,
        key: Hashable,
        partition: Partition,
        offset: int,
        lines_in: Callable[[range, int], list[list[int]]],
        *,
        all_count: int,
        committed: bool,
    ) -> None:
        """Keep the head at `offset`, and the next jobs of each line that its batch has.

        Raises the errors of `TopicReads.read`.

        Args:
            lines_in(within, depth_max): Returns the next offsets of each line in a range.
            all_count: The number of lines of all readers.  Each gets the same share of the cache.
        """
        line_size = PICKS_SIZE_MAX // 2 // all_count
        batches = await self._batches(partition, offset, READ_SIZE, committed, waits=False)
        within = range(max(batches[0].base_offset, partition.start_offset), batches[-1].next_offset)
        lines = lines_in(within, min(line_size // PICK_OVERHEAD_SIZE, CHUNK_COUNT_MAX))
        # The first job of each line, then the second, and so on.
        ranked = sorted([pair for line in lines for pair in enumerate(line)])
        others = [other for _, other in ranked[:CHUNK_COUNT_MAX]]
        plan = self._plan(key, offset, others, line_size * len(lines))
        self._keep_picks(key, await self._decode_picks(batches, *plan))

    def _plan(self, key: Hashable, offset: int, others: Sequence[int], size_max: int) -> _Plan:
        """Plan to pick the record at `offset`, and the first `size_max` bytes of the others."""
        offsets = [offset]
        for each in others:
            if (kept := self.find_pick(key, each)) is not None:
                size_max -= kept.size
            elif each != offset:
                offsets.append(each)
        return _Plan(offsets, size_max)

    def _keep_picks(self, key: Hashable, picks: Sequence[Chunk]) -> None:
        # The wanted record is added last, so that no other pick evicts it.
        for pick in reversed(picks):
            self.drop_pick(key, pick.first)
            while self._picks and self._picks_size + pick.size > PICKS_SIZE_MAX:
                _, evicted = self._picks.popitem(last=False)
                self._picks_size -= evicted.size
            self._picks[key, pick.first] = pick
            self._picks_size += pick.size

    async def read_each(
        self, partition: Partition, offsets: Iterable[int], *, committed: bool
    ) -> AsyncIterator[tuple[int, KafkaRecord | None]]:
        """Yield each offset with its record, or with None for a gap, and keep nothing.

        Leaves out the offsets that cannot be read.
        """
        left = sorted(offsets)
        while left:
            read_size = READ_SIZE * bisect_left(left, left[0] + CHUNK_COUNT_MAX) // CHUNK_COUNT_MAX
            try:
                batches = await self._batches(partition, left[0], read_size, committed, waits=True)
                near = left[: bisect_left(left, batches[-1].next_offset)]
                picks = await self._decode_picks(batches, near, CHUNK_SIZE_MAX)
            except DistlogError:
                picks = []
            del left[: max(1, len(picks))]
            for pick in picks:
                yield pick.first, next(iter(pick.records), None)
            await asyncio.sleep(0)

    async def _decode_picks(
        self, batches: Sequence[StoredBatch], offsets: Sequence[int], size_max: int
    ) -> list[Chunk]:
        if _is_small(batches):
            return decode_picks(batches, offsets, size_max)
        return await self.unpacking.run(decode_picks, batches, offsets, size_max)

    async def _batches(
        self, partition: Partition, offset: int, size_max: int, committed: bool, waits: bool
    ) -> list[StoredBatch]:
        batches = await self._reads.read(
            partition.name,
            offset,
            size_max=max(1, size_max),
            consistency=Consistency.LOCAL,
            uncommitted=not committed,
            waits=waits,
        )
        # The topic may have been deleted and created again during the read.
        if self._reads.extent(partition.name).partition_id != partition.partition_id:
            raise not_found(partition.name)
        return batches


def _has_more_jobs(rows: Rows, within: range, count: int) -> bool:
    """Tell whether the rows have more than `count` jobs within a range."""
    return int(job_counts(rows.array(within.start, within.stop), within.start).sum()) > count


def _is_small(batches: Sequence[StoredBatch]) -> bool:
    """Tell whether the event loop decodes these batches itself."""
    count = batches[-1].next_offset - batches[0].base_offset
    is_kafka = any(each.attributes & ATTRIBUTE_KAFKA for each in batches)
    return count <= INLINE_COUNT_MAX and not is_kafka
