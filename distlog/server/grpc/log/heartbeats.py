"""Tells a waiting reader that its node is alive.

A proxy answers the client's pings itself, and may keep a call open long after its node has died.
So only a message on the stream shows that the whole way works.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress

import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.base.tasks import Tasks
from distlog.server.grpc.handling.context import Response

# The time between two heartbeats.  Clients wait twice as long.
INTERVAL_S = 4.0
# Streams that begin within this time send their heartbeats in the same step of the event loop,
# which is cheaper.  All streams at once would hold up Raft.
GROUPING_S = 0.1
HEARTBEAT = log_pb2.ConsumeBatchResponse(is_sign_of_life=True).SerializeToString()

WriteAll = Callable[[Iterable[Response]], Awaitable[None]]


@asynccontextmanager
async def heartbeats(write_all: WriteAll) -> AsyncIterator[WriteAll]:
    """Send a heartbeat now, and further ones while the body runs.  Yield the body's writer.

    The heartbeats go on whatever the body waits for: records, memory, a quota or an object store.
    """
    # gRPC allows one write at a time.
    turn = asyncio.Lock()

    async def write_in_turn(messages: Iterable[Response]) -> None:
        async with turn:
            await write_all(messages)

    await write_all((HEARTBEAT,))
    sending = Tasks()
    sending.keep_running(lambda: _send_for_ever(write_in_turn))
    try:
        yield write_in_turn
    finally:
        sending.cancel()


async def _send_for_ever(write_all: WriteAll) -> None:
    now = asyncio.get_running_loop().time
    due_at = math.floor(now() / GROUPING_S) * GROUPING_S
    # These errors mean that the call has ended, and its handler ends too.
    with suppress(grpc.aio.BaseError):
        while True:
            due_at = max(due_at + INTERVAL_S, now())
            await asyncio.sleep(due_at - now())
            await write_all((HEARTBEAT,))
