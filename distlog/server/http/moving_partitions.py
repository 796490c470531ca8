"""Repeats a step of a request while a move changes the owners of its partitions."""

import asyncio
from collections.abc import Awaitable, Callable

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import ShardUnavailable, WrongShard
from distlog.server.common.deadlines import RETRY_DELAY_S

# As long as a request waits for an election.
CUTOVER_WAIT_S = 3.0
PAUSE_S = 0.1


async def following_moves[Result](
    log: ReplicatedLog, topic: str, step: Callable[[], Awaitable[Result]]
) -> Result:
    """Return the result of `step`, which must look the owners up each time.

    Raises the errors of `step`, but ShardUnavailable in the place of WrongShard.
    """
    loop = asyncio.get_running_loop()
    ends_at_s = loop.time() + CUTOVER_WAIT_S
    cutovers = log.shards.owners.cutovers
    while True:
        moving_ids = cutovers.moving_ids
        try:
            return await step()
        except WrongShard as error:
            if loop.time() >= ends_at_s:
                problem = f"this node does not know yet that it has {topic}"
                raise ShardUnavailable(problem, RETRY_DELAY_S, error.shard) from None
        except ShardUnavailable:
            moving_ids |= cutovers.moving_ids
            is_moving = moving_ids and not moving_ids.isdisjoint(log.reads.partition_ids(topic))
            if not is_moving or loop.time() >= ends_at_s:
                raise
        if not await cutovers.hold(log.reads.partition_ids(topic)):
            await asyncio.sleep(PAUSE_S)
