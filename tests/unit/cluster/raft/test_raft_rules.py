"""Each rule around pysyncobj has a schedule that breaks the bare library.

The schedule is harmless with the rule, and harmful without it.
"""

from random import Random
from typing import Any

import pytest

from distlog.base.levels import HIGHEST_LEVEL
from distlog.cluster.raft import messages
from distlog.cluster.raft.messages import AppendEntries, AppendReply, VoteReply
from distlog.cluster.raft.rules import CommitGate, ConsensusViolated, complete_rules
from distlog.cluster.raft.voter import RestorePoint
from distlog.state.commands import ENTRY_TYPE_OPAQUE
from tests.support.election_schedules import (
    candidate_gets_duplicate_vote,
    leader_gets_old_ack,
)
from tests.support.missing_rules import without
from tests.support.voters import Voters, directory_of

COMMANDS = [b"c%d" % number for number in range(6)]


def test_three_voters_apply_same_entries() -> None:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.propose("a", *COMMANDS)
    cluster.settle("a", "b", "c")
    assert cluster.acknowledged() == COMMANDS
    assert [command for _, command in cluster["a"].applied] == COMMANDS
    assert cluster["a"].applied == cluster["b"].applied == cluster["c"].applied


# --- V1: only durable state is acknowledged -------------------------------------------------------


def a_leader_whose_fsync_is_slow(rules: Any) -> Voters:
    cluster = Voters(rules=rules)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    cluster.sync_at_once = False
    cluster.propose("a", b"z")
    cluster.tick("a")
    for follower in "bc":
        cluster.deliver("a", follower)
        cluster[follower].sync()
        cluster.deliver(follower, "a")
    cluster.tick("a")
    return cluster


def test_v01_leader_counts_itself_after_fsync() -> None:
    cluster = a_leader_whose_fsync_is_slow(complete_rules)
    assert cluster.acknowledged() == []
    cluster["a"].sync()
    cluster.tick("a")
    assert cluster.acknowledged() == [b"z"]


def test_v01_leader_commits_what_it_has_synced_while_followers_are_ahead() -> None:
    gate = CommitGate()
    ahead = AppendReply(sender_term=1, number=1, next_index=10, success=True, reset=False)
    assert gate.admit("b", ahead, 5).next_index == 6
    assert [reply.next_index for _, reply in gate.release(7)] == [8]
    assert gate.release(12) == [("b", ahead)]
    assert gate.release(13) == []


def test_v01_without_commit_gate_leader_acks_early() -> None:
    cluster = a_leader_whose_fsync_is_slow(without("commit_gate"))
    assert cluster.acknowledged() == [b"z"]
    assert cluster["a"].journal.durable_index < cluster["a"].journal.last_index


def a_follower_whose_fsync_is_slow(rules: Any) -> Voters:
    cluster = Voters(rules=rules)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    cluster.lose("a")
    cluster.propose("a", b"y")
    cluster.tick("a")
    cluster.sync_at_once = False
    cluster.deliver("a", "b")
    assert cluster["b"].journal.sequence > cluster["b"].journal.durable_sequence
    return cluster


def highest_claim(cluster: Voters) -> int:
    """Return the last index of a's log that b's replies in flight acknowledge."""
    replies = [messages.decode(payload, "b") for payload in cluster.queues["b", "a"]]
    return max(
        (reply.next_index - 1 for reply in replies if isinstance(reply, AppendReply)), default=0
    )


def test_v01_a_follower_answers_only_after_its_fsync() -> None:
    cluster = a_follower_whose_fsync_is_slow(complete_rules)
    assert highest_claim(cluster) <= cluster["b"].journal.durable_index
    cluster["b"].sync()
    assert highest_claim(cluster) == cluster["b"].journal.last_index


def test_v01_without_gate_follower_acks_unsynced() -> None:
    cluster = a_follower_whose_fsync_is_slow(without("persistence_gate"))
    assert highest_claim(cluster) > cluster["b"].journal.durable_index


def test_v01_vote_is_sent_after_fsync() -> None:
    cluster = Voters(sync_at_once=False)
    cluster.clock.now += 2
    cluster["a"].raft.tick()
    assert not cluster.queues["a", "b"], "a candidate votes for itself durably before it asks"
    cluster["a"].sync()
    cluster.deliver("a", "b")
    assert not cluster.queues["b", "a"]
    cluster["b"].sync()
    assert len(cluster.queues["b", "a"]) == 1


def test_v01_a_single_voter_waits_for_its_own_fsync() -> None:
    cluster = Voters("a", sync_at_once=False)
    cluster["a"].sync()
    for _ in range(3):
        cluster.clock.now += 2
        cluster["a"].raft.tick()
        cluster["a"].sync()
    cluster.tick("a")
    cluster.propose("a", b"q")
    cluster.tick("a", "a", "a")
    assert cluster.acknowledged() == []
    cluster["a"].sync()
    cluster.tick("a")
    assert cluster.acknowledged() == [b"q"]


# --- V2: only a real conflict deletes -----------------------------------------------------------


def a_follower_that_is_sent_old_entries_again(rules: Any) -> tuple[Voters, int]:
    cluster = Voters(rules=rules)
    cluster.elect("a", "b", "c")
    cluster.propose("a", *COMMANDS)
    cluster.tick("a")
    cluster.exchange("a", "b")
    journal = cluster["b"].journal
    last_index = journal.last_index
    again = AppendEntries(
        sender_term=cluster["a"].raft.term,
        number=500,
        commit_index=2,
        previous_index=2,
        previous_term=journal.term_at(2) or 0,
        retain_from=1,
        entries=[tuple(journal.entry(3)), tuple(journal.entry(4))],  # type: ignore[list-item]
    )
    cluster.queues["b", "a"].clear()
    cluster["b"].raft.receive("a", again)
    cluster["b"].sync()
    return cluster, last_index


def test_v02_resent_entries_delete_nothing() -> None:
    cluster, last_index = a_follower_that_is_sent_old_entries_again(complete_rules)
    assert cluster["b"].journal.last_index == last_index
    followers = cluster["a"].raft.followers
    before = [followers.get(name).match_index for name in "bc"]
    cluster.deliver("b", "a")
    assert [followers.get(name).match_index for name in "bc"] == before


def test_v02_without_filter_acked_entries_vanish() -> None:
    cluster, last_index = a_follower_that_is_sent_old_entries_again(without("append_filter"))
    assert cluster["b"].journal.last_index < last_index


def test_v02_conflict_truncates_at_first_mismatch() -> None:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    cluster.propose("a", b"lost1", b"lost2")
    cluster.tick("a")
    cluster.lose("a")
    cluster.elect("b", "c")
    cluster.propose("b", *COMMANDS)
    cluster.settle("b", "c")
    cluster.lose("a")
    cluster.settle("b", "a", "c", rounds=8)
    assert [command for _, command in cluster["a"].applied] == COMMANDS
    assert (b"lost1", 0) not in cluster.outcomes
    assert cluster["a"].applied == cluster["b"].applied


def test_v02_conflict_with_applied_entry_is_fatal() -> None:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.propose("a", *COMMANDS)
    cluster.settle("a", "b", "c")
    raft = cluster["b"].raft
    wrong = AppendEntries(
        sender_term=raft.term + 1,
        number=1,
        commit_index=1,
        previous_index=2,
        previous_term=raft.journal.term_at(2) or 0,
        retain_from=1,
        entries=[(bytes([ENTRY_TYPE_OPAQUE]) + b"other", 3, raft.term + 1)],
    )
    with pytest.raises(ConsensusViolated, match="applied entry 3"):
        raft.receive("a", wrong)


# --- V4: an acknowledgement counts in its own term ----------------------------------------------


def test_v04_ack_of_older_term_is_ignored() -> None:
    assert leader_gets_old_ack(complete_rules).acknowledged() == []


def test_v04_without_filter_old_ack_commits() -> None:
    cluster = leader_gets_old_ack(without("acknowledgements"))
    assert cluster.acknowledged() == [b"x"]


# --- V6: a checkpoint newer than the journal's start never empties it -----------------------------


def test_v06_restart_from_checkpoint_keeps_journal() -> None:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.propose("a", *COMMANDS)
    cluster.settle("a", "b", "c")
    journal = cluster["b"].journal
    last_index = journal.last_index
    point = RestorePoint(journal.entry(4), journal.entry(5))
    cluster.restart("b", cluster["b"].disk.crash(Random(1)), point)
    restarted = cluster["b"]
    assert restarted.raft.last_applied == 5
    assert (restarted.journal.first_index, restarted.journal.last_index) == (1, last_index)
    cluster.settle("a", "b", "c", rounds=6)
    assert [index for index, _ in restarted.applied] == list(range(6, last_index + 1))


def test_v06_checkpoint_outside_journal_is_refused() -> None:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.propose("a", *COMMANDS)
    cluster.settle("a", "b", "c")
    journal = cluster["b"].journal
    other = journal.entry(5)._replace(payload=bytes([ENTRY_TYPE_OPAQUE]) + b"other")
    with pytest.raises(ConsensusViolated, match="checkpoint"):
        cluster.restart(
            "b", cluster["b"].disk.crash(Random(1)), RestorePoint(journal.entry(4), other)
        )


# --- V8: a conflicting last entry is found once --------------------------------------------------


def a_follower_with_a_conflicting_tail_and_a_pipelining_leader(rules: Any) -> Voters:
    cluster = Voters(rules=rules, in_flight_size_max=64 << 20)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    cluster.propose("a", *[b"lost%d" % number for number in range(5)])
    cluster.tick("a")
    cluster.lose("a")
    cluster.elect("b", "c")
    # More than fits into one message, so that several are in flight at once.
    cluster.propose("b", *[bytes([65 + number]) * 900_000 for number in range(8)])
    cluster.settle("b", "c")
    cluster.lose("a")
    cluster["b"].raft.peer_disconnected("a")
    cluster["b"].raft.peer_connected("a", directory_of("a"), HIGHEST_LEVEL)
    return cluster


def test_v08_conflicting_follower_catches_up() -> None:
    cluster = a_follower_with_a_conflicting_tail_and_a_pipelining_leader(complete_rules)
    cluster.settle("b", "a", rounds=9)
    assert cluster["a"].applied == cluster["b"].applied
    assert len(cluster["a"].applied) == 8


# --- V11: one vote per voter ---------------------------------------------------------------------


def test_v11_duplicate_vote_counts_once() -> None:
    cluster = candidate_gets_duplicate_vote(complete_rules)
    assert not cluster["a"].raft.is_leader
    cluster["a"].raft.receive("c", VoteReply(cluster["a"].raft.term))
    assert cluster["a"].raft.is_leader


def test_v11_without_filter_one_vote_elects_twice() -> None:
    cluster = candidate_gets_duplicate_vote(without("vote_filter"))
    assert cluster["a"].raft.is_leader


# --- Flow ----------------------------------------------------------------------------------------


def test_lagging_follower_catches_up_in_windows() -> None:
    cluster = Voters(in_flight_size_max=2 << 20)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    cluster["a"].raft.peer_disconnected("c")
    for number in range(30):
        cluster.propose("a", bytes([65 + number]) * 500_000)
        cluster.settle("a", "b", rounds=2)
    cluster["a"].raft.peer_connected("c", directory_of("c"), HIGHEST_LEVEL)
    cluster.lose("c")
    in_flight_max = 0
    for _ in range(200):
        cluster.tick("a")
        in_flight_max = max(in_flight_max, sum(map(len, cluster.queues["a", "c"])))
        cluster.deliver("a", "c", 1)
        cluster.deliver("c", "a")
        cluster.tick("c")
    assert cluster["c"].applied == cluster["a"].applied
    assert in_flight_max < 5 << 20, "the window bounds what is on its way"


def test_all_voters_learn_safe_compaction_index() -> None:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.propose("a", *COMMANDS)
    cluster.settle("a", "b")
    assert cluster["a"].raft.retain_from == cluster["a"].raft.followers.progress["c"].match_index
    assert cluster["a"].raft.retain_from < cluster["a"].journal.last_index
    cluster.settle("a", "b", "c", rounds=6)
    last_index = cluster["a"].journal.last_index
    assert {cluster[name].raft.retain_from for name in "abc"} == {last_index}


# --- Elections ------------------------------------------------------------------------------------


def test_paused_follower_delays_its_campaign() -> None:
    cluster = Voters(step_time_max_s=0.1)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    # The whole machine paused for a minute, so no node could send anything.
    cluster.clock.now += 60
    cluster["b"].raft.tick()
    assert not cluster.queues["b", "c"]
    for _ in range(20):
        cluster.clock.now += 0.1
        cluster["b"].raft.tick()
    assert cluster.queues["b", "c"], "but silence while it runs is silence of the leader"


def test_paused_leader_recovers_with_first_replies() -> None:
    cluster = Voters(step_time_max_s=0.1)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    assert cluster["a"].raft.is_in_touch
    cluster.clock.now += 60
    cluster.settle("a", "b", "c")
    assert cluster["a"].raft.is_in_touch
    for _ in range(10):
        cluster.tick("a")
    assert not cluster["a"].raft.is_in_touch, "nobody has answered for half a second"


def test_low_guess_does_not_mark_voter_far_behind() -> None:
    """The voter's last term began long before the leader's journal, and all nodes restarted."""
    cluster = Voters(journal_file_size_max=2000)
    cluster.elect("a", "b", "c")
    for number in range(40):
        cluster.propose("a", b"x%d" % number * 20)
        cluster.settle("a", "b", "c", rounds=1)
    cluster.settle("a", "b", "c")
    applied = cluster["b"].raft.last_applied
    remove_files = cluster["b"].journal.compact(min(applied - 1, cluster["b"].raft.retain_from))
    assert remove_files is not None
    remove_files()
    cluster.propose("a", b"tail")
    cluster.tick("a")
    cluster.lose("a")
    points = {"a": cluster.restore_point("a", 5)}
    points |= {name: cluster.restore_point(name, applied) for name in "bc"}
    for name, point in points.items():
        cluster.restart(name, cluster[name].disk.crash(Random(1)), point)
    for leader, follower in (("b", "c"), ("c", "b"), ("b", "c")):
        cluster.elect(leader, follower)
        cluster.settle(leader, follower)
        cluster.lose("a")
    cluster.settle("b", "a", rounds=8)
    assert cluster["b"].raft.followers.needing_snapshot() == set()
    assert cluster["a"].journal.last_index == cluster["b"].journal.last_index


def test_rewound_voter_resumes_after_its_match() -> None:
    """The leader may have compacted the entries that the voter confirmed.

    Resuming before them would strand it forever.
    """
    cluster = Voters(in_flight_size_max=1, journal_file_size_max=2000)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    leader = cluster["a"].raft
    for number in range(40):
        cluster.propose("a", b"x%d" % number * 20)
        cluster.settle("a", "b", "c", rounds=1)
    # Two entries, one message at a time: the second one waits for the window.
    for _ in range(2):
        cluster.propose("a", b"tail")
        cluster.tick("a")
    cluster.deliver("a", "c")
    # A stale rejection precedes the acknowledgements in the queue.
    refusal = AppendReply(leader.term, leader.sent_count, 3, success=False, reset=True)
    leader.receive("c", refusal)
    cluster.exchange("a", "b")
    cluster.deliver("c", "a")
    assert leader.followers.progress["c"].match_index > 40
    remove_files = cluster["a"].journal.compact(min(leader.last_applied - 1, leader.retain_from))
    assert remove_files is not None
    remove_files()
    assert cluster["a"].journal.first_index > 3
    cluster.settle("a", "b", "c")
    assert leader.followers.needing_snapshot() == set()
    assert cluster["c"].applied == cluster["a"].applied
