"""Nodes for tests that find each other by Serf."""

import pytest

from distlog import SyncClient, testing
from tests.support.real_serf_agents import needs_serf

pytestmark = [pytest.mark.slow, needs_serf]


def test_three_nodes_form_a_cluster_and_survive_faults():
    with testing.cluster(discovery="serf") as cluster, SyncClient(cluster.address) as log:
        leader = cluster.leader
        log.produce(cluster.topic, b"first")
        cluster.isolate(leader)
        assert cluster.leader != leader
        cluster.wipe(leader)
        cluster.repair()
        assert [record.value for record in cluster.records(leader)] == [b"first"]


def test_agents_on_unknown_ports_form_a_cluster():
    with testing.cluster(discovery="serf", serf_listen="127.0.0.1:0") as cluster:
        assert cluster.produce_once(cluster.leader, b"first") == 0


def test_single_node_waits_for_no_others():
    with testing.node(discovery="serf") as node:
        assert node.produce_once("n1", b"first") == 0
