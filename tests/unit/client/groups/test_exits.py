"""The table of exits in docs/reference/groups.md: every row and note, for each kind of client."""

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from distlog import Client, SyncClient
from distlog.errors import InvalidRequest
from distlog.testing import Cluster
from tests.support.interruptions import handling
from tests.support.running import TEST_TIMEOUT_S, run
from tests.unit.client.groups import exits

RAISED = {
    "an exception": LookupError,
    "`sys.exit`, with any code": SystemExit,
    exits.INTERRUPT: KeyboardInterrupt,
    exits.CLOSED: InvalidRequest,
}
VALUES = [b"a", b"b", b"c"]


def cases() -> Iterator[Any]:
    for row in exits.table("exit"):
        way = row[0]
        variants = [("server", True)]
        if way not in (*exits.UNCLOSED, exits.KILLED):
            variants += [("server", False), ("directory", True)]
        for kind in [exits.UNCLOSED[way]] if way in exits.UNCLOSED else ["async", "sync"]:
            for where, auto_commit in variants:
                name = f"{way}-{kind}-{where}-{'auto' if auto_commit else 'manual'}"
                yield pytest.param(row, kind, where, auto_commit, id=name)


def fill(log: SyncClient, topic: str) -> None:
    log.create_topic(topic, exist_ok=True)
    with log.producer(topic) as producer:
        producer.produce_batch(VALUES)


@pytest.fixture
def ctrl_c() -> Iterator[None]:
    """Restore Python's handler, which a test run in the background lacks."""
    with handling(signal.default_int_handler, signal.SIGINT):
        yield


@pytest.fixture
def log(distlog: Cluster) -> Iterator[SyncClient]:
    with SyncClient(distlog.address) as client:
        fill(client, distlog.topic)
        yield client


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.usefixtures("ctrl_c")
@pytest.mark.parametrize(("row", "kind", "where", "auto_commit"), list(cases()))
@pytest.mark.slow
def test_exit(
    row: list[str],
    kind: str,
    where: str,
    auto_commit: bool,
    distlog: Cluster,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    way, earlier, in_work, member, held = row
    place = distlog.address if where == "server" else str(tmp_path)
    topic = distlog.topic
    with exits.opened("sync", place) as log:
        fill(log, topic)
        log.create_topic(f"{topic}-copy")
        log.reset_group(topic, "earliest", topic=topic)
    if way in (*exits.UNCLOSED, exits.KILLED):
        command = [sys.executable, "-m", exits.__name__, kind, place, topic, way]
        ended = subprocess.run(
            command, capture_output=True, text=True, timeout=TEST_TIMEOUT_S, check=False
        )
        assert ended.returncode == (-signal.SIGTERM if way == exits.KILLED else 0)
        said = ended.stderr
    else:
        with pytest.raises(RAISED[way]) if way in RAISED else contextlib.nullcontext():
            exits.run_worker(kind, place, topic, way, auto_commit)
        said = caplog.text
    with exits.opened("sync", place) as log:
        group = log.describe_group(topic)
        copies = [record.value for record in log.consume(f"{topic}-copy", end="latest")]
    taken = VALUES if way == exits.END else VALUES[:2]
    offset = {"committed": len(taken), "read again": len(taken) - 1}[in_work]
    is_committed = {"committed": auto_commit, "committed, except the last second": False}[earlier]
    assert group.partitions[0].offset == (offset if is_committed else 0)
    assert len(group.members) == {"leaves": 0, "stays until its session ends": 1}[member]
    assert copies == {"written": taken, "dropped": []}[held.partition(",")[0]]
    assert "acknowledged" not in said
    assert "Traceback" not in said
    assert "Task was destroyed" not in said


def test_second_loop_repeats_record_in_work(log: SyncClient, distlog: Cluster) -> None:
    with exits.consumer(log, distlog.topic) as records:
        assert [record.value for record in islice(records, 2)] == [b"a", b"b"]
        assert [batch.values() for batch in islice(records.batches(), 1)] == [[b"b", b"c"]]
        assert [record.value for record in islice(records, 1)] == [b"b"]
        records.commit()
        assert [record.value for record in records] == [b"c"]


def test_batches_come_in_parts(log: SyncClient, distlog: Cluster) -> None:
    with exits.consumer(log, distlog.topic) as records:
        with pytest.raises(InvalidRequest, match="record_count_max"):
            next(records.batches(0))
        assert [batch.values() for batch in records.batches(2)] == [[b"a", b"b"], [b"c"]]


async def test_second_async_loop_repeats_record_in_work(log: SyncClient, distlog: Cluster) -> None:
    async with Client(distlog.address) as client:
        records = exits.consumer(client, distlog.topic)
        assert (await anext(records)).value == b"a"
        async for record in records:
            assert record.value == b"b"
            break
        assert [record.value async for record in records] == [b"b", b"c"]
        assert log.describe_group(distlog.topic).members == ()


@pytest.mark.parametrize("has_block", [True, False])
def test_commit_after_loop(log: SyncClient, distlog: Cluster, has_block: bool) -> None:
    records = exits.consumer(log, distlog.topic, auto_commit=False)
    with records if has_block else contextlib.nullcontext():
        assert len(list(records)) == len(VALUES)
        records.commit()
    group = log.describe_group(distlog.topic)
    assert (group.members, group.partitions[0].offset) == ((), len(VALUES))


def test_commit_after_block_raises(log: SyncClient, distlog: Cluster) -> None:
    with exits.consumer(log, distlog.topic, auto_commit=False) as records:
        list(records)
    with pytest.raises(InvalidRequest, match="commit before the `with` block ends"):
        records.commit()


def test_dropped_consumer_commits_before_client_closes(log: SyncClient, distlog: Cluster) -> None:
    with SyncClient(distlog.address) as own:
        assert len(list(islice(exits.consumer(own, distlog.topic), 2))) == 2
    group = log.describe_group(distlog.topic)
    assert (group.members, group.partitions[0].offset) == ((), 1)


@pytest.mark.usefixtures("log")
@pytest.mark.parametrize("group", [None, "cut-off"])
def test_closed_client_is_not_the_end(distlog: Cluster, group: str | None) -> None:
    options: dict[str, Any] = {"topic": distlog.topic, "group": group}

    async def scenario() -> None:
        async with Client(distlog.address) as client:
            bounded = client.consume(**options, end="latest")
            endless = client.consume(**options)
        assert [record async for record in endless] == []
        with pytest.raises(InvalidRequest, match="before the consumer reached its end"):
            await anext(bounded)

    run(scenario())
    with SyncClient(distlog.address) as own:
        bounded = own.consume(**options, end="latest")
        endless = own.consume(**options)
    assert list(endless) == []
    with pytest.raises(InvalidRequest, match="before the consumer reached its end"):
        next(bounded)


@pytest.mark.parametrize("partition_count", [1, 3])
@pytest.mark.parametrize("group", [None, "waiting"])
async def test_closed_client_ends_waiting_loop(
    log: SyncClient, distlog: Cluster, group: str | None, partition_count: int
) -> None:
    if partition_count > 1:
        log.add_partitions(distlog.topic, partition_count=partition_count)
    async with Client(distlog.address) as client:
        records = client.consume(distlog.topic, group=group)
        assert [(await anext(records)).value for _ in VALUES] == VALUES
        waiting = asyncio.ensure_future(anext(records, None))
        await client.describe_topic(distlog.topic)
    assert await waiting is None
