"""The key index of one partition: sorted runs of 64-bit rows.

A row has a key's hash in its upper half, and the distance from the run's first offset in its lower.
An offset never gets another record, so no row becomes wrong.  It may only lead to a gap.
"""

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from distlog.base.lazy_numpy import np
from distlog.records.keys import key_hash, keyed_parts
from distlog.storage.stored_batch import StoredBatch

ROW_TYPE = "Q"
ROW_SIZE = 8
DISTANCE_BITS = 32
DISTANCE_MAX = (1 << DISTANCE_BITS) - 1
# A run with fewer rows merges with every later one.
RUN_COUNT_MIN = 1 << 10
# This limit bounds the time of one merge.
RUN_COUNT_MAX = 1 << 20
# A trim copies the rest of a run once it has passed this part of the run's offsets.
TRIMMED_PART_MAX = 1 / 16


class Run(NamedTuple):
    """The rows of the offsets in [first, end).  They never change."""

    first: int
    end: int
    rows: array[int]


def runs_of(batches: Sequence[StoredBatch], start: int) -> list[Run]:
    """Return the rows of the records from `start` on.  Pure.  Raises CorruptBatch."""
    runs = []
    rows: list[int] = []
    first = start
    end = start
    for batch in batches:
        with batch.guard():
            for part in keyed_parts(batch):
                for offset, key in zip(part.offsets, part.keys(), strict=True):
                    if key is None or offset < start:
                        continue
                    if offset - first > DISTANCE_MAX:
                        # Compaction can leave gaps of any length.
                        runs.append(_sorted_run(first, end, rows))
                        rows = []
                        first = offset
                    rows.append(key_hash(key) << DISTANCE_BITS | offset - first)
                    end = offset + 1
    runs.append(_sorted_run(first, end, rows))
    return [run for run in runs if len(run.rows)]


def run_of_one(key: bytes, offset: int) -> Run:
    """Return the row of one record."""
    return Run(offset, offset + 1, array(ROW_TYPE, [key_hash(key) << DISTANCE_BITS]))


def _sorted_run(first: int, end: int, rows: list[int]) -> Run:
    packed = array(ROW_TYPE, rows)
    if len(packed) > 1:
        np.frombuffer(packed, np.uint64).sort()
    return Run(first, end, packed)


class KeyIndex:
    """Has a row for each record with a key, from the partition's start to `end`."""

    __slots__ = ("_runs", "end", "size")

    def __init__(self) -> None:
        self.end = 0
        # The bytes of all rows.
        self.size = 0
        # In the order of their offsets.  A search keeps the tuple with which it began.
        self._runs: tuple[Run, ...] = ()

    def add(self, added: Sequence[Run], end: int) -> None:
        """Add the rows of the offsets from `self.end` to `end`."""
        runs = list(self._runs)
        for run in added:
            self.size += ROW_SIZE * len(run.rows)
            runs.append(run)
            while len(runs) > 1 and _should_merge(*runs[-2:]):
                runs[-2:] = [_merged(*runs[-2:])]
        self._runs = tuple(runs)
        self.end = end

    def trim(self, start_offset: int) -> None:
        """Forget the rows before `start_offset`, except for a small part of one run."""
        self.end = max(self.end, start_offset)
        if not (self._runs and _is_worth_cutting(self._runs[0], start_offset)):
            return
        runs = [run for run in self._runs if run.end > start_offset]
        if runs and _is_worth_cutting(runs[0], start_offset):
            runs[0] = _cut(runs[0], start_offset)
        self._runs = tuple(runs)
        self.size = ROW_SIZE * sum(len(run.rows) for run in runs)

    def candidates(
        self, key: bytes, start: int, end: int | None = None, *, is_backward: bool = False
    ) -> Iterator[int]:
        """Return the offsets in [start, end) whose keys have the hash of `key`, in order.

        Later changes of the index do not affect the result.
        """
        end = self.end if end is None else end
        runs = [run for run in self._runs if run.end > start and run.first < end]
        return _search(runs, key_hash(key) << DISTANCE_BITS, start, end, -1 if is_backward else 1)


def _search(
    runs: list[Run], lowest_row: int, start: int, end: int, direction: int
) -> Iterator[int]:
    highest_row = lowest_row | DISTANCE_MAX
    for first, _, rows in runs[::direction]:
        # For a single value, `bisect` is quicker than NumPy's search with its scalars.
        left = bisect_left(rows, lowest_row | max(0, start - first))
        if left < len(rows) and rows[left] <= highest_row:
            right = bisect_right(rows, min(highest_row, lowest_row + end - 1 - first), left)
            for number in range(left, right)[::direction]:
                yield first + (rows[number] & DISTANCE_MAX)


def _is_worth_cutting(run: Run, start_offset: int) -> bool:
    return start_offset - run.first > TRIMMED_PART_MAX * (run.end - run.first)


def _cut(run: Run, start_offset: int) -> Run:
    """Return the rows from `start_offset` on, which must lie within the run."""
    distance = start_offset - run.first
    rows = np.frombuffer(run.rows, np.uint64)
    kept = rows[rows & DISTANCE_MAX >= distance] - distance
    return Run(start_offset, run.end, array(ROW_TYPE, kept.tobytes()))


def _should_merge(earlier: Run, later: Run) -> bool:
    if len(earlier.rows) >= max(RUN_COUNT_MIN, 2 * len(later.rows)):
        return False
    count = len(earlier.rows) + len(later.rows)
    return count <= RUN_COUNT_MAX and later.end - earlier.first <= DISTANCE_MAX


def _merged(earlier: Run, later: Run) -> Run:
    distance = later.first - earlier.first
    if len(later.rows) == 1:
        # NumPy would take a twentieth of a conditional write's time.
        rows = earlier.rows[:]
        insort(rows, later.rows[0] + distance)
    else:
        rows = earlier.rows + later.rows
        view = np.frombuffer(rows, np.uint64)
        view[len(earlier.rows) :] += distance
        # The stable sort merges sorted parts in linear time.
        view.sort(kind="stable")
    return Run(earlier.first, later.end, rows)
