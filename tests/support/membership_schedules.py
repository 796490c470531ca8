"""Schedules that break a membership change unless a rule prevents it."""

from distlog.cluster.raft.rules import complete_rules
from tests.support.voters import RulesMaker, Voters


def led_by_a(names: str = "abc", rules: RulesMaker = complete_rules) -> Voters:
    cluster = Voters(names, rules=rules)
    cluster.elect("a", *names[1:])
    cluster.settle("a", *names[1:])
    cluster["a"].membership.step()
    return cluster


def voters_of(cluster: Voters, name: str) -> str:
    return "".join(cluster[name].raft.configuration.voters)


def grow(cluster: Voters, leader: str, name: str, *helpers: str) -> None:
    """Start a node and let it become a voter."""
    cluster.start_empty(name)
    cluster.add_learner(leader, name)
    cluster.settle(leader, *helpers, name)
    cluster.promote(leader, *helpers, name)


def disjoint_majorities(rules: RulesMaker) -> str | None:
    """V9: a leader without its followers adds four voters in turn, and commits with them."""
    cluster = led_by_a("abc", rules)
    cluster.lose(*"abc")
    for name in "defg":
        cluster.start_empty(name)
    for name in "defg":
        cluster.add_learner("a", name)
        exchange_briefly(cluster, "a", *"defg")
    for _ in range(12):
        # The new nodes can catch up in this time, but the leader does not yet miss its followers.
        cluster["a"].membership.step()
        exchange_briefly(cluster, "a", *"defg")
    cluster.propose("a", b"w")
    for _ in range(4):
        exchange_briefly(cluster, "a", *"defg")
    acknowledged = cluster.acknowledged()
    cluster.lose(*"abcdefg")
    cluster.elect("b", "c")
    if acknowledged and cluster["b"].raft.is_leader:
        return "leader completeness: b leads by the votes of b and c, and lacks what a acknowledged"
    return None


def exchange_briefly(cluster: Voters, leader: str, *others: str) -> None:
    """Let a leader and some other nodes run for a few hundredths of a second."""
    cluster.clock.now += 0.06
    cluster[leader].raft.tick()
    cluster[leader].sync()
    for other in others:
        cluster.exchange(leader, other)


def restart_forgets_voters(rules: RulesMaker) -> str | None:
    """V10.  Two of five voters restart.  In the initial configuration they are two of three."""
    cluster = led_by_a("abc", rules)
    for name in "de":
        grow(cluster, "a", name, *[each for each in "bcd" if each in cluster.voters])
    assert voters_of(cluster, "a") == "abcde"
    for name in "ab":
        cluster.restart(name, cluster[name].disk)
    cluster.lose(*"abcde")
    lead = [wins_election(cluster, "a", "b"), wins_election(cluster, "c", "d", "e")]
    if all(lead):
        return "one leader at a time: a leads by two of five, and c by the other three"
    return None


def wins_election(cluster: Voters, candidate: str, *helpers: str) -> bool:
    """Tell whether a candidate wins with only these helpers."""
    try:
        cluster.elect(candidate, *helpers)
    except AssertionError:
        return False
    return cluster[candidate].raft.is_leader


def learner_misses_leader(rules: RulesMaker) -> str | None:
    """V15: an up-to-date learner misses the leader, and so does a voter that would vote for it."""
    cluster = led_by_a("ab", rules)
    cluster.start_empty("d")
    cluster.add_learner("a", "d")
    cluster.settle("a", "b", "d")
    cluster.lose("a", "b", "d")
    if wins_election(cluster, "d", "b"):
        return "voters lead: d leads, which is a learner"
    return None


def wiped_voter_votes(rules: RulesMaker) -> str | None:
    """Two of three voters acknowledge; one returns with an empty disk, and votes for the third."""
    cluster = led_by_a("abc", rules)
    cluster.lose("c")
    cluster.propose("a", b"kept")
    cluster.settle("a", "b")
    assert cluster.acknowledged() == [b"kept"]
    cluster.start_empty("b", "a-new-disk")
    cluster.lose(*"abc")
    if wins_election(cluster, "c", "b"):
        return (
            "leader completeness: c leads by the vote of a wiped b, and lacks what was acknowledged"
        )
    return None


def empty_learner_is_promoted(rules: RulesMaker) -> str | None:
    """A cluster of one takes a second node that is slow to catch up."""
    cluster = led_by_a("a", rules)
    cluster.start_empty("b")
    cluster.add_learner("a", "b")
    # All messages to b are lost, so it has acknowledged nothing.
    for _ in range(20):
        cluster.settle("a")
        cluster.lose("b")
        cluster["a"].membership.step()
    cluster.propose("a", b"x")
    cluster.settle("a")
    if cluster.acknowledged() != [b"x"]:
        return "writes go on: a cluster of one waits for a new voter that has nothing"
    return None
