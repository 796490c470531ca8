"""Libraries that wrap the calls of threads, or that bring their own timeouts."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from distlog import Client
from distlog.client.queues.job_threads import CURRENT_JOB, calls_of
from tests.support.running import TEST_TIMEOUT_S


class Lazy:
    @property
    def __class__(self):
        raise AssertionError("the search has loaded a lazy object")


def wrapping(submit):
    """Patch `submit` as Sentry and OpenTelemetry do."""
    a_scope = Lazy()
    return lambda pool, function: submit(pool, lambda: a_scope and function())


@pytest.mark.parametrize("wrapper_count", [0, 1, 2])
async def test_wrapped_call_belongs_to_its_job(monkeypatch, wrapper_count):
    def block():
        loop.call_soon_threadsafe(began.set)
        ended.wait(TEST_TIMEOUT_S)

    for _ in range(wrapper_count):
        monkeypatch.setattr(ThreadPoolExecutor, "submit", wrapping(ThreadPoolExecutor.submit))
    loop = asyncio.get_running_loop()
    began = asyncio.Event()
    ended = threading.Event()
    job = object()
    CURRENT_JOB.set(job)
    call = asyncio.create_task(asyncio.to_thread(block))
    await began.wait()
    try:
        assert len(calls_of(job)) == 1
        assert not calls_of(object())
    finally:
        ended.set()
        await call


async def transact(log, topic):
    async with log.transaction() as transaction:
        transaction.produce(topic, b"tea")


CALLS = {
    "produce": lambda log, topic: log.produce(topic, b"tea"),
    "conditional produce": lambda log, topic: log.produce(topic, b"tea", expected_offset=1),
    "large produce": lambda log, topic: log.produce(topic, bytes(500_000)),
    "read": lambda log, topic: log.read(topic, 0),
    "describe": lambda log, topic: log.describe_topic(topic),
    "servers": lambda log, _: log.servers(),
    "transaction": transact,
    "producer": lambda log, topic: log.producer(topic),
    "consume": lambda log, topic: anext(log.consume(topic)),
    "table": lambda log, topic: log.table(topic).__aenter__(),
    "group": lambda log, topic: anext(log.consume(topic, group="g")),
    "queue": lambda log, topic: anext(log.queue(topic, group="q")),
}


@pytest.mark.slow
@pytest.mark.usefixtures("each_channel")
@pytest.mark.parametrize("is_connected", [True, False])
async def test_timeout_of_anyio_ends_only_the_call(distlog, is_connected):
    async def limited(call):
        with pytest.raises(TimeoutError), anyio.fail_after(0.05):
            await call(log, topic)

    topic = distlog.topic
    async with Client(distlog.address) as log:
        if is_connected:
            await log.produce(topic, b"first")
        distlog.pause(*distlog.names)
        try:
            for name, call in CALLS.items():
                task = asyncio.create_task(limited(call))
                await asyncio.wait([task])
                assert not task.cancelled(), name
                task.result()
        finally:
            distlog.resume(*distlog.names)
