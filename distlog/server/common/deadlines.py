"""Waits for the cluster with a time limit, and raises the right error when the time is up.

A leader that was cut off does not know its successor, nor the topics and producers that the
successor has accepted.  So a node confirms that it still leads before it tells a client something
that only the leader can know.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

from distlog.cluster.core_log import CoreLog
from distlog.errors import DistlogError, NoLeader, NotLeader, OutcomeUnknown, TopicNotFound

RETRY_DELAY_S = 0.2
# How long a call waits for a node's first catch-up.
# A node that has just found its leader needs one round trip.
FIRST_CATCH_UP_S = 1.0


@asynccontextmanager
async def read_deadline(timeout_s: float) -> AsyncIterator[None]:
    """Limit the time that a read waits for the cluster.  Raises NoLeader."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        problem = f"what the read needs was not confirmed within {timeout_s:g} s"
        raise NoLeader(problem=problem, retry_delay_s=RETRY_DELAY_S) from None


@asynccontextmanager
async def write_deadline(timeout_s: float) -> AsyncIterator[None]:
    """Limit the time that a write waits for a majority.  Raises OutcomeUnknown."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise not_confirmed(timeout_s) from None


@contextlib.contextmanager
def after_change(done: str) -> Iterator[None]:
    """Turn the errors of the body into OutcomeUnknown, because a change has been made already.

    Any other error would tell the client that nothing has changed.

    Args:
        done: Describes the change that was made.
    """
    try:
        yield
    except DistlogError as error:
        raise OutcomeUnknown(cause=f"{done}, but then this failed: {error}") from None


def expire_now(scope: asyncio.Timeout) -> None:
    """Interrupt the body of `scope`, unless it is interrupted already.

    A task leaves an expired scope only in a later turn of the event loop.
    Until then, `reschedule` raises RuntimeError.
    """
    if not scope.expired():
        scope.reschedule(asyncio.get_running_loop().time())


def not_confirmed(timeout_s: float) -> OutcomeUnknown:
    """Return the error of a write that no majority confirmed in time."""
    return OutcomeUnknown(cause=f"no majority confirmed it within {timeout_s:g} s")


async def confirmed_refusal(log: CoreLog, refusal: DistlogError, timeout_s: float) -> DistlogError:
    """Return the error for a write that this node refused at once.

    The error is `refusal` if the node still leads, otherwise NotLeader or NoLeader.
    """
    try:
        async with asyncio.timeout(timeout_s):
            return await log.writes.confirmed_refusal(refusal)
    except TimeoutError:
        return _leader_unknown(timeout_s)


class RefusalConfirmer:
    """Confirms the refusals of one request, with one round trip for each class of error.

    That saves a round trip for each partition.  After one confirmation, the node has applied
    everything that was acknowledged before the request.
    """

    def __init__(self, log: CoreLog, timeout_s: float) -> None:
        self._log = log
        self._timeout_s = timeout_s
        # For each class of refusal, the error that replaces it; None if such refusals stand.
        self._replacements: dict[type[DistlogError], DistlogError | None] = {}

    async def confirmed(self, refusal: DistlogError) -> DistlogError:
        """As `confirmed_refusal`."""
        if self._log.shards.is_data_shard and isinstance(refusal, TopicNotFound):
            # The client then asks for metadata, for which the node consults shard 0.
            problem = f"shard {self._log.shards.number} does not know the partition"
            return NoLeader(problem=problem, retry_delay_s=RETRY_DELAY_S)
        kind = type(refusal)
        if kind not in self._replacements:
            found = await confirmed_refusal(self._log, refusal, self._timeout_s)
            self._replacements[kind] = None if found is refusal else found
        return self._replacements[kind] or refusal


async def confirm(log: CoreLog, timeout_s: float) -> None:
    """Return when this node has applied everything that was acknowledged before the call.

    Raises NoLeader.
    """
    try:
        async with asyncio.timeout(timeout_s):
            await log.reads.confirm()
    except TimeoutError:
        raise _leader_unknown(timeout_s) from None


async def catch_up(log: CoreLog, timeout_s: float) -> None:
    """As `confirm`, for a check of permissions.

    Afterwards the node decides by the current rules and users.  Raises NoLeader.
    """
    try:
        async with asyncio.timeout(timeout_s):
            await log.policy.catch_up()
    except TimeoutError:
        raise _leader_unknown(timeout_s) from None


async def confirm_leadership(log: CoreLog, timeout_s: float) -> None:
    """As `confirm`, but this node must also be the leader.  Raises NotLeader and NoLeader."""
    if not log.is_leader and (leader_id := log.nodes().leader_id):
        raise NotLeader(leader_id=leader_id, leader_address="")
    await confirm(log, timeout_s)


def redirect(log: CoreLog) -> None:
    """Raise NotLeader if this node knows the address of another leader."""
    status = log.status(with_topics=False)
    if status.leader_address and status.leader_id != status.node_id:
        raise NotLeader(leader_id=status.leader_id, leader_address=status.leader_address)


async def confirm_if_possible(log: CoreLog, timeout_s: float) -> None:
    """As `confirm`, but if no leader answers, go on with this node's own state.

    An administrator who has just changed something expects to see it at any node.
    """
    with contextlib.suppress(DistlogError):
        await confirm(log, timeout_s)


def _leader_unknown(timeout_s: float) -> NoLeader:
    problem = f"nobody confirmed within {timeout_s:g} s who leads"
    return NoLeader(problem=problem, retry_delay_s=RETRY_DELAY_S)
