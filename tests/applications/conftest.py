"""A running cluster for each application.

With SHARDS=3 in the environment, it has three shards, and spreads all topics over them.
"""

import os

import pytest

from tests.applications.deployment import Deployment
from tests.system.conftest import make_cluster, pytest_runtest_makereport

__all__ = ["make_cluster", "pytest_runtest_makereport"]


@pytest.fixture
def deployment(make_cluster, tmp_path):
    # The retention interval also says how often the leader looks for partitions to compact.
    flags = ["--retention-interval-s", "0.5"]
    shard_count = int(os.environ.get("SHARDS") or 1)
    if shard_count > 1:
        flags += ["--default-shards", "all"]
    cluster = make_cluster(("n1", "n2", "n3"), *flags)
    for _ in range(1, shard_count):
        cluster.add_shard()
    with Deployment(cluster, tmp_path) as running:
        yield running
