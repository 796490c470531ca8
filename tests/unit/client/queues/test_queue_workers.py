"""Workers of queues at a real node: outcomes, concurrency, locks, time limits and errors."""

import asyncio
import threading
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from distlog import NULL, Client, Job, SyncClient
from distlog.client.queues.calls import WorkMessages
from distlog.errors import (
    GroupProtocolMismatch,
    InvalidRequest,
    JobLockLost,
    TopicNotFound,
    Unreachable,
)
from distlog.testing import Cluster
from tests.support.hidden_nodes import also_relayed
from tests.support.running import TEST_TIMEOUT_S, run

pytestmark = pytest.mark.slow


@pytest.fixture
def log(distlog: Cluster) -> Iterator[SyncClient]:
    with SyncClient(distlog.address) as client:
        yield client


@pytest.fixture
def topic(distlog: Cluster, log: SyncClient) -> str:
    """A topic with one job."""
    log.produce(distlog.topic, b"job", key=b"key", headers=[("own", b"1"), ("null", None)])
    return distlog.topic


def dead_letters(log: SyncClient, topic: str) -> list[Any]:
    return list(log.consume(f"{topic}.dead", end="latest"))


@also_relayed
def test_failing_job_waits_longer_and_dies(log: SyncClient, topic: str, caplog) -> None:
    # pytest's workers cannot report a captured line with a lone surrogate.
    caplog.set_level("ERROR", "distlog.client")
    times = []

    def fail(job: Job) -> None:
        times.append(time.time())
        assert (job.topic, job.offset, job.headers[1][1]) == (topic, 0, NULL)
        raise ValueError(f"attempt {job.attempt} \udc80" + "x" * 9000)

    log.queue(topic, group=topic, attempts=3, retry_delay_s=0.05, until_empty=True).run(fail)
    first, second = (after - before for before, after in pairwise(times))
    assert (first > 0.049, second > 0.099) == (True, True)
    (letter,) = dead_letters(log, topic)
    headers = dict(letter.headers)
    assert (letter.key, letter.value, headers["own"]) == (b"key", b"job", b"1")
    assert headers["__dlq.errors.message"].startswith(b"ValueError: attempt 3 \\udc80")
    assert b"in fail" in headers["__dlq.errors.message"]


@also_relayed
async def test_async_handler_is_retried(topic: str, distlog: Cluster) -> None:
    errors = [ValueError(), asyncio.CancelledError()]

    async def handle(job: Job) -> None:
        if errors:
            raise errors.pop()

    async with Client(distlog.address) as client:
        jobs = client.queue(topic, group=topic, retry_delay_s=0, until_empty=True)
        await jobs.run(handle)
    assert jobs.confirmed_count == 3


@pytest.mark.parametrize("ordered", [False, True])
def test_lost_confirmation_spends_no_attempt(
    log: SyncClient, topic: str, monkeypatch, ordered: bool
) -> None:
    confirmed = WorkMessages.confirm
    attempts = []

    def break_once(messages, stream, message) -> None:
        if stream.sent[0].outcomes:
            monkeypatch.setattr(WorkMessages, "confirm", confirmed)
            raise Unreachable("the leader", "the stream broke")
        confirmed(messages, stream, message)

    def fail(job: Job) -> None:
        attempts.append(job.attempt)
        job.retry(0.001)

    monkeypatch.setattr(WorkMessages, "confirm", break_once)
    log.queue(topic, group=topic, attempts=3, ordered=ordered, until_empty=True).run(fail)
    assert attempts == [1, 2, 3]


@also_relayed
def test_loop_settles_and_waits(log: SyncClient, topic: str) -> None:
    with log.queue(topic, group=topic) as jobs:
        first = next(jobs)
        first.retry(0).wait()
        with pytest.raises(InvalidRequest, match="has an outcome already"):
            first.accept()
        next(jobs).reject("no good")
        jobs.flush()
        assert jobs.confirmed_count == 2
        assert dict(dead_letters(log, topic)[0].headers)["__dlq.errors.message"] == b"no good"


def test_dead_letters_can_be_declined(log: SyncClient, topic: str) -> None:
    log.queue(topic, group=topic, dead_letters=None, until_empty=True).run(Job.reject)
    with pytest.raises(TopicNotFound):
        dead_letters(log, topic)


@also_relayed
def test_handlers_run_concurrently(log: SyncClient, topic: str, distlog: Cluster) -> None:
    with log.producer(topic) as producer:
        producer.produce_batch([b""] * 7)
    threads = threading.Barrier(4, timeout=TEST_TIMEOUT_S)
    with log.queue(topic, group=topic, until_empty=True) as jobs:
        jobs.run(lambda _: threads.wait(), concurrency=4)
    assert jobs.confirmed_count == 8

    async def scenario() -> None:
        tasks = asyncio.Barrier(4)
        async with Client(distlog.address) as client:
            jobs = client.queue(topic, group=f"{topic}-2", until_empty=True)
            await jobs.run(lambda _: tasks.wait(), concurrency=4)
        assert jobs.confirmed_count == 8

    run(scenario())


async def test_blocked_loop_keeps_its_job_and_frees_the_next(
    log: SyncClient, topic: str, distlog: Cluster
) -> None:
    log.produce(topic, b"fetched ahead")
    log.produce(topic, b"after the lock", delay_s=1.8)
    async with (
        Client(distlog.address) as client,
        client.queue(topic, group=topic, lock_s=1, prefetch=1) as jobs,
    ):
        job = await anext(jobs)
        with log.queue(topic, group=topic, lock_s=1, prefetch=0) as other:
            taken = {(each.value, each.attempt) for each in (next(other), next(other))}
        assert taken == {(b"fetched ahead", 1), (b"after the lock", 1)}
        await job.reject()


def test_time_limit_cancels_the_handler(log: SyncClient, topic: str, distlog: Cluster) -> None:
    options: dict[str, Any] = {"time_limit_s": 0.05, "attempts": 2, "retry_delay_s": 0}

    async def scenario() -> None:
        async with Client(distlog.address) as client:
            jobs = client.queue(topic, group=topic, until_empty=True, **options)
            await jobs.run(lambda _: asyncio.Event().wait())

    run(scenario())
    assert b"time limit" in dict(dead_letters(log, topic)[0].headers)["__dlq.errors.message"]


def test_late_outcome_is_refused(log: SyncClient, topic: str) -> None:
    with log.queue(topic, group=topic, time_limit_s=0.3, retry_delay_s=0) as jobs:
        late = next(jobs)
        again = next(jobs)
        with pytest.raises(JobLockLost, match="raise time_limit_s"):
            late.reject().wait()
        again.accept().wait()
    assert dead_letters(log, topic) == []


def test_handler_that_does_nothing_accepts_nothing(log: SyncClient, topic: str) -> None:
    async def coroutine(job: Job) -> None: ...

    for handler in (coroutine, lambda job: (yield job)):
        with pytest.raises(TypeError, match="the handler"):
            log.queue(topic, group=topic).run(handler)
    with log.queue(topic, group=topic) as jobs:
        assert next(jobs).attempt == 1


def test_default_workers_of_two_topics_share_a_queue(log: SyncClient, topic: str, caplog) -> None:
    other = f"{topic}-other"
    log.create_topic(other)
    log.produce(other, b"other job")
    log.queue(topic, group=topic, until_empty=True).run(Job.reject)
    with pytest.raises(InvalidRequest, match=r"count\.limit=10"):
        log.queue(other, group=topic, attempts=1, until_empty=True).run(Job.reject)
    log.queue(other, group=topic, until_empty=True).run(Job.reject)
    assert [each.value for each in dead_letters(log, topic)] == [b"job"]
    assert [each.value for each in dead_letters(log, other)] == [b"other job"]
    assert "do not apply" not in caplog.text


def test_wrong_kind_of_group_says_what_to_do(log: SyncClient, topic: str) -> None:
    log.reset_group(topic, "earliest", topic=topic)
    with pytest.raises(GroupProtocolMismatch, match=r"is a consumer group.*consume\(\)"):
        next(log.queue(topic, group=topic))
    log.queue(topic, group=f"{topic}-2", until_empty=True).run(Job.accept)
    with pytest.raises(GroupProtocolMismatch, match=r"is a queue.*queue\(\)"):
        next(log.consume(topic, group=f"{topic}-2"))


@pytest.mark.parametrize(
    ("options", "error", "words"),
    [
        ({"topic": "missing"}, TopicNotFound, "'missing'"),
        ({"dead_letters": "default"}, InvalidRequest, "group.enable=true"),
        ({"topic": "default", "dead_letters": "default"}, InvalidRequest, "topic of the jobs"),
        ({"attempts": 0}, InvalidRequest, "from 1 to 1000"),
        ({"retries": 3}, TypeError, "it has .*attempts"),
        ({"configs": {"lock": "1"}}, InvalidRequest, "no setting of a queue"),
        ({"group": ""}, InvalidRequest, "group"),
    ],
)
def test_refused_worker(
    log: SyncClient, topic: str, options: dict[str, Any], error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=words):
        next(log.queue(**{"topic": topic, "group": topic} | options))
