"""The only response of a call counts against the read budget until its client has taken it."""

import asyncio

from distlog.api.log.v1 import log_pb2
from distlog.errors import Overloaded
from distlog.server.common.limits import MIB, ServerLimits
from tests.support.grpc_server import Serving, eventually, refusal, serve
from tests.support.running import run_by

VALUE = bytes(MIB)
LIMITS = ServerLimits(connection_unread_size_max=3 * MIB)


def unread_calls(server, count):
    """Call Consume as a stream, so that the client takes a response only when it is asked to."""
    consume = server.channel.unary_stream(
        "/log.v1.Log/Consume", None, log_pb2.ConsumeResponse.FromString
    )
    return [consume(b"") for _ in range(count)]


@run_by(serve, LIMITS)
async def test_consume_waits_for_room(server: Serving) -> None:
    await server.node.append(VALUE)
    await server.node.append(b"small")
    calls = unread_calls(server, 8)
    await eventually(lambda: server.listener.calls.running_count == 6)
    assert (await server.log.Consume(log_pb2.ConsumeRequest(offset=1))).record == b"small"
    assert 2 * MIB <= server.listener.unread_size <= 3 * MIB
    responses = await asyncio.gather(*(call.read() for call in calls))
    assert [response.record for response in responses] == [VALUE] * 8
    await eventually(lambda: not server.listener.unread_size)


@run_by(serve, ServerLimits(connection_unread_size_max=MIB, unread_timeout_s=0.01))
async def test_consume_without_room_is_refused(server: Serving) -> None:
    await server.node.append(VALUE)
    (unread,) = unread_calls(server, 1)
    await eventually(lambda: server.listener.unread_size)
    refused = await refusal(server.log.Consume(log_pb2.ConsumeRequest()))
    assert isinstance(refused.error, Overloaded)
    unread.cancel()
    await eventually(lambda: not server.listener.unread_size)
