import pytest

from distlog import SyncClient
from distlog.errors import NoLeader, OutcomeUnknown
from distlog.testing import Cluster


def values(nodes: Cluster, name: str) -> list[bytes]:
    return [record.value for record in nodes.records(name)]


def test_failover_loses_nothing(distlog_cluster: Cluster) -> None:
    nodes = distlog_cluster
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"before")
        old_leader = nodes.leader
        nodes.kill(old_leader)
        log.produce(nodes.topic, b"after")  # waits for the new leader
    nodes.restart(old_leader)
    for name in nodes.names:
        assert values(nodes, name) == [b"before", b"after"]


def test_isolated_leader_acknowledges_nothing(distlog_cluster: Cluster) -> None:
    nodes = distlog_cluster
    leader = nodes.leader
    nodes.isolate()  # all nodes, so that the client finds no other leader
    with (
        SyncClient(nodes.address_of(leader), timeout_s=2) as log,
        pytest.raises((NoLeader, OutcomeUnknown)),
    ):
        log.produce(nodes.topic, b"alone")
    assert values(nodes, leader) == []


def test_wiped_node_catches_up(distlog_cluster: Cluster) -> None:
    nodes = distlog_cluster
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"before")
        nodes.wipe("n3")
        log.produce(nodes.topic, b"after")
    nodes.restart("n3")  # joins with an empty disk, and catches up
    assert values(nodes, "n3") == [b"before", b"after"]
