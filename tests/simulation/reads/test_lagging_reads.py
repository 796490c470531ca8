"""A consumer that begins at a lagging node reads no topic that was deleted before."""

import asyncio

import pytest

from tests.simulation.shards.python_clients import client_at
from tests.support.running import run_by
from tests.support.stories import cut_off, followers, simulated, wait_for_leader


async def first_value(machine):
    async with client_at(machine) as client, client.consume("t") as records:
        return (await anext(records)).value


async def with_old_record(cluster):
    """Return a follower that has the topic "t" with one record."""
    await wait_for_leader(cluster)
    async with client_at(cluster.leader()) as client:
        await client.create_topic("t")
        await client.produce("t", b"old")
    await asyncio.sleep(1)
    return followers(cluster)[0]


@pytest.mark.parametrize("restarts", [False, True])
@run_by(simulated, checkpoint_interval_s=0.2)
async def test_consumer_reads_the_new_topic(cluster, *, restarts):
    follower = await with_old_record(cluster)
    cut_off(cluster, follower)
    if restarts:
        follower.crash()
    async with client_at(cluster.leader()) as client:
        await client.delete_topic("t")
        await client.create_topic("t")
        await client.produce("t", b"new")
    if restarts:
        await follower.start()
    cluster.loop.call_later(0.1, cluster.network.heal)
    assert await first_value(follower) == b"new"


@run_by(simulated)
async def test_consumer_needs_no_leader(cluster):
    follower = await with_old_record(cluster)
    for machine in cluster.machines.values():
        if machine is not follower:
            machine.crash()
    assert await first_value(follower) == b"old"


@run_by(simulated)
async def test_only_the_first_of_many_consumers_waits_for_a_leader(cluster):
    follower = await with_old_record(cluster)
    cut_off(cluster, follower)
    async with client_at(follower) as client, asyncio.timeout(5):
        for _ in range(20):
            async with client.consume("t") as records:
                assert (await anext(records)).value == b"old"
