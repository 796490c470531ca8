"""A voter that needs entries which the leader has compacted.

The voter is notified, stays quiet, and gets entries again after a snapshot.
"""

from distlog.base.levels import HIGHEST_LEVEL
from distlog.cluster.raft.messages import CheckpointNeeded
from tests.support.voters import Voters, directory_of


def a_voter_that_lacks_what_the_leader_has_forgotten() -> Voters:
    """Return a cluster whose leader `a` has compacted entries that the reconnected `c` lacks."""
    cluster = Voters(journal_file_size_max=2000, reserve_size=1 << 20)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    cluster["a"].raft.peer_disconnected("c")
    for number in range(40):
        cluster.propose("a", b"x%d" % number * 20)
        cluster.settle("a", "b", rounds=1)
    cluster.settle("a", "b")
    assert cluster["a"].journal.compact(cluster["a"].raft.last_applied - 1) is not None
    cluster["a"].raft.peer_connected("c", directory_of("c"), HIGHEST_LEVEL)
    cluster.lose("c")
    return cluster


def test_far_behind_voter_is_notified_and_quiet() -> None:
    cluster = a_voter_that_lacks_what_the_leader_has_forgotten()
    needed: list[int] = []
    cluster["c"].raft.checkpoint_needed = needed.append
    term = cluster["a"].raft.term
    for _ in range(60):
        cluster.tick("a")
        cluster.deliver("a", "c")
        cluster.tick("c")
        cluster.deliver("c", "a")
    assert set(needed) == {cluster["a"].journal.first_index}
    assert cluster["a"].raft.followers.needing_snapshot() == {"c"}
    assert not cluster.queues["c", "b"], "it hears its leader, and campaigns with nobody"
    assert cluster["c"].raft.term == term
    assert cluster["c"].raft.leader_id == "a"


def test_full_voter_is_notified_too() -> None:
    """After a rejoin, only the snapshot removes the segments that fill its disk."""
    cluster = a_voter_that_lacks_what_the_leader_has_forgotten()
    full = cluster["c"]
    full.fill_disk()
    needed: list[int] = []
    full.raft.checkpoint_needed = needed.append
    leader = cluster["a"].raft
    # The leader knows nothing of a new member, so it begins at the end of its journal.
    leader.followers.progress["c"].next_index = leader.journal.last_index
    for _ in range(10):
        cluster.tick("a")
        cluster.exchange("a", "b")
        cluster.exchange("a", "c")
    assert leader.followers.lacking_space() == {"c": "bytes"}
    assert set(needed) == {leader.journal.first_index}


def test_notice_of_other_leader_or_term_is_ignored() -> None:
    cluster = a_voter_that_lacks_what_the_leader_has_forgotten()
    needed: list[int] = []
    cluster["c"].raft.checkpoint_needed = needed.append
    cluster.tick("a")
    cluster.deliver("a", "c")
    needed.clear()
    term = cluster["a"].raft.term
    cluster["c"].raft.receive("b", CheckpointNeeded(term, 30))
    cluster["c"].raft.receive("a", CheckpointNeeded(term - 1, 30))
    assert needed == []
    cluster["c"].raft.receive("a", CheckpointNeeded(term, 30))
    assert needed == [30]


def test_replication_resumes_after_snapshot() -> None:
    cluster = a_voter_that_lacks_what_the_leader_has_forgotten()
    for _ in range(10):
        cluster.tick("a")
        cluster.deliver("a", "c")
        cluster.deliver("c", "a")
    assert cluster["a"].raft.followers.needing_snapshot() == {"c"}
    # Its journal restarts at the leader's checkpoint, as after a snapshot install.
    applied = cluster["a"].raft.last_applied
    journal = cluster["c"].journal
    journal.truncate_from(journal.first_index)
    for entry in cluster["a"].journal.entries(applied - 1, applied + 1):
        journal.append(*entry)
    cluster["c"].sync()
    cluster["a"].raft.peer_disconnected("c")
    cluster.restart("c", cluster["c"].disk.kill(), cluster.restore_point("a", applied))
    cluster["a"].raft.peer_connected("c", directory_of("c"), HIGHEST_LEVEL)
    cluster.lose("c")
    cluster.propose("a", b"after")
    cluster.settle("a", "b", "c", rounds=30)
    assert cluster["a"].raft.followers.needing_snapshot() == set()
    assert cluster["c"].journal.last_index == cluster["a"].journal.last_index


def test_notice_names_first_entry_leader_will_keep() -> None:
    """The snapshot causes a checkpoint, after which the leader may compact what all voters have."""
    cluster = a_voter_that_lacks_what_the_leader_has_forgotten()
    needed: list[int] = []
    cluster["c"].raft.checkpoint_needed = needed.append
    leader = cluster["a"].raft
    leader.retain_from = leader.journal.first_index + 1
    for _ in range(10):
        cluster.tick("a")
        cluster.deliver("a", "c")
        cluster.deliver("c", "a")
    assert set(needed) == {leader.retain_from}
