"""Waits for a step of a move, and says why a step has failed."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.shards import Shards
from distlog.errors import DistlogError, InvalidRequest, OutcomeUnknown, ShardUnavailable
from distlog.state.shards.records import Move

# Polling spares every step of the replica a check for waiters.  Only a running move polls.
POLL_INTERVAL_S = 0.01
STEP_WAIT_S = 1.0
RETRY_DELAY_S = 0.1


def obstacle_of(error: DistlogError) -> str:
    """Describe a failed step for the operator, without the error's advice for clients."""
    if isinstance(error, OutcomeUnknown):
        return error.cause
    return error.problem if isinstance(error, InvalidRequest) else str(error)


async def until(condition: Callable[[], object], timeout_s: float) -> None:
    """Return once the condition holds, or the time is over."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)


async def confirmed_move(attachment: Attachment, shards: Shards, move_id: int, step: int) -> Move:
    """Return a move once this leader has applied `step`, and all that its shard has acknowledged.

    Raises NoLeader.
    """

    def find() -> Move | None:
        move = attachment.state.moves.running
        return move if move and move.move_id == move_id and move.step >= step else None

    await attachment.replica.reads.wait()
    await until(find, STEP_WAIT_S)
    attachment.require_leadership()
    shards.require_current()
    move = find()
    if move is None:
        problem = "it has not received the move's phase from shard 0"
        raise ShardUnavailable(problem, RETRY_DELAY_S, shard=shards.number)
    return move
