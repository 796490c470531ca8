"""Counts the lost connections to members.

A member that connects and drops again and again looks healthy at most moments.
"""

from collections import Counter
from collections.abc import Callable

# A series of drops ends after this time without another one.
SERIES_GAP_S = 60.0


class Drops:
    """The counts of one node, by member."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.totals: Counter[str] = Counter()
        # The number of drops in the last series, and the time of its last drop.
        self._series: dict[str, tuple[int, float]] = {}

    def add(self, node_id: str) -> None:
        self.totals[node_id] += 1
        self._series[node_id] = self.recent_count(node_id) + 1, self._now_s()

    def recent_count(self, node_id: str) -> int:
        """Return the number of drops in the present series; 0 if it has ended."""
        count, last_s = self._series.get(node_id, (0, 0.0))
        return count if self._now_s() - last_s <= SERIES_GAP_S else 0
