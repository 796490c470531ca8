"""`Client.members` after its node has lost the leadership."""

import asyncio

from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import cut_off, followers, simulated, wait_for_leader

ELECTION_S = 10


async def leaders(client):
    return [each.node_id for each in await client.members() if each.is_leader]


@run_by(simulated)
async def test_members_leaves_an_isolated_leader(cluster):
    await wait_for_leader(cluster)
    old = cluster.leader()
    async with client_of(cluster) as client:
        assert await leaders(client) == [old.name]
        cut_off(cluster, old)
        await asyncio.sleep(ELECTION_S)
        assert await leaders(client) == [cluster.leader().name] != [old.name]


@run_by(simulated)
async def test_members_follows_a_transfer(cluster):
    log = await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await client.members()
        await log.admin.transfer_leadership(None)
        await asyncio.sleep(ELECTION_S)
        # Only the leader knows the lags.
        assert [each.lag for each in await client.members()] == [0, 0, 0]


@run_by(simulated)
async def test_members_keeps_answering_without_a_leader(cluster):
    await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await client.members()
        for machine in followers(cluster):
            cut_off(cluster, machine)
        await asyncio.sleep(ELECTION_S)
        for _ in range(2):
            assert [each.is_leader for each in await client.members()] == [False] * 3
