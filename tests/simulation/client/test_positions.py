"""A consumer's positions are a valid start, and a start beyond the log is an error."""

import asyncio
import json
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from distlog.errors import InvalidRequest, OffsetOutOfRange, PartitionNotFound
from distlog.records.partitions import TopicPartition
from tests.simulation.shards.python_clients import any_client
from tests.support.gaps import numbered_block
from tests.support.running import run_by
from tests.support.simulated_shards import sharded
from tests.support.stories import wait_for_leader

two_shards = run_by(sharded, 2, node_count=1)
LONG_AGO = datetime(1970, 1, 2, tzinfo=UTC)


def places(records):
    return [(record.partition, int(record.offset)) for record in records]


async def read_all(client, topic, **options):
    return places([record async for record in client.consume(topic, **options)])


async def fill(shards, client, topic):
    """Create a topic whose partitions are empty or not, have gaps, and are trimmed."""
    random = shards.random
    count = random.choice((1, 1, 2, 5))
    await client.create_topic(topic, partition_count=count, shards=random.choice((0, 1, "all")))
    for each in (await client.describe_topic(topic)).partitions:
        log = await wait_for_leader(shards[each.shard])
        name = TopicPartition(topic, each.partition)
        for _ in range(random.choice((0, 1, 4))):
            if random.random() < 0.3:
                layout = random.choice(("xx", "-r-", "r--", "---"))
                await log.writes.propose_append(name, numbered_block(0, [layout]))
            for _ in range(random.randint(0, 2)):
                await client.produce(topic, b"v", partition=each.partition)
        end = log.reads.extent(name).high_watermark
        start = random.choice((0, end, random.randint(0, end)))
        await client.trim_topic(topic, partition=each.partition, start_offset=start)
    return count


async def read_some(random, consumer):
    """Use a consumer in one of the ways of a program, and return the records that it got."""
    way = random.choice(("unused", "take", "take", "loop", "batch"))
    records = []
    if way == "take":
        records = await consumer.take(random.choice((1, 3, 100)), timeout_s=random.choice((0, 2)))
    with suppress(TimeoutError, StopAsyncIteration):
        async with asyncio.timeout(2):
            if way == "batch":
                records += (await anext(consumer.batches())).records()
            for _ in range(random.choice((1, 100)) if way == "loop" else 0):
                records.append(await anext(consumer))
    if random.random() < 0.5:
        consumer.close()
    return places(records)


async def continue_at_positions(shards):
    random = shards.random
    async with any_client(shards, 0) as client:
        for topic in map("t{}".format, range(12)):
            count = await fill(shards, client, topic)
            partition = random.choice((None, None, random.randrange(count)))
            expected = await read_all(client, topic, partition=partition, end="latest")
            found = []
            start = "earliest"
            for _ in range(3):
                end = random.choice((None, "latest"))
                consumer = client.consume(topic, partition=partition, start=start, end=end)
                found += await read_some(random, consumer)
                start = json.loads(json.dumps(consumer.positions))
                consumer.close()
            found += await read_all(client, topic, partition=partition, start=start, end="latest")
            assert sorted(found) == sorted(expected), topic


@pytest.mark.seeds(40, sample=4)
def test_positions_continue_without_gap_or_repeat(seed):
    sharded(continue_at_positions, 2, seed=seed, node_count=1)


@two_shards
async def test_positions_name_partitions_without_records(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=3, shards="all")
        for partition in (0, 1, 1):
            await client.produce("t", b"v", partition=partition)
        await client.trim_topic("t", partition=1, start_offset=2)
        for end in (None, "latest"):
            async with client.consume("t", end=end) as consumer:
                await anext(consumer)
            assert consumer.positions == {0: 1, 1: 2, 2: 0}
        for partition, offset in (1, 2), (2, 0):
            async with client.consume("t", partition=partition) as consumer:
                with suppress(TimeoutError):
                    await asyncio.wait_for(anext(consumer), 1)
            assert (consumer.positions, consumer.next_offset) == ({partition: offset}, offset)


@two_shards
async def test_positions_leave_out_what_a_dead_shard_hides(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", shards=0)
        await client.add_partitions("t", partition_count=2, shards=1, allow_split=True)
        for partition in (0, 1, 1):
            await client.produce("t", b"v", partition=partition)
        await client.trim_topic("t", partition=1, start_offset=1)
        shards[1].kill_all()
        async with client.consume("t") as consumer, asyncio.timeout(3):
            await anext(consumer)
        assert consumer.positions == {0: 1}
        await shards.restart_all()
        assert await read_all(client, "t", start=consumer.positions, end="latest") == [(1, 1)]


@two_shards
async def test_positions_keep_unread_starts_and_guess_none(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=2)
        for partition in (0, 1):
            await client.produce("t", b"v", partition=partition)
        consumer = client.consume("t", start={0: 0, 1: 1}, end={0: 1})
        assert places(await consumer.take(9)) == [(0, 0)]
        assert consumer.positions == {0: 1, 1: 1}
        for start in ("latest", LONG_AGO):
            with pytest.raises(InvalidRequest, match="not looked up its start"):
                assert client.consume("t", start=start).positions


@two_shards
async def test_start_beyond_the_log_raises_with_any_end(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=2, shards="all")
        for partition in (0, 0, 1, 1):
            await client.produce("t", b"v", partition=partition)
        for end in ("latest", LONG_AGO, {0: 1, 1: 1}):
            for options in {"start": {0: 2, 1: 3}}, {"start": 3, "partition": 1, "local": True}:
                async with client.consume("t", end=end, **options) as consumer:
                    with pytest.raises(OffsetOutOfRange) as caught:
                        await anext(consumer)
                assert (caught.value.offset, caught.value.high_watermark) == (3, 2)
            assert await read_all(client, "t", start={0: 2, 1: 2}, end=end) == []
        with pytest.raises(PartitionNotFound):
            await read_all(client, "t", start={0: 2, 1: 2, 2: 7}, end="latest")


@two_shards
async def test_end_beyond_the_log_is_no_outage(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", partition_count=2, shards="all")
        for partition in (0, 1):
            await client.produce("t", b"v", partition=partition)
            options = {"partition": partition, "end": 3, "outage_timeout_s": 1}
            async with client.consume("t", record_timeout_s=0.5, **options) as consumer:
                assert (await anext(consumer)).offset == 0
                with pytest.raises(InvalidRequest, match=r"3 is beyond .* high watermark is 1"):
                    await anext(consumer)
