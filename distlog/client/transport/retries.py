"""Repeats a call until its deadline: at the leader, or as a read at any node."""

import asyncio
from collections.abc import Awaitable, Callable

import grpc
import grpc.aio

from distlog.client.transport.attempts import (
    AMBIGUOUS,
    READ_ELSEWHERE,
    Deadline,
    RetryPauses,
    failure_text,
    is_retried,
    read_error,
    write_error,
)
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.routing import FailureTimes, Routing
from distlog.errors import (
    CorruptBatch,
    DistlogError,
    NoLeader,
    ObjectStoreFailed,
    OutcomeUnknown,
    Unreachable,
)

# Gets the shard and the error of a failed attempt.  Raises WrongShard if the call must leave.
OwnerCheck = Callable[[Routing, DistlogError], Awaitable[None]]


async def wait_for_any_node(routing: Routing, deadline: Deadline) -> None:
    """Wait for the first answer of any node, which shows whether the cluster has shards.

    Raises the errors of `ask_all`.
    """
    pauses = None
    while not routing.has_answered:
        try:
            await routing.get_first_answer()
        except DistlogError as error:
            pauses = pauses or routing.retry_pauses()
            pause_s = pauses.next_pause_s(error)
            if not is_retried(error) or not deadline.allows(pause_s):
                raise
            await asyncio.sleep(pause_s)


async def at_leader[Response](
    routing: Routing,
    call: Callable[[RemoteNode, float], Awaitable[Response]],
    deadline: Deadline,
    *,
    attempt_s: float = 0.0,
    is_idle: bool = False,
    failed: Callable[[DistlogError], object] | None = None,
    check_owner: OwnerCheck | None = None,
) -> Response:
    """Return the leader's answer to `call(node, timeout_s)`, which must be safe to retry.

    Raises a final error at once.  At the deadline it raises OutcomeUnknown if an attempt may
    have taken effect, otherwise the last refusal.

    Args:
        attempt_s: The timeout of one attempt; 0 for the routing's.
        is_idle: See `verified_node`.
        failed: Called with the error of each attempt that reached a node.
        check_owner: Its WrongShard ends the call, even if an attempt may have taken effect.
    """
    pauses: RetryPauses | None = None
    unknown: DistlogError | None = None
    last: DistlogError | None = None
    # The call may have waited for its turn behind other records.
    deadline.restart(routing.lines.slow_at)
    while True:
        known = None if is_idle else routing.known_leader()
        try:
            node = known or await routing.leader(is_idle=is_idle)
        except DistlogError as failure:
            # Nothing was sent.
            error = failure
        else:
            if known is None and not deadline.allows():
                too_late = Unreachable(node.title, "no time was left when it was found to lead")
                raise unknown or last or too_late
            left_s = deadline.remaining_s()
            timeout_s = min(attempt_s or routing.attempt_s, left_s)
            try:
                response = await call(node, timeout_s)
            except grpc.aio.AioRpcError as failure:
                error = write_error(failure, node.title)
            except DistlogError as failure:
                error = failure
            else:
                if is_idle:
                    routing.note_answer(node)
                return response
            if left_s - deadline.remaining_s() >= timeout_s:
                # Unlike a quick refusal, this attempt may have spent its time on the line.
                deadline.restart(routing.lines.slow_at)
            if isinstance(error, AMBIGUOUS):
                unknown = _unknown_outcome(error, unknown)
            if failed is not None:
                failed(error)
        last = error
        routing.correct_size_limit(error)
        routing.note_failure(error)
        if check_owner is not None:
            await check_owner(routing, error)
        pauses = pauses or routing.retry_pauses()
        pause_s = pauses.next_pause_s(error)
        if not is_retried(error) or not deadline.allows(pause_s):
            raise unknown or routing.with_shard_named(error)
        await asyncio.sleep(pause_s)


async def search_at_leader[Response](
    routing: Routing, call: Callable[[RemoteNode, float], Awaitable[Response]], deadline: Deadline
) -> Response:
    """As `at_leader`, for a call that may search the object store for longer than one attempt.

    An attempt that follows a failure of the store gets all the time that is left.  Other attempts
    stay short, so that a leader that hangs does not use up the deadline.
    """
    is_store_slow = False

    def failed(error: DistlogError) -> None:
        nonlocal is_store_slow
        is_store_slow = isinstance(error, ObjectStoreFailed)

    def attempt(node: RemoteNode, timeout_s: float) -> Awaitable[Response]:
        return call(node, deadline.remaining_s() if is_store_slow else timeout_s)

    return await at_leader(routing, attempt, deadline, failed=failed)


async def change[Response, Refusal: DistlogError](
    routing: Routing,
    call: Callable[[RemoteNode, float], Awaitable[Response]],
    deadline: Deadline,
    *,
    already_done: type[Refusal],
    only_if: Callable[[Refusal], bool] = lambda _: True,
) -> Response | None:
    """Like `at_leader`, for a change whose repetition a node refuses with `already_done`.

    Returns None if an earlier attempt with an unknown outcome has made the change.

    Args:
        only_if: Tells whether such a refusal means "already made", if it has other meanings too.
    """
    failures: list[DistlogError] = []
    try:
        return await at_leader(routing, call, deadline, failed=failures.append)
    except DistlogError:
        was_unknown = any(isinstance(each, AMBIGUOUS) for each in failures[:-1])
        if not was_unknown:
            raise
        refusal = failures[-1]
        if not isinstance(refusal, already_done):
            raise
        if only_if(refusal):
            return None
        # The refusal may be newer than the earlier attempt, so it does not prove that one failed.
        raise OutcomeUnknown(f"a response was lost, and the retry was refused: {refusal}") from None


async def read[Response](
    routing: Routing,
    call: Callable[[RemoteNode, float], Awaitable[Response]],
    deadline: Deadline,
    prefer: str = "",
    *,
    at_any_shard: bool = False,
    check_owner: OwnerCheck | None = None,
    failed_at: FailureTimes | None = None,
) -> Response:
    """Return the first response of any node to `call(node, timeout_s)`, starting with `prefer`.

    Raises a final error at once.
    At the deadline it raises the last refusal, or Unreachable if there was none.

    Args:
        at_any_shard: Nodes of other shards may serve the call too, so try the shards in turn.
        check_owner: Its WrongShard ends the call.
        failed_at: Gets the nodes that cannot answer now.  Reads that share it begin elsewhere.
    """
    pauses = routing.retry_pauses()
    refusal: DistlogError | None = None
    # The shards that have not had their turn in this round.
    shards: list[int] = []
    # By shard: the next index into its read order.
    indexes: dict[int, int] = {}
    deadline.restart(routing.lines.slow_at)
    while True:
        chosen = routing
        if at_any_shard and routing.shards.by_number:
            shards = shards or _shard_order(routing)
            chosen = routing.of_shard(shards.pop(0))
        index = indexes.get(chosen.shard) or chosen.first_read_index(prefer, failed_at)
        indexes[chosen.shard] = index + 1
        names = chosen.read_order(prefer)
        name = names[index % len(names)]
        try:
            node = await chosen.verified_node(name, prefer=prefer)
            return await call(node, min(routing.attempt_s, deadline.remaining_s()))
        except grpc.aio.AioRpcError as failure:
            error = read_error(failure, routing.node(name).title)
        except DistlogError as failure:
            error = failure
        if failed_at is not None and isinstance(error, NoLeader | Unreachable | CorruptBatch):
            failed_at[name] = asyncio.get_running_loop().time()
        if check_owner is not None:
            await check_owner(chosen, error)
        if not isinstance(error, Unreachable):
            refusal = chosen.with_shard_named(error)
        pause_s = pauses.next_pause_s(error)
        if not isinstance(error, READ_ELSEWHERE):
            raise error
        if not deadline.allows(pause_s):
            # The last attempt had little time, so an earlier refusal says more.
            raise refusal or chosen.with_shard_named(error)
        await asyncio.sleep(pause_s)


def _shard_order(routing: Routing) -> list[int]:
    """Return the numbers of all shards, beginning with this one unless it seems down."""
    numbers = dict.fromkeys((routing.shard, *routing.shards.by_number))
    return sorted(numbers, key=routing.shards.seems_down)


def _unknown_outcome(error: DistlogError, earlier: DistlogError | None) -> OutcomeUnknown:
    """Prefer an error with advice, because the deadline may cut the last attempt short."""
    for each in (error, earlier):
        if isinstance(each, OutcomeUnknown) and each.advice:
            return each
    return OutcomeUnknown(cause=failure_text(error))
