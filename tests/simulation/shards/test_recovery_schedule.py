"""Shards lose history in seeded schedules, and the runbooks bring all surviving records back."""

import pytest

from tests.simulation.shards.recovery_schedule import run_schedule


def test_schedule_finds_a_rollback():
    with pytest.raises(AssertionError, match="has lost history acknowledges nothing"):
        run_schedule(0)
