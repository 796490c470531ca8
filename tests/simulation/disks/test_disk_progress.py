"""Progress under seeded disk faults.  The checks find planted faults, so they can fail."""

import pytest

from distlog.cluster.raft.space import Space
from distlog.cluster.replica.disk_watch import DiskWatch
from tests.simulation.disks.disk_schedule import SETTINGS, fill_disks, hang_disks
from tests.simulation.schedule import FIVE, THREE
from tests.support.stories import simulated


def names_of(seed):
    return FIVE if seed % 3 == 2 else THREE


@pytest.mark.seeds(60, sample=1)
def test_writes_go_on_beside_hanging_disks(seed):
    simulated(hang_disks, names_of(seed), seed, replicated_log=SETTINGS)


@pytest.mark.sampled
@pytest.mark.seeds(200, sample=3)
def test_full_cluster_takes_a_deletion(seed):
    simulated(fill_disks, names_of(seed), seed, replicated_log=SETTINGS)


def keep_the_slow_leader(monkeypatch):
    monkeypatch.setattr(DiskWatch, "_compare_with_followers", lambda _: None)


def keep_half_of_the_reserve(monkeypatch):
    """Let no entry use the part of the reserve that is meant for deletions."""
    room = Space.room
    monkeypatch.setattr(Space, "room", lambda self, is_urgent=True: room(self, is_urgent=False))


@pytest.mark.parametrize(
    ("schedule", "plant", "violation"),
    [
        (hang_disks, keep_the_slow_leader, "no write for"),
        (fill_disks, keep_half_of_the_reserve, "takes no deletion"),
    ],
)
def test_checks_find_planted_faults(schedule, plant, violation, monkeypatch):
    plant(monkeypatch)

    def run_seeds():
        for seed in range(10):
            simulated(schedule, seed=seed, replicated_log=SETTINGS)

    with pytest.raises(AssertionError, match=f"progress: .*{violation}"):
        run_seeds()
