"""A full shard stops only its own records.  New partitions avoid it, and operators see it."""

import asyncio

import pytest

from distlog.cli.admin.shard import list_shards
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import StorageFull
from tests.simulation.shards.full_disks import REPORT_S, fill, shards_of
from tests.simulation.shards.recoveries import read, write
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_machine import RESERVE_SIZE
from tests.support.simulated_shards import sharded
from tests.support.stories import followers

EVERYWHERE = ReplicatedLogSettings(default_shards="all")


@run_by(sharded, 1)
async def test_full_cluster_gains_a_shard_that_does_all_work(shards):
    await fill(*shards[0].machines.values())
    await shards.add()
    await write(shards, "orders", b"first", b"second")
    assert await read(shards, "orders") == [b"first", b"second"]
    async with client_of(shards[0]) as client:
        async with client.queue("orders", group="jobs") as worker:
            jobs = await worker.take(2, timeout_s=5)
            for job in jobs:
                await job.accept()
        assert len(jobs) == 2
        await client.reset_group("billing", topic="orders", to="latest")
        await client.add_partitions("orders", partition_count=2)
        await client.set_quota(client_id="greedy", producer_byte_rate=1 << 20)
        with pytest.raises(StorageFull, match="on another shard with --shards"):
            await client.create_topic("history")
        with pytest.raises(StorageFull):
            await client.produce("", b"a record for shard 0")


@run_by(sharded, 1, node_count=1)
async def test_shard_says_why_it_cannot_join(shards, *, caplog):
    first = shards[0].leader()
    await fill(first, taken=RESERVE_SIZE * 3 // 4)
    await shards.create().start()
    await asyncio.sleep(REPORT_S)
    for text in (caplog.text, shards[1].leader().log.readiness().problem):
        assert "shard 0 is full: no space left" in text
        assert "the allowance for groups, queues and shards is used up or missing" in text
    first.disk.capacity = None
    await shards.ready()


@pytest.mark.parametrize("full", [0, 1])
@run_by(sharded, 3, node_count=1, replicated_log=EVERYWHERE)
async def test_new_partitions_avoid_a_full_shard(shards, *, full):
    others = {0, 1, 2} - {full}
    async with client_of(shards[0]) as client:
        await client.create_topic("old", partition_count=3)
        await fill(shards[full].leader())
        await client.create_topic("new", partition_count=6)
        assert set(await shards_of(client, "new")) == others
        await client.create_topic("named", partition_count=2, shards="all")
        assert set(await shards_of(client, "named")) == others
        await client.add_partitions("old", partition_count=7)
        assert set((await shards_of(client, "old"))[3:]) == others
        shards[full].leader().disk.capacity = None
        await asyncio.sleep(REPORT_S)
        await client.create_topic("later")
        assert await shards_of(client, "later") == [full]


@run_by(sharded, 2, node_count=1, replicated_log=EVERYWHERE)
async def test_nearly_full_shard_is_the_second_choice(shards):
    shards[1].leader().fill_disk(10 << 20)
    await asyncio.sleep(REPORT_S)
    async with client_of(shards[0]) as client:
        await client.create_topic("first", partition_count=2)
        assert await shards_of(client, "first") == [0, 0]
        await fill(shards[0].leader())
        await client.create_topic("second", partition_count=2)
        assert await shards_of(client, "second") == [1, 1]


@run_by(sharded, 2)
async def test_list_shows_free_space_and_writes(shards):
    followers(shards[1])[0].fill_disk(500 << 20)
    await fill(*shards[0].machines.values())
    async with client_of(shards[0]) as client:
        await client.create_topic("steady", shards=1)
        writes = []
        for _ in range(15 * 20):
            writes.append(asyncio.create_task(client.produce("steady", bytes(1000))))
            await asyncio.sleep(1 / 20)
        await asyncio.gather(*writes)
        first, second = await client.list_shards()
        assert (first.is_full, first.free_size, first.byte_rate) == (True, 0, 0)
        assert not second.is_full
        assert 498 << 20 < second.free_size < 500 << 20
        assert second.record_rate == pytest.approx(20, abs=1)
        assert second.byte_rate == pytest.approx(20_000, rel=0.1)
        _, text = await list_shards(client, None)
        assert text.splitlines()[1].split()[-4:] == ["full", "0", "B/s", "0/s"]
        shards[1].kill_all()
        await asyncio.sleep(15)
        _, silent = await client.list_shards()
        assert (silent.free_size, silent.byte_rate, silent.record_rate) == (None, None, None)
