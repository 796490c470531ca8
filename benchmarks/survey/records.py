"""Loads that write, read and search records, also in an embedded log."""

import json
import os
import sqlite3
import time
from contextlib import closing
from functools import partial
from itertools import chain, islice
from random import Random
from typing import Any

import aiokafka
import grpc
from confluent_kafka import TopicPartition

import distlog
from benchmarks.harness.cluster import TIMEOUT_S
from benchmarks.survey.workbench import (
    CONFLUENT,
    REDIS,
    Load,
    Workbench,
    flush,
    new_name,
    records,
)
from distlog.api.log.v1 import log_pb2, log_pb2_grpc

HTTP_BATCH_COUNT = 1000


def write_singly(w: Workbench, count: int) -> None:
    topic = w.topic("single")
    with w.timed():
        for key, value in records(count):
            w.log.produce(topic, value, key=key)


def write_singly_by_confluent(w: Workbench, count: int) -> None:
    topic = w.topic("single")
    producer = w.kafka_producer(topic, {"linger.ms": 0})
    with w.timed():
        for key, value in records(count):
            producer.produce(topic, value, key)
            flush(producer)


async def write_singly_async(w: Workbench, count: int) -> None:
    topic = w.topic("single")
    async with distlog.Client(w.addresses["grpc"]) as log:
        await log.produce(topic, b"")
        with w.timed():
            for key, value in records(count):
                await log.produce(topic, value, key=key)


async def write_singly_by_aiokafka(w: Workbench, count: int) -> None:
    topic = w.topic("single")
    settings = {"bootstrap_servers": w.addresses["kafka"], "enable_idempotence": True}
    async with aiokafka.AIOKafkaProducer(**settings) as producer:
        await producer.send_and_wait(topic, b"")
        with w.timed():
            for key, value in records(count):
                await producer.send_and_wait(topic, value, key)


def write_singly_by_http(w: Workbench, count: int) -> None:
    topic = w.topic("single")
    with w.http() as request, w.timed():
        for key, value in records(count):
            request(f"topics/{topic}/records?key={key.decode()}", value)


def write_by_grpc(w: Workbench, count: int, *, is_stream: bool) -> None:
    topic = w.topic("plain", partition_count=1)
    requests = (
        log_pb2.ProduceRequest(topic=topic, record=value, key=key) for key, value in records(count)
    )
    with grpc.insecure_channel(w.addresses["grpc"]) as channel:
        stub = log_pb2_grpc.LogStub(channel)
        stub.GetServers(log_pb2.GetServersRequest())
        with w.timed():
            responses = stub.ProduceStream(requests) if is_stream else map(stub.Produce, requests)
            assert len(list(responses)) == count


def write_by_confluent(w: Workbench, count: int, *, has_times: bool = False) -> None:
    topic = w.topic("batches")
    producer = w.kafka_producer(topic)
    times = some_times(count) if has_times else [None] * count
    with w.timed():
        for (key, value), time_ms in zip(records(count), times, strict=True):
            producer.produce(topic, value, key, timestamp=time_ms or 0)
            producer.poll(0)
        flush(producer)


def write_some_times(w: Workbench, count: int) -> None:
    times = some_times(count)
    with w.log.producer(w.topic("batches")) as producer, w.timed():
        for (key, value), time_ms in zip(records(count), times, strict=True):
            producer.produce(value, key=key, timestamp_ms=time_ms)
        producer.flush()


def some_times(count: int) -> list[int | None]:
    """Return a time for half of the records."""
    random = Random(1)
    now_ms = time.time_ns() // 1_000_000
    return [random.choice((None, now_ms - number)) for number in range(count)]


def write_http_batches(w: Workbench, count: int) -> None:
    topic = w.topic("batches")
    fields = [
        {"key": {"text": key.decode()}, "value": {"text": value.decode()}}
        for key, value in records(count)
    ]
    with w.http() as request, w.timed():
        for first in range(0, count, HTTP_BATCH_COUNT):
            batch = fields[first : first + HTTP_BATCH_COUNT]
            request(f"topics/{topic}/batches", {"records": batch})


def read_by_offset(w: Workbench, count: int) -> None:
    topic = w.filled(count, "one", partition_count=1)
    with w.timed():
        for offset in Random(1).sample(range(count), count):
            w.log.read(topic, offset)


def read_by_id_from_redis(w: Workbench, count: int) -> None:
    stream = new_name()
    pipeline = w.redis.pipeline(transaction=False)
    for key, value in records(count):
        pipeline.xadd(stream, {key: value})
    ids = pipeline.execute()
    with w.timed():
        for entry_id in Random(1).sample(ids, count):
            assert w.redis.xrange(stream, entry_id, entry_id)


def seek_by_time(w: Workbench, count: int) -> None:
    topic = w.filled(count, "one", partition_count=1)
    with w.timed():
        for time_ms in range(1, count + 1):
            w.log.offset_for_time(topic, time_ms)


def seek_by_confluent(w: Workbench, count: int) -> None:
    topic = w.filled(count, "one", partition_count=1)
    with w.kafka_consumer() as consumer:
        consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT_S)
        with w.timed():
            for time_ms in range(1, count + 1):
                consumer.offsets_for_times([TopicPartition(topic, 0, time_ms)], TIMEOUT_S)


def read_by_grpc(w: Workbench, count: int) -> None:
    topic = w.filled(count, "one", partition_count=1)
    with w.timed(), grpc.insecure_channel(w.addresses["grpc"]) as channel:
        stream = log_pb2_grpc.LogStub(channel).ConsumeRecords(log_pb2.ConsumeRequest(topic=topic))
        found = chain.from_iterable(response.records for response in stream)
        assert len([record.record for record in islice(found, count)]) == count
        stream.cancel()


def read_http_pages(w: Workbench, count: int) -> None:
    topic = w.filled(count, "one", partition_count=1)
    offset = 0
    with w.http() as request, w.timed():
        while offset < count:
            page = request(f"topics/{topic}/records?partition=0&offset={offset}&limit=500")
            offset = int(json.loads(page)["to_offset"])


def read_by_confluent(w: Workbench, count: int, *, kind: str = "Kafka's") -> None:
    """Read with confluent-kafka from one of several kinds of topic."""
    if kind == "ours":
        topic = w.filled(count)
    elif kind == "Kafka's":
        topic = w.kafka_filled(count)
    else:
        topic = w.topic(
            f"{kind}-{count}",
            lambda topic: w.kafka_write(
                topic, [(b"%d" % n, os.urandom(1024)) for n in range(count)]
            ),
            segment_size_max=1 << 21 if kind == "sealed" else 0,
        )
    with w.timed():
        for message in w.kafka_read(topic, count):
            message.value()


def search_by_http(w: Workbench, count: int, *, query: str) -> None:
    path = f"topics/{w.filled(count)}/search?{query}"
    with w.http() as request, w.timed():
        page = json.loads(request(path))
        while page["cursor"] is not None:
            page = json.loads(request(f"{path}&cursor={page['cursor']}"))


def search_text_by_confluent(w: Workbench, count: int) -> list[Any]:
    topic = w.kafka_filled(count)
    with w.timed():
        return [message for message in w.kafka_read(topic, count) if b"c17171" in message.value()]


def search_field_by_confluent(w: Workbench, count: int) -> list[Any]:
    topic = w.kafka_filled(count)
    with w.timed():
        found = (json.loads(message.value()) for message in w.kafka_read(topic, count))
        return [order for order in found if order["total"] > 499.9]


def write_embedded(w: Workbench, count: int, *, is_singly: bool) -> None:
    with distlog.open(w.directory / new_name()) as log, log.producer() as producer:
        write = log.produce if is_singly else producer.produce
        write(b"")
        producer.flush()
        with w.timed():
            for key, value in records(count):
                write(value, key=key)
            producer.flush()


def write_sqlite(w: Workbench, count: int, *, is_singly: bool) -> None:
    with sqlite_log(w, new_name()) as database, w.timed():
        for record in records(count):
            database.execute("insert into log values (?, ?)", record)
            if is_singly:
                database.commit()
        database.commit()


def read_embedded(w: Workbench, count: int) -> None:
    path = w.directory / f"embedded-{count}"
    if not path.exists():
        with distlog.open(path) as log, log.producer() as producer:
            for key, value in records(count):
                producer.produce(value, key=key)
    with w.timed(), distlog.open(path) as log:
        assert len([record.value for record in log.consume(end="latest")]) == count


def read_sqlite(w: Workbench, count: int) -> None:
    name = new_name()
    with sqlite_log(w, name) as database, database:
        database.executemany("insert into log values (?, ?)", records(count))
    with w.timed(), sqlite_log(w, name) as database:
        assert len([value for _, _, value in database.execute("select rowid, * from log")]) == count


def sqlite_log(w: Workbench, name: str) -> closing[sqlite3.Connection]:
    """Open a database that syncs each commit."""
    database = sqlite3.connect(w.directory / name)
    database.execute("pragma journal_mode = wal")
    database.execute("pragma synchronous = full")
    database.execute("create table if not exists log (key, value)")
    return closing(database)


WRITES = (
    Load("`SyncClient.produce`", write_singly, CONFLUENT, write_singly_by_confluent, 200),
    Load("`Client.produce`", write_singly_async, "aiokafka", write_singly_by_aiokafka, 200),
    Load("HTTP, single writes", write_singly_by_http, CONFLUENT, write_singly_by_confluent, 200),
    Load(
        "gRPC, `Produce`",
        partial(write_by_grpc, is_stream=False),
        CONFLUENT,
        write_singly_by_confluent,
        200,
    ),
    Load(
        "gRPC, `ProduceStream`",
        partial(write_by_grpc, is_stream=True),
        CONFLUENT,
        write_by_confluent,
        2000,
    ),
    Load(
        "a producer, half of the records with a time",
        write_some_times,
        CONFLUENT,
        partial(write_by_confluent, has_times=True),
        20_000,
    ),
    Load("HTTP batches", write_http_batches, CONFLUENT, write_by_confluent, 20_000, True),
)
READS = (
    Load("`read` by offset", read_by_offset, REDIS, read_by_id_from_redis, 300),
    Load("`offset_for_time`", seek_by_time, CONFLUENT, seek_by_confluent, 300),
    Load("gRPC, `ConsumeRecords`", read_by_grpc, CONFLUENT, read_by_confluent, 100_000),
    Load("HTTP, pages", read_http_pages, CONFLUENT, read_by_confluent, 20_000),
    Load(
        "HTTP, search for text",
        partial(search_by_http, query="q=c17171"),
        CONFLUENT,
        search_text_by_confluent,
        100_000,
    ),
    Load(
        "HTTP, search by a field",
        partial(search_by_http, query="field=total&field_test=greater&field_value=499.9"),
        CONFLUENT,
        search_field_by_confluent,
        100_000,
    ),
    Load(
        "confluent-kafka reads our producer's records",
        partial(read_by_confluent, kind="ours"),
        "its own records",
        read_by_confluent,
        100_000,
        True,
    ),
    Load(
        "confluent-kafka reads 1 KiB from sealed segments",
        partial(read_by_confluent, kind="sealed"),
        "active segments",
        partial(read_by_confluent, kind="active"),
        100_000,
        True,
    ),
)
EMBEDDED = (
    Load(
        "embedded, single writes",
        partial(write_embedded, is_singly=True),
        "SQLite",
        partial(write_sqlite, is_singly=True),
        300,
    ),
    Load(
        "embedded, a producer",
        partial(write_embedded, is_singly=False),
        "SQLite",
        partial(write_sqlite, is_singly=False),
        100_000,
    ),
    Load("embedded, open and read", read_embedded, "SQLite", read_sqlite, 100_000),
)
