"""When a voter may campaign: pre-vote, lost connections, terms, and a leader without a majority."""

from typing import Any

import pytest

from distlog.base.levels import HIGHEST_LEVEL
from distlog.cluster.raft.messages import (
    AppendEntries,
    PreVoteReply,
    PreVoteRequest,
    TermNotice,
    VoteRequest,
)
from distlog.cluster.raft.rules import PreVote, complete_rules
from tests.support.missing_rules import without
from tests.support.voters import ELECTION_S, Voters, directory_of

TICK_S = 0.025


def led_by_a(rules: Any = complete_rules, names: str = "abc") -> Voters:
    cluster = Voters(names, rules=rules)
    cluster.elect("a", *names[1:])
    cluster.settle("a", *names[1:])
    return cluster


def run(cluster: Voters, seconds: float, *names: str, cut_off: str = "") -> float:
    """Advance time in small steps until there is a new leader; return how long it took.

    `names` tick and exchange messages.  Messages from `cut_off` are lost.
    """
    leaders = [name for name in cluster.names if cluster[name].raft.is_leader]
    passed = 0.0
    while passed < seconds:
        passed += TICK_S
        cluster.clock.now += TICK_S
        for name in names:
            cluster[name].raft.tick()
            cluster[name].sync()
        cluster.lose(*cut_off)
        for one in names:
            for other in names:
                if one < other:
                    cluster.exchange(one, other)
        if any(cluster[name].raft.is_leader for name in names if name not in leaders):
            break
    return passed


def terms(cluster: Voters) -> set[int]:
    return {cluster[name].raft.term for name in cluster.names}


def sent(cluster: Voters, sender: str, receiver: str, kind: type) -> list[Any]:
    messages = cluster.decoded(cluster.queues[sender, receiver])
    return [message for message in messages if isinstance(message, kind)]


# --- A voter that was cut off ---------------------------------------------------------------------


def a_voter_that_was_cut_off_and_comes_back(rules: Any) -> tuple[Voters, int]:
    cluster = led_by_a(rules)
    term = cluster["a"].raft.term
    run(cluster, 10 * ELECTION_S, "a", "b", "c", cut_off="c")
    run(cluster, 10 * ELECTION_S, "a", "b", "c")
    return cluster, term


def test_returning_voter_does_not_disturb_leader() -> None:
    cluster, term = a_voter_that_was_cut_off_and_comes_back(complete_rules)
    assert cluster["a"].raft.is_leader
    assert terms(cluster) == {term}


def test_without_pre_vote_returner_deposes_leader() -> None:
    cluster, term = a_voter_that_was_cut_off_and_comes_back(without("pre_vote"))
    assert min(terms(cluster)) > term


def test_deaf_voter_does_not_disturb_leader() -> None:
    cluster = led_by_a()
    term = cluster["a"].raft.term
    for _ in range(400):
        run(cluster, TICK_S, "a", "b", cut_off="")
        cluster["c"].raft.tick()
        for receiver in "ab":
            cluster.queues[receiver, "c"].clear()
            cluster.deliver("c", receiver)
    assert cluster["a"].raft.is_leader
    assert terms(cluster) == {term}


# --- A leader that is gone ------------------------------------------------------------------------


def test_disconnected_leader_is_replaced_at_once() -> None:
    cluster = led_by_a()
    for follower in "bc":
        cluster[follower].raft.peer_disconnected("a")
    assert run(cluster, 10.0, "b", "c") < 0.2
    assert cluster["b"].raft.is_leader or cluster["c"].raft.is_leader


def test_silent_leader_is_replaced_after_timeout() -> None:
    cluster = led_by_a()
    passed = run(cluster, 10.0, "b", "c")
    assert 0.6 <= passed < 0.6 + ELECTION_S


def test_lone_disconnected_voter_waits() -> None:
    cluster = led_by_a()
    term = cluster["a"].raft.term
    cluster["b"].raft.peer_disconnected("a")
    for _ in range(200):
        cluster.clock.now += TICK_S
        for name in "acb":
            cluster[name].raft.tick()
        assert cluster.exchange("a", "c") is None
        cluster.lose("a")
        cluster.exchange("b", "c")
    assert terms(cluster) == {term}
    assert cluster["b"].raft.leader_id is None
    assert cluster["c"].raft.leader_id == "a"


def test_one_of_two_simultaneous_pre_votes_wins() -> None:
    cluster = led_by_a()
    for follower in "bc":
        cluster[follower].raft.peer_disconnected("a")
    cluster.clock.now += 0.06
    for follower in "bc":
        cluster[follower].raft.tick()
        assert sent(cluster, follower, "c" if follower == "b" else "b", PreVoteRequest)
    cluster.exchange("b", "c")
    for follower in "bc":
        cluster[follower].raft.tick()
        cluster[follower].sync()
    assert sent(cluster, "b", "c", VoteRequest)
    assert not sent(cluster, "c", "b", VoteRequest)
    cluster.exchange("b", "c")
    assert cluster["b"].raft.is_leader


def test_only_up_to_date_voter_is_elected() -> None:
    cluster = led_by_a()
    cluster.propose("a", b"acknowledged")
    cluster.settle("a", "b", rounds=2)
    cluster.lose("c")
    assert cluster.acknowledged() == [b"acknowledged"]
    for follower in "bc":
        cluster[follower].raft.peer_disconnected("a")
    term = cluster["b"].raft.term
    run(cluster, 10.0, "b", "c")
    assert cluster["b"].raft.is_leader
    assert cluster["b"].raft.term == term + 1, "the other one did not even campaign"


def test_hearing_leader_cancels_pre_vote() -> None:
    cluster = led_by_a()
    cluster["b"].raft.peer_disconnected("a")
    cluster["c"].raft.peer_disconnected("a")
    cluster.clock.now += 0.06
    cluster["b"].raft.tick()
    cluster.exchange("b", "c")
    cluster["b"].raft.peer_connected("a", directory_of("a"), HIGHEST_LEVEL)
    cluster.tick("a")
    assert sent(cluster, "a", "b", AppendEntries)
    cluster.deliver("a", "b")
    term = cluster["b"].raft.term
    cluster["b"].raft.tick()
    assert cluster["b"].raft.term == term


def test_restarted_voter_does_not_depose_leader() -> None:
    cluster = led_by_a()
    cluster.restart("c", cluster["c"].disk.kill())
    cluster["b"].raft.peer_disconnected("a")
    question = PreVoteRequest(cluster["b"].raft.term, 1, 1 << 40, 1 << 40)
    cluster["c"].raft.receive("b", question)
    assert not sent(cluster, "c", "b", PreVoteReply)
    cluster.clock.now += 0.61
    cluster["c"].raft.receive("b", question)
    assert sent(cluster, "c", "b", PreVoteReply)


def test_leader_grants_no_pre_vote() -> None:
    cluster = led_by_a()
    cluster.clock.now += 0.61
    cluster["a"].raft.receive("b", PreVoteRequest(cluster["a"].raft.term, 1, 1 << 40, 1 << 40))
    assert not sent(cluster, "a", "b", PreVoteReply)


# --- Terms ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "old", [AppendEntries(1, 1, 1, 1, 0, 1), VoteRequest(1, 1, 0), PreVoteRequest(1, 1, 1, 0)]
)
def test_stale_sender_learns_newer_term(old: Any) -> None:
    cluster = led_by_a()
    cluster.elect("b", "c")
    cluster.lose("a", "b", "c")
    assert cluster["c"].raft.term > 1
    cluster["c"].raft.receive("a", old)
    assert sent(cluster, "c", "a", TermNotice) == [TermNotice(cluster["c"].raft.term)]


def test_newer_term_demotes_leader_without_vote() -> None:
    cluster = led_by_a()
    raft = cluster["a"].raft
    raft.receive("c", TermNotice(raft.term + 5))
    cluster["a"].sync()
    assert not raft.is_leader
    assert raft.leader_id is None
    raft.receive("c", TermNotice(raft.term - 1))
    assert not cluster.queues["a", "c"]


def test_a_voter_in_a_newer_term_does_not_stay_deaf() -> None:
    cluster = led_by_a()
    term = cluster["a"].raft.term
    cluster["c"].raft.receive("b", VoteRequest(term + 3, 0, 0))
    cluster["c"].sync()
    assert cluster["c"].raft.term == term + 3
    cluster.lose("c")
    cluster.settle("a", "b", "c", rounds=2)
    run(cluster, 10.0, "a", "b", "c")
    assert len(terms(cluster)) == 1
    assert min(terms(cluster)) > term + 3


# --- A leader without a majority ------------------------------------------------------------------


def test_unanswered_leader_quits_in_two_timeouts() -> None:
    cluster = led_by_a()
    raft = cluster["a"].raft
    passed = 0.0
    while raft.is_leader:
        assert passed < 2 * ELECTION_S + 0.1
        passed += TICK_S
        cluster.clock.now += TICK_S
        raft.tick()
        cluster.lose("a")
    assert passed > ELECTION_S, "a slow moment is no loss of the majority"
    assert raft.leader_id is None


def test_leader_with_majority_stays() -> None:
    cluster = led_by_a()
    run(cluster, 10 * ELECTION_S, "a", "b", cut_off="c")
    assert cluster["a"].raft.is_leader


# --- The pre-vote rule alone ----------------------------------------------------------------------


def test_pre_vote_counts_each_voter_once() -> None:
    voters = frozenset("bcde")
    pre_vote = PreVote()
    number = pre_vote.begin(term=4)
    for _ in range(3):
        pre_vote.take("b", PreVoteReply(4, number))
    pre_vote.take("z", PreVoteReply(4, number))
    assert not pre_vote.is_won(4, voters)
    pre_vote.take("c", PreVoteReply(4, number))
    assert pre_vote.is_won(4, voters)
    assert not pre_vote.is_won(5, voters), "the term has changed since it was asked"
    pre_vote.abandon()
    assert not pre_vote.is_won(4, voters)


def test_reply_to_older_round_is_ignored() -> None:
    pre_vote = PreVote()
    old = pre_vote.begin(term=4)
    pre_vote.begin(term=4)
    pre_vote.take("b", PreVoteReply(4, old))
    assert not pre_vote.is_won(4, frozenset("bc"))


@pytest.mark.parametrize(
    ("request_of", "hears_leader", "is_granted"),
    [
        ((4, 7, 3), False, True),
        ((5, 7, 3), False, True),
        ((4, 8, 3), False, True),
        ((4, 1, 4), False, True),
        ((3, 7, 3), False, False),
        ((4, 6, 3), False, False),
        ((4, 9, 2), False, False),
        ((4, 7, 3), True, False),
    ],
)
def test_pre_vote_grant_conditions(
    request_of: tuple[int, int, int], hears_leader: bool, is_granted: bool
) -> None:
    term, last_index, last_term = request_of
    request = PreVoteRequest(term, 1, last_index, last_term)
    granted = PreVote().grants(
        request, term=4, last_index=7, last_term=3, hears_leader=hears_leader
    )
    assert granted is is_granted
