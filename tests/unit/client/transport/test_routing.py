"""Leader lookup and single reads, with correct hints, wrong hints and silent nodes."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.client import Client, Server
from distlog.client.transport import routing
from distlog.client.transport.attempts import PAUSE_FACTOR_MAX, RetryPauses, read_error, write_error
from distlog.client.transport.member_name import MemberName
from distlog.client.transport.responses import merged
from distlog.errors import (
    AnswerInvalid,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    Overloaded,
    Unreachable,
)
from tests.support.fake_cluster import FakeCluster, FakeNode

pytestmark = pytest.mark.usefixtures("each_channel")


def client_of(cluster: FakeCluster, timeout_s: float = 20.0) -> Client:
    return Client(cluster.addresses, retry_pause_s=0.001, timeout_s=timeout_s)


async def test_one_address_is_enough() -> None:
    async with FakeCluster() as cluster:
        cluster.leader = 2
        async with Client(cluster.addresses[0], timeout_s=20) as client:
            await client.produce(b"a")
        assert "block" in cluster.nodes[2].calls
        assert cluster.nodes[0].calls == ["GetServers"]


async def test_leader_is_looked_up_once() -> None:
    async with FakeCluster(node_count=1) as cluster, client_of(cluster) as client:
        for _ in range(3):
            await client.produce(b"a")
        assert cluster.nodes[0].calls.count("GetServers") == 1


async def test_new_client_connects_only_to_leader() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        assert [len(node.calls) > 0 for node in cluster.nodes] == [True, False, False]


@pytest.mark.parametrize("doubt", ["cut off", "knows no leader", "does not answer"])
async def test_doubtful_answer_queries_all_nodes(doubt: str) -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        first, *others = cluster.nodes
        cluster.leader = 1
        if doubt == "cut off":
            first.delusion = first.address
            first.is_cut_off = True
        elif doubt == "knows no leader":
            first.delusion = ""
        else:
            first.is_down = True
        await client.produce(b"a")
        assert "block" not in first.calls
        assert all("GetServers" in node.calls for node in others)


async def test_advertised_address_is_probed_once() -> None:
    async with FakeCluster() as cluster:
        async with Client(cluster.addresses[0], retry_pause_s=0.001, timeout_s=20) as client:
            await client.produce(b"a")
            for _ in range(2):
                await client.read(0, prefer=cluster.addresses[2])
        assert cluster.nodes[2].calls == ["GetServers", "Consume", "Consume"]


async def test_two_clusters_are_never_mixed() -> None:
    async with FakeCluster(node_count=1) as one, FakeCluster(node_count=1) as other:
        one.cluster_id = "a" * 16
        other.cluster_id = "b" * 16
        addresses = (one.addresses[0], other.addresses[0])
        async with Client(addresses, retry_pause_s=0.001, timeout_s=20) as client:
            with pytest.raises(InvalidRequest, match=f"belongs to cluster {'[ab]' * 16}"):
                await client.produce(b"a")
            foreign = next(
                each for each in addresses if MemberName(each) not in client._routing._verified
            )
            with pytest.raises(InvalidRequest, match="list nodes of one cluster"):
                await client.read(0, prefer=foreign)
        assert "block" not in one.nodes[0].calls + other.nodes[0].calls


async def test_node_of_another_cluster_is_ignored() -> None:
    async with FakeCluster(node_count=1) as lost, FakeCluster(node_count=2) as cluster:
        lost.cluster_id = "a" * 16
        cluster.cluster_id = "b" * 16
        addresses = [*lost.addresses, *cluster.addresses]
        for _ in range(5):
            async with Client(addresses, retry_pause_s=0.001, timeout_s=20) as client:
                await client.produce(b"a")
        async with Client(addresses, retry_pause_s=0.001, timeout_s=20) as client:
            assert (await client.read(4, prefer=addresses[0])).value == b"a"
            async with client.consume(end=5) as records:
                assert [record.offset async for record in records] == [0, 1, 2, 3, 4]
        assert (cluster.log, lost.log) == ([b"a"] * 5, [])


async def test_client_survives_node_changing_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routing, "POLL_AGE_MAX_S", 0.0)
    async with FakeCluster(node_count=1) as lost, FakeCluster(node_count=2) as cluster:
        lost.cluster_id = cluster.cluster_id = "a" * 16
        # Until it loses its disk, this node is the leader's follower.
        lost.nodes[0].delusion = cluster.addresses[0]
        addresses = [*lost.addresses, *cluster.addresses]
        async with Client(addresses, retry_pause_s=0.001, timeout_s=20) as client:
            await client.produce(b"a")
            lost.cluster_id = "b" * 16
            lost.nodes[0].delusion = None
            cluster.move_leader()
            await client.produce(b"b")
            assert (await client.read(1, prefer=addresses[0])).value == b"b"
        assert (cluster.log, lost.log) == ([b"a", b"b"], [])


async def test_replaced_cluster_is_detected() -> None:
    async with FakeCluster(node_count=1) as cluster, client_of(cluster) as client:
        cluster.cluster_id = "a" * 16
        await client.produce(b"a")
        cluster.cluster_id = "b" * 16
        node = cluster.nodes[0]
        node.calls.clear()
        # The client refreshes its node list; this response arrives after that one.
        await node.called("GetServers")
        await client.node_status(node.address)
        for call in (client.produce(b"b"), client.read(0)):
            with pytest.raises(InvalidRequest, match=f"belongs to cluster {'b' * 16}"):
                await call
        assert "block" not in node.calls


async def test_idle_client_never_writes_to_new_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routing, "POLL_INTERVAL_S", 1000.0)
    monkeypatch.setattr(routing, "POLL_AGE_MAX_S", 0.0)
    async with FakeCluster(node_count=1) as cluster, client_of(cluster) as client:
        cluster.cluster_id = "a" * 16
        await client.produce(b"a")
        cluster.cluster_id = "b" * 16
        with pytest.raises(InvalidRequest, match=f"belongs to cluster {'b' * 16}"):
            await client.produce(b"b")
        assert cluster.log == [b"a"]


async def test_active_client_soon_learns_new_node() -> None:
    async with FakeCluster(node_count=2) as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        old = list(cluster.nodes)
        new = FakeNode(cluster, "n9")
        await new.start()
        cluster.nodes.append(new)
        while new.address not in client._routing.addresses:
            old[0].calls.clear()
            await old[0].called("GetServers")
            # The refresh is in flight.
            # This call's response arrives after it, and does not change the node list.
            await client.node_status(old[0].address)
        cluster.move_leader()
        cluster.move_leader()
        for node in old:
            node.is_down = True
        await client.produce(b"b")
        assert "block" in new.calls


async def test_parity_b17_client_tracks_addresses_and_roles() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:

        async def leaders() -> list[str]:
            return [each.address for each in await client.servers() if each.is_leader]

        assert [each.address for each in await client.servers()] == cluster.addresses
        assert await leaders() == [cluster.addresses[0]]
        cluster.move_leader()
        assert await leaders() == [cluster.addresses[1]]
        new = FakeNode(cluster, "n9")
        await new.start()
        cluster.nodes.append(new)
        assert new.address in [each.address for each in await client.servers()]


async def test_node_list_falls_back_to_another_node() -> None:
    async with FakeCluster(node_count=2) as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        leader, other = cluster.nodes
        leader.is_down = True
        other.calls.clear()
        await other.called("GetServers")


async def test_leader_hint_is_followed_directly() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        cluster.move_leader()
        for node in cluster.nodes:
            node.calls.clear()
        await client.produce(b"b")
        assert [node.calls for node in cluster.nodes] == [
            ["block"],
            ["GetServers", "ProduceBatch", "block"],
            [],
        ]


async def test_stale_leader_is_outvoted() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.leader = 1
        cluster.nodes[0].delusion = cluster.nodes[0].address
        assert [server.is_leader for server in await client.servers()] == [False, True, False]
        await client.produce(b"a")
        assert "block" not in cluster.nodes[0].calls


@pytest.mark.usefixtures("few_retries")
async def test_no_leader_times_out_without_writing() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.leader = None
        cluster.election_rounds = 1_000_000
        with pytest.raises(NoLeader, match="3 nodes answered and none knows a leader"):
            await client.produce(b"a")
        with pytest.raises(NoLeader):
            await client.describe_topic()
        cluster.problem = "no majority: start n3"
        with pytest.raises(NoLeader, match="a leader; one of them says: no majority: start n3"):
            await client.produce(b"a")
        assert cluster.log == []


async def test_client_waits_for_election() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.leader = None
        cluster.election_rounds = 10
        assert await client.produce(b"a") == 0


@asynccontextmanager
async def silent_address() -> AsyncIterator[str]:
    """An address that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = server.getsockname()
        yield f"{host}:{port}"


async def test_silent_address_does_not_delay_others() -> None:
    async with FakeCluster() as cluster, silent_address() as silent:
        addresses = [silent, *cluster.addresses]
        async with Client(addresses, retry_pause_s=0.001, timeout_s=20) as client:
            assert await client.produce(b"a") == 0


@pytest.mark.slow
async def test_reads_avoid_silent_address(monkeypatch: pytest.MonkeyPatch) -> None:
    retries = []
    async with FakeCluster() as cluster, silent_address() as silent:
        addresses = [silent, *cluster.addresses]
        async with Client(addresses, timeout_s=20, on_retry=retries.append) as client:
            await client.produce(b"a")
            # The first read may share the end of the write's attempt to connect.
            for _ in range(2):
                await client.describe_topic()
            retries.clear()
            await client.describe_topic()
            assert [each.value async for each in client.consume(end=1)] == [b"a"]
            assert silent not in str(retries)
            monkeypatch.setattr(routing, "AVOID_S", 0)
            await client.describe_topic()
            assert silent in str(retries)


@pytest.mark.slow
async def test_silent_address_times_out() -> None:
    async with silent_address() as silent, Client(silent, timeout_s=0.1) as client:
        with pytest.raises(Unreachable):
            await client.produce(b"a")
        with pytest.raises(Unreachable):
            await client.describe_topic()


@pytest.mark.usefixtures("few_retries")
async def test_foreign_grpc_server_is_detected() -> None:
    server = grpc.aio.server()
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        async with Client(address) as client:
            with pytest.raises(Unreachable, match="does not know the call"):
                await client.produce(b"a")
            with pytest.raises(AnswerInvalid, match="does not know the call"):
                await client.read(0)
    finally:
        await server.stop(None)


@pytest.mark.parametrize(
    "address", ["localhost", "127.0.0.1:99999", "127.0.0.1:0", "::1:8400", "::1", "http://a:1/"]
)
async def test_invalid_address_fails_before_connecting(address: str) -> None:
    with pytest.raises(InvalidRequest, match="is not HOST:PORT"):
        Client(["127.0.0.1:8400", address])
    async with Client("127.0.0.1:8400") as client:
        with pytest.raises(InvalidRequest, match="is not HOST:PORT"):
            await client.node_status(address)


async def test_error_names_source_of_learned_address() -> None:
    async with silent_address() as elsewhere:
        pass
    # Nobody listens there any more.
    async with FakeCluster(node_count=2) as cluster:
        typed = cluster.addresses[1]
        cluster.nodes[1].relays = False
        cluster.nodes[0].address = elsewhere
        async with Client(typed, retry_pause_s=0.01, timeout_s=0.3) as client:
            with pytest.raises(Unreachable) as caught:
                await client.produce(b"a")
    told = f"{elsewhere}, the --advertise address of n1 according to {typed}"
    assert told in str(caught.value)


def test_empty_address_list_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="addresses"):
        Client(" , ")


# --- Single reads ---


async def test_reads_use_any_responsive_node() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill([b"a", b"b"])
        await cluster.nodes[0].stop()
        cluster.nodes[1].is_down = True
        assert (await client.read(1)).value == b"b"
        topic = await client.describe_topic()
        assert (topic.start_offset, topic.high_watermark) == (0, 2)
        with pytest.raises(OffsetOutOfRange):
            await client.read(2)


async def test_the_status_of_a_node_is_its_own_view() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        status = await client.node_status(cluster.addresses[0])
        assert (status.node_id, status.role, status.term, status.leader_id) == (
            "n1",
            "leader",
            1,
            "n1",
        )
        assert [member.lag for member in status.members] == [0, 2, 2]
        follower = await client.node_status(cluster.addresses[1])
        assert (follower.role, [member.lag for member in follower.members]) == (
            "follower",
            [None] * 3,
        )
        await cluster.nodes[2].stop()
        with pytest.raises(Unreachable):
            await client.node_status(cluster.addresses[2])


def test_server_lists_are_merged() -> None:
    first = [Server("n1", "a:1", True, True), Server("n2", "", False, False)]
    second = [Server("n2", "b:1", True, True), Server("n1", "a:1", False, True)]
    third = [Server("n2", "b:1", True, True), Server("n3", "", False, False)]
    assert merged([first, second, third]) == [
        Server("n1", "a:1", False, True),
        Server("n2", "b:1", True, True),
        Server("n3", "", False, False),
    ]
    assert merged([]) == []


# --- Classifying failed attempts ------------------------------------------------------------------

# The size of HTTP/2's client preface.
PREFACE_SIZE = 24
# Frame types of HTTP/2.
HEADERS = b"\x01"
SETTINGS = b"\x04"


def test_transport_error_means_unknown_outcome() -> None:
    metadata = grpc.aio.Metadata()
    for code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL, grpc.StatusCode.CANCELLED):
        error = grpc.aio.AioRpcError(code, metadata, metadata, details="x")
        assert isinstance(write_error(error, "a:1"), OutcomeUnknown)
        assert isinstance(read_error(error, "a:1"), Unreachable)


async def test_failed_connect_means_not_written() -> None:
    async with silent_address() as address:
        pass
    # Nobody listens there any more.
    node = routing.RemoteNode(address)
    try:
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await node.log.Produce(log_pb2.ProduceRequest(), timeout=10)
    finally:
        await node.close()
    assert isinstance(write_error(failed.value, address), Unreachable)


async def test_broken_connection_may_have_written() -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Accept an HTTP/2 connection, and close it when a call's headers arrive."""
        writer.write(bytes(3) + SETTINGS + bytes(5))
        await reader.readexactly(PREFACE_SIZE)
        kind = b""
        while kind != HEADERS:
            head = await reader.readexactly(9)
            kind = head[3:4]
            await reader.readexactly(int.from_bytes(head[:3]))
        writer.close()

    server = await asyncio.start_server(hang_up, "127.0.0.1", 0)
    async with server:
        host, port = server.sockets[0].getsockname()
        node = routing.RemoteNode(f"{host}:{port}")
        try:
            with pytest.raises(grpc.aio.AioRpcError) as failed:
                await node.log.Produce(log_pb2.ProduceRequest(), timeout=10)
        finally:
            await node.close()
    assert isinstance(write_error(failed.value, "a:1"), OutcomeUnknown)


def test_backoff_doubles_and_one_hint_skips_it() -> None:
    backoff = RetryPauses(1.0, None)
    overloaded = Overloaded("q", 1)
    hint = NotLeader("n2", "a:1")
    assert [backoff.next_pause_s(overloaded) for _ in range(7)] == [
        1,
        2,
        4,
        8,
        16,
        PAUSE_FACTOR_MAX,
        PAUSE_FACTOR_MAX,
    ]
    backoff.reset()
    assert [backoff.next_pause_s(hint) for _ in range(3)] == [0, 2, 4]
