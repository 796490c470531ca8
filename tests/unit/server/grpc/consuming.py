"""Fills a log and reads it through ConsumeStream."""

from collections.abc import Callable
from typing import Any

from distlog.api.log.v1 import log_pb2
from tests.support.grpc_server import Serving
from tests.support.one_node import OneNode


def tail(server: Serving, offset: int = 0, **fields: Any) -> Any:
    return server.log.ConsumeStream(log_pb2.ConsumeRequest(offset=offset, **fields))


async def read(stream: Any, count: int) -> list[tuple[int, bytes]]:
    """Return the next `count` records with their offsets."""
    found = []
    for _ in range(count):
        response = await stream.read()
        found.append((response.offset, response.record))
    return found


RECORD = bytes(64 << 10)
RECORD_COUNT = 128


async def fill(node: OneNode, topic: str = "default") -> None:
    """Append more than gRPC and the sockets can buffer for an idle reader."""
    for _ in range(RECORD_COUNT):
        await node.append(RECORD, topic=topic)


async def settled(server: Serving, value: Callable[[], int]) -> int:
    """Return the value once it stops changing while other calls are served."""
    last = -1
    async with server.open_channel() as channel:
        ask = channel.unary_unary("/log.v1.Log/GetServers")
        while (now := value()) != last:
            last = now
            for _ in range(20):
                await ask(b"")
    return last
