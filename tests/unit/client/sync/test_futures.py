"""The futures of a `SyncProducer` behave like those of the standard library."""

import asyncio
import contextvars
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor, as_completed, wait

import pytest

from distlog import SyncClient
from distlog.client.producing import futures
from distlog.errors import TopicNotFound

pytestmark = pytest.mark.usefixtures("each_future")


@pytest.fixture(params=["light", "standard"])
def each_future(request, monkeypatch):
    if request.param == "standard":
        monkeypatch.setattr(futures, "LIGHT_VERSION_MAX", (3, 0))
    # A thread that a future wakes then runs before the event loop goes on.
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(interval_s)


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        yield client


def test_future_has_all_standard_fields():
    future = futures.sync_future_maker()()
    assert not future.done()
    assert all(hasattr(future, name) for name in vars(Future()))


def test_first_use_races_with_the_result():
    def settle_all():
        for number, future in enumerate(made):
            barrier.wait()
            if future.claim():
                future.settle(number)

    make = futures.sync_future_maker()
    made = [make() for _ in range(300)]
    called = []
    barrier = threading.Barrier(2, timeout=20)
    with ThreadPoolExecutor(1) as pool:
        settling = pool.submit(settle_all)
        for number, future in enumerate(made):
            barrier.wait()
            is_cancelled = number % 3 == 0 and future.cancel()
            future.add_done_callback(called.append)
            assert is_cancelled or future.result(20) == number
    settling.result()
    assert sorted(map(id, called)) == sorted(map(id, made))


def test_all_ways_to_wait(log, distlog):
    async def wrapped(future):
        return await asyncio.wrap_future(future)

    ways = [
        lambda future: future.result(),
        lambda future: future.exception() or future.result(),
        lambda future: wait([future]).done.pop().result(),
        lambda future: next(as_completed([future])).result(),
        lambda future: asyncio.run(wrapped(future)),
    ]
    with ThreadPoolExecutor(5) as pool, log.producer(distlog.topic, linger_s=600) as producer:
        future = producer.produce(b"a")
        waits = [pool.submit(way, future) for way in ways]
        with pytest.raises(TimeoutError):
            future.result(0.02)
    assert [each.result() for each in waits] == [0] * 5


def test_counters_are_current_after_result(log, distlog):
    with log.producer(distlog.topic, linger_s=600, batch_record_count=500) as producer:
        for count in range(500, 3000, 500):
            first, *_ = (producer.produce(b"a") for _ in range(500))
            first.result()
            assert (producer.last_offset, producer.acknowledged_count) == (count - 1, count)


def test_stop_is_complete_after_result(log):
    producer = log.producer("missing", linger_s=600, batch_record_count=2000)
    first, *_ = (producer.produce(b"a") for _ in range(2000))
    with pytest.raises(TopicNotFound):
        first.result()
    assert producer._producer.oldest_serial == float("inf")


def test_callbacks_keep_order_and_context(log, distlog, monkeypatch):
    number = contextvars.ContextVar("number")
    seen = []
    with log.producer(distlog.topic, linger_s=600) as producer:
        for index in range(10):
            # Every second record finds the intake full, and bypasses it.
            monkeypatch.setattr("distlog.client.sync.sync_producer.INTAKE_SIZE_MAX", index % 2)
            number.set(index)
            producer.produce(b"a").add_done_callback(lambda _: seen.append(number.get()))
    assert seen == list(range(10))
