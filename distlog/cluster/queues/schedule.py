"""Finds the rows of a position in the order of their due times.

Only the earliest few rows have an entry in memory.
"""

import heapq
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from distlog.state.queues.rows import Row, RowArray
from distlog.state.queues.table import Position

# A search of all rows loads one entry for every LOADED_SHARE delayed jobs.
# So the cost of searching per job does not grow with the number of jobs.
LOADED_SHARE = 32
LOADED_COUNT_MIN = 256
NOTHING_LOADED = (0, 0, 0)
ALL_LOADED = (1 << 64, 0, 0)

# A due time, and the first and the end offset of the records to look at then.
Entry = tuple[int, int, int]


class Schedule:
    """The earliest rows of one kind."""

    __slots__ = ("_heap", "_horizon", "_position", "_select")

    def __init__(
        self, position: Position, select: Callable[[RowArray], npt.NDArray[np.bool_]]
    ) -> None:
        """Begin without entries.  `select` tells for each row whether it is of this kind."""
        self._position = position
        self._select = select
        self._heap: list[Entry] = []
        # Invariant: each row up to this entry is in the heap, or the caller has popped that row.
        self._horizon: Entry = NOTHING_LOADED

    def upcoming(self) -> list[Entry]:
        """Return a heap that begins with the earliest row.  The caller pops the handled entries."""
        if not self._heap and self._horizon != ALL_LOADED:
            self._load()
        return self._heap

    def add(self, row: Row) -> None:
        """Note a row that was added to the position."""
        entry = (row.due_ms, row.first, row.end)
        if entry[:2] > self._horizon[:2]:
            return
        heapq.heappush(self._heap, entry)
        if len(self._heap) > 2 * self._loaded_count:
            self._heap = sorted(self._heap)[: self._loaded_count]
            self._horizon = self._heap[-1]

    def reset(self) -> None:
        """Forget all entries, because many rows have changed."""
        self._heap = []
        self._horizon = NOTHING_LOADED

    @property
    def _loaded_count(self) -> int:
        return max(LOADED_COUNT_MIN, self._position.rows.usage.delayed_count // LOADED_SHARE)

    def _load(self) -> None:
        """Load the earliest rows beyond the horizon."""
        due_ms, first, _ = self._horizon
        self._horizon = ALL_LOADED
        if not self._position.rows:
            return
        rows = self._position.rows.array()
        times = rows["due_ms"].astype(np.uint64)
        is_later = (times > due_ms) | ((times == due_ms) & (rows["first"] > first))
        found = np.flatnonzero(is_later & self._select(rows))
        count = self._loaded_count
        has_more = len(found) > count
        if has_more:
            # Drop most rows before sorting, which is the expensive step.
            times_found = times[found]
            latest_ms = np.partition(times_found, count)[count]
            found = found[times_found <= latest_ms]
        # The sort is stable, so rows with the same time stay in the order of their offsets.
        order = np.argsort(times[found], kind="stable")
        chosen = rows[found[order[:count]]]
        columns = [chosen[name].tolist() for name in ("due_ms", "first", "end")]
        self._heap = list(zip(*columns, strict=True))
        if has_more:
            self._horizon = self._heap[-1]
