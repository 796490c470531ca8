"""A group makes progress however its members spend their time."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import distlog as package
from distlog import Client, SyncClient
from distlog.testing import Cluster
from tests.support.running import run

SESSION_S = 2.0


@pytest.fixture
def log(distlog: Cluster) -> Iterator[SyncClient]:
    with SyncClient(distlog.address) as client:
        yield client


def fill(log: SyncClient, topic: str, count: int, partition: int = 0) -> None:
    with log.producer(topic, partition=partition) as producer:
        producer.produce_batch([b"job"] * count)


def block(seconds: float) -> None:
    """Block this thread, as a handler does that calls a database."""
    threading.Event().wait(seconds)


def committed_count(log: SyncClient, group: str) -> int:
    return sum(each.offset or 0 for each in log.describe_group(group).partitions)


@pytest.mark.slow
async def test_blocked_loop_keeps_session_and_commits(log: SyncClient, distlog: Cluster) -> None:
    topic = distlog.topic
    fill(log, topic, 3)
    async with Client(distlog.address) as client:
        records = client.consume(topic, group=topic, end="latest", session_timeout_s=SESSION_S)
        assert [(await anext(records)).offset for _ in range(2)] == [0, 1]
        before = log.describe_group(topic)
        block(1.5 * SESSION_S)
        assert log.describe_group(topic).generation == before.generation
        assert committed_count(log, topic) == 1
        assert [record.offset async for record in records] == [2]


async def test_embedded_handler_without_await_commits(tmp_path: Path) -> None:
    async with package.open(tmp_path, durability="os") as client:
        async with client.producer() as producer:
            await producer.produce_batch([b"job"] * 5)
        options = {"session_timeout_s": 1, "commit_interval_s": 0.01}
        async with client.consume(group="g", end="latest", **options) as records:
            offsets = []
            async for record in records:
                offsets.append(record.offset)
                block(1.2 if record.offset == 1 else 0.06)
                if record.offset == 4:
                    assert records._session.progress.held["default", 0].committed
        assert offsets == [0, 1, 2, 3, 4]


def test_handler_without_await_can_be_cancelled(log: SyncClient, distlog: Cluster) -> None:
    topic = distlog.topic
    fill(log, topic, 1000)
    handled = []

    async def scenario() -> None:
        async with Client(distlog.address) as client, client.consume(topic, group=topic) as records:
            async with asyncio.timeout(None) as scope:
                async for record in records:
                    scope.reschedule(0)
                    block(0.01)
                    handled.append(record)

    with pytest.raises(TimeoutError):
        run(scenario())
    assert committed_count(log, topic) == len(handled) < 1000


def test_callback_runs_between_two_records(log: SyncClient, distlog: Cluster) -> None:
    topic = distlog.topic
    log.add_partitions(topic, partition_count=3)
    fill(log, topic, 1000)
    revoked: list[object] = []
    options = {"group": topic, "commit_interval_s": 0.01}
    with log.consume(topic, **options, on_revoked=revoked.append) as first:
        next(first)
        next(first)
        with log.consume(topic, **options) as second:
            # The callback is due, and cannot run yet.
            while len(first.assignment) == 3 or not committed_count(log, topic):
                log.describe_group(topic)
            assert not revoked
            while not second.assignment:
                assert next(first).offset < 999
                log.describe_group(topic)
            assert revoked == [second.assignment]


def test_hanging_handler_loses_partitions(
    log: SyncClient, distlog: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    topic = distlog.topic
    fill(log, topic, 3)
    with log.consume(topic, group=topic, handler_timeout_s=0.5) as hanging:
        assert [next(hanging).offset for _ in range(2)] == [0, 1]
        with log.consume(topic, group=topic) as other:
            assert [next(other).offset for _ in range(2)] == [1, 2]
            other.commit()
        fill(log, topic, 1)
        assert next(hanging).offset == 3
    assert "processing timed out" in caplog.text


@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("batch_count", [1, 3])
def test_lost_partition_resumes_only_in_same_log(
    log: SyncClient, distlog: Cluster, is_recreated: bool, batch_count: int
) -> None:
    topic = distlog.topic
    for _ in range(batch_count):
        fill(log, topic, 2)
    with log.consume(topic, group=topic, handler_timeout_s=0.1) as records:
        assert next(records).offset == 0
        while log.describe_group(topic).members:
            pass
        if is_recreated:
            log.delete_topic(topic)
            log.create_topic(topic)
            for _ in range(batch_count):
                fill(log, topic, 2)
            log.reset_group(topic, "earliest", topic=topic)
        # The last batch that the member has read now begins another run.
        fill(log, topic, 1)
        assert next(records).offset == (0 if is_recreated else 1)


def test_spare_worker_ends_beside_living_one(log: SyncClient, distlog: Cluster) -> None:
    topic = distlog.topic
    fill(log, topic, 2)
    # The test would time out if the spare one waited for a heartbeat of this session.
    with log.consume(topic, group=topic, session_timeout_s=1800) as living:
        next(living)
        assert list(log.consume(topic, group=topic, end="latest")) == []
        assert next(living).offset == 1
