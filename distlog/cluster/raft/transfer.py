"""Leadership transfer.

The leader pauses proposals until the target has its whole log.  It then tells the target to
campaign.

    begin -> proposals wait -> all entries are applied here, and acknowledged by the target
                   |           -> TimeoutNow -> another node leads
                   +---------> the transfer times out -> proposals resume

No append is left with an unknown outcome.  The leader answers proposed appends first.  Waiting
appends were never written, and go to the new leader.  A normal election starts only after the
followers miss the leader, whereas a transfer takes two round trips.

A leader with a slow journal does not wait for its own sync, so the appends in flight then end with
an unknown outcome.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from distlog.cluster.raft.voter import Raft
from distlog.errors import LeadershipNotTransferred

# This limit holds however long the election timeouts are: appends wait during a transfer, and a
# healthy target needs milliseconds.
TIMEOUT_MAX_S = 2.0


@dataclass(slots=True)
class _HandOver:
    """One hand-over under way."""

    target: str
    # On Raft's clock.
    began_at: float
    # Whether the leader hands over because its own disk is slow.
    is_disk_slow: bool = False
    # Whether the target was told to campaign.
    has_sent_timeout_now: bool = False
    waiters: list[asyncio.Future[str]] = field(default_factory=list)


class LeadershipTransfer:
    """Runs the leadership transfers of one replica, one at a time."""

    def __init__(self, raft: Raft, timeout_s: float, resume: Callable[[], None]) -> None:
        """Prepare for transfers.

        Args:
            timeout_s: The time after which the leader abandons a transfer, capped at TIMEOUT_MAX_S.
            resume: Called when a transfer has failed and proposals may continue.
        """
        self._raft = raft
        self._timeout_s = min(timeout_s, TIMEOUT_MAX_S)
        self._resume = resume
        # The transfer in progress.  The leader must propose nothing while this is set.
        self.under_way: _HandOver | None = None

    def begin(
        self, target: str | None, avoid: Collection[str], *, is_disk_slow: bool = False
    ) -> asyncio.Future[str]:
        """Begin a transfer, or join the running transfer if `target` is the same or None.

        The future returns the id of the new leader.
        Both the future and this call can raise LeadershipNotTransferred.
        """
        current = self.under_way
        if current is None:
            chosen = self._choose_target(target, avoid)
            current = _HandOver(chosen, self._raft.now)
            self.under_way = current
        elif target not in (None, current.target):
            raise LeadershipNotTransferred(problem=f"it is being handed over to {current.target}")
        if is_disk_slow:
            current.is_disk_slow = True
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        current.waiters.append(future)
        return future

    def _choose_target(self, target: str | None, avoid: Collection[str]) -> str:
        raft = self._raft
        if not raft.is_leader:
            raise LeadershipNotTransferred(problem="this node does not lead")
        if target is not None:
            if target not in raft.voters:
                raise LeadershipNotTransferred(problem=f"{target} is not another voter")
            if target not in raft.replicas.reachable:
                raise LeadershipNotTransferred(problem=f"{target} is not connected")
            return target
        candidates = [voter for voter in raft.successors() if voter not in avoid]
        if not candidates:
            raise LeadershipNotTransferred(problem="no other voter that may lead is connected")
        return candidates[0]

    def progressed(self) -> None:
        """Advance the transfer.

        Call after each step: the target may have caught up, or become the leader.
        """
        current = self.under_way
        raft = self._raft
        if current is None:
            return
        if not raft.is_leader and raft.leader_id is not None:
            self.under_way = None
            for waiter in current.waiters:
                if not waiter.done():
                    waiter.set_result(raft.leader_id)
        elif self._is_overdue(current) or not self._may_succeed(current):
            self._give_up(current)
        elif raft.is_leader and not current.has_sent_timeout_now and self._is_prepared(current):
            current.has_sent_timeout_now = True
            raft.send_timeout_now(current.target)

    def _is_overdue(self, current: _HandOver) -> bool:
        # A node that has stepped down can resume no proposals, so it waits for a distant winner.
        timeout_s = self._timeout_s if self._raft.is_leader else TIMEOUT_MAX_S
        return self._raft.now >= current.began_at + timeout_s

    def _is_prepared(self, current: _HandOver) -> bool:
        return self._raft.has_everything(current.target, is_disk_slow=current.is_disk_slow)

    def _may_succeed(self, current: _HandOver) -> bool:
        # After TimeoutNow, the target can win even if it has lost its connection to this node.
        return current.has_sent_timeout_now or current.target in self._raft.replicas.reachable

    def _give_up(self, current: _HandOver) -> None:
        self.under_way = None
        if current.has_sent_timeout_now:
            problem = f"{current.target} was told to take over and did not"
        elif not self._may_succeed(current):
            problem = f"{current.target} is not connected"
        else:
            problem = f"{current.target} did not catch up in time"
        _fail(current, problem)
        self._resume()

    def close(self) -> None:
        """Fail the callers that wait for a transfer."""
        current = self.under_way
        self.under_way = None
        if current is not None:
            _fail(current, "this node is stopping")


def _fail(hand_over: _HandOver, problem: str) -> None:
    for waiter in hand_over.waiters:
        if not waiter.done():
            waiter.set_exception(LeadershipNotTransferred(problem=problem))
