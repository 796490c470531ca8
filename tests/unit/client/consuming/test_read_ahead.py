"""The partitions of a consumer share one budget of memory, and none of them starves."""

import asyncio

import pytest

from distlog import Client
from distlog.client.consuming import backlogs
from distlog.client.consuming.partition_reader import PartitionReader
from distlog.client.transport import read_ahead
from distlog.client.transport.read_ahead import SLOT_COUNT_MIN, SLOT_SIZE, NoRoom, ReadAhead
from distlog.client.transport.shards import KnownShards
from distlog.errors import Unreachable
from tests.support.process_cluster import until

LARGE_SIZE = 32 << 20


def full_budget():
    budget = ReadAhead(1)
    holders = [budget.share(100) for _ in range(SLOT_COUNT_MIN)]
    assert all(share.take(LARGE_SIZE) for share in holders)
    return budget, holders


async def test_only_small_batches_pass_without_a_slot():
    budget, holders = full_budget()
    assert holders[0].take(LARGE_SIZE)
    assert not holders[0].may_read(LARGE_SIZE)
    assert not budget.share(100).take(LARGE_SIZE)
    small = [budget.share(100) for _ in range(100)]
    assert sum(share.take(256 << 10) for share in small) == 64
    assert small[0].may_read(256 << 10)
    for share in (*holders, *small):
        share.begin_next(0, is_behind=False)
    assert (budget.pool.size, budget.slots.size) == (0, 0)


async def test_slot_passes_on_after_its_turn(monkeypatch):
    monkeypatch.setattr(read_ahead, "TURN_S", -1)
    budget, (holder, other, *_) = full_budget()
    holder.begin_next(1, is_behind=True)
    gone, waiter = budget.share(100), budget.share(100)
    tasks = [asyncio.create_task(share.reserve(LARGE_SIZE)) for share in (gone, waiter)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    with pytest.raises(NoRoom):
        holder.begin_next(1, is_behind=True)
    monkeypatch.setattr(read_ahead, "ADMISSION_INTERVAL_S", -1)
    holder.release()
    await tasks[1]
    assert waiter.take(LARGE_SIZE)
    # A backlog that does not arrive loses its slot too.
    other.begin_next(0, is_behind=True)
    assert budget.slots.size == (SLOT_COUNT_MIN - 1) * SLOT_SIZE


async def test_reservation_lasts_until_the_backlog_has_arrived():
    budget, _ = full_budget()
    share = budget.share(100)
    await share.reserve(1000)
    assert share.take(600)
    share.begin_next(0, is_behind=True)
    assert budget.pool.size == 1000
    share.begin_next(400, is_behind=False)
    assert budget.pool.size == 400


async def test_short_backlogs_share_a_slot():
    budget = ReadAhead(1)
    shares = [budget.share(100) for _ in range(32)]
    for share in shares:
        await share.reserve(SLOT_SIZE // 4)
        assert share.take(SLOT_SIZE // 4)
        assert share.may_read(SLOT_SIZE // 4)
    assert sum(share.take(SLOT_SIZE) for share in shares) == 10
    assert not shares[0].may_read(SLOT_SIZE)


@pytest.fixture
def takes(monkeypatch):
    """Whether each response was kept, by a consumer with two slots and no room in its pool."""

    def take(share, size):
        kept.append(original(share, size))
        return kept[-1]

    kept = []
    original = read_ahead.Share.take
    monkeypatch.setattr(read_ahead.Share, "take", take)
    monkeypatch.setattr(read_ahead, "SLOT_COUNT_MIN", 2)
    monkeypatch.setattr(read_ahead, "SMALL_SIZE_MAX", 100)
    return kept


async def read_backlog(distlog, group, pause):
    """Write and read 12 partitions, call `pause` after the first record, and check the offsets."""
    async with Client(distlog.address) as log:
        await log.add_partitions(distlog.topic, partition_count=12)
        async with log.producer(distlog.topic) as producer:
            for number in range(48):
                await producer.produce(bytes(140_000), partition=number % 12)
        async with log.consume(distlog.topic, group=group, end="latest") as records:
            first = await anext(records)
            await pause()
            rest = [record async for record in records]
    found = [(record.partition, record.offset) for record in (first, *rest)]
    by_partition = sorted(found, key=lambda each: each[0])
    assert by_partition == [(partition, offset) for partition in range(12) for offset in range(4)]


@pytest.mark.parametrize("group", [None, "sharing"])
async def test_known_backlog_is_fetched_once(distlog, monkeypatch, takes, group):
    await read_backlog(distlog, group, pause=lambda: asyncio.sleep(0))
    assert set(takes) == {True}


@pytest.mark.parametrize("group", [None, "sharing"])
@pytest.mark.parametrize("turn_s", [0, 600])
async def test_unknown_backlog_loses_no_record(distlog, monkeypatch, takes, group, turn_s):
    async def refuse(*_):
        raise Unreachable("n1", "it is down")

    async def has_dropped():
        return not all(takes)

    monkeypatch.setattr(backlogs, "describe_shard_part", refuse)
    monkeypatch.setattr(read_ahead, "TURN_S", turn_s)
    # A program that keeps up would free each slot in time.
    await read_backlog(distlog, group, pause=lambda: until(has_dropped, "a stream finds no slot"))


async def test_silent_shard_keeps_no_room(distlog, monkeypatch, takes):
    async def open_last(reader, backlog_end):
        opening.add(reader.partition)
        if len(opening) == 12:
            all_are_opening.set()
        await all_are_opening.wait()
        return await original(reader, backlog_end)

    opening = set()
    all_are_opening = asyncio.Event()
    original = PartitionReader._open
    monkeypatch.setattr(PartitionReader, "_open", open_last)
    monkeypatch.setattr(KnownShards, "seems_down", lambda *_: True)
    await read_backlog(distlog, None, pause=lambda: asyncio.sleep(0))


@pytest.mark.parametrize("group", [None, "sharing"])
async def test_runs_stay_within_the_share(distlog, monkeypatch, group):
    def take(share, size):
        is_kept = original(share, size)
        sizes.append((size, share._size))
        return is_kept

    sizes = []
    original = read_ahead.Share.take
    monkeypatch.setattr(read_ahead.Share, "take", take)
    share_size = 200_000
    batch_size = 33_000
    async with Client(distlog.address) as log:
        await log.add_partitions(distlog.topic, partition_count=2)
        for number in range(60):
            await log.produce(distlog.topic, bytes(batch_size - 100), partition=number % 2)
        options = {"group": group, "end": "latest", "prefetch_size": 2 * share_size}
        async with log.consume(distlog.topic, **options) as records:
            assert len([record async for record in records]) == 60
    response_sizes, held_sizes = zip(*sizes, strict=True)
    assert share_size - batch_size < max(response_sizes) <= share_size
    assert max(held_sizes) <= share_size + 2 * batch_size
