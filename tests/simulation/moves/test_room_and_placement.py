"""A move never fills its target, and leaves the settings that tools manage as they are."""

import asyncio

import pytest

from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import InvalidRequest, ShardUnavailable
from tests.simulation.moves.moving import finish, move, operate, start, status
from tests.simulation.shards.full_disks import REPORT_S, shards_of
from tests.simulation.shards.kafka_client import Kafka
from tests.simulation.shards.python_clients import any_client
from tests.simulation.shards.recoveries import read, write
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

three_shards = run_by(sharded, 3, node_count=1)
VALUES = [b"%d" % number + bytes(50_000) for number in range(60)]


@three_shards
async def test_copy_needs_room_before_and_while_it_runs(shards):
    await write(shards, "t", *VALUES)
    await write(shards, "other", b"a", on=2)
    target = shards[2].leader()
    target.fill_disk(1 << 20)
    await asyncio.sleep(REPORT_S)
    with pytest.raises(InvalidRequest, match=r"shard 2 has .* free, and the copy needs 2\.9 MiB"):
        await start(shards, "t", to=2)
    target.free_disk()
    await asyncio.sleep(REPORT_S)
    await start(shards, "t", to=2, rate_max=100_000)
    target.fill_disk(1 << 20)
    await asyncio.sleep(70)
    assert status(shards).is_stuck
    assert "free space there" in status(shards).problem
    await write(shards, "other", b"b")
    target.free_disk()
    await finish(shards)
    assert await read(shards, "t") == VALUES


@three_shards
async def test_plan_counts_the_journal(shards):
    await write(shards, "t", *VALUES)
    shards[2].leader().fill_disk(4 << 20)
    await asyncio.sleep(REPORT_S)
    with pytest.raises(InvalidRequest, match=r"needs 2\.9 MiB, plus 2\.9 MiB in the journal"):
        await start(shards, "t", to=2)
    shards[2].leader().fill_disk(6 << 20)
    await asyncio.sleep(REPORT_S)
    await move(shards, "t", to=2)


@run_by(sharded, 2, node_count=1, replicated_log=ReplicatedLogSettings(journal_size_max=1 << 20))
async def test_journal_counts_only_up_to_its_limit(shards):
    await write(shards, "t", *VALUES)
    shards[0].leader().fill_disk(5 << 20)
    await asyncio.sleep(REPORT_S)
    await move(shards, "t", to=0)


@three_shards
async def test_terraform_reads_the_same_after_a_move(shards):
    kafka = Kafka(shards)
    resources = [{"resource_type": 2, "resource_name": "t", "configuration_keys": None}]

    async def managed():
        metadata = await kafka.ask(0, "Metadata", 9, topics=[{"name": "t"}])
        replicas = [len(each["replica_nodes"]) for each in metadata["topics"][0]["partitions"]]
        return replicas, await kafka.ask(0, "DescribeConfigs", 2, resources=resources)

    await write(shards, "t", b"a")
    before = await managed()
    assert "distlog.shards" in str(before)
    await move(shards, "t", to=2)
    assert await managed() == before
    async with any_client(shards) as client:
        await client.add_partitions("t", partition_count=2)
        assert await shards_of(client, "t") == [2, 2]


@run_by(sharded, 2, node_count=1, replicated_log=ReplicatedLogSettings(default_shards="1"))
async def test_new_topics_avoid_a_draining_default_shard(shards):
    await operate(shards, lambda moves: moves.set_draining(1, True))
    async with any_client(shards) as client:
        for name, placement in ("default-shards", None), ("everywhere", "all"):
            await client.create_topic(name, partition_count=2, shards=placement)
            assert await shards_of(client, name) == [0, 0]
        with pytest.raises(InvalidRequest, match="drain 1 --undo"):
            await client.create_topic("named", shards=1)


@pytest.mark.parametrize("silent", [1, 2])
@three_shards
async def test_refusal_names_the_silent_shard(shards, *, silent):
    await write(shards, "t", b"a")
    shards.cut(0, silent)
    await asyncio.sleep(15)
    async with any_client(shards) as client:
        with pytest.raises(ShardUnavailable, match=f"shard {silent} .*silent"):
            await client.move_topics("t", to=2)


@three_shards
async def test_plan_covers_the_later_sources(shards):
    await write(shards, "first", *VALUES[:30], on=0)
    await write(shards, "second", *VALUES[30:], on=1, partition_count=2)
    with pytest.raises(InvalidRequest, match="would split 'second'"):
        await start(shards, "first", "second", to=2, partitions=(0,), allows_split=False)
    shards[2].leader().fill_disk(2 << 20)
    await asyncio.sleep(REPORT_S)
    with pytest.raises(InvalidRequest, match=r"the copy needs 2\.9 MiB"):
        await start(shards, "first", "second", to=2)
    shards[2].leader().free_disk()
    await asyncio.sleep(REPORT_S)
    plan = await start(shards, "first", "second", to=2)
    assert "1.4 MiB on shard 1" in plan.warnings[-1]
