"""The cache of archived batches on a queue leader's disk."""

import asyncio
from random import Random

import pytest

from distlog.cluster.queues import disk_cache
from distlog.cluster.queues.disk_cache import DiskCache
from distlog.storage.stored_batch import StoredBatch
from tests.support.one_node import InlineWorker
from tests.support.simulated_disk import SimulatedDisk


def batch(number, size=1000):
    frames = Random(number).randbytes(size)
    return StoredBatch(10 * number, 10, 0, 1, 1, 1, 0, frames)


def cache_on(disk):
    disk.make_directory("/data")
    cache = DiskCache(disk, "/data", InlineWorker())
    cache.tick(is_needed=True)
    return cache


async def read(cache, number, key="key"):
    if cache.offsets_around(key, 10 * number):
        return await cache.read(key, 10 * number, list)
    return None


@pytest.mark.parametrize("seed", range(3))
def test_ring_keeps_the_newest_batches(seed, monkeypatch):
    monkeypatch.setattr(disk_cache, "SIZE_MAX", 20_000)
    monkeypatch.setattr(disk_cache, "ENTRY_COUNT_MAX", 10)

    async def story():
        random = Random(seed)
        disk = SimulatedDisk()
        cache = cache_on(disk)
        kept = []
        for number in random.sample(range(100), 100):
            wanted = [batch(number, random.choice([10, 1000, 5000]))]
            kept.append((number, number % 3, wanted))
            await cache.keep(number % 3, wanted)
            found = [await read(cache, number, key) for number, key, _ in kept]
            count = len([batches for batches in found if batches])
            assert min(len(kept), 2) <= count <= 10
            assert found[-count:] == [batches for _, _, batches in kept[-count:]]
        assert disk.used <= 20_000
        assert disk.list_directory("/data") == []

    asyncio.run(story())


def test_batch_is_kept_once():
    async def story():
        cache = cache_on(SimulatedDisk())
        await cache.keep("key", [batch(2), batch(3)])
        await cache.keep("key", [batch(1), batch(2)])
        await cache.keep("key", [batch(3), batch(4)])
        found = [cache.offsets_around("key", offset) for offset in (9, 10, 20, 39, 40)]
        assert found == [range(0), range(10, 20), range(20, 40), range(20, 40), range(0)]

    asyncio.run(story())


@pytest.mark.parametrize("number", range(1, 6))
def test_failing_disk_is_a_miss(number):
    async def story():
        disk = SimulatedDisk()
        cache = cache_on(disk)
        disk.fail_at = disk.operation_count + number
        for _ in range(2):
            await cache.keep("key", [batch(1)])
            found = await read(cache, 1)
            assert found in (None, [batch(1)])
        await cache.keep("key", [batch(1)])
        assert await read(cache, 1) == [batch(1)]
        cache.stop()
        assert disk.open_count == 0

    asyncio.run(story())


def test_changed_bytes_are_a_miss():
    async def story():
        cache = cache_on(SimulatedDisk())
        await cache.keep("key", [batch(1)])
        cache._file.write_at(500, [bytes(8)])
        assert await read(cache, 1) is None
        assert not cache.offsets_around("key", 10)

    asyncio.run(story())


def test_cache_leaves_the_disk_to_the_logs():
    async def story():
        disk = SimulatedDisk(capacity=100_000)
        cache = cache_on(disk)
        for number in range(50):
            await cache.keep("key", [batch(number)])
        assert 5000 < disk.used <= 10_000
        cache.tick(is_needed=True)
        assert disk.open_count == 1
        disk.capacity = 40_000
        cache.tick(is_needed=True)
        assert disk.open_count == 0

    asyncio.run(story())


def test_stopped_cache_keeps_nothing():
    async def story():
        disk = SimulatedDisk()
        cache = cache_on(disk)
        await cache.keep("key", [batch(1)])
        cache.stop()
        await cache.keep("key", [batch(2)])
        assert (await read(cache, 1), await read(cache, 2), disk.open_count) == (None, None, 0)

    asyncio.run(story())
