"""The cleaner: reads a partition's segments, and yields the records that compaction keeps.

    1. Map each key of the dirty range to its last offset.  The pass ends where the map is full.
    2. Read the clean log and the mapped range.  Keep each record that no later record replaces,
       unless it is an expired tombstone.

The last record of the range always stays, even a tombstone: some readers are ready only when they
have seen the last offset.  Records without a key stay, too.  Aborted records never enter the map or
the output.

A job is plain data and the cleaner only reads files, so it can run in another process.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import compress
from typing import NamedTuple

import numpy as np

from distlog.base.disk import Disk
from distlog.records.block import ATTRIBUTE_KAFKA, PREFIX_SIZE, Block
from distlog.records.kafka.append_time import append_time_of
from distlog.records.kafka.fetching import native_keyed_records
from distlog.records.kafka.header import CODEC_MASK, HEADER
from distlog.records.kafka.reading import KeyedRecords, keyed_records
from distlog.records.kafka.sparse import LARGE_SIZE, SparseBatches
from distlog.records.pieces import Numbers
from distlog.state.transactions.aborted import Aborted, AbortedRanges, split_rows
from distlog.storage.segment import Segment, SegmentCache
from distlog.storage.segment_files import Extent
from distlog.storage.stored_batch import StoredBatch

# A pass ends after this many new keys, and a later pass continues there.
# A dict doubles its table above 1,398,101 keys.  Up to there, the map takes at most 200 MiB.
KEY_COUNT_MAX = 1_390_000
# For a longer key, the map holds a digest.
# A digest has one byte more than this limit, so it cannot equal a key in the map.
# Python allocates 80 bytes for 32 to 47 bytes, so a UUID needs no digest.
KEY_SIZE_MAX = 46
READ_SIZE = 1 << 20
# The uncompressed bytes of one output batch.
# The writes of clients wait for the batch's Raft entry.
BATCH_SIZE = 128 << 10


class SegmentSource(NamedTuple):
    """A segment as it was when the pass was planned.  Its files may grow meanwhile."""

    directory: str
    base_offset: int
    next_offset: int
    store_size: int
    batch_count: int
    unindexed_count: int


class CleaningJob(NamedTuple):
    """One pass over one partition."""

    # The clean log holds [start_offset, dirty_offset), and the partition's own log the rest.
    clean: Sequence[SegmentSource]
    dirty: Sequence[SegmentSource]
    start_offset: int
    dirty_offset: int
    # The pass ends at this offset at the latest.
    # No transaction below the offset is open, and no Kafka batch or block spans the offset.
    end_offset: int
    # Tombstones of the clean log below this offset have expired.
    tombstone_horizon: int = 0
    # An output batch expires as a whole, so it joins only input from one period of this length.
    # With 0, a batch joins any input.
    period_ms: int = 0
    # The aborted ranges of the dirty range, from `Aborted.encoded`.
    aborted: Sequence[bytes] = ()
    key_count_max: int = KEY_COUNT_MAX
    batch_size: int = BATCH_SIZE
    # Whether the topic has LogAppendTime.  Records from outside Kafka batches then get that type.
    has_append_time: bool = False


class CleanBatch(NamedTuple):
    """The next Kafka batch of the output, with the time and the term of its last input."""

    block: Block
    timestamp_ms: int
    term: int


class PassEnd(NamedTuple):
    """The end of a pass.  If the pass had no output, it had nothing to do."""

    end_offset: int
    # The first tombstone in the output other than the output's last record, or `end_offset`.
    tombstone_offset: int
    # The number of records that the pass has examined, and the number that it has kept.
    read_count: int
    kept_count: int


# The cleaner yields None about once for each READ_SIZE, to show that it still runs.
Step = CleanBatch | PassEnd | None


class _Frame(NamedTuple):
    """A Kafka batch, or a stored batch of other records."""

    row: StoredBatch
    base_offset: int
    next_offset: int
    # The bytes of the Kafka batch; None for other records.
    kafka: bytes | None


def clean(disk: Disk, job: CleaningJob) -> Iterator[Step]:
    """Yield the output of a pass, and last its `PassEnd`.

    Each step blocks.  Raises CorruptBatch and the errors of the disk.
    """
    return _Pass(disk, job).run()


class _Pass:
    def __init__(self, disk: Disk, job: CleaningJob) -> None:
        self._disk = disk
        self._job = job
        self._aborted = Aborted(None, job.dirty_offset, job.end_offset)
        for rows in job.aborted:
            self._aborted.add(AbortedRanges(split_rows(rows)))
        # The last offset of each key in the mapped range.
        self._latest: dict[bytes | None, int] = {}
        # The offsets of the records without a key in the mapped range.
        self._keyless = array("q")
        # One past the last record of the mapped range.
        self._end_offset = job.dirty_offset
        self._batches = SparseBatches(job.start_offset, job.batch_size)
        # The input row of the last record that was kept.
        self._row: StoredBatch | None = None
        self._tombstone_offset: int | None = None
        self._read_count = 0
        self._kept_count = 0

    def run(self) -> Iterator[Step]:
        job = self._job
        yield from self._map()
        if self._end_offset > job.dirty_offset or job.tombstone_horizon > job.start_offset:
            yield from self._copy_clean()
            yield from self._copy_dirty()
            yield from self._output(self._batches.flush())
            assert self._batches.next_offset == self._end_offset, "the last record stays"
        first = self._end_offset if self._tombstone_offset is None else self._tombstone_offset
        yield PassEnd(self._end_offset, first, self._read_count, self._kept_count)

    def _map(self) -> Iterator[None]:
        job = self._job
        latest = self._latest
        keyless = self._keyless
        for frame in self._frames(job.dirty, job.dirty_offset, job.end_offset):
            if frame is None:
                yield None
                continue
            if frame.kafka and self._aborted.hides(frame.kafka, -PREFIX_SIZE, frame.base_offset):
                continue
            records = _records(frame)
            first = bisect_left(records.offsets, job.dirty_offset)
            offsets = records.offsets[first:]
            # Only records take room: a batch of a mirror topic may cover far more offsets.
            count = len(latest) + len(keyless)
            if count and count + len(offsets) > job.key_count_max:
                return
            keys = _map_keys(records.keys()[first:])
            latest.update(zip(keys, offsets, strict=True))
            if latest.pop(None, None) is not None:
                keyless.extend(compress(offsets, [key is None for key in keys]))
            if offsets:
                self._read_count += len(offsets)
                self._end_offset = offsets[-1] + 1

    def _copy_clean(self) -> Iterator[Step]:
        job = self._job
        latest = self._latest
        start = self._job.start_offset
        horizon = min(job.tombstone_horizon, self._end_offset - 1)
        for frame in self._frames(job.clean, start, job.dirty_offset):
            if frame is None:
                yield None
                continue
            records = _records(frame)
            self._read_count += len(records.offsets)
            keys = _map_keys(records.keys())
            offsets = records.offsets
            first = bisect_left(offsets, start)
            rows = [row for row, key in enumerate(keys[first:], first) if key not in latest]
            if any(are_null := records.are_null):
                rows = [
                    row
                    for row in rows
                    if not (are_null[row] and keys[row] is not None and offsets[row] < horizon)
                ]
            yield from self._keep(frame, records, rows)

    def _copy_dirty(self) -> Iterator[Step]:
        """Copy the records that the map names.  A frame without such records is not unpacked."""
        job = self._job
        latest = self._latest
        keyed = np.fromiter(latest.values(), dtype=np.int64, count=len(latest))
        latest.clear()
        survivors = np.sort(np.concatenate((keyed, np.array(self._keyless, dtype=np.int64))))
        if not len(survivors):
            return
        first = 0
        for frame in self._frames(job.dirty, int(survivors[0]), self._end_offset):
            if frame is None:
                yield None
            elif survivors[first] < frame.next_offset:
                end = int(survivors.searchsorted(frame.next_offset))
                records = _records(frame)
                yield from self._keep(frame, records, _rows_of(survivors[first:end], records))
                first = end

    def _keep(
        self, frame: _Frame, records: KeyedRecords, rows: Sequence[int]
    ) -> Iterator[CleanBatch]:
        """Add the records of a frame that `rows` numbers to the output."""
        if not rows:
            return
        offsets = records.offsets
        if len(rows) < len(offsets):
            offsets = [offsets[row] for row in rows]
        period_ms = self._job.period_ms
        before = self._row
        row = frame.row
        if period_ms and before:
            is_new_period = before.timestamp_ms // period_ms < row.timestamp_ms // period_ms
            if is_new_period:
                yield from self._output(self._batches.flush())
        native_time = row.timestamp_ms if self._job.has_append_time else None
        append_time = append_time_of(frame.kafka) if frame.kafka else native_time
        yield from self._output(self._batches.switch_to(append_time))
        self._row = row
        self._kept_count += len(offsets)
        if self._tombstone_offset is None and any(records.are_null):
            keys = records.keys()
            are_null = records.are_null
            found = (records.offsets[at] for at in rows if are_null[at] and keys[at] is not None)
            self._tombstone_offset = next(
                (each for each in found if each < self._end_offset - 1), None
            )
        codec = HEADER.unpack_from(frame.kafka)[5] & CODEC_MASK if frame.kafka else 0
        times, fields = records.contents(rows)
        is_one_large = codec and len(records.offsets) == 1 and len(fields[0]) > LARGE_SIZE
        if frame.kafka and is_one_large and frame.base_offset >= self._job.start_offset:
            # Compressing the large record again in every pass would take long.
            batches = self._batches.copy(frame.kafka, frame.base_offset)
        else:
            batches = self._batches.add(offsets, times, fields, codec, len(frame.kafka or b""))
        yield from self._output(batches)

    def _output(self, batches: Iterable[bytes]) -> Iterator[CleanBatch]:
        for batch in batches:
            assert self._row is not None
            yield CleanBatch(Block.from_kafka(batch), self._row.timestamp_ms, self._row.term)

    def _frames(
        self, sources: Sequence[SegmentSource], offset: int, end: int
    ) -> Iterator[_Frame | None]:
        """Yield the frames that overlap [offset, end), and None after each read."""
        for source in sources:
            segment = _segment(self._disk, source)
            while offset < min(end, source.next_offset):
                assert offset >= source.base_offset, "the segments of a log follow each other"
                frames = [frame for row in segment.read(offset, READ_SIZE) for frame in _split(row)]
                for frame in frames:
                    if frame.next_offset > offset and frame.base_offset < end:
                        yield frame
                offset = frames[-1].next_offset
                yield None
        assert offset >= end, "the segments cover the range"


def _segment(disk: Disk, source: SegmentSource) -> Segment:
    # This cache keeps no files open, so no file stays open if the pass is abandoned.
    segment = Segment(disk, source.directory, source.base_offset, SegmentCache(open_max=0))
    segment.set_extent(
        Extent(source.batch_count, source.next_offset, source.store_size, 0, source.unindexed_count)
    )
    return segment


def _split(row: StoredBatch) -> Iterator[_Frame]:
    if not row.attributes & ATTRIBUTE_KAFKA:
        yield _Frame(row, row.base_offset, row.next_offset, None)
        return
    for first, end, start, stop in row.split():
        yield _Frame(row, first, end, row.frames[start + PREFIX_SIZE : stop])


def _records(frame: _Frame) -> KeyedRecords:
    with frame.row.guard():
        if frame.kafka is None:
            return native_keyed_records(frame.row)
        return keyed_records(frame.kafka, frame.base_offset)


def _rows_of(offsets: Numbers, records: KeyedRecords) -> Sequence[int]:
    """Return the numbers of the records with these offsets."""
    known = records.offsets
    if len(offsets) == len(known):
        return range(len(known))
    rows: list[int] = (offsets - known[0]).tolist()
    if known[-1] - known[0] >= len(known):
        rows = np.searchsorted(known, offsets).tolist()
    assert known[rows[-1]] == offsets[-1], "both readings find the same records"
    return rows


def _map_keys(keys: Sequence[bytes | None]) -> Sequence[bytes | None]:
    if max(map(len, filter(None, keys)), default=0) <= KEY_SIZE_MAX:
        return keys
    return [_map_key(key) for key in keys]


def _map_key(key: bytes | None) -> bytes | None:
    """Return the form of a key in the map: the key itself, or a digest if the key is long."""
    if key is None or len(key) <= KEY_SIZE_MAX:
        return key
    return blake2b(key, digest_size=KEY_SIZE_MAX + 1).digest()
