"""Binding the address, and stopping: no call hangs, no record is lost, all clients are notified."""

import asyncio
import logging
import socket
from logging.handlers import QueueHandler
from typing import Any

import grpc
import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.base.addresses import is_loopback
from distlog.client import Client
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.listen import Listener, socket_address
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.one_node import OneNode
from tests.support.running import run_by
from tests.unit.server.grpc.consuming import fill, settled, tail

PRODUCE = log_pb2.ProduceRequest(record=b"x")


def listener(host: str, port: int = 0, *, insecure: bool = False) -> Listener:
    return Listener(
        OneNode().log, host=host, port=port, insecure=insecure, random_bytes=bytes, now=float
    )


@run_by(serve)
async def test_address_in_use_error_names_flag(server: Serving) -> None:
    with pytest.raises(errors.AddressUnavailable) as caught:
        await listener("127.0.0.1", server.port).start()
    assert str(caught.value) == (
        f"cannot listen on 127.0.0.1:{server.port}: it is in use, or it is not an address of "
        "this machine; stop what uses it, or choose another --listen"
    )
    # The first listener is not affected.
    assert (await server.log.Produce(PRODUCE)).offset == 0


async def test_one_of_concurrent_nodes_gets_port() -> None:
    # Keeps concurrent tests from the port, on every host.
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("0.0.0.0", 0))
        port = reserved.getsockname()[1]
        listeners = [listener(host, port, insecure=True) for host in ("127.0.0.1", "0.0.0.0") * 3]
        starts = (each.start() for each in listeners)
        outcomes = await asyncio.gather(*starts, return_exceptions=True)
    assert outcomes.count(port) == 1
    refusals = [each for each in outcomes if isinstance(each, errors.AddressUnavailable)]
    assert len(refusals) == len(listeners) - 1
    for each in listeners:
        await each.stop()


def test_full_grpc_server_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distlog.server.grpc.transport.connections.POLL_INTERVAL_S", 0)
    logged: asyncio.Queue[logging.LogRecord] = asyncio.Queue()
    logger = logging.getLogger("distlog.server.connections")
    monkeypatch.setattr(logger, "handlers", [QueueHandler(logged)])

    async def body(server: Serving) -> None:
        # The test's own channel has not connected yet.
        _, writer = await asyncio.open_connection("127.0.0.1", server.port)
        assert "connections=1 limit=1" in (await logged.get()).getMessage()
        writer.close()

    serve(body, ServerLimits(connection_count_max=1))


@run_by(serve)
async def test_port_is_reusable_after_stop(server: Serving) -> None:
    await server.listener.stop()
    again = listener("127.0.0.1", server.port)
    assert await again.start() == server.port
    await again.stop()


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "node.example"])
async def test_non_loopback_address_needs_opt_in(host: str) -> None:
    with pytest.raises(errors.ConfigurationInvalid) as caught:
        await listener(host).start()
    assert caught.value.key == "listen"
    assert "--insecure" in str(caught.value)


async def test_foreign_address_fails_despite_opt_in() -> None:
    with pytest.raises(errors.AddressUnavailable):
        await listener("192.0.2.1", insecure=True).start()


@pytest.mark.parametrize(
    ("host", "expected", "address"),
    [
        ("127.0.0.1", True, "127.0.0.1:7"),
        ("127.8.9.10", True, "127.8.9.10:7"),
        ("::1", True, "[::1]:7"),
        ("localhost", True, "127.0.0.1:7"),
        ("0.0.0.0", False, "0.0.0.0:7"),
        ("::", False, "[::]:7"),
        ("localhost.example", False, "localhost.example:7"),
        ("", False, ":7"),
    ],
)
def test_only_loopback_addresses_are_loopback(host: str, expected: bool, address: str) -> None:
    assert is_loopback(host) is expected
    assert socket_address(host, 7) == address


@pytest.mark.slow
@run_by(serve)
async def test_stop_with_1000_tails_takes_under_5_s(server: Serving) -> None:
    channels = [server.open_channel() for _ in range(10)]
    tails = [
        channel.unary_stream("/log.v1.Log/ConsumeStream")(b"")
        for channel in channels
        for _ in range(100)
    ]
    await server.node.until(lambda: server.node.waiting_count == len(tails))
    async with asyncio.timeout(5):
        await server.listener.stop()
    assert server.node.waiting_count == 0
    for stream in tails:
        refused = await refusal(stream.read())
        assert refused.code == grpc.StatusCode.UNAVAILABLE
        assert isinstance(refused.error, errors.ShuttingDown)
    for channel in channels:
        await channel.close()


@run_by(serve)
async def test_stop_cuts_hanging_write(server: Serving) -> None:
    server.node.holding = True
    writing = asyncio.ensure_future(refusal(server.log.Produce(PRODUCE)))
    await server.node.until(lambda: len(server.node.held) == 1)
    await server.listener.stop(timeout_s=0.05)
    # The error comes from the transport, so the client treats the outcome as unknown.
    assert (await writing).error is None


@run_by(serve)
async def test_stop_refuses_new_calls_while_draining(server: Serving) -> None:
    server.node.holding = True
    writing = asyncio.ensure_future(answer(server.log.Produce(PRODUCE)))
    await server.node.until(lambda: len(server.node.held) == 1)
    stopping = asyncio.ensure_future(server.listener.stop(timeout_s=20))
    for call in (
        server.log.Produce(PRODUCE),
        server.log.ProduceStream(iter([PRODUCE])).read(),
        tail(server).read(),
        server.cluster.Status(log_pb2.StatusRequest()),
    ):
        refused = await refusal(call)
        assert refused.code == grpc.StatusCode.UNAVAILABLE
        assert isinstance(refused.error, errors.ShuttingDown)
    assert len(server.node.proposed) == 1
    assert not stopping.done()
    server.node.release()
    assert (await writing).offset == 0
    await stopping


@run_by(serve)
async def test_stop_does_not_wait_for_stalled_reader(server: Serving) -> None:
    await fill(server.node)
    stream = tail(server)
    await stream.read()
    await settled(server, lambda: len(server.node.read_sizes))
    async with asyncio.timeout(5):
        await server.listener.stop(timeout_s=0.5)
    assert server.listener.tail_count == 0


@run_by(serve)
async def test_stop_does_not_wait_for_idle_stream(server: Serving) -> None:
    stream = server.log.ProduceStream()
    await stream.write(PRODUCE)
    assert (await stream.read()).offset == 0
    async with asyncio.timeout(5):
        await server.listener.stop(timeout_s=20)
    assert isinstance((await refusal(stream.read())).error, errors.ShuttingDown)


@run_by(serve)
async def test_redundant_stop_does_nothing(server: Serving) -> None:
    await server.listener.stop()
    await server.listener.stop()
    await listener("127.0.0.1").stop()


async def answer(call: Any) -> Any:
    return await call


async def test_only_excess_connections_are_closed() -> None:
    limited = Listener(
        OneNode().log,
        host="127.0.0.1",
        port=0,
        insecure=False,
        random_bytes=bytes,
        now=float,
        limits=ServerLimits(connection_count_max=2),
    )
    port = await limited.start()
    connections = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
    try:
        for reader, _ in connections:
            # An HTTP/2 server sends first.
            assert await reader.read(1)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        assert await reader.read() == b""
        writer.close()
        # Closing one connection makes room for another.
        connections.pop()[1].close()
        assert await served(port)
    finally:
        for _, writer in connections:
            writer.close()
        await limited.stop()


async def served(port: int) -> bool:
    """Tell whether a new connection is served within the test's timeout."""
    async with asyncio.timeout(10):
        while True:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            found = await reader.read(1)
            writer.close()
            if found:
                return True


def test_both_ends_report_connection_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("distlog.server.grpc.transport.connections.POLL_INTERVAL_S", 0)
    logged: asyncio.Queue[logging.LogRecord] = asyncio.Queue()
    logger = logging.getLogger("distlog.server.connections")
    monkeypatch.setattr(logger, "handlers", [QueueHandler(logged)])

    async def body(server: Serving) -> None:
        open_connections = [
            await asyncio.open_connection("127.0.0.1", server.port) for _ in range(3)
        ]
        for reader, _ in open_connections:
            assert await reader.read(1), "gRPC greets whom it takes"
        async with Client(f"127.0.0.1:{server.port}") as client:
            with pytest.raises(errors.Unreachable, match="as many connections as it takes"):
                await client.servers()
        assert "connections=3 limit=3" in (await logged.get()).getMessage()
        for _, writer in open_connections:
            writer.close()

    serve(body, ServerLimits(connection_count_max=3))
