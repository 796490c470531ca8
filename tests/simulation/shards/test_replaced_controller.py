"""`distlog shard replace 0` keeps deleted queues deleted, and its plan names the losses."""

import asyncio

import pytest

from tests.simulation.shards.queue_jobs import create, drain, put, state_of
from tests.simulation.shards.recoveries import (
    recover,
    replace,
    require_same_metadata,
    roll_back,
    snapshot,
)
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded

two_shards = run_by(sharded, 2, node_count=1)
three_shards = run_by(sharded, 3, node_count=1)


async def drained(shards, **options):
    async with client_of(shards[0]) as client:
        return await drain(client, **options)


async def with_finished_jobs(shards):
    """Let the queues `q` and `kept` finish a job on each shard.  Return shard 0's leader."""
    first = await create(shards, tuple(shards.by_number))
    for group in shards:
        await put(group, b"a")
    await drained(shards)
    await drained(shards, group="kept")
    await asyncio.sleep(2)
    return first


@pytest.mark.parametrize("topics", [(), ("jobs",)], ids=["queue", "one topic"])
@two_shards
async def test_deleted_queue_stays_deleted(shards, *, topics):
    first = await with_finished_jobs(shards)
    saved = snapshot(shards[0])
    await first.queue_admin.delete("q", *topics)
    await recover(shards[0], saved)
    effects = await replace(shards, 0)
    assert ("metadata, of: q in jobs." if topics else "cluster metadata: q.") in effects
    assert ("q" in state_of(shards[0]).queues.by_name) == bool(topics)
    await require_same_metadata(shards)
    assert await drained(shards) == [b"a", b"a"]
    assert await drained(shards, group="kept") == []


@three_shards
async def test_deleted_queue_leaves_no_progress_on_a_shard_recovered_with_it(shards):
    first = await with_finished_jobs(shards)
    saved = {number: snapshot(shards[number]) for number in (0, 1)}
    await first.queue_admin.delete("q")
    for number, each in saved.items():
        await recover(shards[number], each)
    await replace(shards, 0)
    assert not any("q" in state_of(each).queues.by_name for each in shards)


@two_shards
async def test_queue_created_after_a_rollback_keeps_its_progress(shards):
    await create(shards, (0,))
    await put(shards[0], b"a")
    await asyncio.sleep(2)
    saved = snapshot(shards[0])
    await create(shards, (1,), name="late")
    shards.cut(0, 1)
    await roll_back(shards[0], saved)
    assert await drained(shards) == [b"a"]
    shards.heal()
    await recover(shards[0])
    assert "delete it if unwanted, of: q." in await replace(shards, 0)
    assert await drained(shards) == []


@two_shards
async def test_plan_names_the_losses(shards):
    await with_finished_jobs(shards)
    await create(shards, (1,), name="remote")
    await recover(shards[0])
    losses = [each for each in (await replace(shards, 0)).splitlines() if "LOST" in each]
    assert losses[0].endswith("All records that it took later are LOST.")
    assert losses[1].endswith("topics: default, jobs, jobs.dead.")
    assert losses[2].endswith("queues: kept, q.")
    assert "consumer groups" in losses[3]
    assert "transactions" in losses[4]
