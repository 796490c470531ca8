"""Recoveries after which two histories could use one epoch, number or offset for two things."""

import asyncio

import pytest

from distlog.errors import ShardUnavailable
from distlog.state.groups.stored import OUTSIDE, CommittedOffset
from distlog.state.transaction_commands import StageOffsets, TransactionalProducer
from tests.simulation.shards.kafka_client import Kafka
from tests.simulation.shards.kafka_producer import Producer
from tests.simulation.shards.queue_jobs import create
from tests.simulation.shards.recoveries import (
    NOTICE_S,
    plan,
    read,
    recover,
    remove,
    replace,
    require_same_metadata,
    roll_back,
    roll_back_unseen,
    snapshot,
    start_empty,
    write,
)
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import wait_for_leader

two_shards = run_by(sharded, 2, node_count=1)
RECOVER = "stop the nodes of shard 1, run `distlog recover` on one of them, .* `distlog shard "


async def replace_by_empty(shards):
    shards[1].kill_all()
    await start_empty(shards, 1)
    await replace(shards, 1)


async def add_again(shards):
    """Delete the topic t, remove shard 1, and give its number to an empty group."""
    await (await wait_for_leader(shards[0])).admin.delete_topic("t")
    await remove(shards, 1)
    shards[1].kill_all()
    await start_empty(shards, 1)
    await shards.ready()


async def recover_again(shards, saved):
    """Replace shard 0 by a snapshot from before its last recovery, whose epoch it must pass."""
    await recover(shards[0], saved)
    await recover(shards[0])
    await replace(shards, 0)


async def bring_back(shards, saved):
    """Lose shard 1, and recover a snapshot of its first group."""
    shards[1].kill_all()
    shards.by_number[1] = shards.groups[1]
    await recover(shards[1], saved)


@pytest.mark.parametrize("numbers", [(1, 1), (0, 1)])
@two_shards
async def test_reopened_producer_loses_no_record(shards, *, numbers):
    async def run_program(value):
        async with client_of(shards[0]) as client:
            producer = await client.producer("t", producer_id=producer_id)
            await (await producer.produce(value, partition=0))

    await create(shards, (0, 1), "t")
    producer_id = (await (await wait_for_leader(shards[1])).writes.open_producer()).producer_id
    await run_program(b"a")
    saved = [snapshot(each) for each in shards]
    for number, value in zip(numbers, (b"b", b"c"), strict=True):
        await recover(shards[number], saved[number])
        await replace(shards, number)
        await run_program(value)
    assert await read(shards, "t") == [b"a", b"b", b"c"]


@pytest.mark.parametrize("version", [1, 2])
@two_shards
async def test_commit_after_a_rollback_commits_no_old_copy(shards, *, version):
    producer = Producer(Kafka(shards), version)
    await producer.kafka.create("t", 0, 1)
    assert not await producer.open()
    saved = snapshot(shards[0])
    assert not await producer.write(1, b"never committed")
    await roll_back_unseen(shards, saved)
    # This transaction gets the producer id and the number of the lost one.
    successor = Producer(producer.kafka, version)
    assert not await successor.open()
    assert not await successor.write(0, b"a")
    assert not await successor.end(commit=True)
    shards.heal()
    await recover(shards[0])
    await replace(shards, 0)
    assert [await producer.read(each) for each in (0, 1)] == [[b"a"], []]


@two_shards
async def test_staged_offset_from_before_a_replacement_skips_nothing(shards):
    await write(shards, "t", b"lost", b"lost")
    await read(shards, "t", group="g")
    saved = snapshot(shards[0])
    await replace_by_empty(shards)
    await write(shards, "t", b"1", b"2", b"3")
    first = await recover(shards[0], saved)
    producer = Producer(Kafka(shards), 2)
    assert not await producer.open()
    instance = TransactionalProducer(*producer.fields.values())
    position = CommittedOffset(first.reads.topic_id("t"), 0, 2)
    await first.writes.propose(StageOffsets(instance, "g", "", OUTSIDE, (position,), may_join=True))
    await replace(shards, 0)
    await producer.end(commit=True)
    assert await read(shards, "t", group="g") == [b"1", b"2", b"3"]


@two_shards
async def test_offsets_from_before_a_removal_skip_nothing(shards):
    await write(shards, "t", b"old", b"old")
    await read(shards, "t", group="g")
    saved = snapshot(shards[0])
    await add_again(shards)
    await recover(shards[0], saved)
    await replace(shards, 0)
    await write(shards, "t", b"1", b"2", b"3")
    await recover_again(shards, saved)
    assert await read(shards, "t", group="g") == [b"1", b"2", b"3"]


@pytest.mark.parametrize("is_first_lost", [False, True])
@two_shards
async def test_copy_of_a_removed_shard_is_not_the_newest(shards, *, is_first_lost):
    for name in "uvw":
        await write(shards, name, on=0)
    await write(shards, "t", b"old")
    saved = snapshot(shards[1])
    await add_again(shards)
    await write(shards, "t", b"new", on=0)
    if is_first_lost:
        await recover(shards[0])
    await bring_back(shards, saved)
    await replace(shards, 0 if is_first_lost else 1)
    assert await read(shards, "t") == [b"new"]
    await require_same_metadata(shards)


# --- A replaced group comes back, and its successor is lost ---------------------------------------


async def roll_back_replacement(shards, saved):
    """Lose shard 1, and start its first group from a snapshot, without `recover`."""
    shards[1].kill_all()
    shards.by_number[1] = shards.groups[1]
    return await roll_back(shards[1], saved)


async def recover_as_told(shards, number, cause):
    """See `shard replace` name the way out, and take it.  Return the error's problem."""
    with pytest.raises(ShardUnavailable, match=f"{cause}.*{RECOVER}replace {number}`") as refused:
        await plan(shards, number)
    await recover(shards[1])
    await replace(shards, number)
    assert await read(shards, "t") == [b"a"]
    await require_same_metadata(shards)
    return refused.value.problem


@pytest.mark.sampled
@pytest.mark.parametrize("is_recovered", [False, True])
@run_by(sharded, 3, node_count=1)
async def test_refused_group_learns_of_its_replacement(shards, *, is_recovered):
    await write(shards, "t", b"a")
    first, second = snapshot(shards[0]), snapshot(shards[1])
    await replace_by_empty(shards)
    await roll_back(shards[0], first, recovers=is_recovered)
    # Shard 0 answers, but only shard 2 knows of the replacement.
    old = await roll_back_replacement(shards, second)
    await asyncio.sleep(2 * NOTICE_S)
    assert "stop them" in old.readiness().problem
    await recover(shards[0])
    await recover_as_told(shards, 0, "none of its nodes calls")


@two_shards
async def test_replaced_group_that_nobody_tells_is_named(shards):
    await write(shards, "t", b"a")
    first, second = snapshot(shards[0]), snapshot(shards[1])
    await replace_by_empty(shards)
    await shards.create(2).start()
    await shards.ready()
    await recover(shards[0], first)
    # The old group has never heard of shard 2.
    old = await roll_back_replacement(shards, second)
    assert old.cluster_id in await recover_as_told(shards, 0, "only a replaced group calls")


@two_shards
async def test_replaced_group_has_a_way_back(shards):
    await write(shards, "t", b"a")
    saved = snapshot(shards[1])
    await replace_by_empty(shards)
    await roll_back_replacement(shards, saved)
    await recover_as_told(shards, 1, "none of its nodes calls")
