"""The hooks by which the library's set of voters follows the configuration of the journal, held against the installed library."""

from __future__ import annotations

from pysyncobj.node import Node

from tests.unit.cluster.raft.contract.bare_library import Cluster, bare_cluster


def led_by_a(cluster: Cluster) -> None:
    assert cluster.elect("a", *cluster.names[1:])
    cluster.settle("a", *cluster.names[1:])


def change(cluster: Cluster, name: str, kind: str, node_id: str) -> bool:
    return bool(cluster[name]._SyncObj__doChangeCluster([kind, node_id]))


def test_a_voter_that_is_added_counts_at_once_and_one_that_is_removed_no_more() -> None:
    """Without its own membership commands, which stay switched off."""
    with bare_cluster("abc") as cluster:
        led_by_a(cluster)
        cluster.lose("b", "c")
        assert change(cluster, "a", "add", "d")
        assert not change(cluster, "a", "add", "d"), "it is there already"
        assert not change(cluster, "a", "rem", "a"), "nobody removes itself"
        cluster.start("d", "abcd")
        cluster.put("a", "x")
        cluster.settle("a", "b")
        assert cluster.acknowledged() == [], "two of four are no majority"
        cluster.settle("a", "b", "d")
        assert cluster.acknowledged() == ["x"]
        for gone in "cd":
            assert change(cluster, "a", "rem", gone)
        cluster.queues.clear()
        cluster.put("a", "y")
        cluster.settle("a", "b")
        assert cluster.acknowledged() == ["x", "y"]
        assert not cluster.queues["a", "d"], "it is sent nothing"


def test_a_voter_whose_match_is_forgotten_counts_for_nothing_until_it_answers_and_what_is_committed_stays() -> (
    None
):
    with bare_cluster("abcde") as cluster:
        led_by_a(cluster)
        cluster.put("a", "x")
        cluster.settle("a", "b", "c")
        assert cluster.acknowledged() == ["x"]
        committed = cluster["a"].raftCommitIndex
        cluster.lose("c", "d", "e")
        cluster.put("a", "y")
        cluster.settle("a", "b")
        matched = cluster["a"]._SyncObj__raftMatchIndex
        for node in matched:
            matched[node] = 0
        cluster.tick("a")
        assert cluster["a"].raftCommitIndex == committed
        cluster.lose("b")
        cluster.settle("a", "c")
        assert cluster.acknowledged() == ["x"], "two of five are no majority"
        cluster.settle("a", "b", "c")
        assert cluster.acknowledged() == ["x", "y"]
        assert sorted(matched.values())[-2:] == [committed + 1] * 2


def test_who_grants_a_vote_need_not_know_who_asks() -> None:
    with bare_cluster("ab") as cluster:
        led_by_a(cluster)
        request = {"type": "request_vote", "term": 5, "last_log_index": 9, "last_log_term": 4}
        cluster["b"].transport.receive(Node("z"), request)
        assert cluster.queues["b", "z"], "the vote is on its way"
