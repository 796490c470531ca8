"""A running cluster for each application."""

from __future__ import annotations

import pytest

from tests.applications.deployment import Deployment
from tests.system.conftest import make_cluster, pytest_runtest_makereport

__all__ = ["make_cluster", "pytest_runtest_makereport"]


@pytest.fixture
def deployment(make_cluster, tmp_path):
    # The retention interval also says how often the leader looks for partitions to compact.
    cluster = make_cluster(("n1", "n2", "n3"), "--retention-interval-s", "0.5")
    with Deployment(cluster, tmp_path) as running:
        yield running
