"""The partitions of a consumer share one budget of memory, and none of them starves."""

import asyncio

import pytest

from distlog import Client
from distlog.client.transport import read_ahead
from distlog.client.transport.read_ahead import SLOT_COUNT_MIN, NoRoom, ReadAhead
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
        share.begin_next(0)
    assert (budget.pool_size, budget.slots) == (0, {})


async def test_slot_passes_on_after_its_turn(monkeypatch):
    budget, (holder, *_) = full_budget()
    monkeypatch.setattr(read_ahead, "TURN_S", -1)
    holder.begin_next(1)
    gone, waiter = budget.share(100), budget.share(100)
    tasks = [asyncio.create_task(share.wait_for_slot()) for share in (gone, waiter)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    with pytest.raises(NoRoom):
        holder.begin_next(1)
    holder.release()
    await tasks[1]
    assert waiter.take(LARGE_SIZE)
    assert gone not in budget.slots


@pytest.mark.parametrize("group", [None, "sharing"])
@pytest.mark.parametrize("turn_s", [0, 600])
async def test_waiting_partitions_lose_no_record(distlog, monkeypatch, group, turn_s):
    def take(share, size):
        is_kept = original(share, size)
        dropped.append(not is_kept)
        return is_kept

    async def has_dropped():
        return any(dropped)

    dropped = []
    original = read_ahead.Share.take
    monkeypatch.setattr(read_ahead.Share, "take", take)
    for name, value in {"SLOT_COUNT_MIN": 2, "SMALL_SIZE_MAX": 100, "TURN_S": turn_s}.items():
        monkeypatch.setattr(read_ahead, name, value)
    async with Client(distlog.address) as log:
        await log.add_partitions(distlog.topic, partition_count=12)
        async with log.producer(distlog.topic) as producer:
            for number in range(48):
                await producer.produce(bytes(140_000), partition=number % 12)
        async with log.consume(distlog.topic, group=group, end="latest") as records:
            first = await anext(records)
            # A program that keeps up would free each slot in time.
            await until(has_dropped, "a stream finds no slot")
            rest = [record async for record in records]
    found = [(record.partition, record.offset) for record in (first, *rest)]
    by_partition = sorted(found, key=lambda each: each[0])
    assert by_partition == [(partition, offset) for partition in range(12) for offset in range(4)]
