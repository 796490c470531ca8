"""The rows of a queue.  Each row holds the state of a range of records.

A position may have a million rows.  So rows stay encoded, in small pages: a row takes 28 bytes, a
change moves at most one page, and NumPy can search all rows at once.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

ROW = struct.Struct(">QQQHBB")
# The first two fields of a row.
RANGE = struct.Struct(">QQ")
COLUMNS = np.dtype(
    [
        ("first", ">u8"),
        ("end", ">u8"),
        ("due_ms", ">u8"),
        ("delivery_count", ">u2"),
        ("lost_count", "u1"),
        ("status", "u1"),
    ]
)
PAGE_SIZE_MAX = 256 * ROW.size

# Rows as an array of `COLUMNS`.
RowArray = npt.NDArray[np.void]


class Status(IntEnum):
    WAITING = 0
    # The record is not delivered again, but its dead letter is not written yet.
    FAILED = 1
    # Only in commands: the table has no rows for finished records.
    FINISHED = 2
    # Only in the table.  A record of the range is unfinished if its header `distlog-deliver-at` has
    # the row's `due_ms` or a later time.  `delivery_count` holds the number of such records.
    FOLDED = 3


class Row(NamedTuple):
    """The state of the records in [first, end)."""

    first: int
    end: int
    # The earliest time of the next delivery, in milliseconds since the Unix epoch.
    due_ms: int = 0
    # The number of deliveries so far.
    delivery_count: int = 0
    # How many of those deliveries ended with a lost lock.
    lost_count: int = 0
    status: int = Status.WAITING

    @property
    def is_new(self) -> bool:
        """Tell whether the records are like those beyond the cursor: due, and never delivered."""
        return not (self.due_ms or self.delivery_count or self.lost_count or self.status)

    @property
    def is_delayed(self) -> bool:
        """Tell whether the producer has delayed the records, and they were never delivered."""
        return self.due_ms > 0 and not (self.delivery_count or self.lost_count or self.status)

    @property
    def job_count(self) -> int:
        """The number of unfinished records.  For a part of a folded row, this may be too high."""
        if self.status == Status.FOLDED:
            return min(self.delivery_count, self.end - self.first)
        return self.end - self.first

    def part(self, first: int, end: int) -> Row:
        return Row(first, end, self.due_ms, self.delivery_count, self.lost_count, self.status)


def decode_rows(data: bytes) -> list[Row]:
    """Return the rows of a command.  Raises struct.error or ValueError."""
    rows = [Row(*each) for each in ROW.iter_unpack(data)]
    if any(each.first >= each.end or each.status > Status.FINISHED for each in rows):
        raise ValueError("an empty range, or an unknown status")
    return rows


def are_new(rows: RowArray) -> npt.NDArray[np.bool_]:
    """Return `Row.is_new` for each row."""
    fields = rows["due_ms"] | rows["delivery_count"] | rows["lost_count"] | rows["status"]
    found: npt.NDArray[np.bool_] = fields == 0
    return found


def are_delayed(rows: RowArray) -> npt.NDArray[np.bool_]:
    """Return `Row.is_delayed` for each row."""
    others = rows["delivery_count"] | rows["lost_count"] | rows["status"]
    found: npt.NDArray[np.bool_] = (rows["due_ms"] > 0) & (others == 0)
    return found


def are_folded(rows: RowArray) -> npt.NDArray[np.bool_]:
    found: npt.NDArray[np.bool_] = rows["status"] == Status.FOLDED
    return found


def job_counts(rows: RowArray, start_offset: int = 0) -> npt.NDArray[np.uint64]:
    """Return `Row.job_count` for each row, without the records before `start_offset`."""
    counts: npt.NDArray[np.uint64] = np.maximum(rows["end"], start_offset)
    counts -= np.maximum(rows["first"], start_offset)
    np.minimum(counts, rows["delivery_count"], out=counts, where=are_folded(rows))
    return counts


@dataclass(slots=True)
class Usage:
    """The counts that the limits of queues apply to."""

    # The delayed jobs that have ordinary rows.
    delayed_count: int = 0
    # The delayed jobs in folded rows.
    folded_count: int = 0
    # The number of all other rows: those of retried jobs, failed jobs, and jobs that the cursor has
    # passed because a later job was settled first.
    retry_row_count: int = 0

    @classmethod
    def of(cls, rows: RowArray) -> Usage:
        counts = job_counts(rows)
        is_delayed = are_delayed(rows)
        is_folded = are_folded(rows)
        return cls(
            int(counts[is_delayed].sum()),
            int(counts[is_folded].sum()),
            int(np.count_nonzero(~is_delayed & ~is_folded)),
        )

    def count(self, row: Row, sign: int) -> None:
        """Count a row that was added (sign 1) or removed (sign -1)."""
        if row.is_delayed:
            self.delayed_count += sign * (row.end - row.first)
        elif row.status == Status.FOLDED:
            self.folded_count += sign * row.job_count
        else:
            self.retry_row_count += sign

    def add(self, other: Usage, sign: int) -> None:
        self.delayed_count += sign * other.delayed_count
        self.folded_count += sign * other.folded_count
        self.retry_row_count += sign * other.retry_row_count


class Rows:
    """Sorted and disjoint rows."""

    __slots__ = ("_ends", "_pages", "usage")

    def __init__(self, data: bytes = b"") -> None:
        """Begin with encoded rows.  Raises ValueError if they are invalid."""
        # Invariant: no page is empty, and `_ends` has the end of each page's last row.
        self._pages: list[bytearray] = []
        self._ends: list[int] = []
        self.usage = Usage()
        if data:
            rows = np.frombuffer(data, COLUMNS)
            if (rows["first"] >= rows["end"]).any() or rows["status"].max() > Status.FOLDED:
                raise ValueError("an empty range, or an unknown status")
            self.usage = Usage.of(rows)
            self._put(0, 0, data)

    def __bool__(self) -> bool:
        return bool(self._pages)

    @property
    def first_offset(self) -> int:
        """The start of the first row, which must exist."""
        return int(RANGE.unpack_from(self._pages[0])[0])

    def last(self) -> Row | None:
        return Row(*ROW.unpack(self._pages[-1][-ROW.size :])) if self._pages else None

    def between(self, first: int, end: int) -> Iterator[Row]:
        """Yield the whole rows that overlap [first, end).

        Stop iterating before any row changes.
        """
        number, start = self._find(first)
        while number < len(self._pages):
            page = self._pages[number]
            for at in range(start, len(page), ROW.size):
                row = Row(*ROW.unpack_from(page, at))
                if row.first >= end:
                    return
                yield row
            number += 1
            start = 0

    def array(self, first: int = 0, end: int = 1 << 64) -> RowArray:
        """Return a copy of the whole rows that overlap [first, end)."""
        number, start = self._find(first)
        pages = self._pages[number : bisect_right(self._ends, end) + 1]
        rows = np.frombuffer(b"".join(pages), COLUMNS, offset=start)
        return rows[: bisect_right(rows["first"], end - 1, key=int)]

    def next_rows(self, first: int, count: int) -> RowArray:
        """Return a copy of the first rows that end after `first`: about `count` at most."""
        number, start = self._find(first)
        pages = self._pages[number : number + 1 + count * ROW.size // PAGE_SIZE_MAX]
        return np.frombuffer(b"".join(pages), COLUMNS, offset=start)

    def pages(self) -> list[bytearray]:
        """Return the encoded rows, in parts.  The caller must not change or keep them."""
        return self._pages

    def append(self, row: Row) -> None:
        """Add a row after all other rows."""
        self.usage.count(row, 1)
        if self._pages and len(self._pages[-1]) < PAGE_SIZE_MAX:
            self._pages[-1] += ROW.pack(*row)
            self._ends[-1] = row.end
        else:
            self._pages.append(bytearray(ROW.pack(*row)))
            self._ends.append(row.end)

    def replace(self, old: list[Row], new: list[Row]) -> None:
        """Replace one or more consecutive rows."""
        for row in old:
            self.usage.count(row, -1)
        for row in new:
            self.usage.count(row, 1)
        number, start = self._find(old[0].first)
        stop = bisect_right(self._ends, old[-1].first, number) + 1
        page = self._pages[number]
        for later in self._pages[number + 1 : stop]:
            page += later
        page[start : start + len(old) * ROW.size] = b"".join([ROW.pack(*each) for each in new])
        if stop == number + 1 and PAGE_SIZE_MAX // 4 <= len(page) <= PAGE_SIZE_MAX:
            self._ends[number] = _end_of(page)
        elif number > 0 and len(page) < PAGE_SIZE_MAX // 4:
            # Merge a small page with the previous page.  Otherwise each of the last unfinished jobs
            # could keep a page for itself.
            self._put(number - 1, stop, self._pages[number - 1] + page)
        else:
            self._put(number, stop, page)

    def _put(self, number: int, stop: int, data: bytes | bytearray) -> None:
        """Replace the pages in [number, stop) with as many pages as the data needs."""
        # Split pages are only three quarters full, so that they have room to grow.
        size = PAGE_SIZE_MAX if len(data) <= PAGE_SIZE_MAX else PAGE_SIZE_MAX // 4 * 3
        pages = [bytearray(data[at : at + size]) for at in range(0, len(data), size)]
        self._pages[number:stop] = pages
        self._ends[number:stop] = [_end_of(each) for each in pages]

    def _find(self, offset: int) -> tuple[int, int]:
        """Return the page number and byte position of the first row that ends after `offset`."""
        number = bisect_right(self._ends, offset)
        if number == len(self._pages):
            return number, 0
        page = self._pages[number]
        starts = range(0, len(page), ROW.size)
        index = bisect_right(starts, offset, key=lambda at: RANGE.unpack_from(page, at)[1])
        return number, starts[index]


def _end_of(page: bytearray) -> int:
    _, end = RANGE.unpack_from(page, len(page) - ROW.size)
    return int(end)
