"""However a connection ends, the node runs the complete requests that it has received."""

import asyncio
import socket
import ssl
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import uvloop

from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.security.certificates import TlsPaths
from distlog.security.files import DiskFileReader
from distlog.security.network import KAFKA, TlsNetwork
from distlog.security.tls import Credentials
from distlog.server.common.write_budget import WriteBudget
from distlog.server.kafka.handling.limits import KafkaLimits
from tests.support.kafka_batches import GZIP, kafka_batch
from tests.support.kafka_protocol import Key, fetch_values, produce_values, request
from tests.support.kafka_server import TIMEOUT_S, Client, Serving, serving
from tests.support.one_node import one_node
from tests.support.secured_server import AUTHORITY, END, NOW
from tests.unit.server.kafka.secured import write

SOFTWARE = {"client_software_name": "test", "client_software_version": "1"}
API_VERSIONS = request(Key.API_VERSIONS, 3, SOFTWARE)
LONG_FETCH = request(Key.FETCH, 12, fetch_values({"quiet": {0: 0}}, max_wait_s=30))
# With this, all requests but the first wait in buffers while the log holds the first.
ONE_AT_A_TIME = KafkaLimits(in_flight_count_max=1)
BATCHES = [kafka_batch([b"%d" % number * 20]) for number in range(30)]

Body = Callable[[Serving, Client], Awaitable[None]]


def produce(batch: bytes, topic: str = "default") -> bytes:
    return request(Key.PRODUCE, 9, produce_values({topic: {0: batch}}, acks=0))


def stored(server: Serving) -> list[bytes]:
    return server.node.frames()


def let_through(server: Serving) -> None:
    server.node.holding = False
    server.node.release()


@pytest.fixture(params=["plain", "tls"])
def run(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[..., None]:
    """Return a function that runs a test with one client, and checks that nothing leaks.

    The test runs on the event loop of a real node.
    """
    network = context = None
    if request.param == "tls":
        paths = write(tmp_path, "n1", AUTHORITY.node("n1", ["127.0.0.1"], NOW, END))
        ca, _ = write(tmp_path, "ca", AUTHORITY.issued)
        credentials = Credentials(TlsPaths(*paths, ca), DiskFileReader(), SystemClock())
        own = credentials.kafka_context(needs_certificates=False)
        network = TlsNetwork(TcpNetwork(), lambda _: own, SystemClock(), what=KAFKA)
        context = ssl.create_default_context(cafile=ca)

    async def main(body: Body, limits: KafkaLimits = ONE_AT_A_TIME, **settings: Any) -> None:
        async with (
            asyncio.timeout(60),
            one_node() as node,
            serving(node, limits, None, network, **settings) as server,
        ):
            await server.node.create("quiet")
            client = Client(*await asyncio.open_connection("127.0.0.1", server.port, ssl=context))
            server.clients.append(client)
            await client.call(Key.API_VERSIONS, 3, SOFTWARE)
            server.node.holding = True
            await body(server, client)
            await server.node.until(lambda: not server.listener.connection_count)
            assert (server.listener.budget.size, server.listener.budget.holder_count) == (0, 0)

    return lambda body, **settings: uvloop.run(main(body, **settings))


async def send(server: Serving, client: Client, *requests: bytes) -> None:
    """Send a Produce that the log holds, and then `requests`, which the node cannot begin yet."""
    client.writer.write(produce(BATCHES[0]))
    await server.node.until(lambda: len(server.node.held) == 1)
    client.writer.write(b"".join(requests))
    await pass_steps()


async def pass_steps() -> None:
    """Let the node see what has arrived on loopback."""
    for _ in range(20):
        await asyncio.sleep(0)


def close(client: Client) -> None:
    client.writer.close()


def close_without_notice(client: Client) -> None:
    """Close TCP without the last message of TLS, as a process does that exits."""
    client.writer.transport.abort()


def reset(client: Client) -> None:
    linger = struct.pack("ii", 1, 0)
    client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    client.writer.transport.abort()


ENDS = pytest.mark.parametrize("end", [close, close_without_notice, reset])


@ENDS
def test_requests_before_the_end_are_stored(run: Any, end: Callable[[Client], None]) -> None:
    async def body(server: Serving, client: Client) -> None:
        await send(server, client, *map(produce, BATCHES[1:]), produce(BATCHES[0])[:-1])
        end(client)
        await pass_steps()
        let_through(server)
        await server.node.until(lambda: not server.listener.connection_count)
        assert stored(server) == BATCHES
        assert not server.listener.stats.refusals

    run(body)


@ENDS
def test_compressed_batches_before_the_end_are_stored(
    run: Any, end: Callable[[Client], None]
) -> None:
    # The worker checks compressed batches, and later requests wait for it.
    batches = [kafka_batch([b"%d" % number * 100], codec=GZIP) for number in range(30)]

    async def body(server: Serving, client: Client) -> None:
        let_through(server)
        client.writer.write(b"".join(map(produce, batches)))
        end(client)
        await server.node.until(lambda: not server.listener.connection_count)
        assert stored(server) == batches

    run(body, limits=KafkaLimits())


@ENDS
def test_requests_that_wait_for_room_are_stored(run: Any, end: Callable[[Client], None]) -> None:
    async def body(server: Serving, client: Client) -> None:
        await send(server, client, *map(produce, BATCHES[1:]))
        end(client)
        await pass_steps()
        let_through(server)
        await server.node.until(lambda: not server.listener.connection_count)
        assert stored(server) == BATCHES

    run(body, limits=KafkaLimits(), budget=WriteBudget(1, 1))


def test_unsendable_response_stops_no_later_request(run: Any) -> None:
    async def body(server: Serving, client: Client) -> None:
        others = API_VERSIONS * 3 + LONG_FETCH * 2
        client.writer.write(produce(BATCHES[0]) + others + b"".join(map(produce, BATCHES[1:])))
        await server.node.until(lambda: len(server.node.held) == 1)
        reset(client)
        let_through(server)
        await server.node.until(lambda: not server.listener.connection_count)
        assert stored(server) == BATCHES

    run(body)


def test_refused_produce_stops_no_later_request(run: Any) -> None:
    async def body(server: Serving, client: Client) -> None:
        let_through(server)
        client.writer.write(produce(BATCHES[0], "missing") + b"".join(map(produce, BATCHES)))
        assert await client.is_closed()
        assert stored(server) == BATCHES

    run(body)


def test_stopping_node_stores_received_requests(run: Any) -> None:
    async def body(server: Serving, client: Client) -> None:
        client.writer.write(b"".join(map(produce, BATCHES)))
        await server.node.until(lambda: len(server.node.held) == 1)
        stopping = asyncio.create_task(server.listener.stop(TIMEOUT_S))
        await pass_steps()
        let_through(server)
        await stopping
        assert stored(server) == BATCHES

    run(body)


def test_nothing_runs_behind_a_malformed_request(run: Any) -> None:
    async def body(server: Serving, client: Client) -> None:
        await send(server, client, produce(BATCHES[1]), bytes(4), produce(BATCHES[2]))
        close_without_notice(client)
        await pass_steps()
        let_through(server)
        await server.node.until(lambda: not server.listener.connection_count)
        assert stored(server) == BATCHES[:2]
        assert server.listener.stats.refusals == {"malformed": 1}

    run(body)


def test_last_requests_have_a_time_limit(run: Any) -> None:
    async def body(server: Serving, client: Client) -> None:
        await send(server, client, *map(produce, BATCHES[1:]))
        (connection,) = server.listener._connections.open
        connection.end()
        connection.check_timeouts(asyncio.get_running_loop().time() + 10)
        assert not server.listener.stats.refusals
        connection.check_timeouts(asyncio.get_running_loop().time() + 21)
        assert server.listener.stats.refusals == {"late": 1}

    run(body, limits=KafkaLimits(in_flight_count_max=1, request_timeout_s=20))
