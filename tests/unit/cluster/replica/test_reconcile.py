"""The membership changes that a leader plans, case by case.

test_reconcile_schedules.py runs whole schedules.
"""

from dataclasses import replace
from typing import Any

import pytest

from distlog.cluster.discovery.view import (
    DiscoveredNode,
    DiscoverySnapshot,
    Liveness,
    NodeDescription,
)
from distlog.cluster.replica.members import (
    Change,
    ClusterView,
    MemberChange,
    MemberView,
    PendingJoin,
    ReplacementPolicy,
    plan,
)
from distlog.state.configuration import Addresses, Configuration

ALIVE = Liveness.ALIVE
FAILED = Liveness.FAILED
LEFT = Liveness.LEFT
NOW = 10_000.0
WELL = MemberView(answers=True, lag=0)
SILENT = MemberView(answers=False, lag=50, silent_s=1000.0)
CAUGHT_UP = MemberView(answers=True, lag=0, has_caught_up=True)


def place(name: str, port: int = 1) -> Addresses:
    return Addresses(f"{name}:840{port}", f"{name}:8400")


def seen(
    name: str,
    status: Liveness,
    for_s: float = 1000.0,
    directory: str = "",
    cluster: str = "c",
    peer: str = "",
) -> DiscoveredNode:
    addresses = place(name)
    description = NodeDescription(
        name, directory or f"{name}-dir", peer or addresses.peer, addresses.client, cluster
    )
    return DiscoveredNode(description, status, 1, NOW - for_s)


def cluster_of(voters: str, learners: str = "", target: int = 0, **others: Any) -> Configuration:
    names = [*voters, *learners]
    return Configuration(
        "c",
        {name: f"{name}-dir" for name in voters},
        {name: f"{name}-dir" for name in learners},
        {name: place(name) for name in names},
        raft_index=others.get("raft_index", 9),
        target=target,
    )


def cluster_view(configuration: Configuration, silent: str = "", **known: Any) -> ClusterView:
    """Return the view of the leader `a` if all members except `silent` answer."""
    others = [each for each in configuration.members if each != "a"]
    made = ClusterView(
        node_id="a",
        configuration=configuration,
        held_up="",
        up=configuration.voters.keys() - set(silent),
        member_views={each: SILENT if each in silent else WELL for each in others},
    )
    view = DiscoverySnapshot(
        known.pop("view", {}), known.pop("view_age_s", 0.0), NOW, known.pop("is_complete", False)
    )
    return replace(made, view=view, **known)


def action(made: ClusterView, policy: ReplacementPolicy | None = None) -> tuple[Change, str] | None:
    done = plan(made, policy or ReplacementPolicy()).action
    return (done.change, done.node_id) if done is not None else None


def intention(made: ClusterView, node_id: str) -> MemberChange:
    (found,) = [each for each in plan(made, ReplacementPolicy()).changes if each.node_id == node_id]
    return found


# --- Joining --------------------------------------------------------------------------------------


def asks(name: str, **others: Any) -> dict[str, PendingJoin]:
    return {
        name: PendingJoin(others.get("directory", f"{name}-dir"), others.get("at", place(name)))
    }


def test_join_request_adds_learner() -> None:
    made = cluster_view(cluster_of("abc"), pending_joins=asks("d"))
    assert action(made) == (Change.ADD_LEARNER, "d")
    done = plan(made, ReplacementPolicy()).action
    assert done is not None
    assert (done.directory_id, done.addresses) == ("d-dir", place("d"))


def test_discovered_node_must_request_to_join() -> None:
    made = cluster_view(cluster_of("abc"), view={"d": seen("d", ALIVE, cluster="")})
    assert action(made) is None
    assert intention(made, "d").waits_for == "its join request"


@pytest.mark.parametrize(
    ("member", "expected"),
    [
        (seen("d", ALIVE, cluster="other"), "an operator: it belongs to cluster other"),
        (
            seen("b", ALIVE, directory="wiped"),
            "an operator: the member of that name has another data directory",
        ),
    ],
)
def test_stranger_is_left_to_operator(member: DiscoveredNode, expected: str) -> None:
    name = member.description.node_id
    made = cluster_view(cluster_of("abc"), view={name: member})
    assert action(made) is None
    assert intention(made, name).waits_for == expected


def test_configured_node_is_not_a_stranger() -> None:
    told = seen("b", ALIVE)
    configured = replace(told, description=replace(told.description, directory_id=""))
    assert not plan(
        cluster_view(cluster_of("abc"), view={"b": configured}), ReplacementPolicy()
    ).changes


def test_removed_identity_never_returns() -> None:
    configuration = cluster_of("abcd").without("d")
    assert (
        action(cluster_view(configuration, pending_joins=asks("d"), view={"d": seen("d", ALIVE)}))
        is None
    )
    again = cluster_view(configuration, pending_joins=asks("d", directory="new"))
    assert action(again) == (Change.ADD_LEARNER, "d")


def test_address_conflict_is_left_to_operator() -> None:
    pending_joins = asks("d", at=place("b"))
    assert action(cluster_view(cluster_of("abc"), pending_joins=pending_joins)) is None
    assert action(cluster_view(cluster_of("abc"), "b", pending_joins=pending_joins)) == (
        Change.ADD_LEARNER,
        "d",
    )


def test_member_count_is_limited_to_32() -> None:
    full = cluster_of("abc", "defghijklmnopqrstuvwxyzABCDEF")
    assert len(full.members) == 32
    assert action(cluster_view(full, pending_joins=asks("Z"))) is None


def test_caught_up_learner_is_promoted() -> None:
    made = cluster_view(cluster_of("ab", "c"), member_views={"b": WELL, "c": WELL})
    assert action(made) is None
    assert intention(made, "c").waits_for.startswith("it to catch up")
    ready = replace(made, member_views={"b": WELL, "c": CAUGHT_UP})
    assert action(ready) == (Change.PROMOTE, "c")


def test_learner_beyond_target_is_not_promoted() -> None:
    member_views = {"b": WELL, "c": WELL, "d": CAUGHT_UP}
    made = cluster_view(cluster_of("abc", "d", target=3), member_views=member_views)
    assert action(made) is None
    assert intention(made, "d").waits_for == "a place: 3 of 3 voters are there"
    assert (
        action(cluster_view(cluster_of("abc", "d", target=5), member_views=member_views))
        is not None
    )


def test_expect_count_becomes_target_once() -> None:
    formed = cluster_of("abc", raft_index=1)
    assert action(cluster_view(formed, expect=3)) == (Change.SET_TARGET, "a")
    assert action(cluster_view(formed.meant_for(3), expect=3)) is None
    assert action(cluster_view(cluster_of("abc"), expect=3)) is None, "it means nothing later"
    assert action(cluster_view(cluster_of("a", raft_index=1), expect=3)) is None


# --- Moving ---------------------------------------------------------------------------------------


def test_member_heard_elsewhere_is_readdressed() -> None:
    moved = replace(WELL, heard_at=place("b", 9))
    made = cluster_view(cluster_of("abc"), member_views={"b": moved, "c": WELL})
    assert action(made) == (Change.LOCATE, "b")


def test_discovery_alone_does_not_move_member() -> None:
    view = {"b": seen("b", ALIVE, peer="elsewhere:1")}
    assert action(cluster_view(cluster_of("abc"), "b", view=view)) is None
    found = intention(cluster_view(cluster_of("abc"), "b", view=view), "b")
    assert found.waits_for == "it to answer there"
    assert not plan(cluster_view(cluster_of("abc"), view=view), ReplacementPolicy()).changes, (
        "it answers"
    )


# --- Leaving --------------------------------------------------------------------------------------


def test_departed_member_is_removed() -> None:
    made = cluster_view(cluster_of("abc"), "c", view={"c": seen("c", LEFT)})
    assert action(made) == (Change.REMOVE, "c")


def test_departed_member_stays_while_it_answers() -> None:
    made = cluster_view(cluster_of("abc"), view={"c": seen("c", LEFT)})
    assert action(made) is None
    assert intention(made, "c").waits_for == "it to stop: it still answers"


def test_removal_never_loses_quorum() -> None:
    made = cluster_view(cluster_of("abcde"), "cde", view={"c": seen("c", LEFT)})
    assert action(made) is None
    assert intention(made, "c").waits_for == "more voters to be up: without it 2 of 4 are"


def test_leave_of_other_directory_removes_nobody() -> None:
    made = cluster_view(cluster_of("abc"), "c", view={"c": seen("c", LEFT, directory="old")})
    assert action(made) is None


def test_leaving_leader_transfers_leadership() -> None:
    view = {"a": seen("a", LEFT)}
    assert action(cluster_view(cluster_of("abc"), view=view)) == (Change.HAND_OVER, "a")
    alone = cluster_view(cluster_of("a"), view=view)
    assert action(alone) is None
    assert intention(alone, "a").waits_for == "another voter that is up and can lead"


# --- Failures -------------------------------------------------------------------------------------


def test_failed_voter_stays_without_replacement() -> None:
    view = {"c": seen("c", FAILED, 1e9)}
    for target in (0, 3):
        made = cluster_view(cluster_of("abc", target=target), "c", view=view)
        assert action(made) is None
        assert intention(made, "c").waits_for == "it to come back: there is no spare"


def test_removal_is_announced_only_with_a_live_spare() -> None:
    for learners, failed, change in (("", "c", "keep"), ("d", "cd", "keep"), ("d", "c", "remove")):
        view = {each: seen(each, FAILED, 5) for each in failed}
        made = cluster_view(cluster_of("abc", learners, target=3), failed, view=view)
        assert intention(made, "c").change == change


def test_failed_voter_is_replaced_then_removed() -> None:
    view = {"c": seen("c", FAILED, 700)}
    member_views = {"b": WELL, "c": SILENT, "d": CAUGHT_UP}
    spare = cluster_view(
        cluster_of("abc", "d", target=3), "c", member_views=member_views, view=view
    )
    done = plan(spare, ReplacementPolicy()).action
    assert done is not None
    assert (done.change, done.node_id, done.why) == (Change.PROMOTE, "d", "it takes the place of c")
    promoted = cluster_view(cluster_of("abcd", target=3), "c", view=view)
    assert action(promoted) == (Change.REMOVE, "c")


def test_failed_voter_stays_until_timeout() -> None:
    view = {"c": seen("c", FAILED, 599)}
    made = cluster_view(cluster_of("abcd", target=3), "c", view=view)
    assert action(made) is None
    assert intention(made, "c").waits_for == "it to come back, or 1 s more"
    assert action(made, ReplacementPolicy(dead_after_s=500)) == (Change.REMOVE, "c")


def test_without_target_later_joiner_replaces() -> None:
    view = {"c": seen("c", FAILED, 700)}
    made = cluster_view(cluster_of("abcd"), "c", view=view)
    assert action(replace(made, voters_at_failure={"c": 3})) == (Change.REMOVE, "c")
    assert action(replace(made, voters_at_failure={"c": 4})) is None
    assert action(made) is None, "nobody knows how many there were"


def test_replacement_exceeds_target_by_one_at_most() -> None:
    view = {each: seen(each, FAILED, 700) for each in "de"}
    member_views = {each: SILENT if each in "de" else CAUGHT_UP for each in "bcdefg"}
    made = cluster_view(
        cluster_of("abcdef", "g", target=5), "de", member_views=member_views, view=view
    )
    assert action(made) == (Change.REMOVE, "d")


@pytest.mark.parametrize("status", [LEFT, FAILED])
def test_stale_view_removes_nobody(status: Liveness) -> None:
    view = {"d": seen("d", status)}
    made = cluster_view(cluster_of("abcd", target=3), "d", view=view, view_age_s=31)
    assert action(made) is None
    assert intention(made, "d").waits_for == "discovery, which has not updated for 31 s"


def test_member_failed_only_in_discovery_stays() -> None:
    made = cluster_view(cluster_of("abcd", target=3), view={"d": seen("d", FAILED)})
    assert action(made) is None
    assert "still answers" in intention(made, "d").waits_for


@pytest.mark.parametrize("view", [{}, {"d": seen("d", FAILED)}], ids=["missing", "failed"])
def test_voter_stays_until_the_leader_has_missed_it(view: dict[str, DiscoveredNode]) -> None:
    made = cluster_view(cluster_of("abcd", target=3), "d", view=view, is_complete=True)
    assert action(made) == (Change.REMOVE, "d")
    assert action(replace(made, view=replace(made.view, age_s=31))) is None
    recent = replace(made, member_views={**made.member_views, "d": replace(SILENT, silent_s=2)})
    assert action(recent) is None
    assert intention(recent, "d").waits_for == "it to come back, or 598 s more"


def test_silent_voter_stays_while_discovery_sees_it() -> None:
    view = {"d": seen("d", ALIVE)}
    made = cluster_view(cluster_of("abcd", target=3), "d", view=view, is_complete=True)
    assert not plan(made, ReplacementPolicy()).changes


def test_member_missing_from_incomplete_view_stays() -> None:
    assert not plan(cluster_view(cluster_of("abcd", target=3), "d"), ReplacementPolicy()).changes


def test_failed_learner_stays() -> None:
    made = cluster_view(cluster_of("abc", "d"), "d", view={"d": seen("d", FAILED)})
    assert action(made) is None


def test_next_change_is_only_reported_during_one() -> None:
    made = cluster_view(cluster_of("abc"), pending_joins=asks("d"), held_up="the change under way")
    assert action(made) is None
    assert intention(made, "d").change is Change.ADD_LEARNER
