"""In an ordered queue, a handler or its thread runs beyond a time limit."""

import asyncio
import contextlib
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from distlog import Client, SyncClient
from distlog.client.queues import session as queue_session
from distlog.client.queues import slots
from distlog.errors import JobLockLost, WorkerStuck
from tests.support.process_cluster import until
from tests.support.running import TEST_TIMEOUT_S

pytestmark = pytest.mark.slow

# Long enough for a time limit, a hang and a retry of these tests.
QUIET_S = 0.8


class SlowCall:
    """Blocks until `may_end` is set, and then raises `error` if there is one."""

    def __init__(self):
        self.has_begun = threading.Event()
        self.may_end = threading.Event()
        self.error = None
        self.job = None

    def __call__(self, job):
        self.job = job
        self.has_begun.set()
        self.may_end.wait(TEST_TIMEOUT_S)
        if self.error is not None:
            raise self.error


@pytest.fixture
def call():
    return SlowCall()


@pytest.fixture
def short_timeouts(monkeypatch):
    monkeypatch.setattr(slots, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(slots, "HANG_S", 0.3)


@pytest.fixture
def worker(distlog):
    """Return a function that makes a worker for two jobs of one key."""
    with SyncClient(distlog.address) as log:
        log.produce(distlog.topic, b"first", key=b"key")
        log.produce(distlog.topic, b"second", key=b"key")

        def make(client=log, **options):
            defaults = {"ordered": True, "retry_delay_s": 0, "prefetch": 0}
            return client.queue(distlog.topic, group=distlog.topic, **defaults | options)

        yield make


@contextlib.contextmanager
def running(jobs, call):
    """Run the first job in a thread, and take no further one.  Give the future of `run`."""
    with ThreadPoolExecutor() as pool:
        ended = pool.submit(jobs.run, call, concurrency=2)
        try:
            assert call.has_begun.wait(TEST_TIMEOUT_S)
            jobs.stop()
            yield ended
        finally:
            call.may_end.set()


def next_job(jobs):
    (job,) = jobs.take(1, timeout_s=10)
    return job.value, job.attempt


def job_after(call, other):
    """Check that the key is held while a call runs.  End the call, and return the next job."""
    with other:
        try:
            assert other.take(1, timeout_s=QUIET_S) == []
            assert pickle.loads(pickle.dumps(call.job)).value == b"first"
        finally:
            call.may_end.set()
        return next_job(other)


@pytest.mark.parametrize(("error", "expected"), [(None, (b"second", 1)), (OSError, (b"first", 2))])
def test_late_handler_keeps_its_key(worker, call, short_timeouts, error, expected):
    call.error = error
    with running(worker(time_limit_s=0.1), call):
        assert job_after(call, worker()) == expected


@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize(("timeout_s", "time_limit_s"), [(0.1, 60), (60, 0.1)])
async def test_thread_keeps_its_key_but_no_place(
    distlog, worker, call, timeout_s, time_limit_s, closes
):
    has_gone_on = asyncio.Event()

    async def handle(job):
        if job.key:
            await asyncio.wait_for(asyncio.to_thread(call, job), timeout_s)
        else:
            jobs.stop()
            has_gone_on.set()

    async with Client(distlog.address) as client, contextlib.AsyncExitStack() as block:
        await client.produce(distlog.topic, b"without a key")
        jobs = worker(client, time_limit_s=time_limit_s)
        if not closes:
            await block.enter_async_context(jobs)
        ended = asyncio.create_task(jobs.run(handle))
        await has_gone_on.wait()
        assert await asyncio.to_thread(job_after, call, worker()) == (b"first", 2)
        await ended


def test_success_beyond_the_lock_finishes_the_job(worker, call):
    with running(worker(time_limit_s=0.1, lock_s=1), call) as ended, worker(lock_s=1) as other:
        again = next(other)
        assert (again.value, again.attempt) == (b"first", 2)
        call.may_end.set()
        ended.result()
        assert other.take(1, timeout_s=0.2) == []
        again.retry().wait()
        assert next_job(other) == (b"second", 1)


def test_late_success_keeps_the_key_of_a_prefetched_attempt(distlog, worker, call, monkeypatch):
    monkeypatch.setattr(queue_session, "PREFETCH_AGE_MAX_S", TEST_TIMEOUT_S)
    again = SlowCall()
    again.error = OSError

    def handle(job):
        if not job.key:
            # With a free slot, the worker would park the second attempt.
            job.accept()
            again.may_end.wait(TEST_TIMEOUT_S)
        elif job.attempt == 1:
            call(job)
        else:
            jobs.stop()
            again(job)

    def is_redelivered():
        return any(job.attempt_count == 2 for job in log.list_jobs(distlog.topic).jobs)

    jobs = worker(time_limit_s=1, lock_s=3, prefetch=1)
    with SyncClient(distlog.address) as log, ThreadPoolExecutor() as pool:
        log.produce(distlog.topic, b"without a key")
        ended = pool.submit(jobs.run, handle, concurrency=2)
        try:
            assert call.has_begun.wait(TEST_TIMEOUT_S)
            asyncio.run(until(lambda: asyncio.to_thread(is_redelivered), "the second attempt"))
            call.may_end.set()
            assert again.has_begun.wait(TEST_TIMEOUT_S)
            assert job_after(again, worker(lock_s=3)) == (b"second", 1)
        finally:
            jobs.stop()
        ended.result()


def test_own_late_accept_has_no_effect(worker):
    with worker(time_limit_s=0.1) as late, worker() as other:
        job = next(late)
        again = next(other)
        with pytest.raises(JobLockLost):
            job.accept().wait()
        again.retry().wait()
        assert next_job(other) == (b"first", 3)


def test_handler_hangs_after_the_lock(worker, call, short_timeouts):
    with ThreadPoolExecutor() as pool:
        ended = pool.submit(worker(time_limit_s=0.1, lock_s=1, attempts=1).run, call)
        assert call.has_begun.wait(TEST_TIMEOUT_S)
        with worker(lock_s=1, attempts=1) as other:
            try:
                assert next_job(other) == (b"second", 1)
                assert other.take(1, timeout_s=QUIET_S) == []
            finally:
                call.may_end.set()
        assert isinstance(ended.exception(), WorkerStuck)


def test_signal_ends_a_hanging_handler_before_the_lock(worker, call, short_timeouts):
    with pytest.raises(WorkerStuck):
        worker(time_limit_s=0.1, lock_s=3600, attempts=1).run(call)
    with worker() as other:
        assert next_job(other) == (b"second", 1)


async def test_unordered_queue_holds_nothing(distlog, worker, call):
    async def handle(job):
        jobs.stop()
        await asyncio.to_thread(call, job)

    async with Client(distlog.address) as client:
        async with worker(client, ordered=False, time_limit_s=0.1) as jobs:
            await jobs.run(handle)
            await jobs.flush()
            with worker(ordered=False) as other:
                taken = next_job(other)
        call.may_end.set()
    assert taken == (b"first", 2)
