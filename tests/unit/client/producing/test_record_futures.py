"""The future of a `Producer` acts like any other, and notes when its failure is read."""

import asyncio
import math
from contextlib import asynccontextmanager

import pytest

import distlog
from distlog.client.producing.futures import RecordFuture
from distlog.errors import DistlogError, TopicNotFound


@asynccontextmanager
async def producer_in(directory):
    async with distlog.open(directory, durability="os") as log:
        await log.create_topic("t")
        producer = await log.producer("t", linger_s=600)
        yield producer
        await producer.abort()


async def awaited(future):
    return await future


async def gathered(future):
    (offset,) = await asyncio.gather(future)
    return offset


async def waited_for(future):
    await asyncio.wait([future])
    return future.result()


async def called_back(future):
    results = asyncio.Queue()
    future.add_done_callback(results.put_nowait)
    assert await results.get() is future
    return future.result()


async def polled(future):
    is_done = future.done
    while not is_done():  # noqa: ASYNC110
        await asyncio.sleep(0)
    return future.result()


USES = (awaited, gathered, waited_for, called_back, polled, asyncio.shield)


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_each_use_gets_the_offset(is_flushed, tmp_path):
    async with producer_in(tmp_path) as producer:
        futures = [await producer.produce(b"") for _ in USES]
        if is_flushed:
            await producer.flush()
        uses = [use(future) for use, future in zip(USES, futures, strict=True)]
        *offsets, _ = await asyncio.gather(*uses, producer.flush())
        assert offsets == list(range(len(USES)))


@pytest.mark.parametrize("is_used_first", [False, True])
async def test_failure_is_received_with_its_last_future(is_used_first, tmp_path):
    async with producer_in(tmp_path) as producer:
        *futures, unread = [await producer.produce(b"") for _ in range(len(USES) + 1)]
        pairs = zip(USES, futures, strict=True)
        uses = asyncio.gather(*(use(future) for use, future in pairs), return_exceptions=True)
        if is_used_first:
            await asyncio.sleep(0)
        producer.pipeline.stop(TopicNotFound("t"))
        assert all(isinstance(error, DistlogError) for error in await uses)
        (loss,) = producer.pipeline.backlog.losses
        assert unread.done()
        assert loss.received_at == math.inf
        unread.exception()
        assert loss.received_at < math.inf
        assert {type(future) for future in futures} == {RecordFuture}


async def test_cancelled_future_keeps_its_record(tmp_path):
    async with producer_in(tmp_path) as producer:
        future = await producer.produce(b"")
        assert future.cancel()
        await producer.close()
    assert producer.last_offset == 0


async def test_handle_shows_that_the_client_has_closed_it(tmp_path):
    async with distlog.open(tmp_path, durability="os") as log:
        producer = await log.producer()
        assert not producer.is_closed
    assert producer.is_closed
