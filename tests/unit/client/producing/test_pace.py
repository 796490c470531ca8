"""A producer keeps about one second of the cluster's throughput in flight."""

from collections import deque

import pytest

from distlog.client.producing.window import LIMIT_MIN, AdaptiveLimit, Window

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


@pytest.mark.parametrize(("block_s", "rate", "grows"), [(0.003, 1e9, True), (0, MIB / 10, False)])
def test_many_partitions_are_no_busy_cluster(block_s: float, rate: float, grows: bool) -> None:
    """A round of 600 blocks takes over a second, but only a slow line gains from small ones."""
    now = 0.0
    window = Window("t", 9, 2, now=lambda: now)
    for _ in range(2400):
        while window.cost < window.adaptive_limit.size:
            window.add(bytes(1000), partition=window.record_count % 600)
        if window.may_cut:
            window.cut()
        while window.take_next():
            pass
        now += block_s + len(window.oldest().request) / rate
        window.take_answered()
    assert (window.adaptive_limit.size > 4 * LIMIT_MIN) == grows


def test_window_obeys_callers_limits() -> None:
    now = 0.0
    pace = AdaptiveLimit(100, 1000, lambda: now)
    pace.acknowledged(100, 0.0)
    assert (pace.size, pace.batch_size) == (1000, 100)
    now = 60.0
    pace.acknowledged(100, 0.0)
    assert (pace.size, pace.batch_size) == (1000, 100)
