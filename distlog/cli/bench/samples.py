"""The measurements of `distlog bench`, and the report.

A sample is one thing that the load waited for: a record, a batch, or a group of records that it
read.  The report counts the samples that end after the warm-up and before the end of the run.  The
work that is under way when the warm-up ends makes up for the work under way when the run ends.
"""

import math
import sys
import time
from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

# A sample takes 32 bytes.  A run ends when it has this many.
SAMPLE_COUNT_MAX = 10_000_000
# The durability if no node has reported it.
UNKNOWN = "unknown"
SHARES = (("p50_ms", 0.5), ("p90_ms", 0.9), ("p99_ms", 0.99), ("p99_9_ms", 0.999), ("max_ms", 1.0))
# The report over time uses the shortest of these lengths that gives at most INTERVAL_COUNT_MAX
# intervals.
INTERVALS_S = (0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0)
INTERVAL_COUNT_MAX = 100


class LoadSamples:
    """The samples of one run in the order in which they ended, and how much of the run is left."""

    def __init__(
        self,
        *,
        warm_up_s: float,
        duration_s: float,
        count: int | None,
        clock: Callable[[], float] = time.perf_counter,
        cpu_clock: Callable[[], float] = time.process_time,
    ) -> None:
        """Prepare a run, which the first call of `take` begins.

        Args:
            warm_up_s: The length of the warm-up.
            duration_s: The length of the measurement.
            count: Stop after this many records; None for no limit.
        """
        # The nodes' setting `durability`, as they report it.
        self.durability = UNKNOWN
        self._warm_up_s = warm_up_s
        self._duration_s = duration_s
        # The most records to measure.
        self._count_max = sys.maxsize if count is None else count
        # How many more records `take` may grant after the warm-up.
        self._remaining = self._count_max
        self._clock = clock
        self._cpu_clock = cpu_clock
        # When the load began.
        self._started_at: float | None = None
        # When the warm-up ended and the measurement began; infinity before that.
        self._began_at = math.inf
        # This process's CPU time at the beginning and at the end of the measurement.
        self._began_cpu_s = 0.0
        self._ended_cpu_s = 0.0
        # Whether the run used all of its time.
        self._is_time_over = False
        # For each sample: when it ended, how long it took, and the number and the size of its
        # records.
        self._ended_at = array("d")
        self._latency_s = array("d")
        self._record_counts = array("q")
        self._sizes = array("q")
        self.record_count = 0
        self.size = 0

    def __len__(self) -> int:
        return len(self._ended_at)

    def take(self, wanted: int) -> int:
        """Return how many of `wanted` records the load may send or read now; 0: the run is over."""
        now = self._clock()
        if self._started_at is None:
            self._started_at = now
        if now < self._started_at + self._warm_up_s:
            return wanted
        if self._began_at == math.inf:
            self._began_at = now
            self._began_cpu_s = self._cpu_clock()
            self._ended_cpu_s = self._began_cpu_s
        if now >= self._began_at + self._duration_s:
            self._end_time()
            return 0
        granted = min(wanted, self._remaining) if len(self) < SAMPLE_COUNT_MAX else 0
        self._remaining -= granted
        return granted

    def now(self) -> float:
        """Return the current time on the clock of the samples."""
        return self._clock()

    def add(self, began_at: float, record_count: int, size: int) -> None:
        """Add a sample that ends now.  `size` is the size of its records in bytes."""
        now = self._clock()
        if now < self._began_at or self.record_count >= self._count_max:
            return
        if now > self._began_at + self._duration_s:
            self._end_time()
            return
        if self.record_count + record_count > self._count_max:
            # Count only up to the limit.  Records that were sent during the warm-up have made up
            # for the rest.
            size = size * (self._count_max - self.record_count) // record_count
            record_count = self._count_max - self.record_count
        self._ended_cpu_s = self._cpu_clock()
        self._ended_at.append(now)
        self._latency_s.append(now - began_at)
        self._record_counts.append(record_count)
        self._sizes.append(size)
        self.record_count += record_count
        self.size += size

    def _end_time(self) -> None:
        if not self._is_time_over:
            self._is_time_over = True
            self._ended_cpu_s = self._cpu_clock()

    # --- The report ---

    @property
    def elapsed_s(self) -> float:
        """The measured time: the planned duration, or up to the last sample of a shorter run."""
        if self._is_time_over:
            return self._duration_s
        return self._ended_at[-1] - self._began_at if self._ended_at else 0.0

    def so_far(self) -> str:
        """Return the line that shows progress."""
        if not self._ended_at:
            return "warming up"
        per_s = self.record_count / self.elapsed_s
        return f"{self.record_count:,} records in {self.elapsed_s:.1f} s, {per_s:,.0f}/s"

    def figures(self) -> dict[str, Any]:
        """Return the figures of the whole run.  There must be a sample."""
        elapsed_s = self.elapsed_s
        cpu_s = self._ended_cpu_s - self._began_cpu_s
        return {
            "duration_s": round(elapsed_s, 3),
            "records": self.record_count,
            "bytes": self.size,
            "records_per_s": round(self.record_count / elapsed_s, 1),
            "megabytes_per_s": round(self.size / elapsed_s / 1e6, 3),
            "client_cpu_us_per_record": round(1e6 * cpu_s / self.record_count, 3),
            "samples": len(self),
            "latency": percentiles(self._latency_s),
        }

    def intervals(self) -> list[Interval]:
        """Return the figures over time, in intervals of equal length except for the last."""
        elapsed_s = self.elapsed_s
        length_s = next(
            (each for each in INTERVALS_S if elapsed_s <= each * INTERVAL_COUNT_MAX),
            INTERVALS_S[-1],
        )
        # Join a short rest to the last interval: a rate over a millisecond says nothing.
        count = max(1, round(elapsed_s / length_s))
        intervals = []
        first = 0
        for number in range(count):
            begin_s = number * length_s
            end_s = begin_s + length_s
            end = len(self)
            if number < count - 1:
                end = bisect_right(self._ended_at, self._began_at + end_s, first)
            else:
                end_s = elapsed_s
            intervals.append(self._interval(begin_s, end_s - begin_s, slice(first, end)))
            first = end
        return intervals

    def _interval(self, begin_s: float, lasted_s: float, samples: slice) -> Interval:
        latencies_s = self._latency_s[samples]
        return Interval(
            begin_s=begin_s,
            end_s=begin_s + lasted_s,
            records_per_s=sum(self._record_counts[samples]) / lasted_s,
            megabytes_per_s=sum(self._sizes[samples]) / lasted_s / 1e6,
            latency=percentiles(latencies_s) if latencies_s else None,
        )


@dataclass(frozen=True, slots=True)
class Interval:
    """One interval of a run."""

    # Since the end of the warm-up.
    begin_s: float
    end_s: float
    records_per_s: float
    megabytes_per_s: float
    # None if no sample ended in this interval.
    latency: dict[str, float] | None

    def fields(self) -> dict[str, Any]:
        """Return the JSON fields of this interval."""
        return {
            "begin_s": round(self.begin_s, 1),
            "end_s": round(self.end_s, 3),
            "records_per_s": round(self.records_per_s, 1),
            "megabytes_per_s": round(self.megabytes_per_s, 3),
            "latency": self.latency,
        }


def percentiles(latencies_s: Sequence[float]) -> dict[str, float]:
    """Return percentiles of the latencies in milliseconds."""
    ordered = sorted(latencies_s)
    count = len(ordered)
    return {name: round(1000 * ordered[math.ceil(share * count) - 1], 4) for name, share in SHARES}
