"""Lets shard 0's leader ask several shards at once about their parts of a queue."""

import asyncio
import contextlib
from collections.abc import Iterator, Mapping

from distlog.base.tasks import Tasks, left_to_caller
from distlog.cluster.shards.links import Links, Method
from distlog.errors import OutcomeUnknown, ShardUnavailable
from distlog.state.moves.queue_cutover import moving
from distlog.state.tables import State

# Shorter than the servers' own time limits, so that the client learns which shard has failed.
SHARD_TIMEOUT_S = 4.0
RETRY_DELAY_S = 0.2


async def call_shard[Request, Response](
    links: Links,
    shard: int,
    method: Method[Request, Response],
    request: Request,
    timeout_s: float = SHARD_TIMEOUT_S,
    *,
    awaits_election: bool = False,
) -> Response:
    """Make a call that is safe to repeat.  Raises ShardUnavailable, and the handler's error."""
    if not (awaits_election or links.view(shard).leader_id):
        # The caller retries.  Waiting here could use up a client's time, and hide the reason.
        problem = links.problem(shard) or "it has no leader"
        raise ShardUnavailable(shard=shard, problem=problem, retry_delay_s=RETRY_DELAY_S)
    try:
        return await links.call(shard, method, request, timeout_s)
    except OutcomeUnknown as error:
        raise ShardUnavailable(
            shard=shard, problem=error.cause, retry_delay_s=RETRY_DELAY_S
        ) from None


async def call_shards[Request, Response](
    links: Links,
    method: Method[Request, Response],
    requests: Mapping[int, Request],
    timeout_s: float = SHARD_TIMEOUT_S,
) -> list[Response]:
    """Send each shard its request.  Return the responses in order, or raise the first error."""
    tasks = Tasks(left_to_caller)
    calls = [
        tasks.start(call_shard(links, shard, method, request, timeout_s))
        for shard, request in requests.items()
    ]
    try:
        return await asyncio.gather(*calls) if calls else []
    finally:
        tasks.cancel()


@contextlib.contextmanager
def steady_owners(state: State) -> Iterator[None]:
    """Raise ShardUnavailable after the body if a partition has moved meanwhile.

    The answers of the shards could have that partition twice, or not at all.
    """
    count = _move_count(state)
    yield
    if _move_count(state) != count:
        raise moving(state.shards.number, "a partition")


def _move_count(state: State) -> int:
    return sum(each.epoch for each in state.ownership.rows.values())
