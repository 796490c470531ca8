"""The calls for frameworks that build on queues: take, give back and abort."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from distlog import Client, SyncClient
from distlog.errors import InvalidRequest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("each_channel")]


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        yield client


@pytest.fixture
def topic(distlog, log):
    """A topic with five jobs."""
    for _ in range(5):
        log.produce(distlog.topic, b"job")
    return distlog.topic


def test_take_locks_no_more_than_asked(log, topic):
    with log.queue(topic, group=topic) as jobs:
        assert len(jobs.take(3)) == 3
        assert log.describe_queue(topic).locked_count == 3
        assert len(jobs.take(3, timeout_s=20)) == 2
        assert jobs.take(3, timeout_s=0.05) == []
        assert not jobs.is_stopped


async def test_async_take(distlog, topic):
    async with Client(distlog.address) as client, client.queue(topic, group=topic) as jobs:
        taken = await jobs.take(9)
        assert len(taken) == 5
        assert await jobs.take(9, timeout_s=0.05) == []
        await taken[2].give_back()
        (again,) = await jobs.take(9, timeout_s=20)
        assert (again.offset, again.attempt) == (2, 1)
        waiting = asyncio.create_task(jobs.take(1))
        jobs.stop()
        assert await waiting == []
        assert jobs.is_stopped


def test_timeout_holds_beside_waiting_thread(distlog, log):
    with ThreadPoolExecutor() as pool, log.queue(distlog.topic, group=distlog.topic) as jobs:
        waiting = pool.submit(jobs.take, 2)
        for _ in range(3):
            assert jobs.take(1, timeout_s=0.02) == []
        log.produce(distlog.topic, b"job")
        assert len(waiting.result(20)) == 1


def test_take_checks_arguments(log):
    jobs = log.queue("none", group="none")
    for count_max, timeout_s in (0, 1), (2001, 1), (1, 0), (1, -1):
        with pytest.raises(InvalidRequest, match=r"count_max|more than 0"):
            jobs.take(count_max, timeout_s=timeout_s)


def test_abort_counts_as_crash(log, topic):
    with log.queue(topic, group=topic, lock_s=1) as jobs:
        for job in jobs.take(5)[1:]:
            job.accept()
        jobs.abort()
    with log.queue(topic, group=topic) as jobs:
        (job,) = jobs.take(5, timeout_s=20)
        assert (job.offset, job.attempt, job.was_lost) == (0, 2, True)


def test_outcomes_linger_while_jobs_wait(log, topic):
    with log.queue(topic, group=topic, prefetch=5, linger_s=0.1) as jobs:
        began_s = time.monotonic()
        for _ in range(3):
            next(jobs).accept().wait()
        assert time.monotonic() - began_s > 0.19
        next(jobs).accept()
    assert log.describe_queue(topic).waiting_count == 1
