"""Histograms of measured values."""

from bisect import bisect_left
from collections.abc import Sequence

# Upper bounds in seconds, from a fraction of a millisecond to the longest time that a caller waits.
DURATIONS_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
# Upper bounds for sizes in bytes, and for counts.
SIZES = tuple(float(1 << bits) for bits in range(8, 25, 2))
COUNTS = (1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0, 5000.0)


class Histogram:
    """Counts values by size range, and adds them up."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        """Make an empty histogram.  `bounds` are ascending upper bounds, inclusive."""
        self.bounds = bounds
        # Number of values in each range; the last range has no upper bound.
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def add(self, value: float) -> None:
        """Add a value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    @property
    def count(self) -> int:
        """Return the number of values."""
        return sum(self.counts)
