"""What the commands tell an operator while a shard is down."""

from argparse import Namespace
from contextlib import nullcontext

import pytest

from distlog.cli.admin import members
from distlog.client.admin import at_shard
from distlog.errors import ShardUnavailable
from tests.simulation.shards.backups import back_up, restore_group, second_cluster
from tests.simulation.shards.python_clients import any_client
from tests.support.running import run_by
from tests.support.simulated_shards import sharded
from tests.support.stories import wait_for_leader


@run_by(sharded, node_count=1)
async def test_members_names_a_shard_without_addresses(shards, *, monkeypatch):
    new = second_cluster(shards)
    await restore_group(new, await back_up(shards), 0, "r0").start()
    await wait_for_leader(new[0])
    async with any_client(new) as client:
        await client.servers()
        connection = nullcontext(at_shard(client, 1))
        monkeypatch.setattr(members, "connected_to_shard", lambda *_, **__: connection)
        with pytest.raises(ShardUnavailable, match=r"shard 1 .* knows its nodes"):
            await members.fetch_status(Namespace(server=new[0].leader().address))
