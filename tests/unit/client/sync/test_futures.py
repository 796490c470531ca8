"""The futures of a `SyncProducer` behave like those of the standard library."""

import asyncio
import contextvars
import gc
import sys
import threading
import tracemalloc
from concurrent.futures import (
    CancelledError,
    Future,
    InvalidStateError,
    ThreadPoolExecutor,
    as_completed,
    wait,
)
from contextlib import suppress
from functools import partial
from itertools import count, islice
from weakref import ref

import pytest

from distlog import SyncClient
from distlog.client.producing.pages import Page, offset_states, settle
from distlog.client.producing.sync_future import SyncRecordFuture
from distlog.errors import Overloaded, TopicNotFound
from tests.support.doomed_producers import doomed_sync_producer
from tests.support.interruptions import Signal


@pytest.fixture(autouse=True)
def frequent_switches():
    # A thread that a future wakes then runs before the event loop goes on.
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(interval_s)


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        yield client


def write(page, serial):
    """Do what the event loop does: the record's offset is its serial."""
    if page.claim(serial):
        settle([page], [serial], offset_states(serial, 0, of_several=False))


def test_future_has_all_standard_fields():
    page = Page()
    future = SyncRecordFuture(page, 7)
    assert all(hasattr(future, name) for name in vars(Future()))
    assert not hasattr(future, "other")
    assert "pending" in repr(future)
    write(page, 7)
    assert "finished returned int" in repr(future)


def test_only_an_unclaimed_record_can_be_cancelled():
    page = Page()
    waiting, claimed = (SyncRecordFuture(page, serial) for serial in (1, 2))
    called = []
    waiting.add_done_callback(called.append)
    assert page.claim(2)
    assert (waiting.running(), claimed.running()) == (False, True)
    assert (waiting.cancel(), waiting.cancel(), claimed.cancel()) == (True, True, False)
    assert (called, page.claim(1)) == ([waiting], False)
    assert wait([waiting, claimed], timeout=0) == ({waiting}, {claimed})
    for way in waiting.result, waiting.exception:
        with pytest.raises(CancelledError):
            way()


@pytest.mark.parametrize("outcome", [5, None, KeyError("the program gives up")], ids=repr)
def test_program_can_end_a_future(outcome):
    page = Page()
    future = SyncRecordFuture(page, 1)
    is_error = isinstance(outcome, Exception)
    end = future.set_exception if is_error else future.set_result
    called = []
    future.add_done_callback(called.append)
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(future.exception, 60), pool.submit(wait, [future], 60)]
        end(outcome)
    assert waits[0].result() is (outcome if is_error else None)
    assert waits[1].result().done == {future}
    assert called == [future]
    write(page, 1)
    assert page.is_done(1)
    assert called == [future]
    assert (future.exception() or future.result()) is outcome
    with pytest.raises(InvalidStateError):
        end(outcome)


def test_expired_wait_leaves_nothing_behind():
    page = Page()
    with pytest.raises(TimeoutError):
        SyncRecordFuture(page, 1).result(0)
    assert not any(page.wakers.values())


def test_callback_of_a_finished_future_runs_at_once(caplog):
    page = Page()
    write(page, 1)
    future = SyncRecordFuture(page, 1)
    called = []
    for callback in called.append, lambda _: 1 / 0, called.append:
        future.add_done_callback(callback)
    assert called == [future, future]
    assert [line.name for line in caplog.records] == ["concurrent.futures"]


@pytest.mark.parametrize("use", ["done", "result", "add_done_callback"])
def test_interrupted_use_holds_up_nobody(use):
    arguments = {"done": (), "result": (0,), "add_done_callback": (id,)}[use]
    with ThreadPoolExecutor(1) as other_thread:
        for number in count():
            signal = Signal(number)
            page = Page()
            future = SyncRecordFuture(page, 1)
            with suppress(TimeoutError):
                signal.call(getattr(future, use), *arguments)
            other_thread.submit(write, page, 1).result(20)
            assert other_thread.submit(partial(wait, [future], 0)).result(20).done, number
            if signal.left_count >= 0:
                break


@pytest.mark.parametrize("end", [write, Page.cancel])
def test_interrupted_wait_can_be_repeated(end):
    for number in count():
        signal = Signal(number)
        page = Page()
        future = SyncRecordFuture(page, 1)
        end(page, 1)
        with suppress(TimeoutError):
            signal.call(wait, [future])
        assert wait([future], timeout=0).done, number
        if signal.left_count >= 0:
            break


def test_first_use_races_with_the_result():
    def settle_all():
        for number in range(len(made)):
            barrier.wait()
            write(page, number)

    page = Page()
    made = [SyncRecordFuture(page, serial) for serial in range(300)]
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


def test_callback_may_wait_for_a_later_record(log, distlog):
    def write_another(_):
        waits.append(wait([producer.produce(b"b")], timeout=20))

    waits = []
    with log.producer(distlog.topic, linger_s=0.01) as producer:
        producer.produce(b"a").add_done_callback(write_another)
        producer.flush()
    assert [len(each.done) for each in waits] == [1]


def test_counters_are_current_after_result(log, distlog):
    with log.producer(distlog.topic, linger_s=600, batch_record_count=500) as producer:
        for end in range(500, 3000, 500):
            first, *_ = (producer.produce(b"a") for _ in range(500))
            first.result()
            assert (producer.last_offset, producer.acknowledged_count) == (end - 1, end)


def test_stop_is_complete_after_result(log):
    producer = doomed_sync_producer(log, linger_s=600, batch_record_count=2000)
    first, *_ = (producer.produce(b"a") for _ in range(2000))
    with pytest.raises(TopicNotFound):
        first.result()
    assert producer._producer.session.oldest_serial == float("inf")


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


def test_client_keeps_no_unused_future(log, distlog):
    with log.producer(distlog.topic, linger_s=600) as producer:
        future = ref(producer.produce(b"a"))
        assert future() is None


def test_kept_future_holds_little_memory(log, distlog):
    sys.setswitchinterval(0.005)
    tracemalloc.start()
    try:
        with log.producer(distlog.topic) as producer:
            futures = (producer.produce(bytes(100), key=b"%d" % key) for key in range(10_000))
            kept = list(islice(futures, 0, None, 500))
        gc.collect()
        size, _ = tracemalloc.get_traced_memory()
        kept_count = len(kept)
        kept.clear()
        assert size - tracemalloc.get_traced_memory()[0] < kept_count * 8000
    finally:
        tracemalloc.stop()


def test_callbacks_of_one_block_count_and_fail_alone(log, distlog, monkeypatch, caplog):
    def hang_and_raise(_):
        has_begun.set()
        is_released.wait(20)
        raise ZeroDivisionError

    for module in "process.callback_thread", "sync.sync_producer":
        monkeypatch.setattr(f"distlog.client.{module}.WAITING_COUNT_MAX", 10)
    monkeypatch.setattr("distlog.client.sync.sync_producer.FLUSH_CALLBACK_TIMEOUT_S", 0)
    has_begun = threading.Event()
    is_released = threading.Event()
    called = []
    with log.producer(distlog.topic, linger_s=600) as producer:
        producer.produce(b"a").add_done_callback(hang_and_raise)
        for _ in range(9):
            producer.produce(b"a").add_done_callback(called.append)
        producer.flush()
        assert has_begun.wait(20)
        with pytest.raises(Overloaded):
            producer.produce(b"a")
        is_released.set()
    log.close()
    assert [future.result() for future in called] == list(range(1, 10))
    assert [line.exc_info[0] for line in caplog.records if line.exc_info] == [ZeroDivisionError]
