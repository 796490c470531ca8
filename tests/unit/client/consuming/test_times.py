"""A consumer starts and ends at a time."""

import asyncio
import io
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from random import Random

import pytest

import distlog
from distlog import Client
from distlog.cli.records import consume
from distlog.client.consuming import consumer
from distlog.errors import InvalidRequest, TopicNotFound
from distlog.records.block import Block
from tests.support.commands import parsed
from tests.support.grpc_server import Serving, serve
from tests.support.kafka_batches import kafka_batch
from tests.support.running import run_by


def day(number: int) -> datetime:
    return datetime(2020, 1, number, tzinfo=UTC)


class Clock:
    """The clock of the consumers, which a test sets."""

    now = day(1)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(consumer, "wall_time_s", lambda: clock.now.timestamp())
    monkeypatch.setattr(consumer, "CLOCK_INTERVAL_S", 0.01)
    return clock


@asynccontextmanager
async def with_topic(path: Path, partition_count: int) -> AsyncIterator[Client]:
    async with distlog.open(path, durability="os") as client:
        await client.create_topic("t", partition_count=partition_count)
        yield client


async def write(client: Client, *days: int) -> None:
    for number in days:
        await client.produce("t", b"%d" % number, timestamp_ms=day(number))


async def days_of(records: distlog.Consumer) -> list[int]:
    return sorted([int(each.value) async for each in records])


@pytest.mark.parametrize("partition_count", [1, 3])
def test_times_select_a_range(tmp_path: Path, partition_count: int) -> None:
    with distlog.open(tmp_path, durability="os") as log:
        log.create_topic("t", partition_count=partition_count)
        for number in range(1, 9):
            log.produce("t", b"%d" % number, timestamp_ms=day(number))
        log.produce("t", b"9")
        for start, end, days in (
            (day(3), day(6), [3, 4, 5]),
            (day(6), day(3), []),
            (date(1960, 1, 1), day(2), [1]),
            (date(1970, 1, 20), day(2), [1]),
            ("earliest", day(1), []),
            (day(8), timedelta(hours=1), [8]),
            (timedelta(hours=1), "latest", [9]),
            (date(3000, 1, 1), "latest", []),
        ):
            records = log.consume("t", start=start, end=end)
            assert sorted(int(each.value) for each in records) == days
            values = log.scan("t", start=start, end=end).to_arrow()["_value"].to_pylist()
            assert sorted(map(int, values)) == days


async def test_trimmed_time_starts_at_the_first_record(tmp_path: Path) -> None:
    async with with_topic(tmp_path, 1) as client:
        await write(client, 1, 2, 3, 4)
        await client.trim_topic("t", start_offset=2)
        assert await days_of(client.consume("t", start=day(1), end=day(4))) == [3]
        assert await days_of(client.consume("t", end=day(2))) == []


@pytest.mark.parametrize("partition_count", [1, 3])
async def test_slow_consumer_ends_at_a_future_time(
    tmp_path: Path, clock: Clock, partition_count: int
) -> None:
    async with (
        with_topic(tmp_path, partition_count) as client,
        client.consume("t", end=day(6)) as records,
    ):
        await write(client, 1)
        assert (await anext(records)).value == b"1"
        await client.add_partitions("t", partition_count=4)
        await write(client, *range(2, 12))
        clock.now = day(12)
        assert await days_of(records) == [2, 3, 4, 5]


@pytest.mark.parametrize("later_days", [(), (7,)])
async def test_waiting_consumer_ends_at_a_future_time(
    tmp_path: Path, clock: Clock, later_days: tuple[int, ...]
) -> None:
    async with with_topic(tmp_path, 1) as client, client.consume("t", end=day(6)) as records:
        reading = asyncio.create_task(days_of(records))
        await write(client, 1, 2)
        assert not reading.done()
        clock.now = day(7)
        await write(client, *later_days)
        assert await reading == [1, 2]


async def test_future_start_skips_the_records_until_then(tmp_path: Path, clock: Clock) -> None:
    async with with_topic(tmp_path, 2) as client, client.consume("t", start=day(3)) as records:
        first = asyncio.ensure_future(anext(records))
        await write(client, 1, 2, 3)
        clock.now = day(3)
        assert (await first).value == b"3"


async def test_future_start_delays_neither_errors_nor_close(tmp_path: Path) -> None:
    async with with_topic(tmp_path, 1) as client:
        with pytest.raises(TopicNotFound):
            await anext(client.consume("missing", start=date(3000, 1, 1)))
        async with client.consume("t", start=date(3000, 1, 1)) as records:
            reading = asyncio.create_task(days_of(records))
            await write(client, 1)
        assert await reading == []


async def test_take_without_waiting_reaches_a_future_end(tmp_path: Path, clock: Clock) -> None:
    async with with_topic(tmp_path, 1) as client, client.consume("t", end=day(6)) as records:
        await write(client, 7)
        clock.now = day(7)
        for _ in range(10):
            assert await records.take(1, timeout_s=0) == []
        assert records.has_ended


def block_of(days: list[int]) -> Block:
    times_ms = [int(day(number).timestamp() * 1000) for number in days]
    return Block.from_kafka(kafka_batch([b"%d" % number for number in days], times_ms))


async def printed_days(server: Serving, *flags: str) -> list[int]:
    output = io.BytesIO()
    address = f"127.0.0.1:{server.port}"
    await consume.consume(parsed(consume, None, "--server", address, *flags), output)
    return list(map(int, output.getvalue().splitlines()))


@pytest.mark.seeds(8)
@run_by(serve)
async def test_range_has_exactly_its_records(server: Serving, *, seed: int) -> None:
    source = Random(seed)
    groups = [source.choices(range(1, 9), k=source.choice([1, 1, 3, 50])) for _ in range(12)]
    for days in groups:
        await server.node.append_block(block_of(days))
        await server.node.append(b"31")
    before = [number for days in groups for number in days if number < 6]
    between = [number for number in before if number >= 3]
    async with Client(f"127.0.0.1:{server.port}") as client:
        for start, expected in (day(3), between), ("earliest", before):
            bounds = {"start": start, "end": day(6)}
            assert [int(each.value) async for each in client.consume(**bounds)] == expected
            batches = [each async for each in client.consume(**bounds).batches()]
            assert [int(value) for each in batches for value in each.values()] == expected
            assert all(len(each.offsets()) == len(list(each.views())) > 0 for each in batches)
            taken = await client.consume(**bounds).take(len(expected) - 1)
            assert [int(each.value) for each in taken] == expected[:-1]
            scan = await client.scan(**bounds)
            rows = [row async for batch in scan for row in batch.to_pylist()]
            assert [int(row["_value"]) for row in rows] == expected
    until = "--until", day(6).isoformat()
    for follow in (), ("--follow",):
        assert await printed_days(server, "--from", day(3).isoformat(), *until, *follow) == between
        assert await printed_days(server, "--last", "7", *until, *follow) == before[-7:]


async def test_start_alone_keeps_late_records(tmp_path: Path) -> None:
    async with with_topic(tmp_path, 1) as client:
        await write(client, 1, 3, 2)
        assert await days_of(client.consume("t", start=day(3), end="latest")) == [2, 3]


async def test_positions_behind_a_range_skip_no_record(tmp_path: Path) -> None:
    async with with_topic(tmp_path, 1) as client:
        await write(client, 1, 2, 5, 3)
        first = client.consume("t", end=day(3))
        assert await days_of(first) == [1, 2]
        assert first.positions == {0: 2}
        second = client.consume("t", start=first.positions, end=day(4))
        assert await days_of(second) == [3]
        with pytest.raises(InvalidRequest, match="out of order"):
            _ = second.positions


@pytest.mark.parametrize("partition", [None, 0])
async def test_range_of_append_times_ends_at_its_offset(
    tmp_path: Path, partition: int | None
) -> None:
    async with distlog.open(tmp_path, durability="os") as client:
        await client.create_topic("t", configs={"message.timestamp.type": "LogAppendTime"})
        await write(client, 1, 2)
        async with client.consume("t", partition=partition, end=day(3)) as records:
            assert records._ends == {0: 0}
