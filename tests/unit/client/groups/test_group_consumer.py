"""Consumers in groups, at a real node.

The tests show who reads what, when a record counts as processed, and what a crash repeats.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import distlog as package
from distlog import Client, GroupConsumer, Record, SyncClient, TopicPartition
from distlog.client.groups import session as group_session
from distlog.client.groups.calls import Groups
from distlog.client.groups.fetcher import Fetcher
from distlog.client.transport.attempts import Deadline
from distlog.errors import (
    GroupNotEmpty,
    GroupNotFound,
    InvalidRequest,
    OutcomeUnknown,
    TopicNotFound,
    Unreachable,
)
from distlog.testing import Cluster
from tests.support.hidden_nodes import also_relayed
from tests.support.running import run

PARTITION_COUNT = 4


def tried(cluster: Cluster, body: Callable[[Client, str], Awaitable[None]]) -> None:
    """Run a body with a client and a topic of several partitions."""

    async def story() -> None:
        async with Client(cluster.address) as client:
            await client.add_partitions(cluster.topic, partition_count=PARTITION_COUNT)
            await body(client, cluster.topic)

    run(story())


async def fill(client: Client, topic: str, *values: bytes) -> None:
    """Write the same values to each partition."""
    for partition in range(len((await client.describe_topic(topic)).partitions)):
        for value in values:
            await client.produce(topic, value, partition=partition)


async def take(records: GroupConsumer, count: int) -> list[Record]:
    return [await anext(records) for _ in range(count)]


async def committed(client: Client, group: str) -> dict[int, int | None]:
    found = await client.describe_group(group)
    return {each.partition: each.offset for each in found.partitions}


async def until_shared(client: Client, *members: GroupConsumer) -> None:
    """Return when each member has as many partitions as the others."""
    while {len(each.assignment) for each in members} != {PARTITION_COUNT // len(members)}:
        await client.describe_group(members[0].group)


@pytest.mark.slow
@also_relayed
def test_unfinished_record_is_redelivered(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a", b"b")
        async with client.consume(topic, group="workers") as records:
            first = await take(records, 3)
        assert {record.topic for record in first} == {topic}
        async with client.consume(topic, group="workers") as records:
            second = await take(records, 6)
        # The third record was still being processed.
        assert first[2] in second
        assert len({(record.partition, record.offset) for record in first + second}) == 8

    tried(distlog, body)


def test_rebalance_waits_for_record_in_progress(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        async with client.consume(topic, group="sharing") as one:
            await fill(client, topic, b"a")
            in_work = await anext(one)
            async with client.consume(topic, group="sharing") as two:
                asking = asyncio.ensure_future(anext(two))
                while len(one.assignment) == PARTITION_COUNT:
                    await client.describe_group("sharing")
                await take(one, 1)
                await until_shared(client, one, two)
                assert not one.assignment & two.assignment
                # Each record is delivered once: the first member commits before the second one
                # starts.
                others = [await asking]
                await client.produce(topic, b"last", partition=(await asking).partition)
                others += await take(two, 1)
                assert (in_work.partition, in_work.offset) not in {
                    (each.partition, each.offset) for each in others
                }
            await until_shared(client, one)

    tried(distlog, body)


def test_members_leaving_together_commit(
    distlog: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(client: Client, topic: str) -> None:
        members = [client.consume(topic, group="leaving") for _ in range(PARTITION_COUNT)]
        for member in members:
            await member.__aenter__()
        await until_shared(client, *members)
        await fill(client, topic, b"a", b"b")
        for member in members:
            await take(member, 2)
        # Each departure changes the generation in which the others commit.
        await asyncio.gather(*(member.close() for member in members))
        assert set((await committed(client, "leaving")).values()) == {1}

    tried(distlog, body)
    assert "LeaveGroup failed" not in caplog.text


@also_relayed
def test_manual_commit_is_up_to_program(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a", b"b")
        async with client.consume(topic, group="manual", auto_commit=False) as records:
            await take(records, 2)
            await records.commit()
            done = await committed(client, "manual")
            await take(records, 4)
        assert sum(offset or 0 for offset in done.values()) == 2
        assert await committed(client, "manual") == {
            partition: offset for partition, offset in done.items() if offset is not None
        }

    tried(distlog, body)


@also_relayed
def test_group_starting_at_end_misses_nothing(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"old")
        async with client.consume(topic, group="late", start="latest") as records:
            # This holds even if the member dies now.
            assert await committed(client, "late") == dict.fromkeys(range(PARTITION_COUNT), 1)
            await client.add_partitions(topic, partition_count=PARTITION_COUNT + 1)
            await fill(client, topic, b"new")
            found = await take(records, PARTITION_COUNT + 1)
        assert {record.value for record in found} == {b"new"}

    tried(distlog, body)


@also_relayed
def test_rebalance_callbacks_run_and_may_commit(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        told: list[tuple[str, int]] = []

        async def revoked(partitions: frozenset[TopicPartition]) -> None:
            told.append(("revoked", len(partitions)))
            await records.commit()

        await fill(client, topic, b"a")
        records = client.consume(
            topic,
            group="told",
            auto_commit=False,
            on_assigned=lambda partitions: told.append(("assigned", len(partitions))),
            on_revoked=revoked,
        )
        async with records:
            await take(records, PARTITION_COUNT)
        assert told == [("assigned", PARTITION_COUNT), ("revoked", PARTITION_COUNT)]
        # The loop has not asked for a record after the last one.
        done = [offset for offset in (await committed(client, "told")).values() if offset]
        assert done == [1] * (PARTITION_COUNT - 1)

    tried(distlog, body)


def cancel_other_tasks() -> None:
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        task.cancel()


def test_consumer_survives_cancelling_all_tasks(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a")
        async with client.consume(topic, group="cancelled") as records:
            cancel_other_tasks()
            assert len(await take(records, PARTITION_COUNT)) == PARTITION_COUNT

    tried(distlog, body)


def test_take_follows_a_cancelled_wait(distlog: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    began = threading.Event()
    goes_on = threading.Event()
    wait = Fetcher.wait

    async def late_wait(fetcher: Fetcher) -> bool:
        began.set()
        goes_on.wait()
        return await wait(fetcher)

    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a")
        async with client.consume(topic, group="late") as records:
            waiting = asyncio.create_task(anext(records))
            await asyncio.to_thread(began.wait)
            waiting.cancel()
            await asyncio.wait([waiting])
            asyncio.get_running_loop().call_soon(goes_on.set)
            assert len(await records.take(PARTITION_COUNT)) == PARTITION_COUNT

    monkeypatch.setattr(Fetcher, "wait", late_wait)
    tried(distlog, body)


async def test_embedded_consumer_reports_cancelled_tasks(tmp_path: Path) -> None:
    async with (
        package.open(tmp_path, durability="os") as client,
        client.consume(group="cancelled") as records,
    ):
        for task in records._session._tasks:
            task.cancel()
        with pytest.raises(Unreachable, match="somebody cancelled the tasks"):
            await anext(records)


def test_failing_callback_ends_loop(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        def fail(partitions: frozenset[TopicPartition]) -> None:
            raise LookupError("no state for it")

        with pytest.raises(LookupError, match="no state"):
            async with client.consume(topic, group="failing", on_assigned=fail):
                pass

    tried(distlog, body)


def test_new_group_logs_that_it_starts_behind_trimmed_records(
    distlog: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(client: Client, topic: str) -> None:
        for value in (b"a", b"b", b"c"):
            await client.produce(value, topic=topic, partition=0)
        await client.trim_topic(topic, start_offset=2, partition=0)
        async with client.consume(topic, group="late", end="latest") as records:
            assert [each.value async for each in records] == [b"c"]

    with caplog.at_level("INFO", group_session.logger.name):
        tried(distlog, body)
    (line,) = (each for each in caplog.records if "has no offset" in each.getMessage())
    assert line.levelname == "INFO"
    assert line.getMessage().endswith("partition=0 start_offset=2")


def test_trimmed_records_are_skipped_with_warning(
    distlog: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a", b"b", b"c")
        await client.reset_group("slow", 0, topic=topic, partitions=[0])
        await client.trim_topic(topic, start_offset=2, partition=0)
        async with client.consume(topic, group="slow", end="latest") as records:
            found = [int(each.offset) async for each in records if each.partition == 0]
        assert found == [2]

    tried(distlog, body)
    assert "it restarts at the earliest record" in caplog.text


def test_group_reads_several_topics_to_their_ends(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        other = f"{topic}-2"
        await client.create_topic(other)
        await fill(client, topic, b"a")
        await fill(client, other, b"b", b"c")
        async with client.consume([topic, other], group="both", end="latest") as records:
            found = [record async for record in records]
        values = {(record.topic, record.value) for record in found}
        assert values == {(topic, b"a"), (other, b"b"), (other, b"c")}
        async with client.consume([topic, other], group="both", end="latest") as records:
            assert [batch async for batch in records.batches()] == []

    tried(distlog, body)


def test_evicted_member_still_reads_to_end(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a", b"b")
        async with client.consume(topic, group="ending", end="latest") as records:
            found = await take(records, 1)
            (member,) = (await client.describe_group("ending")).members
            await Groups(client._routing).leave("ending", member.member_id, Deadline(10.0))
            found += [record async for record in records]
        assert len({(each.partition, each.offset) for each in found}) == 2 * PARTITION_COUNT

    tried(distlog, body)


def test_back_to_back_revocations_work(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a")
        async with client.consume(topic, group="quick") as records:
            await take(records, 1)
            for _ in range(3):
                records._thread.call_soon(records._session._member.report)
                await asyncio.sleep(0)
            assert len(await take(records, PARTITION_COUNT - 1)) == PARTITION_COUNT - 1

    tried(distlog, body)


def test_member_leaves_even_if_commit_fails(
    distlog: Cluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: Any, **_options: Any) -> Any:
        raise OutcomeUnknown(cause="the leader has just changed")

    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a", b"b")
        async with client.consume(topic, group="unlucky") as records:
            await take(records, 2)
            monkeypatch.setattr(Groups, "commit", refuse)
        assert not (await client.describe_group("unlucky")).members

    tried(distlog, body)
    assert "the final commit failed" in caplog.text


def test_impossible_join_fails_at_once(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        for refused, options in (
            (TopicNotFound, {"topic": "nothing"}),
            (InvalidRequest, {"group": "x" * 300}),
            (InvalidRequest, {"session_timeout_s": 0.1}),
        ):
            arguments: dict[str, Any] = {"topic": topic, "group": "refused", **options}
            with pytest.raises(refused):
                async with client.consume(**arguments):
                    pass
        for options in ({"start": 5}, {"partition": 1}, {"end": 7}, {"commit_interval_s": 0}):
            with pytest.raises(InvalidRequest):
                client.consume(**{"topic": topic, "group": "refused", **options})
        with pytest.raises(InvalidRequest, match="auto_commit"):
            client.consume(topic, auto_commit=False)  # type: ignore[call-overload]
        for options in ({}, {"group": "refused"}):
            with pytest.raises(TypeError, match="unexpected keyword argument 'strat'"):
                client.consume(topic, strat="latest", **options)  # type: ignore[call-overload]

    tried(distlog, body)


@also_relayed
def test_client_administers_groups(distlog: Cluster) -> None:
    async def body(client: Client, topic: str) -> None:
        await fill(client, topic, b"a", b"b")
        async with client.consume(topic, group="kept") as records:
            with pytest.raises(GroupNotEmpty):
                await client.reset_group("kept", "latest", topic=topic)
            assert len((await client.describe_group("kept")).members) == 1
            await take(records, 1)
        resets = await client.reset_group("kept", timestamp_ms=0, topic=topic, dry_run=True)
        assert {each.new_offset for each in resets} == {0}
        await client.reset_group("kept", "latest", topic=topic)
        (listed,) = [each for each in await client.list_groups() if each.name == "kept"]
        assert (listed.member_count, listed.lag, listed.topics) == (0, 0, (topic,))
        await client.delete_group("kept")
        with pytest.raises(GroupNotFound):
            await client.describe_group("kept")

    tried(distlog, body)


@also_relayed
def test_sync_client_supports_groups(distlog: Cluster) -> None:
    told: list[int] = []
    topic = distlog.topic
    with SyncClient(distlog.address) as log:
        log.produce(topic, b"a")
        log.produce(topic, b"b")

        def revoked(partitions: frozenset[TopicPartition]) -> None:
            # The callback runs in the program's thread, so it may block on the client.
            records.commit()
            told.append(len(partitions))

        records = log.consume(topic, group="threads", auto_commit=False, on_revoked=revoked)
        with records:
            assert [next(records).value, next(records).value] == [b"a", b"b"]
        assert told == [1]
        with log.consume(topic, group="threads", end="latest") as rest:
            assert [record.value for record in rest] == [b"b"]
        # Without a `with` statement, the member leaves when the iteration ends.
        assert list(log.consume(topic, group="threads", end="latest")) == []
        assert log.describe_group("threads").members == ()
        last = log.consume(topic, group="threads")
    assert list(last) == []


def test_client_closes_even_if_leave_fails(
    distlog: Cluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_session, "LEAVE_TIMEOUT_S", 0.2)

    async def body(client: Client, topic: str) -> None:
        async with Client(distlog.address) as other:
            members = [other.consume(topic, group="away") for _ in range(PARTITION_COUNT)]
            for member in members:
                await member.__aenter__()
            distlog.kill()

    tried(distlog, body)
    assert caplog.text.count("LeaveGroup failed") == PARTITION_COUNT


@also_relayed
def test_backlog_of_single_writes_keeps_its_times(distlog: Cluster) -> None:
    topic = distlog.topic
    with SyncClient(distlog.address) as log:
        offsets = [log.produce(topic, b"value", key=key) for key in (None, b"", b"key") * 3]
        stored = [log.read(topic, offset) for offset in offsets]
        assert list(log.consume(topic, group=topic, end="latest")) == stored
