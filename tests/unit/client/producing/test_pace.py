"""A producer keeps about one second of the cluster's throughput in flight."""

from __future__ import annotations

from collections import deque

import pytest

from distlog.client.producing.window import LIMIT_MIN, AdaptiveLimit

MIB = 1 << 20


@pytest.mark.parametrize(
    ("rate", "least", "most"),
    [
        # An idle cluster gets the producer's whole memory budget, and a busy one gets the minimum.
        (100 * MIB, 32 * MIB, 32 * MIB),
        (10 * MIB, 4 * MIB, 11 * MIB),
        (MIB // 10, LIMIT_MIN, LIMIT_MIN),
    ],
)
def test_window_follows_cluster_rate(rate: int, least: int, most: int) -> None:
    now = 0.0
    pace = AdaptiveLimit(MIB, 32 * MIB, lambda: now)
    on_their_way: deque[tuple[int, float]] = deque()
    for _ in range(500):
        while sum(size for size, _ in on_their_way) < pace.size:
            on_their_way.append((pace.batch_size, now))
        size, cut_at = on_their_way.popleft()
        now += size / rate
        pace.acknowledged(size, cut_at)
    assert least <= pace.size <= most
    assert pace.batch_size == min(MIB, pace.size // 2)


def test_window_obeys_callers_limits() -> None:
    now = 0.0
    pace = AdaptiveLimit(100, 1000, lambda: now)
    pace.acknowledged(100, 0.0)
    assert (pace.size, pace.batch_size) == (1000, 100)
    now = 60.0
    pace.acknowledged(100, 0.0)
    assert (pace.size, pace.batch_size) == (1000, 100)
