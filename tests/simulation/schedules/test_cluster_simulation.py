"""Whole-cluster schedules under faults.

No acknowledged record is ever lost, duplicated, reordered or different between nodes.
"""

from __future__ import annotations

import pytest

from tests.simulation.campaign import describe
from tests.simulation.conftest import SAMPLE_COUNT, SEED_COUNT, Campaign
from tests.simulation.schedule import Shape, simulate

# Only the schedules that change members count these.
MEMBER_CHANGES = ("joins begun", "removals", "replacements")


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


@pytest.mark.parametrize("number", [2, 3])
def test_a_seed_reproduces_a_run_exactly(number: int, campaign: Campaign) -> None:
    """In this process, and in another one with a different hash seed."""
    again = simulate(campaign.seeds[0] + number)
    there = campaign.run(again.seed)
    assert (again.trace, again.counts) == (there.trace, there.counts)
    assert simulate(again.seed + 1).trace != again.trace
