"""The installed library's hooks make its voter set follow the journal's configuration."""

from pysyncobj.node import Node

from tests.unit.cluster.raft.contract.bare_library import Cluster, bare_cluster


def led_by_a(cluster: Cluster) -> None:
    assert cluster.elect("a", *cluster.names[1:])
    cluster.settle("a", *cluster.names[1:])


def change(cluster: Cluster, name: str, kind: str, node_id: str) -> bool:
    return bool(cluster[name]._SyncObj__doChangeCluster([kind, node_id]))


def test_voter_changes_take_effect_at_once() -> None:
    """The library's own membership commands stay disabled."""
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


def test_reset_match_uncounts_voter_but_keeps_commits() -> None:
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


def test_vote_is_granted_to_unknown_candidate() -> None:
    with bare_cluster("ab") as cluster:
        led_by_a(cluster)
        request = {"type": "request_vote", "term": 5, "last_log_index": 9, "last_log_term": 4}
        cluster["b"].transport.receive(Node("z"), request)
        assert cluster.queues["b", "z"], "the vote is on its way"
