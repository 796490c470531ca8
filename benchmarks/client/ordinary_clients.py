"""The loops of ordinary programs, written for each of the four clients of `ordinary`.

All classes have the same methods, as far as their client allows.  A method runs its loop under
`Meter.timed`, with the start of its consumer.  Kafka's producers are idempotent, as distlog's are.
Kafka's consumers join no group, which spares them the wait for a rebalance.
"""

import asyncio
import gc
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from itertools import islice
from typing import Any, NamedTuple

import aiokafka
import confluent_kafka

from benchmarks.harness.cluster import TIMEOUT_S, BenchCluster
from distlog import Client, SyncClient


class Event(NamedTuple):
    value: bytes
    key: bytes | None
    headers: list[tuple[str, bytes]]


class Meter:
    """The addresses of a cluster, and the cost of the last loop on it."""

    def __init__(self, cluster: BenchCluster) -> None:
        self.cluster = cluster
        self.grpc = ",".join(cluster.address(name) for name in cluster.pids)
        self.kafka = ",".join(cluster.address(name, "kafka") for name in cluster.pids)
        # The CPU time of this process, and of all nodes.
        self.client_s = 0.0
        self.nodes_s = 0.0
        self.elapsed_s = 0.0

    @contextmanager
    def timed(self) -> Iterator[None]:
        gc.collect()
        nodes_s = self._nodes_used_s()
        client_s = time.process_time()
        began_at = time.perf_counter()
        yield
        self.elapsed_s = time.perf_counter() - began_at
        self.client_s = time.process_time() - client_s
        self.nodes_s = self._nodes_used_s() - nodes_s

    def _nodes_used_s(self) -> float:
        return sum(self.cluster.processor_s().values())


class SyncLoops:
    name = "`SyncClient`"

    def __init__(self, meter: Meter) -> None:
        self._meter = meter

    def write(self, topic: str, events: Sequence[Event]) -> None:
        with self._client() as log, log.producer(topic) as producer, self._meter.timed():
            for value, key, headers in events:
                producer.produce(value, key=key, headers=headers)
            producer.flush()

    def write_with_callbacks(self, topic: str, events: Sequence[Event]) -> None:
        def note(future: Future[int]) -> None:
            offsets.append(future.result())

        offsets: list[int] = []
        with self._client() as log, log.producer(topic) as producer, self._meter.timed():
            for value, key, headers in events:
                producer.produce(value, key=key, headers=headers).add_done_callback(note)
            producer.flush()
        assert len(offsets) == len(events)

    def read(self, topic: str, count: int, group: str | None) -> None:
        with self._client() as log, self._meter.timed():
            for record in log.consume(topic, group=group, end="latest"):
                _ = record.value, record.key, record.headers
                count -= 1
        assert count == 0

    def transform(self, topic: str, count: int, group: str, target: str) -> None:
        with (
            self._client() as log,
            log.producer(target) as producer,
            self._meter.timed(),
            log.consume(topic, group=group) as records,
        ):
            for record in islice(records, count):
                producer.produce(record.value.upper(), key=record.key, headers=record.headers)
            producer.flush()

    def _client(self) -> SyncClient:
        log = SyncClient(self._meter.grpc)
        log.servers()
        return log


class ConfluentLoops:
    name = "confluent-kafka"

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._settings = {"bootstrap.servers": meter.kafka, "log_level": 0}

    def write(self, topic: str, events: Sequence[Event], *, is_singly: bool = False) -> None:
        producer = self._producer(topic)
        with self._meter.timed():
            for value, key, headers in events:
                producer.produce(topic, value, key, headers=headers or None)
                if is_singly:
                    producer.flush(TIMEOUT_S)
                else:
                    producer.poll(0)
            assert producer.flush(TIMEOUT_S) == 0

    def write_with_callbacks(self, topic: str, events: Sequence[Event]) -> None:
        def note(_error: object, message: Any) -> None:
            offsets.append(message.offset())

        offsets: list[int] = []
        producer = self._producer(topic)
        with self._meter.timed():
            for value, key, headers in events:
                producer.produce(topic, value, key, headers=headers or None, on_delivery=note)
                producer.poll(0)
            assert producer.flush(TIMEOUT_S) == 0
        assert len(offsets) == len(events)

    def read(self, topic: str, count: int, _group: str | None) -> None:
        with self._timed_consumer(topic) as consumer:
            for _ in range(count):
                record = consumer.poll(TIMEOUT_S)
                assert not record.error()
                _ = record.value(), record.key(), record.headers()

    def transform(self, topic: str, count: int, _group: str, target: str) -> None:
        producer = self._producer(target)
        with self._timed_consumer(topic) as consumer:
            for _ in range(count):
                record = consumer.poll(TIMEOUT_S)
                value = record.value().upper()
                producer.produce(target, value, record.key(), headers=record.headers())
                producer.poll(0)
            assert producer.flush(TIMEOUT_S) == 0

    def _producer(self, topic: str) -> Any:
        settings = {"enable.idempotence": True, "queue.buffering.max.messages": 0}
        producer = confluent_kafka.Producer(self._settings | settings)
        # The first record waits for the producer's id, which can take half a second.
        producer.produce("default", b"")
        assert producer.flush(TIMEOUT_S) == 0
        producer.list_topics(topic, TIMEOUT_S)
        return producer

    @contextmanager
    def _timed_consumer(self, topic: str) -> Iterator[Any]:
        # By default, a consumer whose queue is full pauses for a second.
        settings = {"group.id": "confluent", "fetch.queue.backoff.ms": 10}
        with closing(confluent_kafka.Consumer(self._settings | settings)) as consumer:
            numbers = consumer.list_topics(topic, TIMEOUT_S).topics[topic].partitions
            with self._meter.timed():
                consumer.assign([confluent_kafka.TopicPartition(topic, n, 0) for n in numbers])
                yield consumer


class AsyncLoops:
    name = "`Client`"

    def __init__(self, meter: Meter) -> None:
        self._meter = meter

    async def write(self, topic: str, events: Sequence[Event]) -> None:
        async with Client(self._meter.grpc) as log, log.producer(topic) as producer:
            with self._meter.timed():
                for value, key, headers in events:
                    await producer.produce(value, key=key, headers=headers)
                await producer.flush()

    async def call(self, topic: str, events: Sequence[Event], caller_count: int) -> None:
        async with Client(self._meter.grpc) as log:
            await log.servers()
            with self._meter.timed():
                await _call_concurrently(log.produce, topic, events, caller_count)

    async def read(self, topic: str, count: int, group: str | None) -> None:
        async with Client(self._meter.grpc) as log:
            await log.servers()
            with self._meter.timed():
                async for record in log.consume(topic, group=group, end="latest"):
                    _ = record.value, record.key, record.headers
                    count -= 1
        assert count == 0

    async def transform(self, topic: str, _count: int, group: str, target: str) -> None:
        async with Client(self._meter.grpc) as log, log.producer(target) as producer:
            with self._meter.timed():
                async for record in log.consume(topic, group=group, end="latest"):
                    value = record.value.upper()
                    await producer.produce(value, key=record.key, headers=record.headers)
                await producer.flush()


class AiokafkaLoops:
    name = "aiokafka"

    def __init__(self, meter: Meter) -> None:
        self._meter = meter

    async def write(self, topic: str, events: Sequence[Event]) -> None:
        async with self._producer() as producer:
            await producer.partitions_for(topic)
            with self._meter.timed():
                for value, key, headers in events:
                    await producer.send(topic, value, key, headers=headers)
                await producer.flush()

    async def call(self, topic: str, events: Sequence[Event], caller_count: int) -> None:
        async with self._producer() as producer:
            await producer.partitions_for(topic)
            with self._meter.timed():
                await _call_concurrently(producer.send_and_wait, topic, events, caller_count)

    async def read(self, topic: str, count: int, _group: str | None) -> None:
        with self._meter.timed():
            # The consumer begins to fetch when it starts.
            async with self._consumer(topic) as consumer:
                for _ in range(count):
                    record = await consumer.getone()
                    _ = record.value, record.key, record.headers

    async def transform(self, topic: str, count: int, _group: str, target: str) -> None:
        async with self._producer() as producer:
            with self._meter.timed():
                async with self._consumer(topic) as consumer:
                    for _ in range(count):
                        record = await consumer.getone()
                        value = record.value.upper()
                        await producer.send(target, value, record.key, headers=list(record.headers))
                await producer.flush()

    def _producer(self) -> Any:
        servers = self._meter.kafka
        return aiokafka.AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True)

    def _consumer(self, topic: str) -> Any:
        return aiokafka.AIOKafkaConsumer(
            topic,
            bootstrap_servers=self._meter.kafka,
            auto_offset_reset="earliest",
            isolation_level="read_committed",
        )


async def _call_concurrently(
    write: Callable[..., Awaitable[object]], topic: str, events: Sequence[Event], caller_count: int
) -> None:
    """Share the events between callers that each wait for one record at a time."""

    async def call(share: Sequence[Event]) -> None:
        for value, key, headers in share:
            await write(topic, value, key=key, headers=headers)

    await asyncio.gather(*(call(events[first::caller_count]) for first in range(caller_count)))
