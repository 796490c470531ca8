"""Which records share a block, how long a block stays open, and what a refusal takes along."""

import asyncio

import pytest

from distlog.client.producing.window import ALONE_SIZE_MIN
from distlog.errors import DistlogError
from distlog.records.delays import DELAY_HEADER, DELIVER_AT
from distlog.records.kafka.packing import TIME_MAX_MS
from tests.simulation.shards.python_clients import client_at, records_in, released_client
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated

one_node = run_by(simulated, ("a",))
SIZE_MAX = 2000
HEADERS = (("trace", b"1"),)
SHAPES = [
    {"value": b"only names " + DELAY_HEADER},
    {"value": b""},
    {"value": b"keyed", "key": b"k"},
    {"value": b"", "key": b""},
    {"value": b"traced", "headers": HEADERS},
]
BAD_DELAY = {"value": b"", "key": b"k", "headers": {DELIVER_AT: b"%d" % TIME_MAX_MS}}
BAD_TIME = {"value": b"", "key": b"k", "timestamp_ms": TIME_MAX_MS}
UNUSUAL = [
    BAD_DELAY,
    BAD_TIME,
    {"value": None, "key": b"k"},
    {"value": bytes(SIZE_MAX)},
    {"value": bytes(SIZE_MAX + 1)},
    {"value": bytes(ALONE_SIZE_MIN), "key": b"k"},
]
WITHOUT_KEY = [shape for shape in SHAPES if "key" not in shape]
OTHER_FORMS = [
    {"value": None, "key": b"k"},
    {"value": b"timed", "timestamp_ms": 1},
    {"value": bytes(ALONE_SIZE_MIN), "key": b"k"},
]


async def batch_sizes(client, **options):
    async with client.consume("t", end="latest", **options) as consumer:
        return [batch.record_count async for batch in consumer.batches()]


@one_node
async def test_busy_partition_holds_back_no_quiet_one(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2)
        async with client.producer("t", batch_record_count=2) as producer:
            quiet = producer.produce_nowait(b"quiet", partition=1)
            busy = [producer.produce_nowait(b"busy", partition=0) for _ in range(100)]
            for index in range(200):
                await busy[index]
                busy.append(producer.produce_nowait(b"busy", partition=0))
            assert quiet.done()


@one_node
async def test_busy_partition_holds_back_no_commit(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2)
        await client.produce("default", b"input")
        async with (
            client.producer("t", batch_record_count=2) as producer,
            client.consume("default", group="g", commit_interval_s=0.01) as inputs,
        ):
            await anext(inputs)
            producer.produce_nowait(b"result", partition=1)
            busy = [producer.produce_nowait(b"busy", partition=0) for _ in range(100)]

            async def await_commit():
                while (await client.describe_group("g")).partitions[0].offset != 1:
                    await inputs.take(1, timeout_s=0.01)

            committed = asyncio.create_task(await_commit())
            for index in range(5000):
                await busy[index]
                busy.append(producer.produce_nowait(b"busy", partition=0))
                if committed.done():
                    break
            assert not committed.cancel(), "the commit still waits"
            committed.result()


@one_node
async def test_linger_counts_from_the_oldest_open_record(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=9)
        async with client.producer("t", linger_s=2, batch_record_count=2) as producer:
            await producer.produce(b"older", partition=0)
            await asyncio.sleep(1)
            quiet = await producer.produce(b"quiet", partition=1)
            for partition in (2, 0, 3, 4, 5, 6):
                await asyncio.sleep(0.3)
                await producer.produce(b"later", partition=partition)
            assert not quiet.done()
            await asyncio.sleep(0.3)
            assert quiet.done()


@pytest.mark.parametrize("compression", [None, "zstd"])
@one_node
async def test_shapes_share_a_block(cluster, *, compression):
    async with client_of(cluster) as client:
        await client.create_topic("t")
        async with client.producer("t", compression=compression) as producer:
            for shape in SHAPES * 20:
                producer.produce_nowait(**shape)
        assert await batch_sizes(client) == [2, 98]
        expected = [
            (shape["value"], shape.get("key"), shape.get("headers", ())) for shape in SHAPES
        ]
        assert [record[1:4] for record in await records_in(client)] == expected * 20


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ({"key": b"k"}, [2]),
        ({}, [1, 1]),
        ({"key": b"k", "timestamp_ms": 1}, [1, 1]),
        ({"key": b"k", "headers": {DELIVER_AT: b"1"}}, [1, 1]),
    ],
)
@one_node
async def test_large_record_cuts_other_partitions_if_risky(cluster, *, options, sizes):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2)
        async with client.producer("t") as producer:
            producer.produce_nowait(b"a", key=b"k", partition=0)
            producer.produce_nowait(bytes(ALONE_SIZE_MIN), partition=1, **options)
            producer.produce_nowait(b"b", key=b"k", partition=0)
        assert await batch_sizes(client, partition=0) == sizes


@pytest.mark.parametrize("refused", [BAD_DELAY, BAD_TIME])
@one_node
async def test_refusal_spares_mixed_block_of_other_partition(cluster, *, refused):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2)
        producer = await client.producer("t", linger_s=600, batch_record_count=20)
        for _ in range(19):
            producer.produce_nowait(**refused, partition=1)
        earlier = [producer.produce_nowait(**shape, partition=0) for shape in SHAPES * 2]
        with pytest.raises(DistlogError):
            await producer.produce_nowait(**refused, partition=1)
        assert await asyncio.gather(*earlier) == list(range(10))


async def outcomes_of(client, topic, records, policy, is_import):
    """Return the type of each record's error or offset, under a limit that the producer misses."""
    await client.create_topic(topic, cleanup_policy=policy)
    producer = await client.producer(topic)
    producer.pipeline.stops_at_large_record = is_import
    await client.configure_topic(topic, configs={"max.message.bytes": SIZE_MAX})
    futures = [producer.produce_nowait(**record) for record in records]
    outcomes = await asyncio.gather(*futures, return_exceptions=True)
    await producer.abort()
    assert producer.pipeline.serials.oldest == float("inf")
    written = [
        (record["value"] or b"", record.get("key"))
        for record, outcome in zip(records, outcomes, strict=True)
        if isinstance(outcome, int)
    ]
    assert [record[1:3] for record in await records_in(client, topic)] == written
    return list(map(type, outcomes))


@pytest.mark.seeds(20, sample=2)
def test_refusals_fail_no_more_than_in_the_last_release(seed):
    async def story(cluster):
        random = cluster.random
        async with released_client(cluster["a"]) as old, client_at(cluster["a"]) as new:
            for number in range(25):
                records = random.choices(SHAPES * 4 + UNUSUAL, k=12)
                load = (records, random.choice(("delete", "delete", "compact")), number % 4 == 0)
                before = await outcomes_of(old, f"old{number}", *load)
                after = await outcomes_of(new, f"new{number}", *load)
                for earlier, outcome in zip(before, after, strict=True):
                    assert outcome in (earlier, int), (number, before, after)

    simulated(story, ("a",), seed=seed)


def records_around(refused, random):
    """Return acceptable records of three partitions around one record, and that record's index."""
    shapes = [*SHAPES * 3, *OTHER_FORMS]
    # A compacted topic refuses every record without a key.
    keyed = [{"key": b"k", **shape} for shape in shapes]
    before = random.choices(shapes if "key" in refused else keyed, k=random.randrange(12))
    after = random.choices(shapes, k=random.randrange(12))
    records = [{**each, "partition": random.randrange(3)} for each in (*before, refused, *after)]
    return records, len(before)


async def written_indexes(client, topic, records, policy):
    await client.create_topic(topic, partition_count=3, cleanup_policy=policy)
    producer = await client.producer(topic)
    futures = [producer.produce_nowait(**record) for record in records]
    outcomes = await asyncio.gather(*futures, return_exceptions=True)
    await producer.abort()
    return {index for index, outcome in enumerate(outcomes) if isinstance(outcome, int)}


@pytest.mark.seeds(20, sample=2)
def test_refusal_spares_what_the_last_release_wrote_to_other_partitions(seed):
    async def story(cluster):
        random = cluster.random
        async with released_client(cluster["a"]) as old, client_at(cluster["a"]) as new:
            for number in range(25):
                refused = random.choice([BAD_DELAY, BAD_TIME, *WITHOUT_KEY])
                policy = "delete" if "key" in refused else "compact"
                records, refused_index = records_around(refused, random)
                before = await written_indexes(old, f"old{number}", records, policy)
                after = await written_indexes(new, f"new{number}", records, policy)
                assert refused_index not in after
                assert not [index for index in before - after if index < refused_index], number

    simulated(story, ("a",), seed=seed)
