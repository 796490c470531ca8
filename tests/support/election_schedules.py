"""Schedules that break Raft unless a rule around pysyncobj prevents it."""

from typing import Any

from distlog.cluster.raft.messages import AppendReply, VoteReply
from tests.support.voters import Voters


def leader_gets_old_ack(rules: Any) -> Voters:
    cluster = Voters(rules=rules)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    cluster.propose("a", b"x")
    cluster.tick("a")
    cluster.lose("a")
    last_index = cluster["a"].journal.last_index
    old = AppendReply(cluster["a"].raft.term - 1, 1, last_index + 1, success=True, reset=False)
    cluster["a"].raft.receive("b", old)
    cluster.tick("a")
    return cluster


def candidate_gets_duplicate_vote(rules: Any) -> Voters:
    cluster = Voters("abcde", rules=rules)
    cluster.clock.now += 2
    cluster["a"].raft.tick()
    cluster["a"].sync()
    for _ in range(2):
        cluster["a"].raft.receive("b", VoteReply(cluster["a"].raft.term))
    return cluster
