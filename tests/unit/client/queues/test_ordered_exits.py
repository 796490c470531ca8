"""A worker of an ordered queue that ends while a handler runs keeps the key of that job."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from distlog import Client, SyncClient
from tests.support.running import TEST_TIMEOUT_S

pytestmark = pytest.mark.slow


class Handler:
    """Blocks until `may_end` is set."""

    def __init__(self):
        self.has_begun = threading.Event()
        self.may_end = threading.Event()

    def __call__(self, _job):
        self.has_begun.set()
        self.may_end.wait(TEST_TIMEOUT_S)


@pytest.fixture
def handler():
    blocking = Handler()
    yield blocking
    blocking.may_end.set()


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        client.produce(distlog.topic, b"first", key=b"key")
        client.produce(distlog.topic, b"second", key=b"key")
        yield client


def worker(client, topic, **options):
    return client.queue(topic, group=topic, ordered=True, **options)


def check_key_is_held(log, topic, handler):
    with worker(log, topic) as other:
        try:
            assert other.take(1, timeout_s=0.5) == []
        finally:
            handler.may_end.set()
        job = next(other)
        assert (job.value, job.attempt) == (b"first", 1)


@pytest.mark.parametrize("closed", ["worker", "client"])
def test_close_waits_for_handler(distlog, log, handler, closed):
    with SyncClient(distlog.address) as client, ThreadPoolExecutor() as pool:
        jobs = worker(client, distlog.topic)
        pool.submit(jobs.run, handler)
        assert handler.has_begun.wait(TEST_TIMEOUT_S)
        closing = pool.submit(jobs.close if closed == "worker" else client.close)
        check_key_is_held(log, distlog.topic, handler)
        closing.result()


async def test_cancelled_run_waits_for_thread(distlog, log, handler):
    async with Client(distlog.address) as client:
        jobs = worker(client, distlog.topic)
        running = asyncio.create_task(jobs.run(lambda job: asyncio.to_thread(handler, job)))
        assert await asyncio.to_thread(handler.has_begun.wait, TEST_TIMEOUT_S)
        running.cancel()
        await asyncio.to_thread(check_key_is_held, log, distlog.topic, handler)
        await asyncio.wait([running])


def test_close_waits_only_for_a_lock(distlog, log, handler):
    jobs = worker(log, distlog.topic, lock_s=1)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(jobs.run, handler)
        assert handler.has_begun.wait(TEST_TIMEOUT_S)
        jobs.close()
        assert not running.done()
        handler.may_end.set()


def test_closing_handler_does_not_wait_for_itself(distlog, log):
    jobs = worker(log, distlog.topic, lock_s=3600)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(jobs.run, lambda _job: jobs.close())
        try:
            running.result(TEST_TIMEOUT_S / 2)
        finally:
            jobs.abort()
    assert log.describe_queue(distlog.topic).waiting_count == 2
