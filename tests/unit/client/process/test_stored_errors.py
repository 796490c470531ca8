"""The client raises copies of the errors that it stores, so they keep nothing of the program."""

import asyncio
import gc
import threading
import weakref
from contextlib import suppress

import pytest

from distlog import Client, SyncClient
from distlog.client.process.stored_errors import copy_of
from distlog.client.producing import pipeline
from distlog.errors import DistlogError, InvalidRequest, ProducerStopped, TopicNotFound
from tests.support.doomed_producers import doomed_producer, doomed_sync_producer


def by_flush(producer):
    producer.produce(b"result")
    producer.flush()


def by_future(producer):
    producer.produce(b"result").result()


def by_produce(producer):
    producer.produce(b"result").exception()
    producer.produce(b"result")


def by_loop(producer):
    producer.produce(b"result")


@pytest.fixture
def log(distlog, monkeypatch):
    monkeypatch.setattr(pipeline, "RELEASE_INTERVAL_S", 0.01)
    with SyncClient(distlog.address) as client:
        with client.producer(distlog.topic) as producer:
            producer.produce_many([b"input"] * 3)
        yield client


@pytest.fixture
def no_collections():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collections")
@pytest.mark.parametrize("stop_on_failure", [True, False])
@pytest.mark.parametrize("fail", [by_flush, by_future, by_produce, by_loop])
def test_error_keeps_no_consumer(log, distlog, fail, stop_on_failure):
    producer = doomed_sync_producer(log, stop_on_failure=stop_on_failure)
    freed = threading.Event()

    def work():
        records = log.consume(distlog.topic, group=distlog.topic, end="latest")
        weakref.finalize(records, freed.set)
        for record in records:
            if record.offset == 0:
                fail(producer)

    with suppress(TopicNotFound, ProducerStopped):
        work()
        pytest.fail("the topic does not exist")
    assert freed.wait(10)
    # The client's `close` must not raise a stop that the program knows.
    if not stop_on_failure:
        producer.abort()


@pytest.mark.parametrize("wait", [lambda future: future, asyncio.gather], ids=["await", "gather"])
@pytest.mark.usefixtures("log")
async def test_error_keeps_no_async_worker(distlog, wait):
    workers = weakref.WeakSet()

    async def work():
        jobs = client.queue(distlog.topic, group=distlog.topic)
        workers.add(jobs)
        await anext(jobs)
        await wait(await producer.produce(b"result"))

    async with Client(distlog.address) as client:
        producer = await doomed_producer(client)
        with suppress(TopicNotFound):
            await work()
        async with asyncio.timeout(10):
            while workers:
                await client.list_topics()
                gc.collect()


@pytest.mark.parametrize("fail", [by_flush, by_future, by_loop])
def test_raised_error_is_the_producers_failure(log, distlog, fail):
    producer = doomed_sync_producer(log)
    records = log.consume(distlog.topic, group=distlog.topic, end="latest")
    with pytest.raises(TopicNotFound) as caught:
        [fail(producer) for record in records if record.offset == 0]
    assert caught.value is producer.failure
    with pytest.raises(ProducerStopped) as refused:
        producer.produce(b"result")
    assert refused.value.__cause__ is producer.failure


@pytest.mark.parametrize("stop_on_failure", [True, False])
def test_close_raises_the_error_of_the_future(log, stop_on_failure):
    future = doomed_sync_producer(log, stop_on_failure=stop_on_failure).produce(b"result")
    with pytest.raises(TopicNotFound) as caught:
        log.close()
    assert caught.value is future.exception()


def test_close_raises_a_stop_that_nothing_has_raised(log):
    assert doomed_sync_producer(log).produce(b"result").exception()
    with pytest.raises(TopicNotFound):
        log.close()


@pytest.mark.parametrize("fail", [by_flush, by_future, by_produce, by_loop])
def test_stopped_shared_producer_ends_run(log, distlog, fail, caplog):
    producer = doomed_sync_producer(log)
    jobs = log.queue(distlog.topic, group=distlog.topic, until_empty=True, retry_delay_s=0)
    with pytest.raises(TopicNotFound):
        jobs.run(lambda _: fail(producer))
    assert "stop_on_failure=False" in caplog.text


@pytest.mark.parametrize("base", [Exception, DistlogError])
async def test_exception_of_the_program_is_not_copied(distlog, base):
    class Refused(base):
        def __init__(self, *, code):
            self.code = code

    own = Refused(code=7)

    def refuse(_partitions):
        raise own

    async with Client(distlog.address) as client:
        with pytest.raises(Refused) as caught:
            await anext(client.consume(distlog.topic, group=distlog.topic, on_assigned=refuse))
    assert caught.value is own


def test_copy_shares_the_cause_but_no_notes():
    stored = InvalidRequest("field", "problem", cause="reason")
    stored.__cause__ = TopicNotFound("missing")
    stored.add_note("first")
    copied = copy_of(stored)
    copied.add_note("second")
    assert copied.fields() == stored.fields()
    assert copied.__cause__ is stored.__cause__
    assert stored.__notes__ == ["first"]
