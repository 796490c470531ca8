"""Random schedules in which nodes of the last release run beside this version, and are upgraded."""

from random import Random

import pytest

from tests.simulation.campaign import describe
from tests.simulation.schedule import Shape, simulate


def simulate_mixed(seed):
    """Begin with both versions among the first members.  A spare may have either."""
    random = Random(seed)
    shape = Shape.of(seed)
    older = random.sample(shape.names, random.randrange(1, len(shape.names)))
    older += [name for name in shape.spares if random.random() < 0.5]
    return simulate(seed, released=older)


@pytest.mark.seeds(100, sample=6)
@pytest.mark.timeout(600)
def test_invariants_hold_beside_the_last_release(seed):
    run = simulate_mixed(seed)
    print(describe(run))
    assert not run.failures, "\n".join(run.failures)
    assert run.counts["acknowledged"] > 0
