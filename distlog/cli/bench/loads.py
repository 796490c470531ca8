"""The loads of `distlog bench`.

Each load is a coroutine that uses the client as a program does.
A load ends when `LoadSamples.take` grants no more records.  It raises the error of a failed call.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import struct
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Any

from distlog.cli.bench.samples import LoadSamples
from distlog.errors import InvalidRequest, ProducerStopped, Unreachable
from distlog.records.block import ATTRIBUTE_KAFKA, PREFIX_SIZE

if TYPE_CHECKING:
    from distlog.client import Client, Consumer, Producer

# The start of a record of the `tail` load: the id of the run, and the number of the record.
STAMP = struct.Struct("<QQ")
# The number in the record that marks the end of the run.
LAST = (1 << 64) - 1
# When the client groups single records, the load takes one sample for this many records.
RECORDS_PER_SAMPLE = 100
# A load that reads single records takes one sample for this many records.
READ_RECORDS_PER_SAMPLE = 1000


@dataclass(frozen=True, slots=True)
class Load:
    """The settings of a load.  Sizes are in bytes."""

    topic: str = ""
    record_size: int = 100
    # Records in a batch; 0: the client groups single records.
    batch: int = 0
    # Number of unacknowledged batches; unused if the client groups the records.
    in_flight: int = 16
    linger_s: float = 0.0
    memory_size: int = 32 << 20
    # How records are read: "records", "lists" or "batches".
    by: str = "records"
    # The offset to read from; None for the first offset of the topic.
    start: int | None = None
    # What the load waits for: the answer to a "call", the acknowledgement on a "stream", or the
    # record at the "tail" of the topic.
    of: str = "stream"
    callers: int = 1
    rate: float = 200.0
    timeout_s: float = 30.0


def payload_of(load: Load) -> bytes:
    """Return the bytes of a record: the same in each run, and incompressible."""
    return Random(1).randbytes(load.record_size)


# --- produce ---


async def produce(client: Client, load: Load, samples: LoadSamples) -> None:
    """Append records as fast as the cluster accepts them."""
    async with opened(client, load) as producer:
        if load.batch:
            await _produce_batches(producer, load, samples)
        else:
            await _produce_records(producer, load, samples)


async def _produce_batches(producer: Producer, load: Load, samples: LoadSamples) -> None:
    payload = payload_of(load)
    records = [payload] * load.batch
    room = asyncio.Semaphore(load.in_flight)
    while count := samples.take(load.batch):
        await room.acquire()
        began_at = samples.now()
        acknowledgement = await producer.produce_batch(records[:count])

        def done(
            future: asyncio.Future[range], began_at: float = began_at, count: int = count
        ) -> None:
            room.release()
            if not future.cancelled() and future.exception() is None:
                samples.add(began_at, count, count * len(payload))

        acknowledgement.add_done_callback(done)


async def _produce_records(producer: Producer, load: Load, samples: LoadSamples) -> None:
    payload = payload_of(load)
    while count := samples.take(RECORDS_PER_SAMPLE):
        began_at = samples.now()
        await producer.produce_many([payload] * (count - 1))
        # Acknowledgements come in the order of the records, so the last one covers the whole
        # sample.
        acknowledgement = await producer.produce(payload)

        def done(
            future: asyncio.Future[int], began_at: float = began_at, count: int = count
        ) -> None:
            if not future.cancelled() and future.exception() is None:
                samples.add(began_at, count, count * len(payload))

        acknowledgement.add_done_callback(done)


@asynccontextmanager
async def opened(client: Client, load: Load) -> AsyncIterator[Producer]:
    """Open a producer, and wait for all acknowledgements at the end.

    Raises the error that stopped the producer.
    """
    producer = await client.producer(
        load.topic,
        delivery_timeout_s=load.timeout_s,
        linger_s=load.linger_s,
        memory_size=load.memory_size,
    )
    try:
        # Instead of ProducerStopped, `flush` raises the error that stopped the producer.
        with contextlib.suppress(ProducerStopped):
            yield producer
        await producer.flush()
    finally:
        await producer.abort()


# --- consume ---


async def consume(client: Client, load: Load, samples: LoadSamples) -> None:
    """Read the topic from its start to its present end, again and again, as fast as possible."""
    topic = await client.describe_topic(load.topic)
    starts = {each.partition: each.start_offset for each in topic.partitions}
    ends = {each.partition: each.stable_offset for each in topic.partitions}
    if load.start is not None:
        if topic.others:
            problem = (
                f"{topic.name} has several partitions with separate offsets: leave this flag out"
            )
            raise InvalidRequest("--from", problem)
        starts = {0: load.start}
    has_start = bool(topic.others) or topic.start_offset <= starts[0] < ends[0]
    if starts == ends or not has_start:
        problem = (
            f"has no record from offset {starts[0]} on: its offsets are [{topic.start_offset}, "
            f"{topic.high_watermark}). Write some with distlog bench produce"
        )
        raise InvalidRequest(f"topic {topic.name}", problem)
    read = {"records": _read_records, "lists": _read_lists, "batches": _read_batches}[load.by]
    has_time = True
    while has_time:
        async with client.consume(load.topic, start=starts, end=ends) as consumer:
            has_time = await read(consumer, sum(ends.values()), samples)


async def _read_records(consumer: Consumer, end: int, samples: LoadSamples) -> bool:
    """Read single records until the consumer's positions add up to `end`.

    Like the other two readers, it returns whether the run has time for another pass.
    """
    while remaining := end - sum(consumer.positions.values()):
        count = samples.take(min(READ_RECORDS_PER_SAMPLE, remaining))
        left = count
        if not count:
            return False
        size = 0
        began_at = samples.now()
        async for record in consumer:
            size += len(record.value)
            left -= 1
            if not left:
                break
        samples.add(began_at, count - left, size)
    return True


async def _read_lists(consumer: Consumer, _end: int, samples: LoadSamples) -> bool:
    began_at = samples.now()
    count = 0
    async for batch in consumer.batches():
        count = len(batch.offsets())
        if not samples.take(count):
            return False
        size = 0
        for record in batch.records():
            size += len(record.value)
        samples.add(began_at, count, size)
        began_at = samples.now()
    return count > 0


async def _read_batches(consumer: Consumer, _end: int, samples: LoadSamples) -> bool:
    began_at = samples.now()
    count = 0
    async for batch in consumer.batches():
        count = len(batch.offsets())
        if not samples.take(count):
            return False
        size = len(batch.frames)
        if not batch.attributes & ATTRIBUTE_KAFKA:
            size -= PREFIX_SIZE * batch.record_count
        samples.add(began_at, count, size * len(batch.wanted) // batch.record_count)
        began_at = samples.now()
    return count > 0


# --- latency ---


async def latency(client: Client, load: Load, samples: LoadSamples) -> None:
    """In each caller, append one record at a time, and wait for that record."""
    if load.of == "tail":
        await _follow(client, load, samples)
    elif load.of == "call":
        await _call(client, load, samples)
    else:
        await _stream(client, load, samples)


async def _call(client: Client, load: Load, samples: LoadSamples) -> None:
    payload = payload_of(load)

    async def caller() -> None:
        while samples.take(1):
            began_at = samples.now()
            await client.produce(payload, topic=load.topic)
            samples.add(began_at, 1, len(payload))

    await _together(load.callers, caller)


async def _stream(client: Client, load: Load, samples: LoadSamples) -> None:
    payload = payload_of(load)
    async with opened(client, load) as producer:

        async def caller() -> None:
            while samples.take(1):
                began_at = samples.now()
                await (await producer.produce(payload))
                samples.add(began_at, 1, len(payload))

        await _together(load.callers, caller)


async def _together(count: int, caller: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run `count` callers to their end.  If one fails, cancel the others and raise its error."""
    tasks = [asyncio.create_task(caller()) for _ in range(count)]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def _follow(client: Client, load: Load, samples: LoadSamples) -> None:
    """Append records at a fixed rate, and measure when a consumer at the tail receives each."""
    tail = _TailLoad(load, samples)
    topic = await client.describe_topic(load.topic)
    start = {each.partition: each.high_watermark for each in topic.partitions}
    async with (
        client.consume(load.topic, start=start) as consumer,
        opened(client, load) as producer,
    ):
        reading = asyncio.create_task(tail.read(consumer))
        try:
            await tail.write(producer, reading)
            await asyncio.wait([reading], timeout=load.timeout_s)
            if not reading.done():
                problem = (
                    f"{tail.missing_count} acknowledged records did not arrive within "
                    f"{load.timeout_s:g} s"
                )
                raise Unreachable("the nodes that the consumer read from", problem)
            reading.result()
        finally:
            reading.cancel()
            await asyncio.wait([reading])


class _TailLoad:
    """Writes stamped records, and measures each record's way to a consumer."""

    def __init__(self, load: Load, samples: LoadSamples) -> None:
        self._samples = samples
        self._interval_s = 1 / load.rate
        self._filler = payload_of(load)[STAMP.size :]
        # The id of this run, because other programs may write to the same topic.
        self._run = secrets.randbits(64)
        # When the load gave each record to the producer; removed when the record arrives.
        self._given_at: dict[int, float] = {}

    @property
    def missing_count(self) -> int:
        """Return how many records have not arrived."""
        return len(self._given_at)

    async def write(self, producer: Producer, reading: asyncio.Task[None]) -> None:
        """Append at the given rate until the run is over or the consumer has stopped."""
        loop = asyncio.get_running_loop()
        next_at = loop.time()
        number = 0
        while not reading.done() and self._samples.take(1):
            self._given_at[number] = self._samples.now()
            await producer.produce(STAMP.pack(self._run, number) + self._filler)
            number += 1
            next_at += self._interval_s
            await asyncio.sleep(max(0.0, next_at - loop.time()))
        await producer.produce(STAMP.pack(self._run, LAST) + self._filler)
        await producer.flush()

    async def read(self, consumer: Consumer) -> None:
        """Read until all records have arrived.

        The record that marks the end can arrive before the last records of other partitions.
        """
        is_last_here = False
        async for record in consumer:
            if len(record.value) < STAMP.size:
                continue
            run, number = STAMP.unpack_from(record.value)
            if run != self._run:
                continue
            if number == LAST:
                is_last_here = True
            else:
                self._samples.add(self._given_at.pop(number), 1, len(record.value))
            if is_last_here and not self._given_at:
                return
