"""Fixtures for clusters of processes.

The fixtures always stop the nodes, and show the nodes' output when a test fails.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path

import pytest

from tests.support import counted
from tests.support.process_cluster import NODE_IDS, ProcessCluster
from tests.system.file_systems import FileSystems, require_root
from tests.system.member_changes import SIX, MakeGrowing, come_by

OUTPUT_SHOWN_MAX = 4000
shared_key = pytest.StashKey[ProcessCluster]()
clusters_key = pytest.StashKey[list[ProcessCluster]]()

MakeCluster = Callable[..., ProcessCluster]


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[FileSystems]:
    """Create small temporary file systems.

    List this fixture before those that create nodes, so that the nodes stop first.
    """
    require_root()
    made = FileSystems(tmp_path / "disks")
    yield made
    made.close()


@pytest.fixture
def make_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MakeCluster]:
    """Create clusters without starting them.

    Afterwards, check that no node printed a traceback.
    """
    clusters: list[ProcessCluster] = request.node.stash.setdefault(clusters_key, [])

    def make(node_ids: Sequence[str] = NODE_IDS, *settings: str, shards: int = 1) -> ProcessCluster:
        cluster = ProcessCluster(
            tmp_path / f"cluster-{len(clusters) + 1}", node_ids, settings, shards
        )
        clusters.append(cluster)
        return cluster

    yield make
    for cluster in clusters:
        cluster.close()
    for cluster in clusters:
        check_no_traceback(cluster)


@pytest.fixture
def make_growing(make_cluster: MakeCluster) -> MakeGrowing:
    """Create stopped clusters in which n1 bootstraps and the others join at the first three."""

    def make(node_ids: Sequence[str] = SIX, *settings: str) -> ProcessCluster:
        cluster = make_cluster(node_ids, *settings)
        addresses = ",".join(cluster[node_id].address for node_id in node_ids[:3])
        come_by(cluster, "n1", "--bootstrap")
        for node_id in node_ids[1:]:
            come_by(cluster, node_id, "--join", addresses)
        return cluster

    return make


def check_no_traceback(cluster: ProcessCluster) -> None:
    for node in cluster:
        assert "Traceback" not in node.says(), node.says()


@pytest.fixture(scope="module")
def shared_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ProcessCluster]:
    cluster = ProcessCluster(tmp_path_factory.mktemp("shared"))
    request.config.stash[shared_key] = cluster
    yield cluster
    cluster.close()
    check_no_traceback(cluster)


@pytest.fixture
def running_cluster(shared_cluster: ProcessCluster) -> ProcessCluster:
    """Three running nodes, shared by tests that only send requests.

    Other tests write to them too.
    """
    shared_cluster.start_missing()
    return shared_cluster


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> ProcessCluster:
    """Three nodes, not started."""
    return make_cluster()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show the nodes' last output with a failure."""
    report = yield
    if report.failed:
        clusters = item.stash.get(clusters_key, [])
        if "running_cluster" in getattr(item, "fixturenames", ()):
            clusters = [*clusters, item.config.stash[shared_key]]
        for cluster in clusters:
            for node in cluster:
                said = node.says()[-OUTPUT_SHOWN_MAX:]
                report.sections.append((f"{node.node_id} of {node.data_dir.parent.name}", said))
    return report


@pytest.fixture
def figure(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """Print a measured figure in the run's summary.  Nothing asserts it."""
    return counted.of(request.config).figures.append
