"""A transaction in `on_revoked` runs beside the program's own work."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from distlog.client.groups.results import GroupResults
from distlog.client.producing import atomic_writes
from distlog.errors import InvalidRequest
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated


@run_by(simulated, ("a",))
async def test_record_that_arrives_during_the_commit_joins_the_next_one(cluster, *, monkeypatch):
    transact = atomic_writes.attempt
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

    monkeypatch.setattr(atomic_writes, "attempt", transact_slowly)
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


@asynccontextmanager
async def sharing_member(client, other, on_revoked):
    """Yield a member with one collected input, whose partition 1 is about to move."""
    await other.create_topic("t", partition_count=2)
    await other.create_topic("out")
    await other.produce("t", b"collected", partition=0)
    async with client.consume("t", group="g", auto_commit=False, on_revoked=on_revoked) as records:
        assert (await anext(records)).value == b"collected"
        joining = other.consume("t", group="g", auto_commit=False)
        task = asyncio.create_task(anext(joining, None))
        try:
            yield records
        finally:
            await joining.close()
            await task


@run_by(simulated, ("a",))
async def test_commit_omits_inputs_that_the_loop_passes_after_the_block(cluster, *, monkeypatch):
    require_written = GroupResults.require_written
    has_passed = asyncio.Event()
    has_saved = asyncio.Event()

    async def require_written_slowly(results):
        await other.produce("t", b"passed", partition=0)
        await other.produce("t", b"in flight", partition=0)
        await has_passed.wait()
        return await require_written(results)

    async def save(_):
        if not has_saved.is_set():
            async with client.transaction(records) as transaction:
                transaction.produce("out", b"collected")
            has_saved.set()

    monkeypatch.setattr(GroupResults, "require_written", require_written_slowly)
    async with (
        client_of(cluster) as client,
        client_of(cluster) as other,
        sharing_member(client, other, save) as records,
    ):
        while (await anext(records)).value != b"in flight":
            pass
        has_passed.set()
        await has_saved.wait()
        assert (await other.describe_group("g")).partitions[0].offset == 1


@pytest.mark.parametrize("loop_has", ["an input in flight", "a passed input", "nothing"])
@run_by(simulated, ("a",))
async def test_failure_ends_a_consumer_whose_loop_has_other_inputs(cluster, *, loop_has):
    has_begun = asyncio.Event()
    may_fail = asyncio.Event()
    has_failed = asyncio.Event()

    async def save(_):
        if not has_failed.is_set():
            with suppress(LookupError):
                async with client.transaction(records):
                    has_begun.set()
                    await may_fail.wait()
                    raise LookupError
            has_failed.set()

    async with (
        client_of(cluster) as client,
        client_of(cluster) as other,
        sharing_member(client, other, save) as records,
    ):
        request = asyncio.create_task(anext(records))
        await has_begun.wait()
        if loop_has != "nothing":
            await other.produce("t", b"later", partition=0)
            assert (await request).value == b"later"
        if loop_has == "a passed input":
            request = asyncio.create_task(anext(records))
            await asyncio.sleep(1)
        may_fail.set()
        await has_failed.wait()
        if loop_has == "nothing":
            assert (await request).value == b"collected"
            return
        with pytest.raises(InvalidRequest, match="two outputs"):
            async with client.transaction(records) as transaction:
                transaction.produce("out", b"later")
        with pytest.raises(InvalidRequest, match="two outputs"):
            await (request if loop_has == "a passed input" else anext(records))


@run_by(simulated, ("a",))
async def test_input_that_the_loop_passes_during_the_block_is_not_committed(cluster):
    has_begun = asyncio.Event()
    may_end = asyncio.Event()

    async def save(_):
        if not has_begun.is_set():
            async with client.transaction(records) as transaction:
                transaction.produce("out", b"collected")
                has_begun.set()
                await may_end.wait()

    async with (
        client_of(cluster) as client,
        client_of(cluster) as other,
        sharing_member(client, other, save) as records,
    ):
        request = asyncio.create_task(anext(records))
        await has_begun.wait()
        await other.produce("t", b"passed", partition=0)
        await request
        request = asyncio.create_task(anext(records))
        await asyncio.sleep(1)
        may_end.set()
        with pytest.raises(InvalidRequest, match="two outputs"):
            await request
        assert not (await other.describe_group("g")).partitions[0].offset
        assert [record async for record in other.consume("out", end="latest")] == []


@pytest.mark.parametrize("loop_is", ["pausing after its commit", "collecting"])
@run_by(simulated, ("a",))
async def test_failure_spares_a_loop_without_inputs(cluster, *, loop_is):
    is_ready = asyncio.Event()
    has_failed = asyncio.Event()

    async def fail(_):
        if not has_failed.is_set():
            await is_ready.wait()
            with suppress(LookupError):
                async with client.transaction(records):
                    await other.produce("t", b"1", partition=0)
                    await asyncio.sleep(1)
                    raise LookupError
            has_failed.set()

    async with (
        client_of(cluster) as client,
        client_of(cluster) as other,
        sharing_member(client, other, fail) as records,
    ):
        await records.commit()
        if loop_is != "collecting":
            is_ready.set()
            await has_failed.wait()
        taking = asyncio.create_task(records.take(2))
        is_ready.set()
        await has_failed.wait()
        await other.produce("t", b"2", partition=0)
        assert [record.value for record in await taking] == [b"1", b"2"]


@run_by(simulated, ("a",))
async def test_loop_that_another_consumers_callback_starts_is_no_callback(cluster):
    offsets = []

    async def work():
        async with client.consume("t", group="g", auto_commit=False, end="latest") as records:
            async for record in records:
                async with client.transaction(records) as transaction:
                    transaction.produce("out", record.value)
                offsets.append((await client.describe_group("g")).partitions[0].offset)

    def start_work(_):
        tasks.create_task(work())

    async with client_of(cluster) as client:
        for topic in ("t", "out", "lead"):
            await client.create_topic(topic)
        await client.produce("t", b"1")
        await client.produce("t", b"2")
        lead = client.consume("lead", group="lead", on_assigned=start_work)
        async with asyncio.TaskGroup() as tasks, lead:
            pass
    assert offsets == [1, 2]
