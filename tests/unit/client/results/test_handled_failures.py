"""Threads that catch the failures of their records, at a real node."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from multiprocessing.pool import ThreadPool

import pytest

from distlog import SyncClient
from distlog.errors import ProducerStopped, TopicNotFound

pytestmark = pytest.mark.slow


def produce_after_stop(producer):
    wait([producer.produce(b"a")])
    producer.produce(b"b")


def raise_exception(producer):
    raise producer.produce(b"a").exception()


WAYS = (
    lambda producer: producer.produce(b"a"),
    lambda producer: producer.produce(b"a").result(),
    lambda producer: producer.produce_batch([b"a", b"b"]).result(),
    lambda producer: producer.produce_many([b"a", b"b"]),
    lambda producer: producer.produce_many(iter([b"a", b"b"])),
    produce_after_stop,
    raise_exception,
)


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        with client.producer(distlog.topic) as producer:
            producer.produce_batch([b"input"] * len(WAYS))
        yield client


def offsets_of(log, topic, loop, process):
    """Process all inputs, and return their offsets with each repetition."""
    offsets = []

    def handle(record):
        offsets.append(record.offset)
        if offsets.count(record.offset) == 1:
            process(record)

    if loop == "queue":
        log.queue(topic, group=topic, until_empty=True, retry_delay_s=0, prefetch=9).run(handle)
    else:
        with log.consume(topic, group=topic, end="latest") as records:
            while not records.has_ended:
                with suppress(TopicNotFound):
                    for record in records:
                        handle(record)
    return sorted(offsets)


@pytest.mark.parametrize("is_in_pool", [False, True])
@pytest.mark.parametrize("loop", ["group", "queue"])
def test_handled_failure_repeats_nothing(log, distlog, loop, is_in_pool):
    def fail(record):
        with pytest.raises((TopicNotFound, ProducerStopped)), log.producer("missing") as producer:
            WAYS[record.offset](producer)

    with ThreadPoolExecutor(2) as pool:
        process = (lambda record: pool.submit(fail, record)) if is_in_pool else fail
        assert offsets_of(log, distlog.topic, loop, process) == list(range(len(WAYS)))


@pytest.mark.parametrize("loop", ["group", "queue"])
def test_earlier_input_is_repeated(log, distlog, loop):
    producer = log.producer("missing", linger_s=600, stop_on_failure=False)

    def process(record):
        if record.offset in (1, 2):
            producer.produce(b"result")
        if record.offset == 2:
            with suppress(TopicNotFound):
                producer.flush()

    offsets = offsets_of(log, distlog.topic, loop, process)
    assert [offsets.count(each) for each in (0, 1, 3)] == [1, 2, 1]
    assert loop == "group" or offsets.count(2) == 1


@pytest.mark.parametrize("loop", ["group", "queue"])
def test_call_in_pool_handles_no_earlier_call(log, distlog, loop):
    producer = log.producer("missing", linger_s=600, stop_on_failure=False)

    def process(record):
        if record.offset == 1:
            pool.submit(producer.produce, b"result").result()
        if record.offset == 2:
            assert isinstance(pool.submit(producer.flush).exception(), TopicNotFound)

    with ThreadPoolExecutor(1) as pool:
        assert offsets_of(log, distlog.topic, loop, process).count(1) == 2


def test_refusal_in_pool_handles_no_earlier_input(log, distlog):
    producer = log.producer("missing", linger_s=600)

    def process(record):
        if record.offset == 1:
            pool.apply(producer.produce, [b"result"])
        if record.offset == 2:
            with pytest.raises(TopicNotFound):
                producer.flush()
            with pytest.raises(ProducerStopped):
                pool.apply(producer.produce, [b"result"])
            pool.close()

    with ThreadPool(1) as pool:
        assert offsets_of(log, distlog.topic, "group", process).count(1) == 2


@pytest.mark.parametrize("loop", ["group", "queue"])
def test_late_callback_handles_nothing(log, distlog, loop):
    def process(record):
        if record.offset == 1:
            producer = log.producer("missing")
            future = producer.produce(b"result")
            wait([future])
            future.add_done_callback(lambda done: done.exception())
            producer.abort()

    assert offsets_of(log, distlog.topic, loop, process).count(1) == 2
