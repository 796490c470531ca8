"""Recognises readers that read an archived partition in order, and measures their speed.

Reads do not say whose they are.  So a read continues a *run* if it begins within the records that
the run's last read has returned, or right after them.
"""

import math
from collections import OrderedDict
from typing import NamedTuple

# The weight of the bytes that a run has passed falls to 1 / e in this time.
DECAY_S = 0.25
# The node tracks this many runs in a partition, and this many partitions.
RUN_COUNT_MAX = 8
PARTITION_COUNT_MAX = 10_000


class _Run(NamedTuple):
    """The last read of a run."""

    offsets: range
    record_size: float
    read_at: float
    # The bytes that the run had passed before this read, weighted by their age.
    passed_size: float

    def passed_size_at(self, offset: int, now: float) -> float:
        size = self.passed_size + (offset - self.offsets.start) * self.record_size
        return size * math.exp((self.read_at - now) / DECAY_S)


class ReadRates:
    """The recent runs of all partitions."""

    def __init__(self) -> None:
        # By partition id.  The partitions and their runs are in the order of their last reads.
        self._runs: OrderedDict[int, list[_Run]] = OrderedDict()

    def passed_size(self, partition_id: int, offset: int, now: float) -> int | None:
        """Return about how many bytes the reader at `offset` has passed in the last DECAY_S.

        Return None if the read begins a new run.
        """
        run = self._find(partition_id, offset)
        return None if run is None else int(run.passed_size_at(offset, now))

    def note(self, partition_id: int, offsets: range, record_size: float, now: float) -> None:
        """Note that a read has returned the records at `offsets`, which have this mean size."""
        run = self._find(partition_id, offsets.start)
        passed_size = 0.0 if run is None else run.passed_size_at(offsets.start, now)
        runs = [other for other in self._runs.pop(partition_id, ()) if other is not run]
        runs.append(_Run(offsets, record_size, now, passed_size))
        self._runs[partition_id] = runs[-RUN_COUNT_MAX:]
        if len(self._runs) > PARTITION_COUNT_MAX:
            self._runs.popitem(last=False)

    def _find(self, partition_id: int, offset: int) -> _Run | None:
        runs = reversed(self._runs.get(partition_id, ()))
        return next((run for run in runs if run.offsets.start <= offset <= run.offsets.stop), None)
