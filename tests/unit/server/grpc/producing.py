"""Sends blocks through ProduceBatch."""

from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.client.transport.streams import responses_in
from distlog.records.block import (
    Block,
)
from tests.support.grpc_server import Serving


def request(*records: bytes, attributes: int = 0, **fields: Any) -> log_pb2.ProduceBatchRequest:
    block = Block.from_records(records, attributes).encode()
    return log_pb2.ProduceBatchRequest(block=block, **fields)


def bundle(*parts: log_pb2.ProduceBatchRequest) -> log_pb2.ProduceBatchRequest:
    return log_pb2.ProduceBatchRequest(bundle=[part.SerializeToString() for part in parts])


async def next_responses(stream: Any, count: int) -> list[log_pb2.ProduceBatchResponse]:
    """Read so many responses, whether they come alone or in bundles."""
    responses: list[log_pb2.ProduceBatchResponse] = []
    while len(responses) < count:
        responses += responses_in(await stream.read())
    return responses


async def answers(stream: Any) -> list[tuple[int, int]]:
    """Return base offset and record count of the remaining responses.

    The stream must end without error.
    """
    found = []
    async for response in stream:
        assert not response.HasField("error"), response.error
        found.append((response.base_offset, response.record_count))
    return found


async def round_trips(server: Serving, count: int = 10) -> None:
    """Let the server run its pending work, by making calls on the same connection."""
    for _ in range(count):
        await server.log.GetServers(log_pb2.GetServersRequest())
