"""Metadata lists a dead node for a while.

librdkafka's transactional producer and its admin client hang if their coordinator vanishes at once.
"""

import asyncio

import pytest

from distlog.cluster.peers import LOST_LISTED_S
from distlog.node.membership.known_peers import VOTERS_WAIT_S
from tests.simulation.kafka.broker_lists import announce_kafka_addresses, listing, port_of
from tests.support.kafka_protocol import Key, request
from tests.support.running import run_by
from tests.support.stories import followers, simulated, wait_for_leader


@pytest.fixture(autouse=True)
def kafka_addresses(monkeypatch):
    announce_kafka_addresses(monkeypatch)


@run_by(simulated)
async def test_dead_leader_stays_listed_briefly_for_some_requests(cluster):
    await wait_for_leader(cluster)
    dead = cluster.leader()
    dead.kill()
    await wait_for_leader(cluster)
    hosts = await asker(cluster.leader())
    living = set(cluster.machines) - {dead.name}
    assert await hosts("default") == living | {dead.name}
    assert await hosts() == living
    (follower,) = living - {cluster.leader().name}
    assert await (await asker(cluster[follower], "librdkafka"))() == living | {dead.name}
    await asyncio.sleep(LOST_LISTED_S)
    assert await hosts("default") == living


@pytest.mark.parametrize("late_s", [3, 3 * VOTERS_WAIT_S])
@run_by(simulated)
async def test_metadata_waits_for_voters_after_restart_of_all(cluster, *, late_s):
    await wait_for_leader(cluster)
    late = cluster.leader()
    (first, second) = followers(cluster)
    for machine in cluster.machines.values():
        machine.kill()
    await first.start()
    await second.start()
    asking = asyncio.create_task((await asker(first))("default"))
    await asyncio.sleep(late_s)
    is_in_time = late_s < VOTERS_WAIT_S
    assert asking.done() != is_in_time
    await late.start()
    assert await asking == {first.name, second.name} | ({late.name} if is_in_time else set())


@run_by(simulated, names=("n1", "n2", "n3", "n4", "n5"))
async def test_metadata_does_not_wait_if_the_leader_stayed(cluster):
    await wait_for_leader(cluster)
    await asyncio.sleep(1)
    restarted, dead, *_ = followers(cluster)
    dead.kill()
    restarted.kill()
    await restarted.start()
    async with asyncio.timeout(1):
        assert cluster.leader().name in await (await asker(restarted))("default")


async def asker(machine, software="other"):
    """Return a function that asks a machine for Metadata, and returns the brokers' hosts."""
    connection = await (await port_of(machine)).connect()
    names = {"client_software_name": software, "client_software_version": "2"}
    await connection.call(request(Key.API_VERSIONS, 3, names))

    async def hosts(*topics: str) -> set[str]:
        return (await listing(connection, *topics)).hosts

    return hosts
