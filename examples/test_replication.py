import pytest

from distlog import SyncClient
from distlog.errors import NoLeader, NotLeader, OutcomeUnknown
from distlog.testing import Cluster, cluster


def values(nodes: Cluster, name: str) -> list[bytes]:
    return [record.value for record in nodes.records(name)]


def on_disk(nodes: Cluster, name: str) -> list[bytes | None]:
    return [record.value for record in nodes.journal(name)]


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
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"before")
    leader = nodes.leader
    assert values(nodes, leader) == [b"before"]
    nodes.isolate(leader)
    with pytest.raises((NoLeader, NotLeader, OutcomeUnknown)):
        nodes.produce_once(leader, b"alone")
    assert values(nodes, leader) == [b"before"]


def test_wiped_node_catches_up(distlog_cluster: Cluster) -> None:
    nodes = distlog_cluster
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"before")
        nodes.wipe("n3")
        log.produce(nodes.topic, b"after")
    nodes.restart("n3")  # joins with an empty disk, and catches up
    assert values(nodes, "n3") == [b"before", b"after"]


def test_acknowledged_record_is_on_a_majority(distlog_cluster: Cluster) -> None:
    nodes = distlog_cluster
    with SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"tea")
        nodes.kill()  # all nodes
    holders = [name for name in nodes.names if b"tea" in on_disk(nodes, name)]
    assert len(holders) >= 2


def test_uncommitted_entry_is_replaced() -> None:
    # An isolated leader accepts writes only until its election timeout.
    with (
        cluster(election_timeout_min_s=4, election_timeout_max_s=5) as nodes,
        SyncClient(nodes.address) as log,
    ):
        log.produce(nodes.topic, b"before")
        old_leader = nodes.leader
        nodes.isolate(old_leader)
        with pytest.raises(OutcomeUnknown):
            nodes.produce_once(old_leader, b"lost")
        assert on_disk(nodes, old_leader) == [b"before", b"lost"]
        log.produce(nodes.topic, b"after")  # at the new leader
        nodes.heal()
        assert values(nodes, old_leader) == [b"before", b"after"]
        assert on_disk(nodes, old_leader) == [b"before", b"after"]


def test_only_the_majority_continues() -> None:
    with cluster(5) as nodes, SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"before")
        leader = nodes.leader
        others = [name for name in nodes.names if name != leader]
        two, three = [leader, others[0]], others[1:]
        nodes.split(two, three)
        for name in two:
            with pytest.raises((NoLeader, NotLeader, OutcomeUnknown)):
                nodes.produce_once(name, b"two")
        log.produce(nodes.topic, b"three")
        for name in three:
            assert values(nodes, name) == [b"before", b"three"]
