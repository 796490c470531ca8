"""Which groups and queues get their own series."""

from distlog.node.monitoring.collector import QueueSample
from distlog.node.monitoring.labels import LABEL_COUNT_MAX, RECENT_MS, Candidate, labelled

NOW_MS = 100 * RECENT_MS
HOUR_MS = 3_600_000


def groups(name, count, *, lag, idle_ms=0, has_members=False):
    active_ms = NOW_MS - idle_ms
    return [Candidate((lag,), f"{name}{each}", has_members, active_ms) for each in range(count)]


def assert_shown(wanted, others):
    shown = labelled(wanted + others, NOW_MS)
    assert len(shown) == LABEL_COUNT_MAX
    assert set(wanted) <= set(shown)


def test_abandoned_groups_hide_no_group_with_members():
    live = groups("live", 100, lag=0, idle_ms=9 * RECENT_MS, has_members=True)
    assert_shown(live, groups("gone", 200, lag=9000, idle_ms=2 * RECENT_MS))


def test_crashed_consumer_is_shown():
    crashed = groups("crashed", 1, lag=5000, idle_ms=HOUR_MS)
    abandoned = groups("gone", 200, lag=9000, idle_ms=2 * RECENT_MS)
    assert_shown(crashed, abandoned + groups("earlier", 200, lag=6000, idle_ms=2 * HOUR_MS))
    assert_shown(crashed, abandoned + groups("later", 200, lag=10))
    assert_shown(crashed, abandoned + groups("healthy", 200, lag=10, has_members=True))


def test_lag_decides_if_an_old_controller_reports_no_activity():
    behind = groups("behind", 100, lag=2, idle_ms=NOW_MS)
    assert_shown(behind, groups("other", 100, lag=1, idle_ms=NOW_MS))


def test_abandoned_queues_hide_no_live_one():
    def queue(name, *, age_ms=0, worker_count=0):
        waiting = 1 if age_ms else 0
        sample = QueueSample(age_ms, 0, 0, waiting, 0, 0, False, False, worker_count, name)
        return sample.candidate(NOW_MS)

    abandoned = [queue(f"gone{each}", age_ms=2 * RECENT_MS) for each in range(100)]
    empty = [queue(f"empty{each}") for each in range(100)]
    live = [queue("crashed", age_ms=HOUR_MS), queue("busy", worker_count=1)]
    assert_shown(live, abandoned + empty)
