"""A consumer starts and ends at a time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import pytest

import distlog
from distlog import Client
from distlog.client.consuming import consumer
from distlog.errors import TopicNotFound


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
