"""The call WatchTopic, which saves idle tables from describing their topic again and again.

The watchers of a topic that are due in the same second share one description.  Like any other, it
is confirmed by the leader.  So a node that is cut off or far behind ends its streams, or is silent.
"""

import asyncio
import math
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from distlog.api.log.v1 import log_pb2
from distlog.errors import Overloaded
from distlog.security.operations import Operation
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import GRPC_REQUEST_S
from distlog.server.grpc.admin.topic_descriptions import TopicDescriptions
from distlog.server.grpc.handling.calls import OpenStreams
from distlog.server.grpc.handling.context import StreamCall
from distlog.server.grpc.handling.throttling import MESSAGE_S, PAUSE_MAX_S, end_call, stream_meter
from distlog.state.quotas import TIME

# The time between two responses.  Clients wait one second longer.
INTERVAL_S = 4
UNCHANGED = log_pb2.WatchTopicResponse()


@dataclass
class SharedDescription:
    """The newest description of a watched topic."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    # The time for which it was requested, on the loop's clock.
    due_at: float = -math.inf
    # The same object for as long as the topic does not change.
    topic: log_pb2.TopicStatus | None = None


class TopicWatches:
    """The WatchTopic calls of a node."""

    def __init__(
        self, descriptions: TopicDescriptions, limits: ServerLimits, streams: OpenStreams
    ) -> None:
        self._descriptions = descriptions
        self._streams = streams
        self._count_max = limits.watch_count_max
        self._count = 0
        self._shared: WeakValueDictionary[str, SharedDescription] = WeakValueDictionary()

    async def watch(self, request: log_pb2.WatchTopicRequest, call: StreamCall) -> None:
        """Respond at intervals, until the node cannot describe the topic."""
        if self._count >= self._count_max:
            raise Overloaded(queue="watches of topics on this node", limit=self._count_max)
        self._count += 1
        try:
            async with self._streams.open():
                # As in `ConsumeCalls._send_records`.
                await call.context.send_initial_metadata(())
                await self._respond_for_ever(request.topic, call)
        finally:
            self._count -= 1

    async def _respond_for_ever(self, name: str, call: StreamCall) -> None:
        now = asyncio.get_running_loop().time
        request = log_pb2.DescribeTopicRequest(topic=name)
        shared = self._shared.setdefault(name, SharedDescription())
        sent = None
        due_at = now()
        while True:
            if (meter := stream_meter()) is not None:
                await meter.wait(TIME, meter.pause_s(TIME, PAUSE_MAX_S))
            async with shared.turn:
                if shared.due_at < due_at:
                    asked_at = max(due_at, now())
                    topic = (await self._descriptions.describe(request, call)).topic
                    shared.due_at = asked_at
                    if topic != shared.topic:
                        shared.topic = topic
            is_new = shared.topic is not sent
            sent = shared.topic
            response = log_pb2.WatchTopicResponse(topic=sent) if is_new else UNCHANGED
            if meter is not None:
                meter.worked(GRPC_REQUEST_S if is_new else MESSAGE_S)
                end_call(meter, Operation.DESCRIBE_TOPIC, response.ByteSize())
            await call.context.write(response)
            due_at = math.floor(max(due_at, now())) + INTERVAL_S
            await asyncio.sleep(due_at - now())
