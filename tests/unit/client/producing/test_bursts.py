"""A burst leaves a window exactly as its single records would, and the intake ends cleanly."""

import asyncio
import math
import sys
from itertools import count
from operator import itemgetter
from random import Random
from signal import SIGUSR2
from types import SimpleNamespace

import pytest

import distlog
from distlog.client.producing.accumulator import encode
from distlog.client.producing.admission import Admission
from distlog.client.producing.identities import ProducerIdentity
from distlog.client.producing.intake import ITEM_COST
from distlog.client.producing.pages import Page
from distlog.client.producing.pipeline import Pipeline
from distlog.client.producing.producer import Producer
from distlog.client.producing.sender import Sender
from distlog.client.producing.session import ProducerSession
from distlog.client.producing.window import ALONE_SIZE_MIN, BatchLimits, Window
from distlog.client.results.backlog import UnacknowledgedRecords
from distlog.errors import (
    InvalidRequest,
    PartitionNotFound,
    ProducerStopped,
    RecordTooLarge,
    TopicNotFound,
)
from distlog.records.delays import DELIVER_AT
from tests.support.interruptions import LateSignal, Signal, handling, time_out

RECORD = {"value": b"", "key": None, "headers": (), "partition": None, "timestamp_ms": None}
UNUSUAL = [
    {"key": None},
    {"key": None, "headers": [("h", b"")]},
    {"key": b"k", "value": None},
    {"timestamp_ms": 5},
    {"headers": [(DELIVER_AT, b"5")]},
    {"headers": [("null", None)]},
    {"partition": 0},
    {"value": bytes(ALONE_SIZE_MIN)},
]


def producer_with(limits, partition_count):
    """Return a producer that sends nothing, as long as its caller does not yield."""
    routing = SimpleNamespace(shard=0, of_shard=lambda _: routing)
    shards = [0] * partition_count
    options = {"delivery_timeout_s": 1, "answer_timeout_s": 1, "limits": limits}
    backlog = UnacknowledgedRecords()
    pipeline = Pipeline(routing, "t", ProducerIdentity(1, 0), shards, backlog, **options)
    return Producer(ProducerSession(pipeline))


def give(producer, **fields):
    """Queue a record as the thread of a `SyncProducer` does."""
    producer.admission.intake.give(encode(**RECORD | fields), Page(), may_wait=False)


def random_records(random):
    has_keys = random.random() < 0.7
    unusual = random.sample(UNUSUAL, random.randint(1, 3))
    chance = random.choice((0, 0.002, 0.1))
    timed_share = random.choice((0, 0, 0.9, 1))
    records = []
    for _ in range(random.choice((3, 100, 1500))):
        record = RECORD | {"value": random.randbytes(random.choice((0, 9, 70)))}
        if random.random() < timed_share:
            record["timestamp_ms"] = random.randrange(1 << 40)
        if has_keys:
            record["key"] = random.randbytes(random.choice((1, 8, 8, 13)))
        if random.random() < chance:
            record |= random.choice(unusual)
        records.append(record)
    return records


def state_of(producer):
    """Return all that a window knows, with its blocks in the order of their cuts."""
    (window,) = producer.pipeline.windows
    blocks = [*(each.contents for each in window._blocks), *window._open.values()]
    plain = {name: value for name, value in vars(window).items() if isinstance(value, int | set)}
    return (
        plain,
        producer.session.oldest_serial,
        list(window._open),
        [each.request for each in window._blocks],
        [(each.number, each.size, each.records, each.serials, each.converted) for each in blocks],
    )


@pytest.mark.seeds(200, sample=30)
async def test_burst_makes_the_same_blocks(seed, monkeypatch):
    random = Random(seed)
    limits = BatchLimits(random.choice((200, 3000, 1 << 20)), random.choice((5, 80, 10_000)))
    partition_count = random.choice((1, 3, 16, 40))
    singly, together = (producer_with(limits, partition_count) for _ in range(2))
    monkeypatch.setattr(Window, "room", 1 << 30)
    monkeypatch.setattr(Window, "is_full", False)
    for _ in range(3):
        for record in random_records(random):
            singly.produce_nowait(**record)
            give(together, **record)
        while together.admission.intake.items:
            together.admission.intake.take_ready()
        assert state_of(together) == state_of(singly)
        if random.random() < 0.5:
            for producer in singly, together:
                producer.pipeline.windows[0].cut()
    await stop(singly, together)


@pytest.mark.seeds(100, sample=10)
async def test_rows_make_the_same_blocks(seed, monkeypatch):
    async def never_yield(_self):
        pass

    random = Random(seed)
    limits = BatchLimits(random.choice((3000, 1 << 20)), random.choice((80, 10_000)))
    partition_count = random.choice((1, 3, 40))
    singly, together = (producer_with(limits, partition_count) for _ in range(2))
    monkeypatch.setattr(Window, "is_full", False)
    monkeypatch.setattr(Window, "room", 1 << 30)
    monkeypatch.setattr(Sender, "let_send", never_yield)
    monkeypatch.setattr(Admission, "_yield", never_yield)
    records = random_records(random) + random_records(random)
    for record in records:
        singly.produce_nowait(**record)
    fields = itemgetter("value", "key", "headers", "timestamp_ms", "partition")
    await together.admission.take_rows(map(fields, records))
    # A call that joins a line uses up a serial, so only the requests are equal.
    for producer in singly, together:
        producer.pipeline.windows[0].cut()
    assert state_of(together)[3] == state_of(singly)[3]
    await stop(singly, together)


@pytest.mark.parametrize(
    ("row", "error"),
    [
        ((bytes(3000), b"k", (), None, None), RecordTooLarge),
        ((b"", b"k", (), None, 2), PartitionNotFound),
        ((b"", b"k", (), None, -1), PartitionNotFound),
        ((b"", b"k", (), 1 << 60, None), InvalidRequest),
        ((), ValueError),
    ],
)
async def test_only_rows_before_a_refused_one_are_written(row, error, tmp_path):
    rows = [(b"%d" % number, b"k", (), None, None) for number in range(1500)]
    async with distlog.open(tmp_path, durability="os") as log:
        await log.create_topic("t", partition_count=2, configs={"max.message.bytes": 2000})
        async with log.producer("t") as producer:
            with pytest.raises(error):
                await producer.admission.take_rows([*rows, row, *rows])
        values = [record.value async for record in log.consume("t", end="latest")]
        assert values == [value for value, *_ in rows]


async def test_rows_wait_at_the_memory_limit():
    producer = producer_with(BatchLimits(memory_size_max=50_000), 3)
    (window,) = producer.pipeline.windows
    taking = producer.admission.take_rows(
        (b"", b"%d" % number, (), None, None) for number in count()
    )
    # Only up to its first wait, so that the producer sends nothing.
    taking.send(None)
    assert 50_000 <= window.cost < 50_150
    assert not producer.admission.intake.items
    taking.close()
    await stop(producer)


@pytest.mark.parametrize("record_count_max", [10, 10_000])
async def test_burst_ends_with_the_record_that_fills_the_window(record_count_max):
    producer = producer_with(BatchLimits(1 << 20, record_count_max, 50_000), 3)
    (window,) = producer.pipeline.windows
    for number in range(1000):
        give(producer, key=b"%d" % number)
    for _ in range(1000):
        producer.admission.intake.take_ready()
    assert 50_000 <= window.cost < 50_150
    await stop(producer)


async def test_intake_counts_records_that_arrive_during_a_pop():
    def switch_threads(frame, event, _argument):
        if event == "c_return" and frame.f_code.co_name == "_pop":
            give(producer)

    producer = producer_with(BatchLimits(), 1)
    intake = producer.admission.intake
    give(producer)
    sys.setprofile(switch_threads)
    try:
        intake._pop(1)
    finally:
        sys.setprofile(None)
    assert intake.size == len(intake.items) * ITEM_COST > 0
    await stop(producer)


async def test_interrupted_burst_takes_each_record_once():
    async def state_after(signal):
        producer = producer_with(BatchLimits(), 2)
        (window,) = producer.pipeline.windows
        window.adaptive_limit.batch_size = 45
        # Python ignores what `Signal` raises while it closes a generator.
        producer.admission.accumulator._turns.choices = lambda *_: iter(())
        for number in range(12):
            give(producer, key=b"%d" % number)
        try:
            signal.call(producer.admission.intake.take_ready)
        except TimeoutError:
            producer.admission.intake.take_ready()
        else:
            assert signal.left_count >= 0, "the program's exception was swallowed"
        window.cut()
        state = state_of(producer)
        await stop(producer)
        return state, producer.session.oldest_serial

    expected = await state_after(Signal(math.inf))
    for number in count():
        signal = Signal(number)
        assert await state_after(signal) == expected, number
        if signal.left_count >= 0:
            break


async def test_signal_between_two_records_takes_each_once():
    def add_and_signal(*arguments):
        del intake._add_item
        intake._add_item(*arguments)
        _late = LateSignal()

    producer = producer_with(BatchLimits(), 2)
    intake = producer.admission.intake
    # As with several shards, the intake takes one record at a time.
    producer.pipeline.only = None
    for number in range(6):
        give(producer, key=b"%d" % number)
    intake._add_item = add_and_signal
    with handling(time_out, SIGUSR2), pytest.raises(TimeoutError):
        intake.take_ready()
    intake.take_ready()
    (window,) = producer.pipeline.windows
    assert window.record_count == 6
    await stop(producer)


async def test_record_behind_a_waiting_call_cannot_be_cancelled():
    producer = producer_with(BatchLimits(), 1)
    (window,) = producer.pipeline.windows
    with producer.admission._join_line(None, None, 1):
        futures = [await producer.produce(b"%d" % number) for number in range(3)]
        futures[1].cancel()
        assert not len(window)
    producer.produce_nowait(b"3")
    assert window._open[0].records == [b"0", b"1", b"2", b"3"]
    await stop(producer)


async def test_cancelled_record_behind_a_lookup_is_withdrawn(tmp_path):
    async with distlog.open(tmp_path, durability="os") as log:
        await log.create_topic("t", partition_count=2)
        async with log.producer("t") as producer:
            await log.add_partitions("t", partition_count=3)
            futures = [producer.produce_nowait(b"%d" % number, partition=2) for number in range(5)]
            futures[3].cancel()
        values = [record.value async for record in log.consume("t", end="latest")]
        assert values == [b"0", b"1", b"2", b"4"]


async def test_records_behind_a_lookup_begin_no_bursts():
    producer = producer_with(BatchLimits(), 3)
    bursts = []
    accumulator = producer.admission.accumulator
    choose_all = accumulator.choose_all
    accumulator.choose_all = lambda items: bursts.append(items) or choose_all(items)
    producer.produce_nowait(b"v", partition=3)
    for number in range(100):
        producer.produce_nowait(b"v", key=b"%d" % number)
    assert len(bursts) == 1
    producer.pipeline.stop(TopicNotFound("t"))
    await stop(producer)


@pytest.mark.parametrize("end", ["close", "failure"])
async def test_record_that_meets_the_end_is_turned_down(end):
    def end_then_number():
        # The event loop acts after another thread has checked the producer, and before it appends.
        if end == "close":
            producer.session._cancel_task()
        else:
            producer.pipeline.stop(TopicNotFound("t"))
        return 1

    producer = producer_with(BatchLimits(), 1)
    producer.admission.intake._next_serial = end_then_number
    with pytest.raises(ProducerStopped):
        give(producer)
    await stop(producer)
    (turned_down,) = producer.pipeline.backlog.losses
    assert turned_down.received_at < math.inf


async def stop(*producers):
    for producer in producers:
        producer.session._cancel_task()
    await asyncio.gather(*(producer.abort() for producer in producers))
