"""A follower names the leader, and catches up after a restart."""

import asyncio

import pytest

from distlog.client import Client
from distlog.errors import NotLeader
from tests.replication.single_append import append_at
from tests.support.partitions import DEFAULT
from tests.support.process_cluster import ProcessCluster
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, followers, log_of, simulated, wait_for_leader


async def test_follower_refuses_append_and_names_leader(cluster: ProcessCluster) -> None:
    cluster.start()
    follower, _ = await cluster.followers()
    with pytest.raises(NotLeader) as refusal:
        await append_at(cluster, follower, b"refused")

    leader = refusal.value.leader_id
    assert refusal.value.leader_address == cluster[leader].address
    assert await append_at(cluster, leader, b"accepted") == 0


async def test_restarted_follower_catches_up(cluster: ProcessCluster) -> None:
    values = [b"record %d" % number for number in range(40)]
    cluster.start()
    follower, _ = await cluster.followers()
    async with Client(cluster.addresses) as client:
        for value in values[:10]:
            await client.produce(value)
        cluster.kill(follower)
        for value in values[10:]:
            await client.produce(value)

    cluster.start(follower)
    await cluster.reach(len(values), follower)
    assert await cluster.read_log(follower, len(values)) == list(enumerate(values))


@run_by(simulated)
async def test_acked_record_is_soon_readable_everywhere(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"x"))
    async with asyncio.timeout(0.5):
        for machine in followers(cluster):
            await log_of(machine).reads.wait_for(DEFAULT, 0)
