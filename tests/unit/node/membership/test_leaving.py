"""The result of a leave when the other members answer badly.

The simulation's test_reconcile.py covers whole clusters.
"""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from distlog.cluster.raft.read_index import no_leader
from distlog.errors import MemberNotFound, NoLeader, OutcomeUnknown, Unreachable
from distlog.node.membership.leaving import LeaveProcess
from distlog.state.configuration import Configuration

NODES = ("n1", "n2", "n3")
UNKNOWN = OutcomeUnknown(cause="the connection broke")
AWAY = Unreachable(addresses="n2:8400", problem="nobody listens")


class Cluster:
    """One member's view of a cluster without a leader.

    The members give scripted answers and repeat the last one.
    """

    def __init__(self, *answers: Exception | None) -> None:
        self.answers = list(answers)
        self.asked: list[tuple[str, int]] = []
        self.is_announced = False
        self.configuration = Configuration("c", dict.fromkeys(NODES, "d"))
        self.raft = SimpleNamespace(replicas=SimpleNamespace(directory_id="d"))
        self.is_leader = False

    def status(self, *, with_topics: bool) -> Any:
        members = [SimpleNamespace(node_id=each, client_address=f"{each}:8400") for each in NODES]
        return SimpleNamespace(leader_address="", members=members)

    async def remove_member(self, place: tuple[str, int], _member: object) -> None:
        self.asked.append(place)
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if answer is not None:
            raise answer

    async def leave(self) -> None:
        self.is_announced = True


async def left(cluster: Cluster, timeout_s: float = 1.0) -> LeaveProcess:
    anything: Any = cluster
    leaving = LeaveProcess(
        SimpleNamespace(node_id="n1"), anything, anything, anything, lambda: anything
    )  # type: ignore[arg-type]
    await leaving.leave(timeout_s)
    return leaving


def test_without_leader_asks_others_in_turn() -> None:
    cluster = Cluster(no_leader("an election"), no_leader("an election"), None)
    leaving = asyncio.run(left(cluster))
    assert leaving.left.done()
    assert cluster.is_announced
    assert sorted(set(cluster.asked)) == [("n2", 8400), ("n3", 8400)]


@pytest.mark.parametrize(
    "answers", [(UNKNOWN,), (UNKNOWN, AWAY), (AWAY, UNKNOWN, no_leader("an election"))]
)
@pytest.mark.slow
def test_later_refusal_keeps_outcome_unknown(
    answers: tuple[Exception, ...],
) -> None:
    cluster = Cluster(*answers)
    with pytest.raises(OutcomeUnknown, match="ask it to leave again"):
        asyncio.run(left(cluster, 0.7))
    assert not cluster.is_announced


def test_member_not_found_resolves_unknown_outcome() -> None:
    cluster = Cluster(UNKNOWN, AWAY, MemberNotFound(node_id="n1"))
    assert asyncio.run(left(cluster)).left.done()


def test_last_refusal_is_reported_if_certain() -> None:
    with pytest.raises(NoLeader, match="n2:8400: nobody listens"):
        asyncio.run(left(Cluster(no_leader("an election"), AWAY), 0.5))


async def test_concurrent_refusal_keeps_outcome_unknown() -> None:
    class Slow(Cluster):
        """Refuses the first request after the second has ended with an unknown outcome."""

        has_answered = asyncio.Event()

        async def remove_member(self, place: tuple[str, int], _member: object) -> None:
            self.asked.append(place)
            number = len(self.asked)
            if number == 1:
                await self.has_answered.wait()
            if number == 2:
                self.has_answered.set()
                raise UNKNOWN
            raise no_leader("an election")

    anything: Any = Slow(None)
    leaving = LeaveProcess(
        SimpleNamespace(node_id="n1"), anything, anything, anything, lambda: anything
    )  # type: ignore[arg-type]
    asked = [asyncio.create_task(leaving.leave(0.3)) for _ in range(2)]
    await asyncio.wait(asked)
    assert [type(each.exception()) for each in asked] == [OutcomeUnknown] * 2


async def test_removed_node_stops_even_if_caller_is_gone() -> None:
    class Hurried(Cluster):
        """The caller disappears while discovery is notified."""

        async def leave(self) -> None:
            raise asyncio.CancelledError

    anything: Any = Hurried(None)
    leaving = LeaveProcess(
        SimpleNamespace(node_id="n1"), anything, anything, anything, lambda: anything
    )  # type: ignore[arg-type]
    with pytest.raises(asyncio.CancelledError):
        await leaving.leave(1.0)
    assert leaving.left.done()
