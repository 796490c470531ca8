"""Notices that this process stood still, by the gaps between its ticks.

The process could hear no client meanwhile, so that time must not count against clients' timeouts.
"""

# A gap of at least STALL_S and at least STALL_TICK_COUNT tick intervals is a stall.
STALL_S = 0.5
STALL_TICK_COUNT = 3


class Stalls:
    def __init__(self, now_s: float = 0.0, tick_interval_s: float = 0.0) -> None:
        self._ticked_s = now_s
        self._gap_min_s = max(STALL_S, STALL_TICK_COUNT * tick_interval_s)

    def tick(self, now_s: float) -> float:
        """Return how long the process stood still since the last tick; usually 0."""
        gap_s = now_s - self._ticked_s
        self._ticked_s = now_s
        if gap_s < self._gap_min_s:
            return 0.0
        # A part of each gap counts as running time, so that timeouts end even if every tick is
        # late.
        return gap_s - self._gap_min_s / STALL_TICK_COUNT
