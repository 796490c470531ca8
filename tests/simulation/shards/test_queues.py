"""Starts, dead letters, administration and trims of queues on several shards."""

import asyncio

import pytest

from distlog.cluster.queues.starts import Starts
from distlog.cluster.shards import trim_limits
from distlog.errors import GroupNotEmpty, GroupNotFound, ShardUnavailable
from distlog.state.configs import GROWS_FOR_DEAD_LETTERS, TAKES_DEAD_LETTERS, TRIMS_FINISHED
from distlog.state.metadata.queue_metadata import image_of_queues
from distlog.state.shards import table
from tests.simulation.queues.jobs import EAGER
from tests.simulation.shards.queue_jobs import LATEST, create, drain, put, state_of, stored
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded

GROWING = ((GROWS_FOR_DEAD_LETTERS, "true"), (TAKES_DEAD_LETTERS, "true"))
TRIMS = ((TRIMS_FINISHED, "true"),)


async def begin_at_latest(first):
    await first.queue_admin.configure("q", LATEST)
    first.queues.leave(await first.queues.join("q", "a", ["jobs"], subject=""))


def begin_at_own_ends(monkeypatch):
    async def cursor(self, partition, start):
        return partition.log.next_offset

    monkeypatch.setattr(Starts, "_cursor", cursor)


@run_by(sharded, 2, node_count=1)
async def test_latest_begins_at_the_ends_of_all_shards(shards):
    first = await create(shards, (0, 1))
    for each in shards:
        await put(each, b"old")
    shards.is_disturbed = lambda method: method == "Orders"
    shards.call_delay_s = 2.0
    await begin_at_latest(first)
    for each in shards:
        await put(each, b"new")
    async with client_of(shards[1]) as client:
        assert await drain(client) == [b"new", b"new"]


@pytest.mark.parametrize("has_rule", [True, False])
@run_by(sharded, 2, node_count=1)
async def test_start_skips_no_job_of_a_shard_that_is_cut_off(shards, *, has_rule, monkeypatch):
    if not has_rule:
        begin_at_own_ends(monkeypatch)
    first = await create(shards, (1,))
    await put(shards[1], b"old")
    shards.cut(0, 1)
    await asyncio.sleep(62)
    await begin_at_latest(first)
    await put(shards[1], b"new")
    shards.heal()
    async with client_of(shards[0]) as client:
        assert await drain(client) == ([b"new"] if has_rule else [])


@pytest.mark.parametrize("has_rule", [True, False])
@run_by(sharded, 1, node_count=1)
async def test_older_queue_reads_all_of_a_new_shard(shards, *, has_rule, monkeypatch):
    if not has_rule:
        begin_at_own_ends(monkeypatch)
    first = await create(shards, (0,))
    await begin_at_latest(first)
    await shards.add()
    await first.admin.add_partitions("jobs", 2, "1", allow_split=True)
    await put(shards[1], b"new")
    async with client_of(shards[0]) as client:
        assert await drain(client) == ([b"new"] if has_rule else [])


@run_by(sharded, 3, node_count=1)
async def test_start_by_duration_skips_no_later_job_with_an_old_timestamp(shards):
    first = await create(shards, (1, 2))
    await put(shards[2], b"old")
    await first.queue_admin.configure("q", {"share.auto.offset.reset": "by_duration:PT1H"})
    shards.cut(0, 1)
    first.queues.leave(await first.queues.join("q", "a", ["jobs"], subject=""))
    await put(shards[1], b"new")
    await put(shards[2], b"new")
    shards.heal()
    async with client_of(shards[0]) as client:
        assert await drain(client) == [b"new", b"new"]


@run_by(sharded, 2, node_count=1)
async def test_image_and_restart_keep_progress(shards, *, monkeypatch):
    first = await create(shards, (1,))
    await put(shards[1], b"done")
    async with client_of(shards[0]) as client:
        await drain(client)
        await client.configure_queue("gone", {})
        await put(shards[1], b"left")
        await shards[1].stop_all()
        monkeypatch.setattr(table, "PENDING_COUNT_MAX", 2)
        for name in "abc":
            await client.configure_queue(name, {})
        first.queues.leave(await first.queues.join("c", "a", ["jobs"], subject=""))
        await client.delete_queue("gone")
        assert state_of(shards[0]).shards.metadata_logs[1].needs_image
        await shards[0].stop_all()
        await shards.restart_all()
        assert await drain(client) == [b"left"]
        assert await drain(client, group="c") == [b"done", b"left"]
    original, copy = (list(image_of_queues(state_of(each))) for each in shards)
    assert copy == original


@pytest.mark.parametrize("dead_places", [(), (0,), (1,)])
@run_by(sharded, 3, node_count=1)
async def test_dead_letters_stay_on_their_shard_and_go_back(shards, *, dead_places):
    await create(shards, (0, 1, 2))
    if dead_places:
        await create(shards, dead_places, "jobs.dead", GROWING)
    for each in shards:
        await put(each, b"%d" % each.shard, b"x")
    shards.repeat_share = 1.0
    async with client_of(shards[0]) as client, asyncio.timeout(60):
        await client.queue("jobs", group="q", until_empty=True).run(lambda job: job.reject("no"))
        for each in shards:
            assert sorted(await stored(each, "jobs.dead")) == [b"%d" % each.shard, b"x"]
        assert state_of(shards[0]).topic_by_name("jobs.dead").partition_count == 3
        assert (await client.describe_queue("q")).dead_count == 6
        assert (await client.redrive_queue("q")).sent_count == 6
        await asyncio.sleep(shards.repeat_delay_s)
        assert await drain(client) == [b"0", b"1", b"2", b"x", b"x", b"x"]


@run_by(sharded, 3, node_count=1)
async def test_describe_reset_and_delete_cover_all_shards(shards):
    await create(shards, (1, 2))
    await put(shards[1], b"a")
    await put(shards[2], b"b", b"c")
    async with client_of(shards[2]) as client:
        async with client.queue("jobs", group="q", prefetch=0) as jobs:
            await anext(jobs)
            await asyncio.sleep(1)
            found = await client.describe_queue("q")
            assert [each.end_offset for each in found.partitions] == [1, 2]
            assert [each.locked_count for each in found.workers] == [1]
            assert [each.waiting_count for each in await client.list_queues()] == [2]
            with pytest.raises(GroupNotEmpty):
                await client.reset_queue("q", "latest")
        assert [each.new_offset for each in await client.reset_queue("q", "latest")] == [1, 2]
        assert await drain(client) == []
        await client.reset_queue("q", 1, topic="jobs", partitions=[1])
        assert await drain(client) == [b"c"]
        await client.delete_queue("q")
        assert not any(state_of(each).queues.by_name for each in shards)
        with pytest.raises(GroupNotFound):
            await client.describe_queue("q")
        assert await drain(client) == [b"a", b"b", b"c"]


@run_by(sharded, 2, node_count=1)
async def test_calls_name_the_shard_that_is_down(shards):
    await create(shards, (0, 1))
    await create(shards, (0,), "near")
    async with client_of(shards[0], timeout_s=6) as client:
        await drain(client)
        shards[1].kill_all()
        for call in (
            client.list_queues,
            lambda: client.describe_queue("q"),
            lambda: client.reset_queue("q", "earliest"),
            lambda: client.redrive_queue("q"),
            lambda: client.delete_queue("q"),
        ):
            with pytest.raises(ShardUnavailable, match="shard 1"):
                await call()
        await drain(client, "near", "other")
        await client.reset_queue("other", "earliest")
        await client.delete_queue("other")


@pytest.mark.parametrize("has_rule", [True, False])
@run_by(sharded, 2, node_count=1, replicated_log=EAGER)
async def test_trim_spares_the_records_of_a_group(shards, *, has_rule, monkeypatch):
    if not has_rule:
        monkeypatch.setattr(trim_limits, "needed_by_groups", lambda state, ends: {})
    await create(shards, (1,), configs=TRIMS)
    await put(shards[1], b"a", b"b", b"c")
    await asyncio.sleep(1)
    assert len(await stored(shards[1], "jobs")) == 3, "a topic without readers keeps everything"
    async with client_of(shards[0]) as client:
        await client.reset_group("audit", 1, topic="jobs")
        await drain(client)
        await asyncio.sleep(1)
        assert await stored(shards[1], "jobs") == ([b"b", b"c"] if has_rule else [])


@run_by(sharded, 2, node_count=1, replicated_log=EAGER)
async def test_trim_spares_a_queue_that_the_shard_does_not_know(shards):
    first = await create(shards, (1,), configs=TRIMS)
    await put(shards[1], b"a")
    async with client_of(shards[0]) as client:
        async with client.queue("jobs", group="q") as jobs:
            job = await anext(jobs)
            shards.cut(0, 1)
            await client.configure_queue("late", {})
            await first.queues.join("late", "a", ["jobs"], subject="")
            await job.accept()
        await asyncio.sleep(5)
        shards.heal()
        await asyncio.sleep(5)
        assert await drain(client, group="late") == [b"a"]
        await asyncio.sleep(1)
        assert await stored(shards[1], "jobs") == []
