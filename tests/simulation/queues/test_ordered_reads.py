"""The leader decodes a job of an ordered queue twice: for its key, and for its delivery."""

import random

import pytest

from distlog.cluster.queues import record_cache
from tests.simulation.queues.jobs import ONE, calls_of, join, put, settle, take, with_order
from tests.support.running import run_by
from tests.support.stories import simulated

COUNT = 2000
BATCH_COUNT = 200
KEY_OF = {
    "long runs": lambda offset: offset // 100,
    "short runs": lambda offset: offset // 20,
    "runs of four producers": lambda offset: (offset // 200, offset % 4),
    "in turn": lambda offset: offset % 50,
    "random": lambda offset: random.Random(offset).randrange(50),
}


async def with_keys(cluster, keys):
    log = await with_order(cluster)
    for first in range(0, len(keys), BATCH_COUNT):
        await put(log, keys[first : first + BATCH_COUNT], bytes(1000))
    return log


async def check_order(log, keys):
    member = await join(log)
    offsets = []
    while taken := await take(log, member, 100):
        await settle(log, member, taken)
        offsets += taken
    assert sorted(offsets, key=keys.__getitem__) == sorted(range(len(keys)), key=keys.__getitem__)


@pytest.mark.parametrize("layout", KEY_OF)
@run_by(simulated, ONE)
async def test_jobs_beyond_the_cache_are_decoded_twice(cluster, *, layout, monkeypatch):
    monkeypatch.setattr(record_cache, "CACHE_SIZE_MAX", 1 << 19)
    monkeypatch.setattr(record_cache, "PICKS_SIZE_MAX", 1 << 20)
    keys = [str(KEY_OF[layout](offset)) for offset in range(COUNT)]
    log = await with_keys(cluster, keys)
    decoded = calls_of(monkeypatch, record_cache, "size_of")
    reads = log.queues.records._batches
    read_offsets = []

    def read(partition, offset, *arguments, **options):
        read_offsets.append(offset)
        return reads(partition, offset, *arguments, **options)

    monkeypatch.setattr(log.queues.records, "_batches", read)
    await check_order(log, keys)
    assert COUNT <= len(decoded) <= 2.1 * COUNT
    assert len(read_offsets) < COUNT / 15
    assert not log.queues.records._picks


@run_by(simulated, ONE)
async def test_jobs_that_exceed_the_cache_keep_their_order(cluster, *, monkeypatch):
    monkeypatch.setattr(record_cache, "PICKS_SIZE_MAX", 1)
    keys = [str(offset // 20) for offset in range(400)]
    await check_order(await with_keys(cluster, keys), keys)
