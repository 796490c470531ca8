"""The batch table of one segment: each batch's position in the store, its time and its checksum.

One row of 64 bytes per batch, little-endian:

    base_offset u64   position u64   record_count u32   size u32   timestamp_ms i64   raft_index u64
    term u64   attributes u16   ahead_s u16   unindexed_count u32   data_crc32c u32   row_crc32c u32

`size` counts the bytes of the frames in the store, prefixes included, and `data_crc32c` covers
these bytes.  `row_crc32c` covers the 60 bytes before it.  A row is written after its frames and its
index rows.  A batch without a row was not appended, so the end of the data is never guessed from
zeros.  `ahead_s` and `unindexed_count` are totals of the segment up to this batch.  Both are 0
until the segment has a Kafka batch.
"""

import struct
from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from distlog.errors import CorruptBatch
from distlog.records.block import crc32c, crc32c_of_bytes
from distlog.storage.mapped_file import MappedFile

ROW = struct.Struct("<QQIIqQQHHIII")
ROW_SIZE = 64
_CHECKED_SIZE = 60
CHECKED = struct.Struct("<QQIIqQQHHII")
CHECKSUM = struct.Struct("<I")
_OFFSET = struct.Struct("<Q")
_TIMESTAMP = struct.Struct("<q")
_TIMESTAMP_POSITION = 24
# Indexes into the fields of ROW.  The fields before the row's checksum make a `BatchRow`.
_RECORD_COUNT = 2
_ROW_CHECKSUM = 11
# The maximum of `ahead_s`.  It stands for this many seconds or more.
AHEAD_MAX_S = (1 << 16) - 1
# Rows that a search reads at once: a page.
WINDOW_ROWS = 64
# `find` reads this many single rows before it searches.
GUESS_COUNT = 2
# Rows that a pass over the whole table reads at once: a MiB.
PIECE_ROWS = 16384
# Fields that are searched without decoding rows.
ROW_FIELDS = np.dtype(
    {
        "names": ["position", "size"],
        "formats": ["<u8", "<u4"],
        "offsets": [8, 20],
        "itemsize": ROW_SIZE,
    }
)


# The fields of a `BatchRow`.  A plain tuple takes a fifth of the time to make.
RowFields = tuple[int, ...]


class BatchRow(NamedTuple):
    """The row of one batch.

    A read makes one for each batch, so this is a NamedTuple, which is cheaper than a dataclass.
    """

    base_offset: int
    position: int
    record_count: int
    size: int
    timestamp_ms: int
    raft_index: int
    term: int
    attributes: int
    # The maximum of (record time - batch time) in the segment up to this batch, in seconds, rounded
    # up.  Only records of Kafka batches have their own times.
    ahead_s: int
    # The number of offsets in the segment, up to this batch, that have no index row.
    # Each frame has one index row, but a Kafka batch has any number of offsets.
    unindexed_count: int
    data_crc32c: int

    @property
    def next_offset(self) -> int:
        return self.base_offset + self.record_count

    @property
    def end_position(self) -> int:
        """One past the batch's last byte in the store."""
        return self.position + self.size

    def encode(self) -> bytes:
        """Return the row's 64 bytes."""
        checked = CHECKED.pack(*self)
        return checked + CHECKSUM.pack(crc32c(checked))


def seconds_ahead(record_ms: int, row_ms: int) -> int:
    """Return how many seconds later than its row a record is, rounded up: 0 to `AHEAD_MAX_S`."""
    return min(AHEAD_MAX_S, max(0, -((row_ms - record_ms) // 1000)))


def decode_row(data: bytes) -> BatchRow | None:
    """Return the row in these 64 bytes, or None if they are torn, damaged or were never written."""
    if len(data) != ROW_SIZE:
        return None
    fields = ROW.unpack(data)
    if fields[_ROW_CHECKSUM] != crc32c_of_bytes(data[:_CHECKED_SIZE]) or not fields[_RECORD_COUNT]:
        return None
    return tuple.__new__(BatchRow, fields[:_ROW_CHECKSUM])


class BatchTable:
    """Rows of one segment, found by offset, position or time.

    `SegmentFiles.append` writes the rows.
    """

    def __init__(self, file: MappedFile, row_count: int) -> None:
        self._file = file
        # Rows that hold data.  Invariant: the file has them; later rows are zeros or leftovers.
        self.row_count = row_count

    @property
    def path(self) -> str:
        return self._file.path

    @property
    def size(self) -> int:
        return self.row_count * ROW_SIZE

    def row(self, number: int) -> BatchRow:
        """Return row `number`.  Raises CorruptBatch if its checksum is wrong."""
        assert 0 <= number < self.row_count
        position = number * ROW_SIZE
        data = self._file.read(position, ROW_SIZE)
        row = decode_row(data)
        if row is None:
            raise CorruptBatch(
                path=self.path, position=position, problem="the row's checksum is wrong"
            )
        return row

    def last_checksum(self) -> int:
        """Return the checksum that the last row carries."""
        size = ROW_SIZE - _CHECKED_SIZE
        return int.from_bytes(self._file.read(self.size - size, size), "little")

    def rows_within(self, first: int, end_position: int, count_max: int) -> list[BatchRow]:
        """Return up to `count_max` rows, from row `first` on, whose batches end by `end_position`.

        Ends before a damaged row.
        """
        end = min(first + count_max, self.row_count)
        rows: list[BatchRow] = []
        # Most reads end after a few rows.  Longer ones read larger and larger pieces.
        count = WINDOW_ROWS
        while first < end:
            count = min(count, end - first)
            data = self._file.read(first * ROW_SIZE, count * ROW_SIZE)
            for position in range(0, len(data) - ROW_SIZE + 1, ROW_SIZE):
                row = decode_row(data[position : position + ROW_SIZE])
                if row is None or row.position + row.size > end_position:
                    return rows
                rows.append(row)
            if len(data) < count * ROW_SIZE:
                break
            first += count
            count *= 4
        return rows

    def find(self, offset: int, guess: int = 0) -> tuple[int, BatchRow]:
        """Return the number and the row of the batch that holds an offset of this segment.

        Raises CorruptBatch if that row is damaged, or if another damaged row hides it.

        Args:
            guess: The expected number of the row; a good guess saves reads.
        """
        # If all batches have the same size, the guess is right at once.
        for _ in range(GUESS_COUNT):
            row = decode_row(self._file.read(guess * ROW_SIZE, ROW_SIZE)) if guess else None
            if row is None:
                break
            if row.base_offset <= offset < row.next_offset:
                return guess, row
            # Otherwise the neighbours of this batch often have its size.
            distance = (offset - row.base_offset) // max(1, row.record_count)
            guess = max(0, min(guess + distance, self.row_count - 1))
        number = max(0, self._count_below(offset + 1, _OFFSET, 0, guess) - 1)
        row = self.row(number)
        if not row.base_offset <= offset < row.next_offset:
            problem = f"no row from here on has the batch of offset {offset}"
            raise CorruptBatch(path=self.path, position=number * ROW_SIZE, problem=problem)
        return number, row

    def find_time(self, timestamp_ms: int) -> BatchRow:
        """Return the row of the first batch at or after `timestamp_ms`.  Such a batch must exist.

        Raises CorruptBatch if that row or the one before it is damaged, or if another damaged row
        hides it.
        """
        number = self._count_below(
            timestamp_ms, _TIMESTAMP, _TIMESTAMP_POSITION, self.row_count // 2
        )
        row = self.row(min(number, self.row_count - 1))
        before = self.row(number - 1).timestamp_ms if number else timestamp_ms - 1
        if not before < timestamp_ms <= row.timestamp_ms:
            problem = f"no row here has the first batch of time {timestamp_ms} or later"
            raise CorruptBatch(path=self.path, position=number * ROW_SIZE, problem=problem)
        return row

    def _count_below(self, value: int, field: struct.Struct, position: int, guess: int) -> int:
        """Return how many leading rows have less than `value` in an ascending field.

        The field is at `position` of each row.  The search reads windows of rows, because a window
        costs as much as one row.  The first window is at `guess`, and each further window is in the
        middle of the remaining rows.
        """
        low = 0
        high = self.row_count
        # Invariant: the field is below `value` in the rows before `low`, and not from `high` on.
        while low < high:
            first = max(low, min(guess, high) - WINDOW_ROWS // 2)
            count = min(high - first, WINDOW_ROWS)
            data = self._file.read(first * ROW_SIZE, count * ROW_SIZE)
            count = len(data) // ROW_SIZE
            below = bisect_left(
                range(count),
                value,
                key=lambda row: field.unpack_from(data, row * ROW_SIZE + position)[0],
            )
            if below == 0:
                high = first
            elif below == count:
                low = first + count
            else:
                return first + below
            guess = (low + high) // 2
        return low

    def find_end_at(self, position: int) -> int | None:
        """Return the number of the first row whose batch ends at `position`, if there is one.

        Rows are not checked, and those after the wanted one may hold anything.
        """
        for first, data in self._pieces(0):
            rows = np.frombuffer(data, ROW_FIELDS)
            found = np.flatnonzero(rows["position"] + rows["size"] == position)
            if len(found):
                return first + int(found[0])
        return None

    def written_after(self, first: int) -> npt.NDArray[np.intp]:
        """Return the numbers of the rows, from `first` on, that are not zeros."""
        found = []
        for number, data in self._pieces(first):
            uint64s = np.frombuffer(data, "<u8").reshape(-1, ROW_SIZE // 8)
            found.append(number + np.flatnonzero(uint64s.any(axis=1)))
        return np.concatenate(found) if found else np.empty(0, dtype=np.intp)

    def _pieces(self, first: int) -> Iterator[tuple[int, bytes]]:
        """Yield the rows from `first` on in large pieces, each with the number of its first row."""
        for number in range(first, self.row_count, PIECE_ROWS):
            count = min(PIECE_ROWS, self.row_count - number)
            data = self._file.read(number * ROW_SIZE, count * ROW_SIZE)
            yield number, data[: len(data) // ROW_SIZE * ROW_SIZE]
