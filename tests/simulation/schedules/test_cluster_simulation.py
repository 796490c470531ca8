"""Whole-cluster schedules under faults.

No acknowledged record is ever lost, duplicated, reordered or different between nodes.
"""

import pytest

from tests.simulation.campaign import describe, start_pool
from tests.simulation.schedule import Run, Shape, simulate
from tests.support import counted, sample
from tests.support.summary import Summary

# The number of seeds in full, and in CI.
SEED_COUNT = 200
SAMPLE_COUNT = 25
# Only the schedules that change members count these.
MEMBER_CHANGES = ("joins begun", "removals", "replacements")


class Campaign:
    """The schedules of this test run.  Each runs once, however many tests ask for it."""

    def __init__(self, seeds: range, summary: Summary) -> None:
        self.seeds = seeds
        self.summary = summary
        self._runs: dict[int, Run] = {}

    def run(self, seed: int) -> Run:
        if seed not in self._runs:
            self._runs[seed] = simulate(seed)
            self.summary.add(self._runs[seed])
        return self._runs[seed]


@pytest.fixture(scope="session")
def campaign(pytestconfig: pytest.Config) -> Campaign:
    seeds = sample.seeds(pytestconfig, SEED_COUNT, SAMPLE_COUNT)
    return Campaign(seeds, counted.of(pytestconfig).schedules)


@pytest.mark.seeds(SEED_COUNT, sample=SAMPLE_COUNT)
@pytest.mark.timeout(600)
def test_invariants_hold_under_any_schedule(seed: int, campaign: Campaign) -> None:
    run = campaign.run(seed)
    print(describe(run))
    assert not run.failures, "\n".join(run.failures)
    assert run.counts["acknowledged"] > 0


@pytest.mark.timeout(600)
def test_schedules_reach_minimum_counts(campaign: Campaign) -> None:
    """A sample can miss a rare event by chance.  It then grows, up to the full count of seeds."""
    for each in campaign.seeds:
        campaign.run(each)
    rest = list(range(campaign.seeds.stop, campaign.seeds.start + SEED_COUNT))
    while rest and (below := campaign.summary.below_floors(SAMPLE_COUNT)):
        each = rest[0]
        if any(name in line for line in below for name in MEMBER_CHANGES):
            each = next((seed for seed in rest if Shape.of(seed).is_changing), each)
        rest.remove(each)
        run = campaign.run(each)
        assert not run.failures, describe(run)
    assert not campaign.summary.below_floors(SAMPLE_COUNT)


@pytest.mark.sampled
@pytest.mark.parametrize("number", [2, 3])
def test_a_seed_reproduces_a_run_exactly(number: int, campaign: Campaign) -> None:
    """In this process, and in another one with a different hash seed."""
    here = campaign.run(campaign.seeds[0] + number)
    with start_pool(1) as pool:
        there = pool.submit(simulate, here.seed).result()
    assert (here.trace, here.counts) == (there.trace, there.counts)
    assert campaign.run(here.seed + 1).trace != here.trace
