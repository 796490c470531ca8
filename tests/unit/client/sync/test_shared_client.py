"""A call of a shared client waits only for its own work, and an old client holds no more memory."""

import asyncio
import gc
import threading
import traceback
import weakref

import pytest

from distlog import Client, SyncClient
from distlog.client.client import FAILED_PRODUCER_COUNT_MAX
from distlog.errors import DistlogError, Overloaded, TopicNotFound
from tests.support.process_cluster import until

TIMEOUT_S = 20


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        yield client


async def until_ended(pipelines):
    """Wait until the tasks of dropped producers have ended."""
    tasks = [task for task in asyncio.all_tasks() if task.get_name().startswith("producer ")]
    if tasks:
        _, running = await asyncio.wait(tasks, timeout=TIMEOUT_S)
        assert not running
    assert all(each().idle.is_set() for each in pipelines if each() is not None)


async def test_flush_leaves_later_records(distlog):
    async with Client(distlog.address) as log:
        producer = await log.producer(distlog.topic, linger_s=600)
        called = []
        (await producer.produce(b"earlier", timestamp_ms=5)).add_done_callback(called.append)
        flush = asyncio.create_task(producer.flush())
        await asyncio.sleep(0)
        later = await producer.produce(b"later")
        await asyncio.wait_for(flush, TIMEOUT_S)
        assert (len(called), later.done()) == (1, False)


def test_calls_leave_other_producers_callbacks(log, distlog, monkeypatch):
    def work(_):
        has_begun.set()
        is_released.wait(0.02)
        called.append(None)

    for module in "process.callback_thread", "sync.sync_producer":
        monkeypatch.setattr(f"distlog.client.{module}.WAITING_COUNT_MAX", 100)
    has_begun = threading.Event()
    is_released = threading.Event()
    called = []
    busy = log.producer(distlog.topic, linger_s=600, batch_record_count=2001)
    for _ in range(2000):
        busy.produce(b"").add_done_callback(work)
    busy.produce(b"fills the batch")
    assert has_begun.wait(TIMEOUT_S)
    log.produce(distlog.topic, b"single")
    with log.producer(distlog.topic) as other:
        other.produce(b"waits")
        other.produce_nowait(b"does not wait")
        other.flush()
    assert len(called) < 2000
    is_released.set()
    busy.flush()
    assert len(called) == 2000


def test_callback_that_produces_searches_no_queue(log, distlog, monkeypatch):
    def forward(_):
        producer.produce(b"forwarded")

    def is_from(*_):
        searchers.add(threading.current_thread())
        return True

    for module in "process.callback_thread", "sync.sync_producer":
        monkeypatch.setattr(f"distlog.client.{module}.WAITING_COUNT_MAX", 10)
    monkeypatch.setattr("distlog.client.producing.sync_future.SyncRecordFuture.is_from", is_from)
    searchers = set()
    with log.producer(distlog.topic, linger_s=600) as producer:
        for _ in range(100):
            producer.produce(b"").add_done_callback(forward)
        producer.flush()
    assert producer.acknowledged_count == 200
    assert searchers <= {threading.current_thread()}


def test_nowait_takes_records_up_to_the_memory_size(log, distlog):
    with log.producer(distlog.topic, memory_size=8 << 20) as producer:
        distlog.pause()
        try:
            for _ in range(60):
                producer.produce_nowait(bytes(100_000))
            with pytest.raises(Overloaded) as refusal:
                list(map(producer.produce_nowait, [bytes(100_000)] * 26))
        finally:
            distlog.resume()
    assert refusal.value.limit == 8 << 20
    assert 60 <= producer.acknowledged_count <= 84


def test_tracebacks_of_one_failure_do_not_grow(log, distlog):
    def depth_of(call):
        with pytest.raises(DistlogError) as raised:
            call()
        return len(traceback.extract_tb(raised.tb))

    producer = log.producer(distlog.topic, linger_s=600)
    log.delete_topic(distlog.topic)
    futures = [producer.produce(b"") for _ in range(5)]
    assert len({depth_of(producer.flush) for _ in range(5)}) == 1
    assert len({depth_of(future.result) for future in futures}) == 1


async def test_dropped_producer_writes_and_is_freed(distlog):
    async with Client(distlog.address) as log:
        producer = await log.producer(distlog.topic, linger_s=0.05)
        pipeline = weakref.ref(producer.pipeline)
        offset = await producer.produce(b"last")
        del producer
        await until_ended([pipeline])
        assert offset.result() == 0
        await (await log.producer(distlog.topic)).close()
        gc.collect()
        assert pipeline() is None


def test_dropped_sync_producer_ends(log, distlog):
    producer = log.producer(distlog.topic)
    pipeline = weakref.ref(producer._producer.pipeline)
    offset = producer.produce(b"last")
    del producer
    log._thread.run(until_ended([pipeline]))
    assert offset.result(0) == 0


@pytest.mark.parametrize("stop_on_failure", [True, False])
async def test_close_raises_for_dropped_producers(distlog, stop_on_failure):
    async def are_abandoned():
        return all(each.is_abandoned for each in log._producers())

    log = Client(distlog.address)
    count = FAILED_PRODUCER_COUNT_MAX + 5
    producers = [
        await log.producer(distlog.topic, stop_on_failure=stop_on_failure) for _ in range(count)
    ]
    await log.delete_topic(distlog.topic)
    while producers:
        await producers.pop().produce(b"lost")
    await until_ended([])
    await log.create_topic(distlog.topic)
    await until(are_abandoned, "all producers have noticed their end")
    await log.producer(distlog.topic)
    assert len(log._producers()) == FAILED_PRODUCER_COUNT_MAX + 1
    with pytest.raises(TopicNotFound):
        await log.close()
