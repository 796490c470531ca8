"""Lets an idle table wait for a change of its topic, instead of asking again and again.

A node confirms every few seconds that nothing has changed.  Anything else ends the wait: a change,
an error or silence.  The table's next round then finds out what has happened.
"""

import asyncio
import contextlib
import math
from typing import Any

import grpc
import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.responses import topic_range_of
from distlog.client.transport.routing import Routing
from distlog.client.values import TopicRange
from distlog.errors import DistlogError

# A node has a limit of watches.  Try again after this time.
REFUSED_PAUSE_S = 300.0


class TopicWatch:
    """The WatchTopic calls of one table."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        # On the loop's clock.
        self._refused_at = -math.inf

    async def while_unchanged(self, topic: TopicRange, silence_s: float) -> None:
        """Return when the topic has changed, or `silence_s` after a node last denied that.

        The wait always lasts at least `silence_s`.
        """
        now = asyncio.get_running_loop().time
        earliest = now() + silence_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(silence_s) as silence:
                try:
                    if now() - self._refused_at > REFUSED_PAUSE_S:
                        await self._until_change(topic, silence, silence_s)
                        silence.reschedule(earliest)
                except grpc.aio.AioRpcError as failure:
                    if failure.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                        self._refused_at = now()
                except DistlogError:
                    pass
                # Only the timeout ends the wait, so that a failing watch cannot speed up rounds.
                await asyncio.Event().wait()

    async def _until_change(
        self, topic: TopicRange, silence: asyncio.Timeout, silence_s: float
    ) -> None:
        async def begin(node: RemoteNode, _timeout_s: float) -> Any:
            return node.watch_topic(log_pb2.WatchTopicRequest(topic=topic.name))

        call = await retries.read(self._routing, begin, Deadline(silence_s), at_any_shard=True)
        try:
            while (response := await call.read()) is not grpc.aio.EOF:
                if response.HasField("topic") and differs(topic, topic_range_of(response.topic)):
                    return
                silence.reschedule(asyncio.get_running_loop().time() + silence_s)
        finally:
            call.cancel()


def differs(old: TopicRange, new: TopicRange) -> bool:
    """Return whether two descriptions differ in anything that a table uses."""
    return _used_part(old) != _used_part(new)


def _used_part(topic: TopicRange) -> object:
    ranges = [(each.start_offset, each.stable_offset) for each in topic.partitions]
    return topic.topic_id, topic.delete_retention_ms, ranges
