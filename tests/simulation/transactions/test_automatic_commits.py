"""The first transaction of a consumer ends its automatic commits, and finishes no input."""

import asyncio
from contextlib import suppress

import pytest

from distlog.errors import InvalidRequest, TopicNotFound
from tests.support.doomed_producers import doomed_producer
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated

one_node = run_by(simulated, ("a",))
INPUT_COUNT = 6


async def fill(client, partition_count=1):
    await client.create_topic("in", partition_count=partition_count)
    for partition in range(partition_count):
        for _ in range(INPUT_COUNT):
            await client.produce("in", b"input", partition=partition)


async def offsets_left(client):
    return sorted([each.offset async for each in client.consume("in", group="g", end="latest")])


async def transact(client, records):
    async with client.transaction(records) as transaction:
        transaction.produce(b"result")


@pytest.mark.parametrize("pause_s", [0, 2])
@pytest.mark.parametrize("ask", [anext, lambda records: records.take(1)], ids=["next", "take"])
@one_node
async def test_refusal_keeps_all_collected_inputs(cluster, *, ask, pause_s):
    async with client_of(cluster) as client:
        await fill(client, 2)
        async with client.consume("in", group="g") as records:
            for _ in range(INPUT_COUNT + 2):
                await ask(records)
                await asyncio.sleep(pause_s)
            for call in (transact(client, records), transact(client, records), ask(records)):
                with pytest.raises(InvalidRequest, match="auto_commit=False"):
                    await call
            await records.commit()
        assert await offsets_left(client) == sorted(2 * list(range(INPUT_COUNT)))


@one_node
async def test_refusal_keeps_the_programs_own_commit(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        with suppress(InvalidRequest):
            async with client.consume("in", group="g") as records:
                async for batch in records.batches(1):
                    await asyncio.sleep(2)
                    if batch.wanted.start == 1:
                        await records.commit()
                    if batch.wanted.start == 4:
                        await transact(client, records)
        assert await offsets_left(client) == [2, 3, 4, 5]


@one_node
async def test_later_inputs_wait_for_their_transaction(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        await client.trim_topic("in", start_offset=1)
        async with client.consume("in", group="g", end="latest") as records:
            async for record in records:
                await asyncio.sleep(2)
                if record.offset in (1, 3):
                    await transact(client, records)
        assert await offsets_left(client) == [4, 5]


@pytest.mark.parametrize("pause_s", [0, 2])
@pytest.mark.parametrize(
    ("auto_commit", "transaction_count", "warning_count"),
    [(True, 1, 1), (True, INPUT_COUNT, 0), (False, 1, 0)],
)
@one_node
async def test_inputs_outside_transactions_are_logged(
    cluster, *, auto_commit, transaction_count, warning_count, pause_s, caplog
):
    async with client_of(cluster) as client:
        await fill(client)
        await client.add_partitions("in", partition_count=2)
        async with client.consume(
            "in", group="g", end="latest", auto_commit=auto_commit
        ) as records:
            async for record in records:
                await asyncio.sleep(pause_s)
                if record.offset < transaction_count:
                    await transact(client, records)
            if pause_s:
                assert caplog.text.count("ended automatic commits") == warning_count
    assert caplog.text.count("ended automatic commits") == warning_count


@one_node
async def test_inputs_of_a_moved_partition_still_get_their_transaction(cluster, *, caplog):
    async with client_of(cluster) as client, client_of(cluster) as other:
        await fill(client, 2)
        async with client.consume("in", group="g") as records:
            await records.take(2 * INPUT_COUNT)
            await records.take(1, timeout_s=1)
            async with other.consume("in", group="g"):
                await asyncio.sleep(5)
                await transact(client, records)
    assert "auto_commit=False" in caplog.text


@one_node
async def test_transaction_overtakes_no_result(cluster):
    async with client_of(cluster) as client:
        await fill(client)
        producer = await doomed_producer(client, linger_s=600)
        async with client.consume("in", group="g", auto_commit=False) as records:
            await producer.produce((await anext(records)).value)
            with pytest.raises(TopicNotFound):
                await transact(client, records)
            assert (await anext(records)).offset == 0
            await transact(client, records)
        assert await offsets_left(client) == list(range(1, INPUT_COUNT))
