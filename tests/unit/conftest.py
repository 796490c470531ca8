"""Fixtures for storage tests: the real disk, and the simulated disk that loses unsynced data."""

from pathlib import Path

import pytest

from distlog.base.disk import Disk, RealDisk
from tests.support.simulated_disk import SimulatedDisk


@pytest.fixture(params=["real", "simulated"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Disk, str]:
    """A disk and an unused path on it."""
    if request.param == "real":
        return RealDisk(), f"{tmp_path}/log"
    return SimulatedDisk(), "/log"
