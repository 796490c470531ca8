"""Members change one at a time, through the log, and identities are never confused.

Each scenario runs here with all rules.
The simulation's ablation.py runs it without the rule that it tests.
"""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from distlog.base.levels import HIGHEST_LEVEL
from distlog.cluster.discovery.view import (
    DiscoveredNode,
    DiscoverySnapshot,
    Liveness,
    NodeDescription,
)
from distlog.cluster.raft.rules import complete_rules
from distlog.cluster.replica.members import ReplacementPolicy
from distlog.errors import (
    InvalidRequest,
    MemberNotFound,
    MembershipChangeRefused,
    MembershipChangeUnderWay,
)
from distlog.state.configuration import Addresses
from tests.support.membership_schedules import (
    disjoint_majorities,
    empty_learner_is_promoted,
    grow,
    learner_misses_leader,
    led_by_a,
    restart_forgets_voters,
    voters_of,
    wiped_voter_votes,
)
from tests.support.voters import ELECTION_S, Voters, directory_of

pytestmark = pytest.mark.slow


def ignore(_result: Any, _code: int) -> None: ...


def learners_of(cluster: Voters, name: str) -> str:
    return "".join(cluster[name].raft.configuration.learners)


def remove(cluster: Voters, leader: str, name: str, *helpers: str) -> None:
    cluster[leader].membership.remove(name, force=False, done=ignore)
    cluster.settle(leader, *helpers)


# --- Growing and shrinking ------------------------------------------------------------------------


def surround(voter, **changes) -> None:
    voter.membership.context = replace(voter.membership.context, **changes)


def test_learner_catches_up_and_votes() -> None:
    cluster = led_by_a("a")
    cluster.propose("a", b"before")
    cluster.settle("a")
    cluster.start_empty("b")
    cluster.add_learner("a", "b")
    cluster.settle("a", "b")
    assert (voters_of(cluster, "b"), learners_of(cluster, "b")) == ("a", "b")
    assert cluster["b"].applied == [(3, b"before")], "it is sent everything"
    cluster.promote("a", "b")
    assert (voters_of(cluster, "a"), learners_of(cluster, "a")) == ("ab", "")
    assert voters_of(cluster, "b") == "ab"
    cluster.propose("a", b"after")
    cluster.tick("a", "a")
    assert b"after" not in cluster.acknowledged(), "one of two is no majority"
    cluster.settle("a", "b")
    assert b"after" in cluster.acknowledged()


def test_learner_does_not_count_for_quorum() -> None:
    cluster = led_by_a()
    cluster.start_empty("d")
    cluster.add_learner("a", "d")
    cluster.settle("a", "b", "c", "d")
    cluster.lose("b", "c")
    cluster.propose("a", b"x")
    cluster.settle("a", "d")
    assert cluster["d"].journal.last_index == cluster["a"].journal.last_index
    assert cluster.acknowledged() == []


def test_grows_to_five_and_shrinks_under_load() -> None:
    cluster = led_by_a("a")
    wanted = []
    for count, name in enumerate("bcde", 1):
        cluster.propose("a", b"before-" + name.encode())
        grow(cluster, "a", name, *"bcde"[: count - 1])
        wanted.append(b"before-" + name.encode())
    assert voters_of(cluster, "a") == "abcde"
    for count, name in reversed(list(enumerate("bcde"))):
        cluster.propose("a", b"after-" + name.encode())
        remove(cluster, "a", name, *"bcde"[:count])
        wanted.append(b"after-" + name.encode())
        assert name not in voters_of(cluster, "a")
    cluster.settle("a")
    assert cluster.acknowledged() == wanted
    assert [command for _, command in cluster["a"].applied] == wanted
    assert cluster["a"].raft.voters == frozenset()


def test_last_remaining_voter_continues_alone() -> None:
    """After two voters shrink to one, nothing waits for the removed voter's acknowledgement."""
    cluster = led_by_a("ab")
    cluster.lose("b")
    cluster.propose("a", b"x")
    cluster.tick("a")
    assert cluster.acknowledged() == []
    cluster["a"].membership.remove("b", force=True, done=ignore)
    cluster.settle("a")
    assert cluster.acknowledged() == [b"x"]
    assert voters_of(cluster, "a") == "a"


def test_moved_member_is_found_at_new_address() -> None:
    cluster = led_by_a("a")
    grow(cluster, "a", "b")
    before = cluster["a"].raft.configuration.addresses_of("b")
    surround(cluster["a"], heard_at={"b": before._replace(peer="elsewhere:1")}.get)
    cluster["a"].membership.step()
    cluster.settle("a", "b")
    assert cluster["b"].raft.configuration.addresses_of("b").peer == "elsewhere:1"
    index = cluster["a"].raft.configuration.raft_index
    cluster["a"].membership.step()
    cluster.settle("a", "b")
    assert cluster["a"].raft.configuration.raft_index == index, "it is said once"


# --- Refused changes ------------------------------------------------------------------------------


def test_a_second_change_waits_for_the_first() -> None:
    cluster = led_by_a("abcde")
    membership = cluster["a"].membership
    membership.remove("e", force=False, done=ignore)
    with pytest.raises(MembershipChangeUnderWay):
        membership.remove("d", force=False, done=ignore)
    cluster.tick("a")
    with pytest.raises(MembershipChangeUnderWay):
        membership.remove("d", force=False, done=ignore)
    cluster.settle("a", "b", "c", "d")
    membership.remove("d", force=False, done=ignore)


def test_member_stays_until_removal_commits() -> None:
    cluster = led_by_a()
    membership = cluster["a"].membership
    membership.remove("c", force=False, done=ignore)
    cluster.tick("a")
    assert voters_of(cluster, "a") == "ab"
    with pytest.raises(MembershipChangeUnderWay):
        membership.remove("c", force=False, done=ignore)
    # The member gets the same answer when it asks itself and names its directory.
    with pytest.raises(MembershipChangeUnderWay):
        membership.check("c", "", directory_of("c"))
    with pytest.raises(MemberNotFound):
        membership.check("c", "", "another-directory")
    cluster.settle("a", "b")
    with pytest.raises(MemberNotFound):
        membership.remove("c", force=False, done=ignore)
    with pytest.raises(MemberNotFound):
        membership.check("c", "", directory_of("c"))


def test_new_leader_commits_before_any_change() -> None:
    cluster = Voters("abc")
    cluster.tick("a")
    cluster.deliver("a", "b")
    cluster.deliver("b", "a")
    assert cluster["a"].raft.is_leader
    with pytest.raises(MembershipChangeUnderWay):
        cluster["a"].membership.remove("c", force=True, done=ignore)


def test_removal_that_loses_quorum_needs_force() -> None:
    cluster = led_by_a()
    cluster["a"].raft.peer_disconnected("b")
    membership = cluster["a"].membership
    with pytest.raises(MembershipChangeRefused, match=r"only 1 of the 2 voters.*--force"):
        membership.remove("c", force=False, done=ignore)
    membership.remove("b", force=False, done=ignore)
    cluster.settle("a", "c")
    assert voters_of(cluster, "a") == "ac", "who is down can be removed"


def test_silent_voter_counts_as_down() -> None:
    cluster = led_by_a()
    cluster.clock.now += 1.2 * ELECTION_S
    cluster.tick("a")
    cluster.lose("c")
    cluster.exchange("a", "b")
    with pytest.raises(MembershipChangeRefused, match="only 1 of the 2"):
        cluster["a"].membership.remove("b", force=False, done=ignore)


def test_leader_and_non_member_are_not_removed() -> None:
    cluster = led_by_a()
    with pytest.raises(MemberNotFound):
        cluster["a"].membership.remove("z", force=False, done=ignore)
    with pytest.raises(MembershipChangeRefused, match="hand over first"):
        cluster["a"].membership.remove("a", force=True, done=ignore)
    alone = led_by_a("a")
    with pytest.raises(MembershipChangeRefused, match="the only voter"):
        alone["a"].membership.remove("a", force=True, done=ignore)


def test_removed_identity_is_never_readded() -> None:
    cluster = led_by_a("a")
    grow(cluster, "a", "b")
    remove(cluster, "a", "b")
    cluster.add_learner("a", "b")
    cluster.settle("a", "b")
    assert (voters_of(cluster, "a"), learners_of(cluster, "a")) == ("a", "")
    cluster.start_empty("b", "another-directory")
    cluster.add_learner("a", "b")
    cluster.settle("a", "b")
    assert learners_of(cluster, "a") == "b"


# --- The log decides ------------------------------------------------------------------------------


def test_truncated_configuration_is_reverted() -> None:
    cluster = led_by_a()
    cluster.start_empty("d")
    cluster.lose(*"abcd")
    cluster.add_learner("a", "d")
    cluster.tick("a")
    assert learners_of(cluster, "a") == "d"
    cluster.lose("a")
    cluster.elect("b", "c")
    cluster.propose("b", b"x")
    cluster.settle("b", "a", "c")
    assert learners_of(cluster, "a") == ""
    assert cluster["a"].raft.replicas.others == {"b", "c"}
    assert cluster.acknowledged() == [b"x"]


def test_restart_restores_all_configurations() -> None:
    cluster = led_by_a("a")
    grow(cluster, "a", "b")
    cluster.propose("a", b"x")
    cluster.settle("a", "b")
    middle = cluster["a"].raft.last_applied
    at_middle = cluster["a"].raft.configurations.at(middle)
    assert at_middle.raft_index < middle
    grow(cluster, "a", "c", "b")
    cluster.start_empty("d")
    cluster.add_learner("a", "d")
    cluster.tick("a")
    newest = cluster["a"].raft.configuration
    assert newest.raft_index > cluster["a"].raft.last_applied, "it is not committed"
    for point, configuration in ((None, None), (middle, at_middle)):
        restore_point = cluster.restore_point("a", point) if point else None
        cluster.restart("a", cluster["a"].disk, restore_point, configuration)
        assert cluster["a"].raft.configuration == newest
        assert cluster["a"].raft.voters == {"b", "c"}
        assert cluster["a"].raft.replicas.learners == {"d"}


def test_checkpoint_has_configuration_of_its_index() -> None:
    cluster = led_by_a()
    before = cluster["a"].raft.last_applied
    cluster.start_empty("d")
    cluster.add_learner("a", "d")
    cluster.settle("a", "b", "c", "d")
    configurations = cluster["a"].raft.configurations
    assert configurations.at(before) == cluster.configuration
    index = configurations.newest.raft_index
    assert configurations.at(index) is configurations.newest
    configurations.forget_before(index)
    assert configurations.at(index) is configurations.newest


def test_new_voter_votes_for_unknown_candidate() -> None:
    """Otherwise two live voters out of three could not elect a leader."""
    cluster = led_by_a("ab")
    cluster.start_empty("c")
    cluster.add_learner("a", "c")
    cluster.settle("a", "b", "c")
    cluster.promote("a", "b", "c")
    # c has all but the entry that made it a voter.
    journal = cluster["c"].journal
    promoted = cluster["a"].raft.configuration.raft_index
    if journal.last_index >= promoted:
        disk = cluster["c"].disk
        journal.truncate_from(promoted)
        cluster["c"].sync()
        cluster.restart("c", disk)
    assert voters_of(cluster, "c") == "ab"
    cluster.lose("a")
    cluster.clock.now += 2 * ELECTION_S
    cluster.tick("c")
    assert not cluster.queues["c", "b"], "it is no voter by its own log, and asks nobody"
    cluster.elect("b", "c")
    assert cluster["b"].raft.is_leader


# --- Scenarios that need a rule; each returns its violations --------------------------------------


STORIES = (
    disjoint_majorities,
    restart_forgets_voters,
    learner_misses_leader,
    wiped_voter_votes,
    empty_learner_is_promoted,
)


@pytest.mark.parametrize("story", STORIES, ids=lambda story: story.__name__)
def test_with_all_rules_nothing_is_violated(story: Any) -> None:
    assert story(complete_rules) is None


# --- Discovery and the voter target ---------------------------------------------------------------


def seen(cluster: Voters, name: str, status: Liveness, for_s: float) -> dict[str, DiscoveredNode]:
    described = NodeDescription(name, cluster[name].directory_id, f"{name}:8401", f"{name}:8400")
    return {name: DiscoveredNode(described, status, 1, cluster.clock.monotonic() - for_s)}


def test_target_is_replicated_and_caps_voters() -> None:
    cluster = led_by_a()

    async def target() -> None:
        with pytest.raises(InvalidRequest):
            cluster["a"].membership.targeted(33)
        future = cluster["a"].membership.targeted(3)
        cluster.settle("a", "b", "c")
        await future

    asyncio.run(target())
    assert {cluster[name].raft.configuration.target for name in "abc"} == {3}
    cluster.start_empty("d")
    cluster.add_learner("a", "d")
    cluster.settle("a", "b", "c", "d")
    cluster.promote("a", "b", "c", "d")
    assert (voters_of(cluster, "a"), learners_of(cluster, "a")) == ("abc", "d")
    (planned,) = cluster["a"].membership.planned()
    assert planned.waits_for == "a place: 3 of 3 voters are there"


def test_later_leader_remembers_voter_count() -> None:
    cluster = led_by_a()
    for name in "ab":
        view = DiscoverySnapshot(
            seen(cluster, "c", Liveness.FAILED, 1), 0.0, cluster.clock.monotonic()
        )
        surround(cluster[name], view=lambda view=view: view)
        cluster[name].membership.step()
    cluster.lose("c")
    cluster["a"].raft.peer_disconnected("c")
    grow(cluster, "a", "d", "b")
    assert voters_of(cluster, "a") == "abcd"
    cluster.elect("b", "a", "d")
    cluster["b"].raft.peer_disconnected("c")
    cluster.settle("b", "a", "d")
    now = cluster.clock.monotonic()
    gone = DiscoverySnapshot(seen(cluster, "c", Liveness.FAILED, 700), 0.0, now)
    surround(cluster["b"], view=lambda: gone, policy=ReplacementPolicy(dead_after_s=0))
    cluster["b"].membership.step()
    cluster.settle("b", "a", "d")
    assert voters_of(cluster, "b") == "abd"


def test_running_and_waiting_changes_are_reported() -> None:
    cluster = led_by_a()
    membership = cluster["a"].membership
    for name in "de":
        cluster.start_empty(name)
        addresses = Addresses(f"{name}:8401", f"{name}:8400")
        membership.ask(name, cluster[name].directory_id, addresses, HIGHEST_LEVEL)
    membership.step()
    first, second = membership.planned()
    assert (first.node_id, first.waits_for) == ("d", "")
    assert (second.node_id, second.waits_for) == ("e", "the change of members that is under way")
    cluster.settle("a", "b", "c")
    membership.step()
    assert [each.node_id for each in membership.planned() if not each.waits_for] == ["e"]


def test_removal_drops_the_request_of_a_node_that_is_no_member_yet():
    cluster = led_by_a()
    membership = cluster["a"].membership
    cluster.start_empty("d")
    request = "d", cluster["d"].directory_id, Addresses("d:8401", "d:8400"), HIGHEST_LEVEL

    def is_added():
        membership.step()
        cluster.settle("a", "b", "c")
        return "d" in cluster["a"].raft.configuration.members

    membership.ask(*request)
    with pytest.raises(MemberNotFound):
        membership.remove("d", force=False, done=ignore)
    assert not is_added()
    membership.ask(*request)
    assert is_added()
