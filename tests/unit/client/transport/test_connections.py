"""The client opens enough connections to a node, and soon replaces dead ones."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from distlog.client import Client
from distlog.client.transport import connections, lines
from distlog.client.transport.routing import ASK_TIMEOUT_S
from distlog.errors import Unreachable
from tests.support.fake_cluster import FakeCluster
from tests.unit.client.transport.forwarder import Forwarder

pytestmark = pytest.mark.usefixtures("each_channel")


@asynccontextmanager
async def behind_a_network() -> AsyncIterator[tuple[FakeCluster, Forwarder, Client]]:
    async with FakeCluster(node_count=1) as cluster, Forwarder(cluster.addresses[0]) as network:
        cluster.nodes[0].address = network.address
        async with Client(network.address, retry_pause_s=0.001, timeout_s=10) as client:
            yield cluster, network, client


@pytest.fixture
def short_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "SAMPLE_INTERVAL_S", 0.1)
    for module in connections, lines:
        monkeypatch.setattr(module, "PING_AFTER_S", 0.5)
        monkeypatch.setattr(module, "PING_TIMEOUT_S", 0.2)


@pytest.mark.usefixtures("short_pings")
async def test_ping_timeout_reconnects_tail() -> None:
    async with behind_a_network() as (cluster, network, client):
        cluster.fill([b"a"])
        async with client.consume() as follower:
            assert (await anext(follower)).value == b"a"
            network.forget_connections()
            await cluster.append_value(b"b")
            async with asyncio.timeout(5):
                assert (await anext(follower)).value == b"b"


@pytest.mark.slow
async def test_tail_leaves_a_frozen_node_behind_a_load_balancer(monkeypatch):
    """The old connection is silent, while a healthy node answers on new ones."""
    monkeypatch.setattr(lines, "PING_TIMEOUT_S", 3600)
    async with FakeCluster(node_count=3) as cluster, Forwarder(cluster.addresses[0]) as balancer:
        cluster.fill([b"a"])
        async with (
            Client(balancer.address) as client,
            client.consume(prefer=balancer.address) as follower,
        ):
            assert (await anext(follower)).value == b"a"
            balancer.forget_connections()
            # This call finds the silence first, so the client's own check gets a new connection.
            with pytest.raises(Unreachable):
                await client._routing._get_servers(balancer.address)
            cluster.nodes[2].is_down = True
            await cluster.append_value(b"b")
            async with asyncio.timeout(30):
                assert (await anext(follower)).value == b"b"


@pytest.mark.slow
async def test_client_reaches_a_distant_node() -> None:
    """The handshakes of each new connection take longer than the first call may."""
    async with behind_a_network() as (cluster, network, client):
        network.handshake_s = 1.1 * ASK_TIMEOUT_S
        await client.produce(b"a")
        assert cluster.log == [b"a"]


async def test_write_retries_after_silent_disconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distlog.client.transport.routing.ATTEMPT_TIMEOUT_S", 1.0)
    async with behind_a_network() as (cluster, network, client):
        await client.produce(b"a")
        network.forget_connections()
        await client.produce(b"b")
        assert cluster.log == [b"a", b"b"]


async def test_producer_survives_silent_disconnect() -> None:
    async with behind_a_network() as (cluster, network, client):
        async with client.producer(answer_timeout_s=0.3) as producer:
            await (await producer.produce(b"a"))
            network.forget_connections()
            await (await producer.produce(b"b"))
        assert cluster.log == [b"a", b"b"]


async def test_reader_survives_silent_disconnect() -> None:
    async with behind_a_network() as (cluster, network, client):
        cluster.fill([b"a"])
        async with client.consume(end=2, record_timeout_s=0.5) as consumer:
            assert (await anext(consumer)).value == b"a"
            network.forget_connections()
            cluster.fill([b"b"])
            assert (await anext(consumer)).value == b"b"


async def test_excess_tails_get_another_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "CALL_COUNT_MAX", 4)
    async with behind_a_network() as (cluster, network, client):
        followers = [client.consume() for _ in range(10)]
        reads = [asyncio.ensure_future(anext(follower)) for follower in followers]
        await cluster.nodes[0].called("ConsumeBatch", len(followers))
        await client.produce(b"a")
        assert {record.value for record in await asyncio.gather(*reads)} == {b"a"}
        assert 3 <= network.connection_count <= 5


async def test_client_scales_past_http2_stream_limit() -> None:
    async with (
        FakeCluster(node_count=1, stream_count_max=100) as cluster,
        Client(cluster.addresses, timeout_s=10) as client,
    ):
        followers = [client.consume() for _ in range(130)]
        reads = [asyncio.ensure_future(anext(follower)) for follower in followers]
        await cluster.nodes[0].called("ConsumeBatch", len(followers))
        await client.produce(b"a")
        assert {record.value for record in await asyncio.gather(*reads)} == {b"a"}


@pytest.mark.slow
async def test_retired_connection_closes_when_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distlog.client.transport.routing.ATTEMPT_TIMEOUT_S", 1.0)
    # Until then the stream of single records keeps the connection busy.
    monkeypatch.setattr("distlog.client.producing.single_records.IDLE_S", 0.1)
    async with behind_a_network() as (_, network, client):
        await client.produce(b"a")
        network.forget_connections()
        await client.produce(b"b")
        await network.has_closed_forgotten.wait()
