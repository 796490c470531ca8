"""A producer takes records in the order in which its calls begin, also if they must wait."""

import asyncio
import gc
from collections import defaultdict
from contextlib import suppress
from itertools import chain, count
from operator import itemgetter

import pytest

from distlog import NewRecord, partition_of
from distlog.client.producing.admission import YIELD_INTERVAL_S
from distlog.client.producing.lines import Lines
from distlog.client.producing.sender import Sender
from distlog.errors import Overloaded
from tests.simulation.shards.python_clients import any_client, values_in
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated

one_node = run_by(simulated, ("a",))
two_shards = run_by(sharded, 2, node_count=1)


def value_of(number, size=100):
    return (b"%d" % number).ljust(size)


async def write_mixed_calls(shards, topic_shards):
    random = shards.random
    taken = set()

    async def call(number):
        value = value_of(number, random.choice((10, 10, 3000)))
        key = b"%d" % random.randrange(4)
        # With several shards, only records with a key or a partition have an order.
        kind = random.choice(("produce", "nowait", "batch", "many")[: 5 - len(topic_shards)])
        with suppress(Overloaded):
            if kind == "produce":
                await producer.produce(value, key=key)
            elif kind == "nowait":
                producer.produce_nowait(value, key=key)
            elif kind == "batch":
                await producer.produce_batch([NewRecord(value, key=key)])
            else:
                await producer.produce_many([value])
            taken.add(number)

    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=4, shards=topic_shards)
        limits = {"batch_record_count": 7, "memory_size": random.choice((5000, 50_000, 1 << 25))}
        async with client.producer("t", **limits) as producer:
            calls = []
            for number in range(400):
                calls.append(asyncio.create_task(call(number)))
                if random.random() < 0.05:
                    await asyncio.sleep(random.choice((0, 0.001, YIELD_INTERVAL_S)))
                    random.choice(calls[-30:]).cancel()
            await asyncio.wait(calls)
        assert [each.exception() for each in calls if not each.cancelled()].count(None) > 300
        by_partition = defaultdict(list)
        async for record in client.consume("t", end="latest"):
            by_partition[record.partition].append(int(record.value))
    assert sorted(chain(*by_partition.values())) == sorted(taken)
    for numbers in by_partition.values():
        assert numbers == sorted(numbers)


@pytest.mark.sampled
@pytest.mark.seeds(40, sample=5)
@pytest.mark.parametrize("topic_shards", [[0], [0, 1]], ids=["one shard", "two shards"])
def test_mixed_calls_keep_their_order(seed, topic_shards):
    sharded(lambda shards: write_mixed_calls(shards, topic_shards), 2, seed=seed, node_count=1)


async def write_in_tight_loops(cluster):
    random = cluster.random
    numbers = count()
    futures = {}

    async def write():
        while (number := next(numbers)) < 3000:
            key = b"%d" % random.randrange(9) if has_keys else None
            value = value_of(number, random.choices((10, 1000, 70_000), (100, 100, 1))[0])
            if random.random() < 0.01:
                await producer.produce_batch([NewRecord(value, key=key)])
            else:
                futures[number] = await producer.produce(value, key=key)
            assert window.cost + producer.admission.intake.size < memory_size + 150_000

    has_keys = random.random() < 0.7
    memory_size = random.choice((100_000, 1 << 25))
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=random.choice((1, 3)))
        async with client.producer("t", memory_size=memory_size) as producer:
            (window,) = producer.pipeline.windows
            await asyncio.gather(*(write() for _ in range(random.choice((2, 8)))))
        records = [record async for record in client.consume("t", end="latest")]
    stored = sorted((each.partition, each.offset, int(each.value)) for each in records)
    assert stored == sorted(stored, key=itemgetter(0, 2))
    assert sorted(number for *_, number in stored) == list(range(3000))
    for partition, offset, number in stored:
        if number in futures:
            result = futures[number].result()
            assert (partition_of(result), result) == (partition, offset)


@pytest.mark.seeds(30, sample=3)
def test_tight_loops_keep_their_order(seed):
    simulated(write_in_tight_loops, ("a",), seed=seed)


async def flood_cancel_and_drop(shards):
    random = shards.random
    numbers = count()
    taken = []

    async def write(producer):
        while (number := next(numbers)) < 1200:
            value = value_of(number, random.choices((10, 3000), (20, 1))[0])
            future = await producer.produce(value, key=b"%d" % random.randrange(9))
            taken.append(number)
            if random.random() < 0.01:
                future.cancel()
            if random.random() < 0.01:
                # This may hit a call that is awake already, or that has records queued behind it.
                random.choice(writers).cancel()
                writers.append(asyncio.create_task(write(producer)))

    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=4, shards=[0, 1])
        limits = {"batch_size": 5000, "memory_size": random.choice((8000, 1 << 25))}
        producer = await client.producer("t", **limits)
        session = producer.session
        shards[1].kill_all()
        writers = [asyncio.create_task(write(producer)) for _ in range(4)]
        del producer
        await asyncio.sleep(1)
        await shards.restart_all()
        while not all(writer.done() for writer in writers):
            await asyncio.wait(writers)
        assert not any(writer.exception() for writer in writers if not writer.cancelled())
        # A cancelled task keeps the frames that refer to the producer.
        writers.clear()
        gc.collect()
        await asyncio.wait([session._task], timeout=60)
        assert session.is_closed
        records = [record async for record in client.consume("t", end="latest")]
    stored = sorted((record.partition, record.offset, int(record.value)) for record in records)
    assert stored == sorted(stored, key=itemgetter(0, 2))
    assert sorted(number for *_, number in stored) == sorted(taken)
    assert len(taken) > 1100


@pytest.mark.seeds(40, sample=2)
def test_dropped_producer_writes_exactly_the_calls_that_returned(seed):
    sharded(flood_cancel_and_drop, 2, seed=seed, node_count=1)


@pytest.mark.parametrize("topic_shards", [[0], [0, 1]], ids=["one shard", "two shards"])
@two_shards
async def test_tight_loops_rarely_take_turns(shards, *, topic_shards, monkeypatch):
    def join_counted(*arguments):
        turns.append(None)
        return join(*arguments)

    async def write():
        for number in range(5000):
            await producer.produce(value_of(number), key=b"%d" % number)

    turns = []
    join = Lines.join
    monkeypatch.setattr(Lines, "join", join_counted)
    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=4, shards=topic_shards)
        async with client.producer("t", batch_size=100_000) as producer:
            await asyncio.gather(write(), write())
    assert 0 < len(turns) < 500


@one_node
async def test_no_call_passes_one_that_yields(cluster):
    async with client_of(cluster) as client:
        async with client.producer(linger_s=600) as producer:
            await producer.produce(b"0")
            await asyncio.sleep(2 * YIELD_INTERVAL_S)
            await asyncio.gather(*(producer.produce(b"%d" % number) for number in range(1, 20)))
        assert await values_in(client, "") == [b"%d" % number for number in range(20)]


@one_node
async def test_only_the_first_call_waits_for_room(cluster, *, monkeypatch):
    def wait_counted(sender):
        waits.append(None)
        return wait(sender)

    waits = []
    wait = Sender.wait_for_change
    monkeypatch.setattr(Sender, "wait_for_change", wait_counted)
    async with client_of(cluster) as client, client.producer(memory_size=2000) as producer:
        await asyncio.gather(*(producer.produce(value_of(number)) for number in range(1000)))
    assert 0 < len(waits) < 1000


@one_node
async def test_queued_record_may_use_the_whole_memory(cluster):
    async with client_of(cluster) as client:
        async with client.producer(memory_size=4 << 20, linger_s=600) as producer:
            await producer.produce(b"0")
            await asyncio.sleep(2 * YIELD_INTERVAL_S)
            waiting = asyncio.create_task(producer.produce(b"1"))
            await asyncio.sleep(0)
            for number in range(2, 10):
                producer.produce_nowait(value_of(number, 1 << 19))
            with pytest.raises(Overloaded):
                producer.produce_nowait(b"10")
            await waiting
        assert list(map(int, await values_in(client, ""))) == list(range(10))


# After a batch, the first call waits only to yield, so later ones could queue their records.
@pytest.mark.parametrize("has_batch", [False, True])
@two_shards
async def test_calls_for_a_dead_shard_hold_up_no_others(shards, *, has_batch):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=2, shards=[0, 1])
        placed = (await client.describe_topic("t")).partitions
        working, dead = (each.partition for each in sorted(placed, key=lambda each: each.shard))
        producer = await client.producer("t", memory_size=2000)
        shards[1].kill_all()
        if has_batch:
            await producer.produce_batch([b""], partition=dead)
        waiting = asyncio.gather(*(producer.produce(bytes(100), partition=dead) for _ in range(50)))
        await asyncio.sleep(0.1)
        async with asyncio.timeout(1):
            await (await producer.produce(b"first", partition=working))
            await producer.produce_nowait(b"second", partition=working)
        assert not waiting.done()
        await shards.restart_all()
        await waiting
        await producer.close()
