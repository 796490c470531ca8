"""Groups that use Kafka's protocol: the responses, and protection against misbehaving members."""

from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from distlog.state.groups.classic import (
    ClassicGroup,
    GroupProblem,
    GroupState,
    JoinRequest,
    JoinResponse,
    SyncResponse,
)
from distlog.state.groups.consumer_protocol import encode_subscription
from distlog.state.groups.limits import StoredLimits
from distlog.state.groups.stored import StoredGroup

SESSION_S = 10.0
REBALANCE_S = 60.0


class Leader:
    """Runs the group and stores its changes at once."""

    def __init__(self, limits: StoredLimits | None = None) -> None:
        numbers = count(1)
        self.now = 0.0
        self.group = ClassicGroup(
            "workers", lambda client: f"{client}-{next(numbers)}", limits or StoredLimits()
        )
        self.stored: list[StoredGroup] = []

    def settle(self) -> None:
        while (stored := self.group.take_to_store()) is not None:
            self.stored.append(stored)
            self.group.stored(stored, self.now)

    def wait(self, duration_s: float) -> None:
        """Advance the time and run the timers that are due."""
        ends_at = self.now + duration_s
        while (due := max(self.now, self.group.deadline_s)) <= ends_at:
            self.now = due
            self.group.tick(self.now)
            self.settle()
        self.now = ends_at

    def join(self, member_id: str = "", instance_id: str = "", **values: Any) -> list[JoinResponse]:
        """Send a join; return the holder of its response."""
        protocols = values.pop("protocols", (("range", b"jobs"),))
        request = JoinRequest(
            member_id,
            instance_id,
            "c",
            "/::1",
            values.pop("session_s", SESSION_S),
            REBALANCE_S,
            "consumer",
            protocols,
            **values,
        )
        answers: list[JoinResponse] = []
        self.group.join(request, self.now, answers.append)
        self.settle()
        return answers

    def sync(
        self, joined: JoinResponse, shares: dict[str, bytes] | None = None
    ) -> list[SyncResponse]:
        answers: list[SyncResponse] = []
        given = joined.member_id, "", joined.generation, shares or {}
        self.group.sync(*given, self.now, answers.append)
        self.settle()
        return answers

    def leave(self, member_id: str) -> GroupProblem:
        problem = self.group.leave(member_id, "", self.now)
        self.settle()
        return problem

    def formed(self, member_count: int) -> list[JoinResponse]:
        """Join the given number of members, and let the group's leader assign partitions."""
        answers = [self.join() for _ in range(member_count)]
        self.wait(5)
        joined = [answer for (answer,) in answers]
        leader = next(each for each in joined if each.members)
        for each in joined:
            if each is not leader:
                self.sync(each)
        self.sync(leader, {each.member_id: b"share" for each in joined})
        assert self.group.state is GroupState.STABLE
        return joined


def test_member_count_is_limited_to_1000() -> None:
    leader = Leader()
    joined = leader.formed(1000)
    assert {each.generation for each in joined} == {1}
    assert len(leader.stored[-1].members) == 1000
    (refused,) = leader.join()
    assert refused.problem is GroupProblem.GROUP_MAX_SIZE_REACHED
    assert leader.group.state is GroupState.STABLE


def test_member_without_heartbeat_is_evicted() -> None:
    leader = Leader()
    silent, alive = leader.formed(2)
    for _ in range(3):
        leader.wait(SESSION_S / 2)
        told = leader.group.heartbeat(alive.member_id, "", 1, leader.now)
    assert told is GroupProblem.REBALANCE_IN_PROGRESS
    assert (
        leader.group.heartbeat(silent.member_id, "", 1, leader.now)
        is GroupProblem.UNKNOWN_MEMBER_ID
    )
    (again,) = leader.join(alive.member_id)
    assert (again.generation, len(again.members)) == (2, 1)


def test_join_leave_loop_leaks_nothing() -> None:
    leader = Leader()
    (steady,) = leader.formed(1)
    for _ in range(100):
        answers = leader.join()
        rejoined = leader.join(steady.member_id)
        assert rejoined[0].problem is GroupProblem.NONE
        assert leader.leave(answers[0].member_id) is GroupProblem.NONE
    assert list(leader.group.members) == [steady.member_id]
    leader.leave(steady.member_id)
    assert leader.group.is_idle


def test_unused_member_ids_expire() -> None:
    leader = Leader(StoredLimits(member_count_max=3))
    told = [leader.join(needs_id_first=True)[0].problem for _ in range(4)]
    assert told == [*[GroupProblem.MEMBER_ID_REQUIRED] * 3, GroupProblem.GROUP_MAX_SIZE_REACHED]
    leader.wait(SESSION_S)
    assert leader.group.is_idle


@pytest.mark.parametrize("protocols", [(("x" * 101, b""),), (("range", b"x" * 96),)])
def test_member_metadata_is_limited(protocols: Any) -> None:
    leader = Leader(StoredLimits(group_size_max=100))
    (refused,) = leader.join(protocols=protocols)
    assert refused.problem is GroupProblem.GROUP_MAX_SIZE_REACHED


def test_static_member_rejoins_without_rebalance() -> None:
    leader = Leader()
    answers = leader.join(instance_id="one")
    leader.wait(5)
    (first,) = answers
    leader.sync(first, {first.member_id: b"share"})
    (again,) = leader.join(instance_id="one")
    assert (again.problem, again.generation) == (GroupProblem.NONE, 1)
    assert again.member_id != first.member_id
    (synced,) = leader.sync(again)
    assert synced.assignment == b"share"
    told = leader.group.heartbeat(first.member_id, "one", 1, leader.now)
    assert told is GroupProblem.FENCED_INSTANCE_ID


def test_static_group_leader_keeps_leading_under_its_new_id() -> None:
    leader = Leader()
    responses = leader.join(instance_id="one")
    leader.wait(5)
    (first,) = responses
    leader.sync(first, {first.member_id: b"share"})
    (again,) = leader.join(instance_id="one", can_skip_assignment=True)
    assert again.member_id != first.member_id
    assert leader.stored[-1].leader_id == again.member_id
    # Only the leader gets the subscriptions, which it needs to notice new partitions.
    assert again.members == [(again.member_id, "one", b"jobs")]
    # Only the leader starts a rebalance by joining with an unchanged subscription.
    (rebalanced,) = leader.join(again.member_id, "one")
    assert (rebalanced.generation, rebalanced.leader_id) == (2, again.member_id)


def test_member_that_is_removed_while_it_joins_gets_a_response() -> None:
    leader = Leader()
    first, _ = leader.formed(2)
    waiting = leader.join(first.member_id)
    assert waiting == []
    assert leader.leave(first.member_id) is GroupProblem.NONE
    assert waiting == [JoinResponse(GroupProblem.UNKNOWN_MEMBER_ID, first.member_id)]


def test_new_leader_keeps_members() -> None:
    leader = Leader()
    joined = leader.formed(3)
    other = Leader()
    other.group.restore(leader.stored[-1], 0.0)
    for each in joined:
        assert other.group.heartbeat(each.member_id, "", 1, 1.0) is GroupProblem.NONE
        assert other.sync(each)[0].assignment == b"share"
    assert other.group.state is GroupState.STABLE


def test_commit_in_restarted_rebalance_must_rejoin() -> None:
    leader = Leader()
    (first,) = leader.formed(1)
    others = leader.join()
    (again,) = leader.join(first.member_id)
    assert (again.generation, others[0].generation) == (2, 2)
    # A third member joins before the assignment, so generation 2 is never stored.
    leader.join()
    told = leader.group.check_commit(first.member_id, "", 2, leader.now)
    assert told is GroupProblem.REBALANCE_IN_PROGRESS


def test_refused_rebalance_is_not_half_stored() -> None:
    leader = Leader()
    (joined,) = leader.formed(1)
    leader.join(joined.member_id)
    leader.group.sync(joined.member_id, "", 2, {joined.member_id: b"share"}, 0.0, lambda _: None)
    storing = leader.group.take_to_store()
    assert storing is not None
    # Another member joins meanwhile, and has no assignment yet.
    leader.join()
    leader.group.not_stored(storing, leader.now)
    assert leader.group.take_to_store() is None


def test_static_member_gets_response_to_each_rejoin() -> None:
    leader = Leader()
    answers = leader.join(instance_id="one")
    leader.wait(5)
    leader.sync(answers[0], {answers[0].member_id: b"share"})
    request = JoinRequest(
        "", "one", "c", "/::1", SESSION_S, REBALANCE_S, "consumer", (("range", b"jobs"),)
    )
    told: list[JoinResponse] = []
    for _ in range(2):
        leader.group.join(request, leader.now, told.append)
    assert [each.problem for each in told] == [GroupProblem.FENCED_INSTANCE_ID]
    leader.settle()
    assert [each.problem for each in told] == [GroupProblem.FENCED_INSTANCE_ID, GroupProblem.NONE]


def test_unstorable_group_ends_with_last_member() -> None:
    leader = Leader()
    answers = leader.join()
    leader.group.tick(leader.group.deadline_s)
    leader.group.leave(answers[0].member_id, "", leader.now)
    storing = leader.group.take_to_store()
    assert storing is not None
    leader.group.not_stored(storing, leader.now)
    assert leader.group.take_to_store() is None
    assert leader.group.is_idle


def test_pending_id_expires_and_protocols_are_limited() -> None:
    group = Leader().group
    answers = list[JoinResponse]()
    request = JoinRequest("", "", "test", "/::1", 1800.0, 5.0, "consumer", (("range", b""),), True)
    group.join(replace(request, protocols=request.protocols * 101), 0.0, answers.append)
    group.join(request, 0.0, answers.append)
    assert [each.problem for each in answers] == [
        GroupProblem.INCONSISTENT_GROUP_PROTOCOL,
        GroupProblem.MEMBER_ID_REQUIRED,
    ]
    group.tick(300.0)
    assert group.is_idle


@pytest.mark.parametrize(
    ("protocols", "generation"),
    [
        # Java appends the generation and the owned partitions, and lists the topics in any order.
        ((("range", encode_subscription(["b", "a"]) + b"more"),), 1),
        ((("range", encode_subscription(["a"])),), 2),
        ((("sticky", b""), ("range", encode_subscription(["a", "b"]))), 2),
    ],
)
def test_static_restart_rebalances_only_for_new_topics_or_protocol(
    protocols: Any, generation: int
) -> None:
    leader = Leader()
    responses = leader.join("", "one", protocols=(("range", encode_subscription(["a", "b"])),))
    leader.wait(5)
    leader.sync(responses[0])
    (again,) = leader.join("", "one", protocols=protocols)
    assert (again.problem, again.generation) == (GroupProblem.NONE, generation)


def test_waiting_for_the_assignment_renews_the_session() -> None:
    leader = Leader()
    responses = leader.join(), leader.join()
    leader.wait(1)
    (follower,) = responses[1]
    synced = leader.sync(follower)
    # The leader of the group never assigns, and its session ends.
    leader.wait(SESSION_S + 1)
    assert synced == [SyncResponse(GroupProblem.REBALANCE_IN_PROGRESS)]
    assert leader.join(follower.member_id)[0].problem is GroupProblem.NONE


def test_static_member_stays_while_its_new_id_is_stored() -> None:
    leader = Leader()
    responses = leader.join(instance_id="one")
    leader.wait(5)
    leader.sync(responses[0])
    request = JoinRequest(
        "", "one", "c", "/::1", SESSION_S, REBALANCE_S, "consumer", (("range", b"jobs"),)
    )
    leader.group.join(request, leader.now, responses.append)
    leader.now += 2 * SESSION_S
    leader.group.tick(leader.now)
    leader.settle()
    assert responses[1].problem is GroupProblem.NONE
    assert leader.group.deadline_s == leader.now + SESSION_S


def test_stall_extends_a_rebalance() -> None:
    leader = Leader()
    (first,) = leader.formed(1)
    leader.join()
    leader.now += 2 * REBALANCE_S
    leader.group.extend_sessions(2 * REBALANCE_S, leader.now)
    leader.group.tick(leader.now)
    (again,) = leader.join(first.member_id)
    assert (again.problem, len(again.members)) == (GroupProblem.NONE, 2)
