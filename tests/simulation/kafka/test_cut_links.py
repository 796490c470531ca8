"""A node that is cut off sends Kafka clients to the other nodes.

librdkafka asks one broker for as long as its connection lasts, and forgets every broker that a
response leaves out.  aiokafka asks any listed broker, and waits long for a silent one.
"""

import asyncio
from functools import partial

import pytest

from distlog.cluster.peers import LOST_LISTED_S
from distlog.cluster.raft.pysyncobj_adapter import RaftSettings
from distlog.server.kafka.apis.find_coordinator import GROUP, TRANSACTION
from distlog.server.kafka.connection import MEMBER_NOTICE_S
from distlog.server.kafka.handling.caller import AIOKAFKA_METADATA_VERSION
from distlog.server.kafka.messages.api_versions import API_VERSIONS
from distlog.server.kafka.messages.find_coordinator import FIND_COORDINATOR
from distlog.server.kafka.messages.metadata import METADATA
from distlog.server.kafka.steps.missing_leaders import UNREACHABLE_BROKER_ID
from distlog.server.kafka.wire.error_codes import Code
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.kafka.broker_lists import announce_kafka_addresses, listing, port_of
from tests.support import simulated_machine
from tests.support.kafka_protocol import read_response, request
from tests.support.running import run_by
from tests.support.simulated_cluster import IDLE_HEARTBEAT_S
from tests.support.simulated_shards import sharded
from tests.support.stories import cut_off, followers, simulated, wait_for_leader

# A node closes its Kafka connections within this time after a cut.
NOTICED_S = 8
# By then it has forgotten the members that it has lost.
FORGOTTEN_S = NOTICED_S + LOST_LISTED_S


@pytest.fixture(autouse=True)
def kafka_addresses(monkeypatch):
    announce_kafka_addresses(monkeypatch)


async def listing_at(machine, topic="default"):
    port = await port_of(machine)
    found = await listing(await port.connect(), topic)
    await port.listener.stop()
    return found


async def spread_topic(shards):
    """Create a topic with a partition on each shard, and return their leaders."""
    admin = (await wait_for_leader(shards[0])).admin
    numbers = tuple(range(len(shards)))
    await admin.create_topic("t", SegmentLimits(), partition_count=len(numbers), shards=numbers)
    await asyncio.sleep(1)
    return {each.leader().name for each in shards}


@pytest.mark.parametrize("fault", ["leader", "follower", "one link"])
@run_by(simulated)
async def test_cut_off_node_names_all_members_and_closes(cluster, *, fault):
    await wait_for_leader(cluster)
    await asyncio.sleep(1)
    lost = cluster.leader() if fault == "leader" else followers(cluster)[0]
    port = await port_of(lost)
    old = await port.connect()
    await listing(old)
    if fault == "one link":
        cluster.network.partition([lost.name], [cluster.leader().name])
    else:
        cut_off(cluster, lost)
    await asyncio.sleep(NOTICED_S)
    assert old.is_closed

    await asyncio.sleep(FORGOTTEN_S)
    new = await port.connect()
    found = await listing(new, "default")
    assert found.hosts == set(cluster.machines)
    assert found.controller in found.hosts - {lost.name}
    assert found.leaders == [None]
    assert (await listing(new)).hosts == found.hosts
    await asyncio.sleep(2.5)
    assert new.is_closed

    cluster.network.heal()
    await asyncio.sleep(NOTICED_S)
    healed = await port.connect()
    assert (await listing(healed, "default")).leaders == [cluster.leader().name]
    await asyncio.sleep(NOTICED_S)
    assert not healed.is_closed


async def connect_as(port, name, version):
    connection = await port.connect()
    software = {"client_software_name": name, "client_software_version": version}
    assert await connection.call(request(API_VERSIONS.key, 3, software))
    return connection


@run_by(simulated)
async def test_cut_off_node_denies_the_coordinator_to_all_but_librdkafka(cluster):
    await wait_for_leader(cluster)
    lost = cluster.leader()
    port = await port_of(lost)
    asking = request(FIND_COORDINATOR.key, 1, {"key": "g"})
    cut_off(cluster, lost)
    await asyncio.sleep(NOTICED_S)
    assert not await (await connect_as(port, "librdkafka", "2.16.2")).call(asking)
    for software in ("kgo", "1.22.3"), ("kafka-python", "2.2.15"):
        connection = await connect_as(port, *software)
        answer = read_response(FIND_COORDINATOR.key, 1, await connection.call(asking))
        assert answer.error_code == Code.COORDINATOR_NOT_AVAILABLE
        await asyncio.sleep(0.1)
        assert connection.is_closed


@run_by(simulated)
async def test_aiokafka_keeps_its_connections_without_a_majority(cluster):
    """It may send a FindCoordinator on any of them, at any moment."""
    await wait_for_leader(cluster)
    last = followers(cluster)[0]
    port = await port_of(last)

    async def connect_without_name(metadata_version):
        connection = await port.connect()
        assert await connection.call(request(API_VERSIONS.key, 0, {}))
        if metadata_version:
            assert await connection.call(request(METADATA.key, metadata_version, {"topics": []}))
        return connection

    kept = [await connect_without_name(each) for each in (None, AIOKAFKA_METADATA_VERSION)]
    # Those of librdkafka before 1.4, and of KafkaJS.
    closed = [await connect_without_name(each) for each in (2, 6)]
    for machine in set(cluster.used()) - {last}:
        machine.kill()
    for key_type in (GROUP, TRANSACTION):
        await asyncio.sleep(NOTICED_S)
        asking = request(FIND_COORDINATOR.key, 1, {"key": "x", "key_type": key_type})
        for connection in kept:
            answer = read_response(FIND_COORDINATOR.key, 1, await connection.call(asking))
            assert answer.error_code == Code.COORDINATOR_NOT_AVAILABLE
    assert all(each.is_closed for each in closed)


@run_by(simulated)
async def test_cut_off_node_lets_aiokafka_keep_its_batches(cluster):
    """The node knows of no transactional id, but the others may have one by now."""
    await wait_for_leader(cluster)
    await asyncio.sleep(1)
    last = followers(cluster)[0]
    await last.log.policy.catch_up()
    assert not last.log.links.view(0).may_have_transactions
    port = await port_of(last)
    asking = request(METADATA.key, AIOKAFKA_METADATA_VERSION, {"topics": [{"name": "default"}]})

    async def leader_id(connection):
        answer = await connection.call(asking)
        found = read_response(METADATA.key, AIOKAFKA_METADATA_VERSION, answer)
        return found.topics[0].partitions[0].leader_id

    aiokafka = await port.connect()
    assert await aiokafka.call(request(API_VERSIONS.key, 0, {}))
    for machine in set(cluster.used()) - {last}:
        machine.kill()
    await asyncio.sleep(NOTICED_S)
    assert await leader_id(aiokafka) == UNREACHABLE_BROKER_ID
    assert await leader_id(await port.connect()) == -1


@run_by(simulated)
async def test_only_members_of_kafka_python_stay_without_a_majority(cluster):
    await wait_for_leader(cluster)
    await asyncio.sleep(1)
    last = cluster.leader()
    port = await port_of(last)
    member = await connect_as(port, "kafka-python", "3.0.12")
    producer = await connect_as(port, "kafka-python", "3.0.12")
    librdkafka = await connect_as(port, "confluent-kafka-python", "2.16.2-rdkafka-2.16.2")
    asking = request(FIND_COORDINATOR.key, 1, {"key": "g"})
    for machine in followers(cluster):
        machine.kill()
    await asyncio.sleep(NOTICED_S)
    assert librdkafka.is_closed

    answer = read_response(FIND_COORDINATOR.key, 1, await member.call(asking))
    assert answer.error_code == Code.COORDINATOR_NOT_AVAILABLE
    await asyncio.sleep(MEMBER_NOTICE_S)
    assert producer.is_closed
    await asyncio.sleep(FORGOTTEN_S)
    assert await member.call(asking)


@run_by(simulated)
async def test_node_that_starts_cut_off_gives_no_list(cluster):
    await wait_for_leader(cluster)
    lost = followers(cluster)[0]
    lost.kill()
    cut_off(cluster, lost)
    await lost.start()
    await asyncio.sleep(FORGOTTEN_S)
    port = await port_of(lost)
    assert await listing(await connect_as(port, "librdkafka", "2.16.2"), "default") is None
    assert await listing(await connect_as(port, "kafka-python", "3.0.12"), "default") is None
    member = await connect_as(port, "kafka-python", "3.0.12")
    assert await member.call(request(FIND_COORDINATOR.key, 1, {"key": "g"}))
    assert (await listing(member, "default")).hosts == {lost.name}
    # aiokafka ignores a response without brokers.  At its start, it must try its next address.
    connection = await port.connect()
    running = request(METADATA.key, AIOKAFKA_METADATA_VERSION, {"topics": [{"name": "default"}]})
    answer = read_response(METADATA.key, AIOKAFKA_METADATA_VERSION, await connection.call(running))
    assert not answer.brokers
    assert not await connection.call(
        request(METADATA.key, AIOKAFKA_METADATA_VERSION, {"topics": []})
    )


@pytest.mark.parametrize("fault", ["kill", "pause", "cut"])
@run_by(simulated)
async def test_election_closes_no_connection_of_the_other_nodes(cluster, *, fault):
    await wait_for_leader(cluster)
    old = cluster.leader()
    connections = [await (await port_of(each)).connect() for each in followers(cluster)]
    for each in connections:
        await listing(each)
    {"kill": old.kill, "pause": old.pause, "cut": lambda: cut_off(cluster, old)}[fault]()
    await asyncio.sleep(FORGOTTEN_S)
    for each in connections:
        assert (await listing(each, "default")).leaders == [cluster.leader().name]
    old.resume()


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_longer_election_timeouts_close_no_connection(monkeypatch, fault):
    slow = partial(RaftSettings, election_timeout_min_s=8, election_timeout_max_s=10)
    monkeypatch.setattr(simulated_machine, "RaftSettings", slow)

    async def story(cluster):
        await asyncio.sleep(FORGOTTEN_S)
        connections = [await (await port_of(each)).connect() for each in followers(cluster)]
        for each in connections:
            await listing(each)
        old = cluster.leader()
        getattr(old, fault)()
        await asyncio.sleep(2 * FORGOTTEN_S)
        for each in connections:
            assert (await listing(each, "default")).leaders == [cluster.leader().name]
        old.resume()

    simulated(story)


@run_by(sharded, 3)
async def test_silent_shard_stays_listed_only_briefly(shards):
    leaders = await spread_topic(shards)
    dead = set(shards[2].machines)
    shards.cut(2, 0)
    shards.cut(2, 1)
    await asyncio.sleep(NOTICED_S)
    for shard in (0, 1):
        assert (await listing_at(shards[shard].leader(), "t")).hosts == set(shards.machines)
    await asyncio.sleep(LOST_LISTED_S)
    for shard in (0, 1):
        found = await listing_at(shards[shard].leader(), "t")
        assert found.hosts == set(shards.machines) - dead
        assert set(found.leaders) == leaders - dead | {None}
    shards.heal()
    await shards.ready()
    assert set((await listing_at(shards[0].leader(), "t")).leaders) == leaders


@run_by(sharded, 3, heartbeat_interval_s=IDLE_HEARTBEAT_S)
async def test_shard_that_lost_shard_0_names_the_last_leaders(shards):
    leaders = await spread_topic(shards)
    shards.cut(2, 0)
    shards.cut(2, 1)
    await asyncio.sleep(2 * FORGOTTEN_S)
    for machine in shards[2].used():
        found = await listing_at(machine, "t")
        assert found.hosts == set(shards.machines)
        assert set(found.leaders) == leaders
        assert found.controller == shards[0].leader().name


@pytest.mark.parametrize("shard", [0, 1])
@run_by(sharded, 2)
async def test_cut_off_zone_names_the_nodes_of_all_shards(shards, *, shard):
    await spread_topic(shards)
    zone = [followers(each)[0] for each in shards]
    names = {each.name for each in zone}
    shards.network.partition(names, set(shards.machines) - names)
    await asyncio.sleep(2 * FORGOTTEN_S)
    found = await listing_at(zone[shard], "t")
    assert found.hosts == set(shards.machines)
    assert set(found.leaders) == {None, shards[1 - shard].leader().name}


@pytest.mark.parametrize("shard", [0, 1])
@run_by(sharded, 2)
async def test_last_node_of_a_shard_lists_no_dead_members(shards, *, shard):
    await spread_topic(shards)
    dead = followers(shards[shard])
    last = shards[shard].leader()
    for machine in dead:
        machine.kill()
    await asyncio.sleep(FORGOTTEN_S)
    found = await listing_at(last, "t")
    assert found.hosts == {last.name, *shards[1 - shard].machines}
    assert found.controller == shards[1 - shard].leader().name
