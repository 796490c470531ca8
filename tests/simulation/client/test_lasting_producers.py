"""A producer outlives changes of its topic, large records, and on request also outages."""

import asyncio

import pytest

from distlog import partition_of
from distlog.client.producing import window
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    PartitionNotFound,
    ProducerFenced,
    RecordTooLarge,
)
from distlog.records.producer_ids import EPOCH_PARTITION_COUNT_MAX
from tests.simulation.shards.python_clients import any_client, values_in
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated

one_node = run_by(simulated, ("a",))
two_shards = run_by(sharded, 2, node_count=1)


@pytest.mark.parametrize("shard", [0, 1])
@two_shards
async def test_added_partition_is_valid(shards, *, shard):
    async with any_client(shards) as client, any_client(shards) as operator:
        await client.create_topic("t", shards=[0])
        one, nowait, batch = [await client.producer("t") for _ in range(3)]
        await operator.add_partitions("t", partition_count=2, shards=[shard], force=True)
        assert partition_of(await (await one.produce(b"a", partition=1))) == 1
        offsets = [
            nowait.produce_nowait(b"b", partition=1),
            await nowait.produce(b"c", partition=1),
        ]
        assert await asyncio.gather(*offsets) == [1, 2]
        assert await (await batch.produce_batch([b"d"], partition=1)) == range(3, 4)
        with pytest.raises(PartitionNotFound):
            await one.produce(b"e", partition=2)
        nowait.produce_nowait(b"e", partition=2)
        with pytest.raises(PartitionNotFound):
            await nowait.flush()


@one_node
async def test_more_partitions_than_an_epoch_holds(cluster):
    count = EPOCH_PARTITION_COUNT_MAX + 1
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=count)
        async with client.producer("t") as producer:
            offsets = [producer.produce_nowait(b"", partition=each) for each in range(count)]
        assert [each.result() for each in offsets] == [0] * count
        assert producer.epoch == 1


@pytest.mark.seeds(20, sample=4)
def test_new_epochs_keep_the_order_on_two_shards(seed, monkeypatch):
    monkeypatch.setattr(window, "EPOCH_PARTITION_COUNT_MAX", 2)

    async def story(shards):
        random = shards.random
        expected = {partition: [] for partition in range(7)}
        async with any_client(shards) as client:
            await client.create_topic("t", partition_count=7, shards="all")
            async with client.producer("t", batch_record_count=random.choice((1, 5))) as producer:
                for number in range(60):
                    partition = random.randrange(7)
                    expected[partition].append(b"%d" % number)
                    await producer.produce(b"%d" % number, partition=partition)
                    await asyncio.sleep(random.choice((0, 0, 0.001, 0.1)))
            assert producer.epoch > 1
            for partition, values in expected.items():
                assert await values_in(client, partition=partition) == values

    sharded(story, 2, seed=seed, node_count=1)


@one_node
async def test_full_epoch_does_not_undo_a_fence(cluster, *, monkeypatch):
    monkeypatch.setattr(window, "EPOCH_PARTITION_COUNT_MAX", 1)
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2)
        old = await client.producer("t")
        await (await old.produce(b"old", partition=0))
        async with client.producer("t", producer_id=old.producer_id):
            with pytest.raises(ProducerFenced):
                await (await old.produce(b"fenced", partition=1))
        assert await values_in(client, partition=1) == []


@one_node
async def test_raised_limit_applies_at_once(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", record_size_max=100)
        async with client.producer("t") as producer:
            with pytest.raises(RecordTooLarge):
                await producer.produce_many([bytes(100), bytes(101), b"not taken"])
            await client.configure_topic("t", record_size_max=101)
            await producer.produce(bytes(101))
        assert await values_in(client) == [bytes(100), bytes(101)]


@pytest.mark.seeds(20, sample=4)
def test_lowered_limit_fails_only_large_records(seed):
    async def story(shards):
        random = shards.random
        async with any_client(shards) as client:
            await client.create_topic("t", partition_count=3, shards="all")
            producer = await client.producer(
                "t", batch_record_count=random.choice((1, 5)), compression=(None, "zstd")[seed % 2]
            )
            await client.configure_topic("t", record_size_max=100)
            values = [(b"%03d" % n).ljust(random.choice((3, 3, 100, 300))) for n in range(60)]
            offsets = [producer.produce_nowait(v, partition=int(v) % 3) for v in values]
            with pytest.raises(RecordTooLarge):
                await producer.flush()
            await producer.close()
            for value, offset in zip(values, offsets, strict=True):
                assert isinstance(offset.exception(), RecordTooLarge) == (len(value) > 100)
            for partition in range(3):
                expected = [value for value in values[partition::3] if len(value) <= 100]
                assert await values_in(client, partition=partition) == expected

    sharded(story, 2, seed=seed, node_count=1)


@one_node
async def test_large_record_revives_no_fenced_producer(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t")
        old = await client.producer("t")
        await client.producer("t", producer_id=old.producer_id)
        await client.configure_topic("t", record_size_max=100)
        await old.produce_many([bytes(101), b"small"])
        with pytest.raises(ProducerFenced):
            await old.close()
        assert await values_in(client) == []


@two_shards
async def test_producer_goes_on_after_outage(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", shards=[1])
        async with client.producer("t", delivery_timeout_s=2, stop_on_failure=False) as producer:
            await (await producer.produce(b"before"))
            shards[1].kill_all()
            for _ in range(2):
                offset = await producer.produce(b"during")
                flushes = producer.flush(), producer.flush()
                errors = await asyncio.gather(offset, *flushes, return_exceptions=True)
                assert all(isinstance(error, DistlogError) for error in errors)
            await shards.restart_all()
            await shards.ready()
            await producer.produce(b"after")
        assert await values_in(client) == [b"before", b"after"]
        with pytest.raises(InvalidRequest, match="omit producer_id"):
            await client.producer("t", producer_id=producer.producer_id, stop_on_failure=False)


@one_node
async def test_last_flush_survives_repeated_cancellation(cluster):
    async def request():
        async with client.producer("t", linger_s=600) as producer:
            await producer.produce(b"a")
            await asyncio.Event().wait()

    async with client_of(cluster) as client:
        await client.create_topic("t")
        task = asyncio.ensure_future(request())
        await asyncio.sleep(1)
        for _ in range(10):
            task.cancel()
            await asyncio.sleep(0)
        await asyncio.sleep(1)
        assert await values_in(client) == [b"a"]
