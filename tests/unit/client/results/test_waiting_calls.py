"""A record is a result of the input during which its call began, however long that call waits."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from distlog import Client
from distlog.client.producing.admission import Admission
from distlog.errors import ProducerStopped
from tests.support.doomed_producers import doomed_producer

WRITES = {
    "produce": lambda producer: producer.produce(b"result"),
    "batch": lambda producer: producer.produce_batch([b"result"]),
    "list": lambda producer: producer.produce_many([b"result"] * 3),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
# A consumer that did not wait for a call would end within this time.
END_S = 0.1


@pytest.fixture
def turn(monkeypatch):
    """Make each call of a producer yield, as in a busy event loop, until the event is set."""
    event = asyncio.Event()
    monkeypatch.setattr("distlog.client.producing.admission.YIELD_INTERVAL_S", 0)
    monkeypatch.setattr(Admission, "_yield", lambda _self: event.wait())
    return event


@asynccontextmanager
async def one_input(distlog):
    """Yield a client, and a topic for results."""
    client = Client(distlog.address)
    try:
        await client.produce(distlog.topic, b"input")
        yield client, f"{distlog.topic}.out"
    finally:
        await client._abort()


def group_of(client, distlog):
    return client.consume(distlog.topic, group=distlog.topic, end="latest")


async def begun(call):
    task = asyncio.create_task(call)
    await asyncio.sleep(0)
    assert not task.done()
    return task


async def pass_input(inputs, call):
    """Begin a call during the only input, and ask for the next input.  Return the call's task."""
    await inputs.take(1)
    task = await begun(call)
    assert await inputs.take(1, timeout_s=END_S) == []
    assert not inputs.has_ended
    return task


@each_write
async def test_group_ends_after_a_waiting_call(distlog, turn, write):
    async with one_input(distlog) as (client, target), group_of(client, distlog) as inputs:
        await client.create_topic(target)
        producer = await client.producer(target, linger_s=600, delivery_timeout_s=900)
        task = await pass_input(inputs, write(producer))
        turn.set()
        assert await inputs.take(1) == []
        assert (await client.describe_topic(target)).record_count > 0
        await task


@each_write
async def test_failure_after_a_wait_redelivers_the_input(distlog, turn, write):
    async with one_input(distlog) as (client, target), group_of(client, distlog) as inputs:
        producer = await doomed_producer(client, target, stop_on_failure=False)
        task = await pass_input(inputs, write(producer))
        turn.set()
        await task
        assert [each.value for each in await inputs.take(1)] == [b"input"]


@each_write
async def test_close_during_a_wait_retries_the_job(distlog, turn, write):
    async with one_input(distlog) as (client, target):
        await client.create_topic(target)
        producer = await client.producer(target)
        async with client.queue(distlog.topic, group=distlog.topic, retry_delay_s=0) as jobs:
            (job,) = await jobs.take(1)
            task = await begun(write(producer))
            job.accept()
            await producer.close()
            (retried,) = await jobs.take(1)
            assert retried.attempt == 2
        turn.set()
        with pytest.raises(ProducerStopped):
            await task


async def test_cancelled_call_holds_no_input_back(distlog, turn):
    async with one_input(distlog) as (client, _), group_of(client, distlog) as inputs:
        producer = await client.producer(distlog.topic)
        task = await pass_input(inputs, producer.produce(b"result"))
        committing = await begun(inputs.commit())
        task.cancel()
        await committing


async def test_generator_holds_no_input_back(distlog, turn):
    # A generator may never end, and it has not computed its values yet.
    async with one_input(distlog) as (client, _), group_of(client, distlog) as inputs:
        producer = await client.producer(distlog.topic)
        await inputs.take(1)
        task = await begun(producer.produce_many(iter([b"unrelated"])))
        assert await inputs.take(1) == []
        turn.set()
        await task
