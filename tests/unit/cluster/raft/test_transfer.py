"""Leadership transfer: the target catches up and then campaigns, and the caller gets the result."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from distlog.cluster.raft.messages import TimeoutNow
from distlog.cluster.raft.transfer import LeadershipTransfer
from distlog.errors import LeadershipNotTransferred
from tests.support.running import run_by
from tests.support.voters import HEARTBEAT_S, Voters

# Long enough for several heartbeats of each voter.
TIMEOUT_S = 20 * HEARTBEAT_S


class HandOver:
    """Three voters led by `a`, and its leadership transfer."""

    def __init__(self) -> None:
        self.cluster = Voters()
        self.cluster.elect("a", "b", "c")
        self.cluster.settle("a", "b", "c")
        self.resumed = 0
        self.transfer = LeadershipTransfer(self.cluster["a"].raft, TIMEOUT_S, self._resume)

    def _resume(self) -> None:
        self.resumed += 1

    @property
    def timeouts_sent(self) -> list[str]:
        """Return the voters for which a request to campaign is in flight."""
        told = []
        for (_, receiver), queue in self.cluster.queues.items():
            if any(isinstance(message, TimeoutNow) for message in self.cluster.decoded(queue)):
                told.append(receiver)
        return told

    def step(self) -> None:
        self.cluster.settle("a", "b", "c", rounds=1)
        self.transfer.progressed()


def with_hand_over(body: Callable[[HandOver], Awaitable[None]]) -> None:
    async def run() -> None:
        await body(HandOver())

    asyncio.run(run())


@run_by(with_hand_over)
async def test_target_leads_once_caught_up(hand_over: HandOver) -> None:
    cluster = hand_over.cluster
    cluster.propose("a", b"last")
    future = hand_over.transfer.begin("c", ())
    hand_over.transfer.progressed()
    assert hand_over.timeouts_sent == []
    hand_over.step()
    hand_over.step()
    cluster.tick("a")
    hand_over.transfer.progressed()
    assert hand_over.timeouts_sent == ["c"]
    cluster.settle("c", "a", "b")
    hand_over.transfer.progressed()
    assert cluster["c"].raft.is_ready_leader
    assert await future == "c"
    assert hand_over.transfer.under_way is None
    assert cluster.acknowledged() == [b"last"]


def test_default_target_is_best_eligible_voter() -> None:
    async def body(hand_over: HandOver) -> None:
        cluster = hand_over.cluster
        cluster.propose("a", b"x")
        cluster.settle("a", "c", rounds=2)
        hand_over.transfer.begin(None, ())
        hand_over.transfer.progressed()
        assert hand_over.timeouts_sent == ["c"]

    async def body_avoiding(hand_over: HandOver) -> None:
        hand_over.transfer.begin(None, {"b"})
        hand_over.transfer.progressed()
        assert hand_over.timeouts_sent == ["c"]

    with_hand_over(body)
    with_hand_over(body_avoiding)


@run_by(with_hand_over)
async def test_lagging_target_times_out(hand_over: HandOver) -> None:
    cluster = hand_over.cluster
    cluster.propose("a", b"x")
    future = hand_over.transfer.begin("c", ())
    for _ in range(30):
        cluster.settle("a", "b", rounds=1)
        cluster.lose("c")
        hand_over.transfer.progressed()
    with pytest.raises(LeadershipNotTransferred, match="c did not catch up"):
        await future
    assert hand_over.resumed == 1
    assert cluster["a"].raft.is_leader


@run_by(with_hand_over)
async def test_unresponsive_target_times_out(hand_over: HandOver) -> None:
    future = hand_over.transfer.begin("c", ())
    hand_over.transfer.progressed()
    hand_over.cluster.lose("c")
    for _ in range(30):
        hand_over.cluster.settle("a", "b", rounds=1)
        hand_over.transfer.progressed()
    with pytest.raises(LeadershipNotTransferred, match="told to take over"):
        await future
    assert hand_over.resumed == 1


@run_by(with_hand_over)
async def test_disconnected_target_fails_at_once(hand_over: HandOver) -> None:
    hand_over.cluster.propose("a", b"x")
    future = hand_over.transfer.begin("c", ())
    hand_over.cluster["a"].raft.peer_disconnected("c")
    hand_over.transfer.progressed()
    with pytest.raises(LeadershipNotTransferred, match="c is not connected"):
        await future


@pytest.mark.parametrize(
    ("target", "avoid", "problem"),
    [
        ("a", (), "a is not another voter"),
        ("z", (), "z is not another voter"),
        (None, ("b", "c"), "no other voter"),
    ],
)
@run_by(with_hand_over)
async def test_no_candidate_fails_at_once(
    hand_over: HandOver, *, target: str | None, avoid: tuple[str, ...], problem: str
) -> None:
    with pytest.raises(LeadershipNotTransferred, match=problem):
        hand_over.transfer.begin(target, avoid)
    assert hand_over.transfer.under_way is None


@run_by(with_hand_over)
async def test_second_request_joins_first_or_is_refused(hand_over: HandOver) -> None:
    first = hand_over.transfer.begin("c", ())
    second = hand_over.transfer.begin(None, ())
    with pytest.raises(LeadershipNotTransferred, match="to c"):
        hand_over.transfer.begin("b", ())
    hand_over.transfer.close()
    for future in (first, second):
        with pytest.raises(LeadershipNotTransferred, match="stopping"):
            await future


def test_only_current_leader_can_trigger_campaign() -> None:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    raft = cluster["c"].raft
    term = raft.term
    raft.receive("b", TimeoutNow(term))
    raft.receive("a", TimeoutNow(term - 1))
    cluster.tick("c")
    assert raft.term == term
    raft.receive("a", TimeoutNow(term))
    cluster.tick("c")
    assert raft.term == term + 1


def test_longest_connected_current_voter_is_chosen() -> None:
    cluster = Voters()
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    raft = cluster["a"].raft
    assert raft.successors() == ["b", "c"]
    cluster.restart("b", cluster["b"].disk.kill())
    cluster.settle("a", "b", "c")
    assert raft.followers.progress["b"].match_index == raft.followers.progress["c"].match_index
    assert raft.successors() == ["c", "b"]
    cluster.propose("a", b"x")
    cluster.settle("a", "b", rounds=2)
    assert raft.successors() == ["b", "c"], "one that lacks what is committed has to catch up first"
