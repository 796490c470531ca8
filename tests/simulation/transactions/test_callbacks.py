"""A transaction in `on_revoked` runs beside the program's own work."""

import asyncio

from distlog.client.producing import atomic_writes
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated


@run_by(simulated, ("a",))
async def test_record_that_arrives_during_the_commit_joins_the_next_one(cluster, *, monkeypatch):
    transact = atomic_writes._transact
    collected = []
    has_read = asyncio.Event()
    has_saved = asyncio.Event()

    async def transact_slowly(*arguments):
        if not has_read.is_set():
            await other.produce("t", b"stays", partition=0)
            await has_read.wait()
        return await transact(*arguments)

    async def save(*_):
        try:
            async with client.transaction(records) as transaction:
                for record in collected:
                    transaction.produce("out", record.value)
                collected.clear()
        finally:
            has_saved.set()

    async def join():
        async with other.consume("t", group="g", auto_commit=False):
            await has_saved.wait()

    monkeypatch.setattr(atomic_writes, "_transact", transact_slowly)
    async with client_of(cluster) as client, client_of(cluster) as other:
        await other.create_topic("t", partition_count=2)
        await other.create_topic("out")
        await other.produce("t", b"moves", partition=1)
        records = client.consume("t", group="g", auto_commit=False, on_revoked=save)
        async with records, asyncio.TaskGroup() as tasks:
            collected.append(await anext(records))
            tasks.create_task(join())
            collected.append(await anext(records))
            has_read.set()
            await has_saved.wait()
            await save()
        results = [record.value async for record in other.consume("out", end="latest")]
        assert results == [b"moves", b"stays"]
        group = await other.describe_group("g")
        assert [each.offset for each in group.partitions] == [1, 1]
