"""Progress under seeded disk faults.  The checks find the faults of 0.4.0, so they can fail."""

import pytest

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


@pytest.mark.parametrize(
    ("schedule", "violation"),
    [(hang_disks, "no write for"), (fill_disks, "takes no deletion")],
)
def test_checks_find_the_faults_of_a_release(schedule, violation):
    def run_seeds():
        for seed in range(10):
            simulated(schedule, seed=seed, replicated_log=SETTINGS, released=THREE, version="0.4.0")

    with pytest.raises(AssertionError, match=f"progress: .*{violation}"):
        run_seeds()
