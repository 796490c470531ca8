"""How much a voter applies in one step before it yields."""

import pytest

from distlog.cluster.raft.voter import APPLY_SIZE_MAX, APPLY_TIME_MAX_S
from tests.support.voters import Voters


def applied_in_one_step(part: float, size: int = 1, count: int = 100) -> int:
    """Return how many of `count` entries a leader applies in one step.

    Each entry takes the fraction `part` of the step's time budget.
    """
    cluster = Voters("a")
    cluster.elect("a")
    cluster.tick("a")
    voter = cluster["a"]
    apply = voter.raft._apply

    def slowly(*entry: object) -> object:
        cluster.clock.now += part * APPLY_TIME_MAX_S
        return apply(*entry)

    voter.raft._apply = slowly
    cluster.propose("a", *[bytes(size)] * count)
    before = len(voter.applied)
    cluster.tick("a", "a")
    return len(voter.applied) - before


@pytest.mark.parametrize(("part", "count"), [(0.3, 4), (2.0, 1), (0.0, 100)])
def test_step_stops_applying_at_time_limit(part: float, count: int) -> None:
    assert applied_in_one_step(part) == count


def test_step_applies_up_to_size_but_at_least_one() -> None:
    assert applied_in_one_step(0.0, APPLY_SIZE_MAX // 4, count=5) == 3
    assert applied_in_one_step(0.0, APPLY_SIZE_MAX // 2 - 10, count=5) == 2
