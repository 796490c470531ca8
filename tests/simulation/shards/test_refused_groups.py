"""Python clients whose addresses include a group that shard 0 has not accepted."""

import asyncio

import pytest

from distlog.client.admin import routing_of
from distlog.client.transport.member_name import MemberName
from distlog.errors import ShardUnavailable
from tests.simulation.shards.python_clients import client_at, values_in
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

two_shards = run_by(sharded, 2, node_count=1)


async def refused_machine(shards, number):
    shards[0].used()[0].node.shared_settings = lambda: {"--allow-anonymous": "true"}
    group = shards.create(number, names=("x1",))
    await group.start()
    group.used()[0].node.shared_settings = lambda: {"--allow-anonymous": "false"}
    await asyncio.sleep(3)
    return group.used()[0]


@pytest.mark.parametrize("number", [1, 2])
@two_shards
async def test_refused_group_changes_no_route(shards, *, number):
    first = shards[0].used()[0]
    async with client_at(first) as client:
        await client.create_topic("t", shards=1)
    refused = await refused_machine(shards, number)
    async with client_at(first) as client:
        routing = routing_of(client)
        await routing.servers(MemberName(first.address))
        known = dict(routing.shards.by_number)
        await routing.servers(MemberName(refused.address))
        assert routing.shards.by_number == known
        await client.produce("t", b"x")
        assert await values_in(client) == [b"x"]


@two_shards
async def test_error_gives_the_reason_of_the_refusal(shards):
    async with client_at(await refused_machine(shards, 2), timeout_s=3) as client:
        with pytest.raises(ShardUnavailable, match="differs from shard 0 in --allow-anonymous"):
            await client.list_topics()
