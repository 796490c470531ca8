"""Every check of one segment, in one pass over its three files, for `distlog verify`.

`TableScan` finds runs of valid rows in the batch table, and `SegmentScan` checks the frames and
index rows of each run.  Faults are yielded in the order of their offsets, and the scan continues
after each fault.  The scan holds only a few *windows* in memory.  A window is a range of the store
that is read at once, with the index rows of its records.  It is checked as a whole, and batch by
batch only if that check fails.

Files are read with pread into reused memory.  So a bad sector is a fault like any other, and the
data is still in the processor's cache when it is checked.  A second thread that reads ahead gained
nothing, because the interpreter's lock is handed over too slowly.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import google_crc32c
import numpy as np
import numpy.typing as npt

from distlog.base.disk import Disk, DiskFile
from distlog.errors import DiskFailed
from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    KAFKA_HEADER_SIZE,
    PREFIX_SIZE,
    kafka_offset_counts,
    kafka_timestamps,
)
from distlog.storage.batch_table import AHEAD_MAX_S, ROW_SIZE, BatchRow, seconds_ahead
from distlog.storage.index import ROW_SIZE as INDEX_ROW_SIZE
from distlog.storage.index import Numbers, batch_rows, frame_offsets
from distlog.storage.invariants import Fault, Invariant
from distlog.storage.segment_files import INDEX, STORE, TABLE, segment_path

# The whole row, as docs/change/formats.md describes it.
ROWS = np.dtype(
    [
        ("base_offset", "<u8"),
        ("position", "<u8"),
        ("record_count", "<u4"),
        ("size", "<u4"),
        ("timestamp_ms", "<i8"),
        ("raft_index", "<u8"),
        ("term", "<u8"),
        ("attributes", "<u2"),
        ("ahead_s", "<u2"),
        ("unindexed_count", "<u4"),
        ("data_crc32c", "<u4"),
        ("row_crc32c", "<u4"),
    ]
)
assert ROWS.itemsize == ROW_SIZE
Rows = npt.NDArray[np.void]
Flags = npt.NDArray[np.bool_]
CHECKED_SIZE = 60
# Rows of a table that are read at once.
CHUNK_ROWS = 4096
# Bytes of store that are read and checked together: enough to make numpy calls cheap, and few
# enough for the processor's cache.
WINDOW_SIZE = 2 << 20
# A sample of this many rows usually shows whether records differ in size.
SAMPLE_ROWS = 64
# Smaller batches are checked as slices of bytes, which are cheaper to make than slices of arrays.
COPIED_SIZE_MAX = 8 << 10

# Each row names the raft index and the term of the entry that wrote its batch.  This function
# returns the numbers of the rows in which they contradict the journal.
Provenance = Callable[[Rows], npt.NDArray[np.intp]]
Progress = Callable[[int], None]
Octets = npt.NDArray[np.uint8]


@dataclass(slots=True)
class Scanned:
    """The extent of a segment according to the rows that were checked so far."""

    batch_count: int
    next_offset: int
    store_size: int
    first_timestamp_ms: int | None = None
    last_timestamp_ms: int | None = None
    # Offsets without an index row.
    unindexed_count: int = 0
    # No record is later than this time.
    latest_ms: int = -1


class _Buffer:
    """Reused memory, which grows to the size of the largest window."""

    def __init__(self) -> None:
        self._octets: Octets = np.empty(0, dtype=np.uint8)

    def fill(self, file: DiskFile, position: int, size: int) -> Octets | None:
        """Return `size` bytes from `position`, or None if the file ends before.

        The bytes are valid until the next call.
        """
        if len(self._octets) < size:
            self._octets = np.empty(size, dtype=np.uint8)
        octets = self._octets[:size]
        return octets if file.read_into(position, octets.data) == size else None


class _ScanWindow:
    """Rows whose frames and index rows are read and checked together."""

    def __init__(self) -> None:
        self._store = _Buffer()
        self._index = _Buffer()
        # Consecutive numbers, as the offsets of index rows must be.
        self._offsets = np.empty(0, dtype=np.uint64)
        # The greatest time of a record in the last window, if that was intact.
        self.latest_ms = -1

    def is_intact(self, store: DiskFile, index: DiskFile, rows: Rows, index_rows: range) -> bool:
        """Read the window of `rows`, and tell whether all of it is intact.  Locates no fault.

        Args:
            index_rows: The numbers of the index rows of the window's batches.
        """
        first = rows[0]
        last = rows[-1]
        start = int(first["position"])
        offset = int(first["base_offset"])
        size = int(last["position"]) + int(last["size"]) - start
        count = len(index_rows)
        if not 0 < count * PREFIX_SIZE <= size or start + size > store.size():
            return False
        try:
            octets = self._store.fill(store, start, size)
            index_octets = self._index.fill(
                index, index_rows.start * INDEX_ROW_SIZE, count * INDEX_ROW_SIZE
            )
        except DiskFailed:
            return False
        if octets is None or index_octets is None:
            return False
        # The position of each batch within the window.
        starts = rows["position"] - np.uint64(start)
        if not _have_checksums(octets, starts.tolist(), rows["data_crc32c"].tolist()):
            return False

        # The store is intact.  The remaining checks compare the index with it.
        found = index_octets.view("<u8").reshape(-1, 2)
        index_offsets = found[:, 0]
        index_positions = found[:, 1]
        if (rows["attributes"] & ATTRIBUTE_KAFKA).any():
            times = _frame_times(octets, rows, index_offsets, index_positions - np.uint64(start))
            if times is None:
                return False
            self.latest_ms = int(times.max())
            return True
        self.latest_ms = int(last["timestamp_ms"])

        # Without Kafka batches, every offset has an index row.
        next_offset = int(last["base_offset"]) + int(last["record_count"])
        if count != next_offset - offset:
            return False
        # The number of each batch's first index row within the window.
        first_rows = rows["base_offset"] - np.uint64(offset)
        step = _common_step(index_octets.view("<u8"), octets)
        if step:
            # All frames have the same size, so the positions follow from the first row.
            expected = first_rows * np.uint64(step)
            return found[0].tolist() == [offset, start] and bool((starts == expected).all())

        # Shift the reused array of consecutive offsets, so that it begins at `offset`.
        if len(self._offsets) < count:
            self._offsets = np.arange(count, dtype=np.uint64)
        self._offsets += np.uint64(offset) - self._offsets[0]
        if not (index_offsets == self._offsets[:count]).all():
            return False
        positions = index_positions - np.uint64(start)
        if not (positions[first_rows.view(np.int64)] == starts).all():
            return False
        return _positions_match(octets, positions.view(np.int64))


class SegmentScan:
    """One pass over the files of a segment, which must all exist."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        base_offset: int,
        *,
        row_count: int | None = None,
        provenance: Provenance | None = None,
        progress: Progress = lambda size: None,
    ) -> None:
        """Open the segment's files.

        Args:
            row_count: Check this many batches; None checks all.
            progress: Called with the bytes of store that were checked so far.
        """
        self._files = {
            suffix: disk.open(segment_path(directory, base_offset, suffix), writable=False)
            for suffix in (STORE, INDEX, TABLE)
        }
        self._store = self._files[STORE]
        self._index = self._files[INDEX]
        self._store_size = self._store.size()
        self._base_offset = base_offset
        self._row_count = row_count
        self._provenance = provenance
        self._progress = progress
        # The extent that was checked so far, including batches with faults.
        self.scanned = Scanned(0, base_offset, 0)
        # One past the last index row with a reported fault.  Consecutive wrong rows are one fault.
        self._wrong_rows_end = -1

    def faults(self) -> Iterator[Fault]:
        """Yield the faults in order.  The caller may stop at any time, and then calls `close`."""
        return (step for step in self.steps() if step is not None)

    def steps(self) -> Iterator[Fault | None]:
        """Yield the faults in order, and None after each intact window.

        At each None, the caller can let other work run.
        """
        window = _ScanWindow()
        for item in TableScan(self._files[TABLE], self._base_offset, self._row_count):
            if isinstance(item, Fault):
                yield item
                continue
            yield from self._provenance_faults(item)
            index_row = item.index_row
            for number, rows in _windows(item):
                ends = index_row_ends(rows, self._base_offset).tolist()
                if index_row is not None and window.is_intact(
                    self._store, self._index, rows, range(index_row, ends[-1])
                ):
                    self._advance(number, rows, window.latest_ms)
                    yield None
                    index_row = ends[-1]
                    continue
                for index, end in enumerate(ends):
                    yield from self._batch(batch_row(rows[index]), index_row, end)
                    row = rows[index : index + 1]
                    self._advance(number + index, row, int(_latest_ms(row)[0]))
                    index_row = end

    def close(self) -> None:
        for file in self._files.values():
            file.close()

    def _provenance_faults(self, run: Run) -> Iterator[Fault]:
        if self._provenance is None:
            return
        for index in self._provenance(run.rows).tolist():
            row = run.rows[index]
            problem = (
                f"the row says entry {row['raft_index']} of term {row['term']}, which brought no "
                "batch here"
            )
            position = (run.number + index) * run.rows.itemsize
            yield Fault(
                self._files[TABLE].path,
                position,
                int(row["base_offset"]),
                problem,
                Invariant.PROVENANCE,
            )

    def _advance(self, number: int, rows: Rows, latest_ms: int) -> None:
        first = rows[0]
        last = rows[-1]
        scanned = self.scanned
        scanned.batch_count = number + len(rows)
        scanned.next_offset = int(last["base_offset"]) + int(last["record_count"])
        scanned.store_size = int(last["position"]) + int(last["size"])
        scanned.unindexed_count = int(last["unindexed_count"])
        if scanned.first_timestamp_ms is None:
            scanned.first_timestamp_ms = int(first["timestamp_ms"])
        scanned.last_timestamp_ms = int(last["timestamp_ms"])
        scanned.latest_ms = max(scanned.latest_ms, latest_ms)
        self._progress(scanned.store_size)

    # --- A batch in which something is wrong ------------------------------------------------------

    def _batch(self, row: BatchRow, index_row: int | None, index_end: int) -> Iterator[Fault]:
        """Check one batch.

        The batch's index rows are [index_row, index_end).  `index_row` is None if it is unknown.
        """
        problem = ""
        invariant = Invariant.BATCH_CHECKSUM
        expected: tuple[Numbers, Numbers] | None = None
        if row.end_position > self._store_size:
            problem = (
                f"the file ends at {self._store_size}, before the batch does at {row.end_position}"
            )
            invariant = Invariant.FILE_SIZE
        else:
            try:
                frames = self._store.read_at(row.position, row.size)
            except DiskFailed as error:
                problem = str(error)
                invariant = Invariant.READABLE
                frames = b""
            if not problem and google_crc32c.value(frames) != row.data_crc32c:
                problem = "the batch that begins here does not have the checksum that its row says"
            elif not problem:
                invariant = Invariant.FRAMES_MATCH
                expected = batch_rows(frames, row)
                if expected is None:
                    problem = f"the frames from here on are not {row.record_count} records"
                elif not _is_in_time(frames, row, expected[1]):
                    problem = f"a record is more than {row.ahead_s} s later than its row says"
        if problem:
            yield Fault(self._store.path, row.position, row.base_offset, problem, invariant)
        if index_row is None and expected is not None:
            index_row = index_end - len(expected[0])
        if index_row is not None:
            yield from self._index_rows(row, range(index_row, index_end), expected)

    def _index_rows(
        self, row: BatchRow, numbers: range, expected: tuple[Numbers, Numbers] | None
    ) -> Iterator[Fault]:
        """Compare the index rows of a batch with the positions of its frames.

        Args:
            expected: The offset and the position of each frame; None if only the first frame is
                known.
        """
        if numbers.start < 0 or len(numbers) > row.record_count:
            # The table contradicts itself, which was reported.
            return
        try:
            data = self._index.read_at(
                numbers.start * INDEX_ROW_SIZE, len(numbers) * INDEX_ROW_SIZE
            )
        except DiskFailed as error:
            yield from self._wrong_rows(numbers, row.base_offset, str(error), Invariant.READABLE)
            return
        row_count = len(data) // INDEX_ROW_SIZE
        found = np.frombuffer(data, dtype="<u8", count=2 * row_count).reshape(-1, 2)
        if expected is None:
            first = np.array([row.position], dtype=np.uint64)
            expected = frame_offsets(row.base_offset, 1), first
        offsets, positions = (each[: len(found)] for each in expected)
        known = found[: len(offsets)]
        wrong = (known[:, 0] != offsets) | (known[:, 1] != positions)
        for index in np.flatnonzero(wrong).tolist():
            offset = int(offsets[index])
            position = int(positions[index])
            problem = (
                f"the row says offset {found[index, 0]} at {found[index, 1]}, not {offset} at "
                f"{position}"
            )
            row_numbers = numbers[index : index + 1]
            yield from self._wrong_rows(row_numbers, offset, problem, Invariant.INDEX_MATCHES)
        if len(found) < len(numbers):
            offset = row.base_offset
            if len(found) < len(expected[0]):
                offset = int(expected[0][len(found)])
            yield from self._wrong_rows(
                numbers[len(found) :], offset, "the rows end here", Invariant.FILE_SIZE
            )

    def _wrong_rows(
        self, numbers: range, offset: int, problem: str, invariant: Invariant
    ) -> Iterator[Fault]:
        """Yield a fault for wrong index rows, unless they continue the rows of the last fault.

        Args:
            offset: The offset that the first of these rows should have.
        """
        if numbers.start != self._wrong_rows_end:
            position = numbers.start * INDEX_ROW_SIZE
            yield Fault(self._index.path, position, offset, problem, invariant)
        self._wrong_rows_end = numbers.stop


def _windows(run: Run) -> Iterator[tuple[int, Rows]]:
    """Cut a run into windows of about WINDOW_SIZE bytes, each with the number of its first row."""
    _, ends = row_ends(run.rows)
    first = 0
    while first < len(run.rows):
        limit = int(run.rows[first]["position"]) + WINDOW_SIZE
        end = max(first + 1, int(np.searchsorted(ends, limit, side="right")))
        yield run.number + first, run.rows[first:end]
        first = end


def _have_checksums(octets: Octets, starts: list[int], checksums: list[int]) -> bool:
    """Tell whether the batches that begin at `starts`, and fill `octets`, have these checksums."""
    value = google_crc32c.value
    ends = [*starts[1:], len(octets)]
    data: bytes | Octets = (
        octets if len(octets) > COPIED_SIZE_MAX * len(starts) else octets.tobytes()
    )
    return [value(data[first:end]) for first, end in zip(starts, ends, strict=True)] == checksums


def _common_step(index_fields: npt.NDArray[np.uint64], octets: Octets) -> int:
    """Return the common size of all frames, or 0 if they have none.

    The frames must also match the index rows, and fill `octets`.
    The first index row is not checked.
    Records of one size are common, and this check is faster than a look-up of each position.
    """
    count = len(index_fields) // 2
    if len(octets) % count:
        return 0
    step = len(octets) // count
    # Try a sample first, which fails quickly for records of different sizes.
    for end in (min(count, SAMPLE_ROWS), count):
        rows = index_fields[: 2 * end]
        # The fields alternate between offset and position.  From row to row, they must grow by
        # 1, step, 1, step, and so on: the first pair is right, and each pair equals the one before.
        steps = rows[2:] - rows[:-2]
        if len(steps) and (steps[:2].tolist() != [1, step] or (steps[2:] != steps[:-2]).any()):
            return 0
    prefixes = np.ndarray((count,), dtype="<u8", buffer=octets, strides=(step,))
    return step if step >= PREFIX_SIZE and bool((prefixes == step - PREFIX_SIZE).all()) else 0


def _positions_match(octets: Octets, positions: npt.NDArray[np.int64]) -> bool:
    """Tell whether each position begins a frame, and the frames fill `octets`."""
    # A damaged position may have any value, and differences of such numbers wrap around.
    if positions[0] or positions.min() < 0 or positions.max() > len(octets) - PREFIX_SIZE:
        return False
    lengths = np.empty(len(positions), dtype=np.int64)
    np.subtract(positions[1:], positions[:-1], out=lengths[:-1])
    lengths[-1] = len(octets) - positions[-1]
    lengths -= PREFIX_SIZE
    if lengths.min() < 0:
        return False
    # The eight bytes at each position as one number.  Most positions are not aligned.
    prefixes = np.ndarray(
        (len(octets) - PREFIX_SIZE + 1,), dtype="<i8", buffer=octets, strides=(1,)
    )
    return bool((prefixes[positions] == lengths).all())


def _frame_times(
    octets: Octets, rows: Rows, offsets: Numbers, positions: Numbers
) -> npt.NDArray[np.int64] | None:
    """Return the greatest time of each frame in a window that has Kafka batches.

    Returns None unless the index rows match the frames.
    Each position must begin a frame with the given first offset, and the frames must add up to the
    batches in `rows`.  The header of a Kafka batch holds its number of offsets.
    """
    if not _positions_match(octets, positions.view(np.int64)):
        return None
    # The first frame of each batch, and then the batch of each frame.
    starts = rows["position"] - rows["position"][0]
    firsts = np.minimum(np.searchsorted(positions, starts), len(positions) - 1)
    batches = np.repeat(np.arange(len(rows)), np.diff(firsts, append=len(positions)))
    kafka = np.flatnonzero((rows["attributes"] & ATTRIBUTE_KAFKA)[batches])
    sizes = np.diff(positions, append=np.uint64(len(octets)))
    if (positions[firsts] != starts).any() or sizes[kafka].min() < PREFIX_SIZE + KAFKA_HEADER_SIZE:
        return None
    offset_counts = np.ones(len(positions), dtype=np.int64)
    offset_counts[kafka] = kafka_offset_counts(octets, positions[kafka])
    ends = int(rows["base_offset"][0]) + np.cumsum(offset_counts)
    if offset_counts.min() < 1 or (offsets != (ends - offset_counts).view(np.uint64)).any():
        return None
    next_offset = int(rows["base_offset"][-1]) + int(rows["record_count"][-1])
    if (offsets[firsts] != rows["base_offset"]).any() or int(ends[-1]) != next_offset:
        return None
    times = rows["timestamp_ms"][batches]
    times[kafka] = kafka_timestamps(octets, positions[kafka])
    return times if (times <= _latest_ms(rows)[batches])[kafka].all() else None


def _latest_ms(rows: Rows) -> npt.NDArray[np.int64]:
    """Return the latest time that a record of each batch may have."""
    latest: npt.NDArray[np.int64] = rows["timestamp_ms"] + 1000 * rows["ahead_s"].astype(np.int64)
    return np.where(rows["ahead_s"] == AHEAD_MAX_S, np.iinfo(np.int64).max, latest)


def _is_in_time(frames: bytes, row: BatchRow, positions: Numbers) -> bool:
    """Tell whether no record of a batch is later than its row allows."""
    if not row.attributes & ATTRIBUTE_KAFKA:
        return True
    greatest = int(kafka_timestamps(frames, positions - np.uint64(row.position)).max())
    return seconds_ahead(greatest, row.timestamp_ms) <= row.ahead_s


@dataclass(frozen=True, slots=True)
class Run:
    """Consecutive valid rows, at least one.  `number` is the number of the first row."""

    number: int
    rows: Rows
    # The number of index rows before the first batch; None if an earlier damaged row hides it.
    index_row: int | None


class TableScan:
    """The runs of one table, in order, with the faults between them."""

    def __init__(self, file: DiskFile, base_offset: int, row_count: int | None = None) -> None:
        """Prepare to check `row_count` rows; for None, the whole file."""
        self._file = file
        self._base_offset = base_offset
        self._row_count = row_count
        # The values that the next row must continue.  After a fault, a row may begin anywhere.
        self._offset = base_offset
        self._position = 0
        self._timestamp_ms = -(1 << 63)
        self._unindexed_count = 0
        self._ahead_s = 0
        # The number of index rows of all batches so far; None after a damaged row.
        self._index_row: int | None = 0
        # The number of the first damaged row directly before the next row; None if there is none.
        self._gap: int | None = None
        self._is_gap_reported = False

    def __iter__(self) -> Iterator[Run | Fault]:
        size = self._file.size() // ROW_SIZE * ROW_SIZE
        if self._row_count is not None:
            size = min(size, self._row_count * ROW_SIZE)
        for start in range(0, size, CHUNK_ROWS * ROW_SIZE):
            try:
                data = self._file.read_at(start, min(CHUNK_ROWS * ROW_SIZE, size - start))
            except DiskFailed as error:
                yield Fault(self._file.path, start, self._offset, str(error), Invariant.READABLE)
                self._gap = start // ROW_SIZE
                self._is_gap_reported = True
                self._index_row = None
                continue
            yield from self._chunk(start // ROW_SIZE, np.frombuffer(data, dtype=ROWS), data)

    def _chunk(self, number: int, rows: Rows, data: bytes) -> Iterator[Run | Fault]:
        written: Flags = np.any(np.frombuffer(data, dtype="<u8").reshape(len(rows), -1), axis=1)
        if not written.any():
            # Reserved space, unless a later row is written.
            self._gap = number if self._gap is None else self._gap
            self._index_row = None
            return
        intact = _are_intact(rows, data)
        if self._gap is None and intact.all() and self._continue(rows):
            index_row = self._index_row
            self._accept(rows[-1])
            yield Run(number, rows, index_row)
            return
        # A fault ends the run.  The next run begins with the next intact row.
        run_start = 0
        index_row = self._index_row
        for row in range(len(rows)):
            fault = self._fault(number + row, rows[row], bool(intact[row]), bool(written[row]))
            if fault is not None or not intact[row]:
                if run_start < row:
                    yield Run(number + run_start, rows[run_start:row], index_row)
                run_start = row if intact[row] else row + 1
            if fault is not None:
                yield fault
            if intact[row]:
                if run_start == row:
                    index_row = self._index_row_of(rows[row : row + 1])
                self._accept(rows[row])
        if run_start < len(rows):
            yield Run(number + run_start, rows[run_start:], index_row)

    def _continue(self, rows: Rows) -> bool:
        """Tell whether these rows continue the previous ones and each other."""
        first = rows[0]
        next_offsets, end_positions = row_ends(rows)
        return (
            int(first["base_offset"]) == self._offset
            and int(first["position"]) == self._position
            and int(first["timestamp_ms"]) >= self._timestamp_ms
            and bool((rows["base_offset"][1:] == next_offsets[:-1]).all())
            and bool((rows["position"][1:] == end_positions[:-1]).all())
            and bool((rows["timestamp_ms"][1:] >= rows["timestamp_ms"][:-1]).all())
            and self._counts_continue(rows)
        )

    def _counts_continue(self, rows: Rows) -> bool:
        """Tell whether the totals in each row continue those of the row before."""
        unindexed_counts = rows["unindexed_count"]
        ahead_s = rows["ahead_s"]
        if not (self._unindexed_count or unindexed_counts.any() or self._ahead_s or ahead_s.any()):
            return True
        added = np.diff(unindexed_counts.astype(np.int64), prepend=self._unindexed_count)
        risen = np.diff(ahead_s.astype(np.int64), prepend=self._ahead_s)
        is_kafka = rows["attributes"] & ATTRIBUTE_KAFKA != 0
        # Plain records have one offset per frame, and the time of their row.
        right = np.where(is_kafka, (added >= 0) & (risen >= 0), (added == 0) & (risen == 0))
        return bool((right & (added < rows["record_count"])).all())

    def _index_row_of(self, rows: Rows) -> int | None:
        """Return the number of index rows before the batch of a row."""
        if self._index_row is None and not int(rows["attributes"][0]) & ATTRIBUTE_KAFKA:
            return int(index_row_ends(rows, self._base_offset)[0]) - int(rows["record_count"][0])
        return self._index_row

    def _accept(self, row: np.void) -> None:
        self._offset = int(row["base_offset"]) + int(row["record_count"])
        self._position = int(row["position"]) + int(row["size"])
        self._timestamp_ms = int(row["timestamp_ms"])
        self._unindexed_count = int(row["unindexed_count"])
        self._ahead_s = int(row["ahead_s"])
        self._index_row = self._offset - self._base_offset - self._unindexed_count

    def _fault(self, number: int, row: np.void, intact: bool, written: bool) -> Fault | None:
        """Return the fault for a row.  Consecutive damaged rows are one fault."""
        if not intact:
            self._index_row = None
            self._gap = number if self._gap is None else self._gap
            if not written or self._is_gap_reported:
                return None
            self._is_gap_reported = True
            return self._at(self._gap, "the row's checksum is wrong", Invariant.ROW_CHECKSUM)
        gap = self._gap
        was_reported = self._is_gap_reported
        self._gap = None
        self._is_gap_reported = False
        if gap is not None:
            if was_reported:
                return None
            return self._at(
                gap, "rows follow this one, which was never written", Invariant.ROW_CHECKSUM
            )
        problem = ""
        invariant = Invariant.OFFSETS_CHAIN
        if int(row["base_offset"]) != self._offset:
            problem = f"the row has offset {row['base_offset']} where {self._offset} comes next"
        elif int(row["position"]) != self._position:
            problem = f"the row has position {row['position']} where {self._position} comes next"
            invariant = Invariant.POSITIONS_CHAIN
        elif int(row["timestamp_ms"]) < self._timestamp_ms:
            problem = "the row's time is before that of the row above"
            invariant = Invariant.TIMES_ORDERED
        elif not self._counts_continue(np.atleast_1d(row)):
            problem = "the row's counts of the segment do not continue those of the row above"
        if not problem:
            return None
        self._index_row = None
        return self._at(number, problem, invariant)

    def _at(self, number: int, problem: str, invariant: Invariant) -> Fault:
        return Fault(self._file.path, number * ROW_SIZE, self._offset, problem, invariant)


def _are_intact(rows: Rows, data: bytes) -> Flags:
    """Tell for each row whether its checksum is right."""
    value = google_crc32c.value
    found = [value(data[at : at + CHECKED_SIZE]) for at in range(0, len(data), ROW_SIZE)]
    intact: Flags = np.array(found, dtype=np.uint32) == rows["row_crc32c"]
    intact &= rows["record_count"] > 0
    return intact


def batch_row(row: np.void) -> BatchRow:
    """Return one of `Rows` as a BatchRow."""
    return BatchRow._make(row.item()[:-1])


def index_row_ends(rows: Rows, base_offset: int) -> npt.NDArray[np.uint64]:
    """Return for each row how many index rows the segment has up to the end of its batch."""
    next_offsets, _ = row_ends(rows)
    unindexed_counts: npt.NDArray[np.uint32] = rows["unindexed_count"]
    return next_offsets - unindexed_counts - np.uint64(base_offset)


def row_ends(rows: Rows) -> tuple[npt.NDArray[np.uint64], npt.NDArray[np.uint64]]:
    """Return for each row one past its last offset, and one past its last byte."""
    return rows["base_offset"] + rows["record_count"], rows["position"] + rows["size"]
