"""Calls that wait go on together, and not one in each turn of a busy event loop."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count
from types import SimpleNamespace

import pytest

from distlog.client.producing.admission import YIELD_INTERVAL_S
from distlog.errors import TopicNotFound
from tests.simulation.shards.python_clients import any_client, values_in
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated

one_node = run_by(simulated, ("a",))
two_shards = run_by(sharded, 2, node_count=1)
VALUES = [b"%d" % number for number in range(600)]
# Ten turns outlast the interval of the producer's yields, or even one does.
STEPS_S = (YIELD_INTERVAL_S / 8, YIELD_INTERVAL_S * 1.2)


@asynccontextmanager
async def busy_loop(step_s):
    """Run a task that blocks the loop for a step in each turn.  Yield the count of turns."""

    async def compute():
        while True:
            asyncio.get_running_loop().advance(step_s)
            turns.count += 1
            await asyncio.sleep(0)

    turns = SimpleNamespace(count=0)
    computing = asyncio.create_task(compute())
    try:
        yield turns
    finally:
        computing.cancel()


@asynccontextmanager
async def producer_due_to_yield(client, topic="", **options):
    async with client.producer(topic, **options) as producer:
        await (await producer.produce(b"acknowledged"))
        await producer.produce(b"in flight")
        asyncio.get_running_loop().advance(2 * YIELD_INTERVAL_S)
        yield producer


async def gathered(producer):
    await asyncio.gather(*map(producer.produce, VALUES))


async def gathered_mix(producer):
    async def call(number, value):
        if number % 4 == 0:
            await producer.produce_batch([value])
        elif number % 4 == 1:
            producer.produce_nowait(value)
        elif number % 4 == 2:
            await producer.produce_many([value])
        else:
            await producer.produce(value)

    await asyncio.gather(*map(call, count(), VALUES))


async def one_loop(producer):
    for value in VALUES:
        await producer.produce(value)


async def two_loops(producer):
    async def write():
        for value in values:
            await producer.produce(value)

    values = iter(VALUES)
    await asyncio.gather(write(), write())


@pytest.mark.parametrize("step_s", STEPS_S)
@pytest.mark.parametrize("write", [gathered, gathered_mix, one_loop, two_loops])
@one_node
async def test_producer_takes_records_in_few_turns(cluster, *, write, step_s):
    async with client_of(cluster) as client:
        async with producer_due_to_yield(client) as producer, busy_loop(step_s) as turns:
            await write(producer)
        assert turns.count < 50
        assert (await values_in(client, ""))[2:] == VALUES


@one_node
async def test_small_blocks_cost_no_turn_each(cluster):
    async with client_of(cluster) as client:
        opening = producer_due_to_yield(client, batch_record_count=5)
        async with opening as producer, busy_loop(STEPS_S[0]) as turns:
            await gathered(producer)
        assert turns.count < 50
        assert (await values_in(client, ""))[2:] == VALUES


@pytest.mark.parametrize("task_count", [2, len(VALUES)])
@two_shards
async def test_lines_of_several_shards_take_few_turns(shards, *, task_count):
    async def write(values):
        for value in values:
            await producer.produce(value, key=value)

    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=2, shards=[0, 1])
        async with producer_due_to_yield(client, "t") as producer, busy_loop(STEPS_S[0]) as turns:
            await asyncio.gather(*(write(VALUES[n::task_count]) for n in range(task_count)))
        assert turns.count < 50
        assert len(await values_in(client, "t")) == 2 + len(VALUES)


@two_shards
async def test_lookup_of_a_placement_wakes_all_callers(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", shards=[1])
        await client.produce("t", b"connects")
        client._routing.shards.placements.clear()
        async with busy_loop(0.001) as turns:
            offsets = await asyncio.gather(*(client.produce("t", value) for value in VALUES))
        assert turns.count < len(VALUES) / 2
        assert offsets == list(range(1, 1 + len(VALUES)))


@two_shards
async def test_failed_or_cancelled_lookup_wakes_the_next_caller(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", shards=[1])
        calls = [client.produce("missing", b"") for _ in range(5)]
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {type(error) for error in errors} == {TopicNotFound}
        client._routing.shards.placements.clear()
        asking, next_one, *others = (
            asyncio.create_task(client.produce("t", b"")) for _ in range(4)
        )
        await asyncio.sleep(0)
        asking.cancel()
        await asyncio.sleep(0)
        next_one.cancel()
        assert await asyncio.gather(*others) == [0, 1]


@one_node
async def test_jobs_wake_their_callers_together(cluster):
    async def take():
        job = await anext(worker)
        begun_in.add(turns.count)
        job.accept()

    begun_in = set()
    async with client_of(cluster) as client, client.queue(group="g", prefetch=200) as worker:
        takers = [asyncio.create_task(take()) for _ in range(201)]
        await asyncio.sleep(5)
        takers.pop(0).cancel()
        async with busy_loop(0.001) as turns:
            async with client.producer() as producer:
                await producer.produce_batch(VALUES[:200])
            await asyncio.gather(*takers)
    assert len(begun_in) < 20
