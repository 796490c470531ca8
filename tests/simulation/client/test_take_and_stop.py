"""`take`, `stop`, and timeouts of the caller, with and without a group."""

import asyncio
from contextlib import suppress
from itertools import groupby

import pytest

from distlog.client.consuming import partition_reader
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated

one_node = run_by(simulated, ("a",))
both_kinds = pytest.mark.parametrize("group", [None, "g"])


async def fill(client, count, partition_count=2):
    await client.create_topic("t", partition_count=partition_count, exist_ok=True)
    async with client.producer("t", batch_record_count=3) as producer:
        await producer.produce_many(b"%d" % number for number in range(count))


async def committed_count(client):
    return sum(each.offset or 0 for each in (await client.describe_group("g")).partitions)


@both_kinds
@one_node
async def test_count_or_time_comes_first(cluster, *, group):
    now = asyncio.get_running_loop().time
    async with client_of(cluster) as client:
        await fill(client, 15)
        async with client.consume("t", group=group) as records:
            for count, duration_s in (10, 0), (5, 2), (0, 2):
                began_at = now()
                assert len(await records.take(10, timeout_s=2)) == count
                assert round(now() - began_at) == duration_s
            assert not records.has_ended
            asyncio.get_running_loop().call_later(1, records.stop)
            assert await records.take(10) == []
            assert records.has_ended


@both_kinds
@one_node
async def test_slow_program_changes_partition_after_each_batch(cluster, *, group):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2)
        for _ in range(30):
            await client.produce("t", b"backlog", partition=0)
        async with client.consume("t", group=group) as records:
            await anext(records)
            await client.produce("t", b"urgent", partition=1)
            values = []
            for _ in range(3):
                await asyncio.sleep(1)
                values.append((await anext(records)).value)
            assert b"urgent" in values


@one_node
async def test_slow_program_gets_no_batches_in_advance(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=9)
        for number in range(48):
            await client.produce("t", b"backlog", partition=number % 8)
        async with client.consume("t") as records:
            for _ in range(10):
                await anext(records)
                await asyncio.sleep(1)
            await client.produce("t", b"urgent", partition=8)
            await asyncio.sleep(1)
            assert (await anext(records)).value == b"urgent"


@one_node
async def test_batches_in_advance_move_no_position(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=8)
        for number in range(8):
            await client.produce("t", b"%d" % number, partition=number)
        async with client.consume("t", end="latest") as records:
            first = [await anext(records)]
            await asyncio.sleep(0.015)
            first += [await anext(records) for _ in range(3)]
            assert records.arrivals.count(8) > 1
        rest = [each async for each in client.consume("t", start=records.positions, end="latest")]
        assert sorted(int(each.value) for each in first + rest) == list(range(8))


@both_kinds
@one_node
async def test_quick_program_gets_runs_of_many_partitions(cluster, *, monkeypatch, group):
    monkeypatch.setattr(partition_reader, "ROUND_S", 0.001)
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=4)
        for number in range(80):
            await client.produce("t", b"%d" % (number % 4), partition=number % 4)
        values = []
        async for record in client.consume("t", group=group, end="latest"):
            values.append(record.value)
            await asyncio.sleep(0.001)
        assert len(list(groupby(values))) < len(values) / 2


@one_node
async def test_portion_is_processed_at_next_call(cluster):
    async with client_of(cluster) as client:
        await fill(client, 30)
        async with client.consume("t", group="g") as records:
            for count in 0, 10:
                await records.take(10)
                await asyncio.sleep(2)
                assert await committed_count(client) == count
            records.stop()
            assert await records.take(10) == []
        assert await committed_count(client) == 20


@one_node
async def test_transaction_covers_portion(cluster):
    async with client_of(cluster) as client:
        await fill(client, 10)
        async with client.consume("t", group="g") as records:
            first = await records.take(10)
            with suppress(LookupError):
                async with client.transaction(records):
                    raise LookupError
            assert sorted(await records.take(10)) == sorted(first)
            async with client.transaction(records) as transaction:
                transaction.produce(b"result")
            assert await committed_count(client) == 10


@one_node
async def test_cancelled_take_commits_nothing(cluster):
    async with client_of(cluster) as client:
        await fill(client, 5)
        async with client.consume("t", group="g") as records:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(records.take(10), 3)
            await records.commit()
        assert await committed_count(client) == 0


@pytest.mark.sampled
@both_kinds
@pytest.mark.seeds(20, sample=3)
def test_timeouts_skip_and_repeat_nothing(seed, group):
    async def story(cluster):
        random = cluster.random
        partition_count = 1 + seed % 3
        async with client_of(cluster) as client:
            await fill(client, 0, partition_count)
            records = client.consume("t", group=group)
            batches = records.batches()
            found = []
            written_count = 0
            for _ in range(60):
                count = random.choice((0, 0, 1, 8))
                await fill(client, count, partition_count)
                written_count += count
                kind = random.randrange(3)
                with suppress(TimeoutError):
                    async with asyncio.timeout(random.choice((0, 0.001, 0.2))):
                        if kind == 0:
                            found += await records.take(random.randint(1, 12))
                        elif kind == 1:
                            found += (await anext(batches)).records()
                        else:
                            found.append(await anext(records))
                if group is None:
                    assert sum(records.positions.values()) == len(found)
            found += await records.take(1000, timeout_s=2)
            assert len(found) == written_count
            for partition in range(partition_count):
                offsets = [each.offset for each in found if each.partition == partition]
                assert offsets == list(range(len(offsets)))

    simulated(story, ("a",), seed)


@one_node
async def test_cancelled_consumer_leaves_and_joins_again(cluster):
    async with client_of(cluster) as client:
        await fill(client, 2)
        records = client.consume("t", group="g")
        await records.take(2)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(records), 0.1)
        await asyncio.sleep(2)
        assert (await client.describe_group("g")).members == ()
        await client.produce("t", b"next")
        assert (await anext(records)).value == b"next"


@both_kinds
@one_node
async def test_take_without_waiting_gets_records(cluster, *, group):
    async with client_of(cluster) as client:
        await fill(client, 5)
        async with client.consume("t", group=group, end="latest") as records:
            found = []
            for _ in range(20):
                found += await records.take(2, timeout_s=0)
                await asyncio.sleep(0.1)
            assert len(found) == 5
            assert records.has_ended


@pytest.mark.parametrize("pause_s", [0, 3])
@one_node
async def test_interrupted_cell_repeats_its_portion(cluster, *, pause_s, monkeypatch):
    async with client_of(cluster) as client:
        await fill(client, 6, 1)
        records = client.consume("t", group="g")
        await records.take(2)
        (await records.take(2)).clear()
        monkeypatch.setattr("sys.last_value", KeyboardInterrupt(), raising=False)
        await asyncio.sleep(pause_s)
        if pause_s:
            assert (await client.describe_group("g")).members == ()
        for offsets in [2, 3], [4, 5]:
            assert [each.offset for each in await records.take(2, timeout_s=9)] == offsets
