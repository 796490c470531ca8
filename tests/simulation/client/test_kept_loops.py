"""What the program keeps goes on working after its loop, and what only an error keeps does not."""

import asyncio
import sys
from contextlib import suppress

import pytest

from distlog.errors import TopicNotFound
from tests.support.doomed_producers import doomed_producer
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated

one_node = run_by(simulated, ("a",))


@one_node
async def test_kept_consumer_continues_after_timeout(cluster):
    async with client_of(cluster) as client:
        records = client.consume()
        for offset in range(2):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(records), 5)
            await client.produce(b"value")
            assert (await anext(records)).offset == offset


@one_node
async def test_close_ends_wait_of_other_task(cluster):
    async with client_of(cluster) as client:
        records = client.consume()
        waiting = asyncio.ensure_future(anext(records, None))
        await asyncio.sleep(1)
        records.close()
        assert await asyncio.wait_for(waiting, 1) is None


@one_node
async def test_failed_result_keeps_no_dropped_member(cluster):
    async with client_of(cluster) as client:
        await client.produce(b"value")
        producer = await doomed_producer(client)
        with suppress(TopicNotFound):
            async for record in client.consume(group="g"):
                await producer.produce(record.value)
        async with asyncio.timeout(5):
            assert (await anext(client.consume(group="g"))).offset == 0


@pytest.mark.parametrize("state", ["dropped", "in block", "passed on", "other task", "in flight"])
@one_node
async def test_ctrl_c_gives_back_only_the_job_in_work(cluster, *, state, monkeypatch):
    async with client_of(cluster) as client:
        await client.produce(b"job")
        jobs = client.queue(group="g")
        if state == "in block":
            await jobs.__aenter__()
        await (jobs.take(1) if state == "other task" else asyncio.create_task(jobs.take(1)))
        if state == "passed on":
            await asyncio.create_task(jobs.take(1, timeout_s=0.1))
        if state == "dropped":
            del jobs
        else:
            monkeypatch.setattr(sys, "last_value", KeyboardInterrupt(), raising=False)
        await asyncio.sleep(1)
        async with client.queue(group="g") as other:
            attempts = [job.attempt for job in await other.take(1, timeout_s=2)]
        assert attempts == ([1] if state == "in flight" else [])
