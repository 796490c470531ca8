"""Estimates how much each reader of a consumer has to read, so that it can reserve memory first.

One call describes all of a topic's partitions on a shard.  A wrong or missing estimate costs only
time: the reader may drop a batch, and fetch it again.
"""

import asyncio
import contextlib
import math
from functools import partial
from typing import NamedTuple

from distlog.client.transport.attempts import Deadline
from distlog.client.transport.placement import describe_shard_part
from distlog.client.transport.routing import Routing
from distlog.client.transport.shared_calls import SharedCalls
from distlog.client.values import PartitionRange
from distlog.errors import DistlogError

# The readers wait at most this long for a description, and use it for AGE_MAX_S.
TIMEOUT_S = 1.0
AGE_MAX_S = 5.0
# An estimate is this much larger than the backlog's share of the partition, since records differ.
MARGIN = 1.25


class Backlog(NamedTuple):
    """The unread records of a partition: their estimated bytes, and the offset after them."""

    size: int = 0
    next_offset: int = 0


class Backlogs:
    """The latest ranges of a consumer's partitions."""

    def __init__(self) -> None:
        self._calls = SharedCalls()
        # By topic and partition.
        self._ranges: dict[tuple[str, int], PartitionRange] = {}
        # By topic and shard: when the last call ended, on the loop's clock.
        self._described_at: dict[tuple[str, int], float] = {}

    async def estimate(
        self, routing: Routing, topic: str, partition: int, offsets: range, prefer: str
    ) -> Backlog:
        """Return the backlog among some offsets; an empty one if the shard does not answer."""
        key = topic, routing.shard
        if asyncio.get_running_loop().time() > self._described_at.get(key, -math.inf) + AGE_MAX_S:
            await self._calls.run(key, partial(self._describe, routing, topic, partition, prefer))
        found = self._ranges.get((topic, partition))
        if found is None:
            return Backlog()
        stop = min(offsets.stop, found.stable_offset)
        unread_count = stop - max(offsets.start, found.start_offset)
        if unread_count <= 0:
            return Backlog()
        kept_count = found.high_watermark - found.start_offset
        return Backlog(math.ceil(MARGIN * found.size * unread_count / kept_count), stop)

    async def _describe(self, routing: Routing, topic: str, partition: int, prefer: str) -> None:
        # The streams report the errors that matter.
        with contextlib.suppress(DistlogError):
            part = await describe_shard_part(routing, topic, partition, Deadline(TIMEOUT_S), prefer)
            self._ranges |= {(topic, each.partition): each for each in part.partitions}
        self._described_at[topic, routing.shard] = asyncio.get_running_loop().time()
