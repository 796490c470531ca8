"""The client proves advertised addresses, and reaches the other members through an entry."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.api.route import ROUTE
from distlog.client import Client
from distlog.client.admin import routing_of
from distlog.client.transport import address_book, connections, lines, member_route, routing
from distlog.errors import Unreachable
from tests.support.client_faults import Fault
from tests.support.fake_cluster import FakeCluster
from tests.support.hidden_nodes import dead_addresses
from tests.support.process_cluster import until
from tests.unit.client.quick_clients import numbered, produce_all
from tests.unit.client.transport.forwarder import Forwarder

pytestmark = pytest.mark.usefixtures("each_channel")
PROBE = ("GetServers", False)


@pytest.fixture(autouse=True)
def long_probe_timeout(monkeypatch):
    """Otherwise a busy machine relays calls that a test expects at the advertised address."""
    monkeypatch.setattr(address_book, "PROBE_WAIT_MIN_S", 20.0)


def client_at(*addresses):
    login = {"user": "ann", "password": "secret", "insecure_passwords": True}
    return Client(addresses, retry_pause_s=0.001, timeout_s=20, **login)


def arrived(node):
    """Return the methods at a node's port, each with whether it had a login."""
    return {(method, "authorization" in metadata) for method, metadata in node.arrivals}


def routes(node, method):
    return {metadata.get(ROUTE) for each, metadata in node.arrivals if each == method}


@asynccontextmanager
async def hidden(node_count=3, *, are_silent=False):
    with dead_addresses(node_count, are_silent=are_silent) as addresses:
        async with FakeCluster(node_count) as cluster:
            for node, address in zip(cluster.nodes, addresses, strict=True):
                node.advertised = address
            yield cluster


@asynccontextmanager
async def other_node(cluster_id="other", host=""):
    async with FakeCluster(node_count=1, host=host) as cluster:
        cluster.cluster_id = cluster_id
        yield cluster.nodes[0]


# --- Proofs ---


@pytest.mark.parametrize("cluster_id", ["other", ""])
async def test_stranger_gets_only_probes(cluster_id):
    async with hidden(1) as cluster, other_node(cluster_id) as stranger:
        (node,) = cluster.nodes
        node.advertised = stranger.address
        async with client_at(node.address) as client:
            assert (await client.node_status(stranger.address)).cluster_id == "c1"
            await client.produce(b"a")
        async with client_at(node.address) as client:
            assert (await client.read(0, prefer=stranger.address)).value == b"a"
        assert arrived(stranger) == {PROBE}
        assert ("Status", True) in arrived(node)
        assert ("GetServers", True) not in arrived(node)


async def test_hint_proves_nothing():
    async with hidden() as cluster, other_node() as stranger:
        async with client_at(cluster.addresses[0]) as client:
            await client.produce(b"a")
            cluster.nodes[1].advertised = stranger.address
            cluster.move_leader()
            await client.produce(b"b")
        assert (cluster.log, arrived(stranger)) == ([b"a", b"b"], {PROBE})


async def test_proof_ends_with_its_connection(monkeypatch):
    monkeypatch.setattr(routing, "POLL_INTERVAL_S", 1000.0)
    monkeypatch.setattr(routing, "POLL_AGE_MAX_S", 1000.0)
    async with FakeCluster() as cluster, other_node(host=cluster.host) as stranger:
        leader, follower, _ = cluster.nodes
        async with client_at(follower.address) as client:
            await client.create_topic("before")
            await stranger.stop()
            await leader.stop()
            stranger.address = leader.address
            await stranger.start()
            cluster.move_leader()

            async def has_noticed():
                return not routing_of(client).pool.connections_at(leader.address).is_ready

            await until(has_noticed, "the channel is idle")
            await client.create_topic("after")
        assert arrived(stranger) == {PROBE}


async def test_each_further_connection_is_proven(monkeypatch):
    monkeypatch.setattr(connections, "CALL_COUNT_MAX", 2)
    async with FakeCluster() as cluster, other_node() as stranger:
        leader, follower, _ = cluster.nodes
        async with Forwarder(leader.address) as name, client_at(follower.address) as client:
            leader.advertised = name.address
            await client.produce(b"a")
            name.redirect(stranger.address)
            tails = [client.consume(prefer=name.address) for _ in range(5)]
            assert {each.value for each in await asyncio.gather(*map(anext, tails))} == {b"a"}
        assert arrived(stranger) == {PROBE}


async def test_forming_member_shows_its_status_without_login():
    async with hidden() as cluster, other_node("") as forming:
        cluster.nodes[0].is_down = True
        cluster.nodes[0].advertised = forming.address
        async with client_at(cluster.addresses[2]) as client:
            assert (await client.node_status(forming.address)).cluster_id == ""
        assert arrived(forming) == {PROBE, ("Status", False)}


async def test_address_of_a_former_member_needs_a_proof():
    async with hidden() as cluster, other_node() as stranger:
        former = cluster.nodes[2]
        former.advertised = stranger.address
        async with client_at(cluster.addresses[0]) as client:
            assert (await client.node_status(stranger.address)).node_id == "n3"
            await former.stop()
            cluster.nodes.remove(former)
            assert len(await client.servers()) == 2
            for call in (client.node_status, client.membership, client.leave):
                with pytest.raises(Unreachable, match="n1 of cluster other answers there"):
                    await call(stranger.address)
        assert arrived(stranger) == {PROBE}


@pytest.mark.parametrize("cluster_id", ["", "c1"], ids=["forming", "joined"])
async def test_new_node_answers_at_a_former_address(cluster_id):
    async with hidden() as cluster, other_node(cluster_id) as new:
        new.node_id = "n4"
        former = cluster.nodes[2]
        former.advertised = new.address
        async with client_at(cluster.addresses[0]) as client:
            await client.servers()
            await former.stop()
            cluster.nodes.remove(former)
            assert len(await client.servers()) == 2
            assert (await client.node_status(new.address)).node_id == "n4"
        assert arrived(new) == {PROBE, ("Status", bool(cluster_id))}


@asynccontextmanager
async def fenced_shard(listed_id, *, is_connected):
    """Yield a client of the group "fenced", and the node at the address that it has for shard 0."""

    def listing(cluster_id, connected):
        server = log_pb2.Server(id="s1n1", connected=connected)
        return [log_pb2.ShardServers(shard=1, cluster_id=cluster_id, servers=[server])]

    async with other_node("") as fenced, other_node("c1") as controller:
        fenced.shard = 1
        fenced.shards = listing("fenced", True)
        fenced.advertised = controller.address
        controller.shards = listing(listed_id, is_connected)
        async with client_at(fenced.address) as client:
            yield client, controller


async def test_fenced_shard_leads_to_its_cluster():
    async with fenced_shard("fenced", is_connected=True) as (client, controller):
        assert (await client.node_status(controller.address)).cluster_id == "c1"


@pytest.mark.parametrize(("listed_id", "is_connected"), [("another", True), ("fenced", False)])
async def test_fenced_shard_leads_to_no_stranger(listed_id, is_connected):
    async with fenced_shard(listed_id, is_connected=is_connected) as (client, stranger):
        with pytest.raises(Unreachable, match="knows the id of its cluster"):
            await client.node_status(stranger.address)
        assert arrived(stranger) == {PROBE}


async def test_passed_address_never_chooses_the_cluster():
    async with hidden(1) as cluster, other_node() as stranger:
        cluster.fill([b"a"])
        async with client_at(*cluster.addresses) as client:
            assert (await client.read(0, prefer=stranger.address)).value == b"a"
            assert (await client.node_status(stranger.address)).cluster_id == "other"
            assert routing_of(client).cluster_id == "c1"


async def test_proven_address_is_used_directly():
    async with FakeCluster() as cluster, client_at(cluster.addresses[1]) as client:
        leader, follower, _ = cluster.nodes
        await client.create_topic("t")
        await client.produce(b"a")
        assert arrived(follower) == {PROBE}
        assert routes(leader, "CreateTopic") == routes(leader, "ProduceBatch") == {"c1/n1"}
        assert routes(leader, "OpenProducer") == routes(leader, "GetServers") == {None}


# --- Entries ---


async def test_relayed_log_is_exact_under_each_fault():
    values = numbered(60)
    async with hidden() as cluster, client_at(cluster.addresses[2]) as client:
        cluster.set_faults(each for each in Fault if each is not Fault.MUTE)
        async with client.producer(batch_record_count=3) as producer:
            await produce_all(producer, values)
        async with client.consume(end=60, prefer=cluster.nodes[1].advertised) as records:
            assert [each.value async for each in records] == cluster.log == values
        assert routes(cluster.nodes[2], "ConsumeBatch") == {"c1/n2"}


async def test_silent_addresses_are_awaited_only_once(monkeypatch):
    monkeypatch.setattr(address_book, "PROBE_WAIT_MIN_S", 0.01)
    monkeypatch.setattr(connections, "CONNECT_TIMEOUT_S", 1000.0)
    monkeypatch.setattr(connections, "IDENTIFY_TIMEOUT_S", 1000.0)
    async with hidden(are_silent=True) as cluster, client_at(cluster.addresses[2]) as client:
        await client.produce(b"a")
        assert routing_of(client).book.probe_wait_s == 0


async def test_failed_relay_awaits_the_probe():
    async with FakeCluster() as cluster, client_at(cluster.addresses[1]) as client:
        await client.servers()
        routing_of(client).book.probe_wait_s = 0
        cluster.nodes[1].is_cut_off = True
        assert (await client.node_status(cluster.addresses[0])).node_id == "n1"


async def test_client_returns_to_the_advertised_address(monkeypatch):
    monkeypatch.setattr(member_route, "PROBE_INTERVAL_S", 0.0)
    async with FakeCluster() as cluster, other_node() as stranger:
        leader, follower, _ = cluster.nodes
        async with Forwarder(stranger.address) as name, client_at(follower.address) as client:
            leader.advertised = name.address
            await client.produce(b"a")
            name.redirect(leader.address)

            async def is_direct():
                await client.node_status(name.address)
                return bool(routes(leader, "Status"))

            await until(is_direct, "a call goes to the advertised address")


async def test_entry_where_the_member_answered_comes_first():
    async with hidden() as cluster, client_at(*reversed(cluster.addresses[:2])) as client:
        await client.produce(b"a")
        assert routes(cluster.nodes[0], "ProduceBatch") == {"c1/n1"}


async def test_proven_member_is_an_entry():
    async with hidden() as cluster, client_at(cluster.addresses[2]) as client:
        cluster.nodes[1].advertised = ""
        await client.node_status(cluster.addresses[1])
        await cluster.nodes[2].stop()
        await client.produce(b"a")
        assert routes(cluster.nodes[1], "ProduceBatch") == {"c1/n1"}


@pytest.mark.parametrize("entry", ["isolated", "isolated and advertised"])
async def test_balancer_chooses_again(entry):
    async with hidden() as cluster, Forwarder(cluster.addresses[1]) as balancer:
        cluster.nodes[1].is_cut_off = "isolated" in entry
        for node in cluster.nodes if "advertised" in entry else ():
            node.advertised = balancer.address
        async with client_at(balancer.address) as client:
            await client.servers()
            balancer.redirect(cluster.addresses[2])
            await client.produce(b"a")
            cluster.leader = 2
            await client.produce(b"b")
            assert [each.is_leader for each in await client.servers()] == [False, False, True]
        assert cluster.log == [b"a", b"b"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["isolated", "frozen"])
async def test_tail_leaves_a_lost_entry(monkeypatch, fault):
    monkeypatch.setattr(lines, "PING_TIMEOUT_S", 3600)
    monkeypatch.setattr(routing, "POLL_INTERVAL_S", 0.05)
    async with hidden() as cluster, Forwarder(cluster.addresses[1]) as balancer:
        leader, entry, other = cluster.nodes
        cluster.fill([b"a"])
        entry.tail_stops_at = 1
        prefer = leader.advertised if fault == "frozen" else balancer.address
        async with client_at(balancer.address) as client, client.consume(prefer=prefer) as tail:
            await anext(tail)
            balancer.redirect(other.address)
            if fault == "frozen":
                balancer.forget_connections()
            entry.is_cut_off = True
            await cluster.append_value(b"b")
            assert (await anext(tail)).value == b"b"


async def test_refreshes_skip_a_member_while_it_is_down(monkeypatch):
    monkeypatch.setattr(routing, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(routing, "POLL_PAUSE_FACTOR", 0.0)
    monkeypatch.setattr(routing, "POLL_INTERVAL_MAX_S", 0.002)
    async with hidden() as cluster, client_at(cluster.addresses[1]) as client:
        leader, entry, down = cluster.nodes
        down.is_down = True
        cluster.fill([b"a"])
        await client.read(0)
        await leader.called("GetServers", 5)
        assert [metadata.get(ROUTE) for _, metadata in entry.arrivals].count("c1/n3") == 1
        down.is_down = False
        await down.called("GetServers")


async def test_given_address_means_the_node_that_answers_there():
    async with hidden() as cluster, client_at(cluster.addresses[1]) as client:
        leader, follower, _ = cluster.nodes
        # The tunnel to the follower has the port that the leader advertises.
        leader.advertised = follower.address
        await client.produce(b"a")
        await client.read(0, prefer=follower.address)
        assert "Consume" in follower.calls
        assert (await client.node_status(follower.address)).node_id == "n2"
