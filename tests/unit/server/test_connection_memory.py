"""A connection's memory is counted while it is open, and freed without the garbage collector."""

import asyncio
import gc
import socket
import struct
import weakref
from types import FrameType

import grpc
import pytest
import uvloop

from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.server.http.listener import HttpServer
from distlog.server.http.monitoring import MonitoringApp, text_page
from tests.support import grpc_server
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values
from tests.support.kafka_server import until
from tests.support.one_node import one_node
from tests.support.running import run_by
from tests.unit.server.kafka.secured import secured

GET = b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n"


@pytest.fixture(autouse=True)
def _without_collector():
    gc.disable()
    yield
    gc.enable()


def on_uvloop(body):
    """Run a test on the event loop of a real node, whose transports differ from asyncio's."""
    uvloop.run(body())


def reset(writer):
    no_linger = struct.pack("ii", 1, 0)
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
    writer.transport.abort()


@pytest.mark.parametrize("end", [asyncio.StreamWriter.close, reset])
@pytest.mark.parametrize("sent", [GET, b"no HTTP\r\n\r\n"])
@run_by(on_uvloop)
async def test_http_connection_is_freed(*, sent, end):
    server = HttpServer(MonitoringApp({"/": lambda: text_page("")}, SystemClock(), None, 0.0))
    port = await server.start(TcpNetwork(), "127.0.0.1", 0, "--http-listen")
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    await until(lambda: server.state.connections)
    alive = weakref.WeakSet(server.state.connections)
    writer.write(sent)
    await reader.readline()
    end(writer)
    await until(lambda: not alive)
    server.stop()


@run_by(on_uvloop)
async def test_kafka_connection_is_freed(*, tmp_path):
    async with one_node() as node, secured(node, tmp_path) as port:
        client = await port.client("admin")
        await node.append(b"x")
        await client.call(Key.FETCH, 12, fetch_values({"default": {0: 0}}))
        alive = weakref.WeakSet(port.server.listener._connections.open)
        assert alive
        client.writer.close()
        await until(lambda: not alive)


@pytest.mark.parametrize("is_last", [False, True])
@run_by(on_uvloop)
async def test_unread_tls_response_is_counted(*, tmp_path, is_last):
    batch = kafka_batch([bytes(1_000_000)])
    async with one_node() as node, secured(node, tmp_path) as port:
        listener = port.server.listener
        client = await port.client("admin")
        for _ in range(3):
            await client.produce("default", batch)
        (connection,) = listener._connections.open
        for transport, option in (
            (connection._transport, socket.SO_SNDBUF),
            (client.writer, socket.SO_RCVBUF),
        ):
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, option, 128 << 10)
        client.send(Key.FETCH, 12, fetch_values({"default": {0: 0}}, partition_max_bytes=8 << 20))
        await until(lambda: listener.stats.sent_size > len(batch))
        assert listener.stats.unread_size > 3 * len(batch)
        assert connection._transport.get_write_buffer_size() < len(batch)
        if is_last:
            connection.end()
        answer = await client.receive(Key.FETCH, 12)
        assert len(answer.responses[0].partitions[0].records) == 3 * len(batch)
        await until(lambda: not listener.stats.unread_size)


@run_by(grpc_server.serve)
async def test_refused_grpc_call_frees_its_request(server):
    def is_kept():
        return any(
            type(each) is FrameType and each.f_locals.get("self") is server.listener.calls
            for each in gc.get_objects(generation=0)
        )

    with pytest.raises(grpc.aio.AioRpcError):
        await server.log.Produce(log_pb2.ProduceRequest(topic="missing", record=b"x"))
    await until(lambda: not is_kept())
