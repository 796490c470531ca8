"""Loads of groups, transactions, tables and jobs."""

import json
import time
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any

import aiokafka

from benchmarks.harness.cluster import TIMEOUT_S
from benchmarks.survey.workbench import (
    CONFLUENT,
    REDIS,
    Load,
    Workbench,
    new_name,
    polled,
    records,
)
from distlog import Client

# The events of one transaction, as in examples/django_outbox.
OUTBOX_COUNT = 250
TAKE_COUNT = 100
DAY_S = 86_400


def read_in_group(w: Workbench, count: int, *, commits_each: bool) -> None:
    topic = w.filled(count)
    with w.timed(), w.log.consume(topic, group=new_name()) as consumer:
        for _ in islice(consumer, count):
            if commits_each:
                consumer.commit()


def read_in_kafka_group(w: Workbench, count: int, *, commits_each: bool) -> None:
    topic = w.kafka_filled(count)
    with w.timed(), w.kafka_consumer() as consumer:
        consumer.subscribe([topic])
        for message in polled(consumer, count):
            if commits_each:
                consumer.commit(message, asynchronous=False)
        if not commits_each:
            consumer.commit(asynchronous=False)


async def commit_each_async(w: Workbench, count: int) -> None:
    topic = w.filled(count)
    group = new_name()
    with w.timed():
        async with Client(w.addresses["grpc"]) as log, log.consume(topic, group=group) as consumer:
            for _ in range(count):
                await anext(consumer)
                await consumer.commit()


async def commit_each_by_aiokafka(w: Workbench, count: int) -> None:
    consumer = aiokafka.AIOKafkaConsumer(
        w.kafka_filled(count),
        bootstrap_servers=w.addresses["kafka"],
        group_id=new_name(),
        auto_offset_reset="earliest",
        enable_auto_commit=False,
        fetch_max_wait_ms=50,
    )
    with w.timed():
        async with consumer:
            for _ in range(count):
                await consumer.getone()
                await consumer.commit()


def parts(items: Sequence[Any], size: int) -> list[Sequence[Any]]:
    return [items[first : first + size] for first in range(0, len(items), size)]


def transact(w: Workbench, count: int, *, size: int) -> None:
    """Write transactions of `size` events and a receipt, as the relay of an outbox does."""
    events = w.topic("events")
    receipts = w.topic("receipts", partition_count=1)
    with w.timed():
        for part in parts(records(count), size):
            with w.log.transaction() as transaction:
                for key, value in part:
                    transaction.produce(events, value, key=key, headers={"event": key})
                transaction.produce(receipts, b"%d" % len(part))


def transact_by_confluent(w: Workbench, count: int, *, size: int) -> None:
    events = w.topic("events")
    receipts = w.topic("receipts", partition_count=1)
    producer = w.kafka_producer(events, {"transactional.id": new_name()})
    producer.list_topics(receipts, TIMEOUT_S)
    with w.timed():
        for part in parts(records(count), size):
            producer.begin_transaction()
            for key, value in part:
                producer.produce(events, value, key, headers={"event": key})
            producer.produce(receipts, b"%d" % len(part))
            producer.commit_transaction(TIMEOUT_S)


def load_table(w: Workbench, count: int) -> None:
    topic = w.filled(count, "table", cleanup_policy="compact")
    with w.timed(), w.log.table(topic) as table:
        assert len(table)


def load_dict_by_confluent(w: Workbench, count: int) -> None:
    topic = w.kafka_filled(count)
    with w.timed():
        assert {message.key(): message.value() for message in w.kafka_read(topic, count)}


def use_table(w: Workbench, count: int) -> None:
    with w.log.table(w.topic("settings", cleanup_policy="compact")) as table, w.timed():
        for key, value in records(count):
            table.put(key, value)
            table.latest(key)


def use_redis_keys(w: Workbench, count: int) -> None:
    w.redis.ping()
    with w.timed():
        for key, value in records(count):
            w.redis.set(key, value)
            w.redis.get(key)


def enqueue(w: Workbench, count: int, *, is_delayed: bool) -> None:
    topic = w.topic(new_name(), partition_count=1)
    with w.log.queue(topic, group=topic):
        pass
    with w.log.producer(topic) as producer, w.timed():
        for number, (_, value) in enumerate(records(count)):
            if is_delayed:
                producer.produce(value, delay_s=DAY_S + number % 3600)
            else:
                w.log.produce(topic, value)
        producer.flush()


def enqueue_in_redis(w: Workbench, count: int, *, is_delayed: bool) -> None:
    name = new_name()
    pipeline = w.redis.pipeline(transaction=False)
    w.redis.ping()
    with w.timed():
        for number, (_, value) in enumerate(records(count)):
            if is_delayed:
                pipeline.zadd(name, {value: time.time() + DAY_S + number % 3600})
            else:
                w.redis.xadd(name, {"job": value})
        pipeline.execute()


def backlog(w: Workbench, count: int) -> str:
    """Return a new topic with jobs.  Its queue has the same name."""
    return w.filled(count, new_name(), partition_count=1)


def reject_all(w: Workbench, topic: str) -> None:
    with w.log.queue(topic, group=topic, until_empty=True) as jobs:
        for job in jobs:
            job.reject("no such product")


def reject(w: Workbench, count: int) -> None:
    topic = backlog(w, count)
    with w.timed():
        reject_all(w, topic)


def redrive(w: Workbench, count: int) -> None:
    topic = backlog(w, count)
    reject_all(w, topic)
    with w.timed():
        w.log.redrive_queue(topic)
    assert w.log.describe_topic(topic).high_watermark == 2 * count


def work_by_http(w: Workbench, count: int) -> None:
    topic = backlog(w, count)
    w.log.configure_queue(topic)
    with w.http() as request, w.timed():
        while count:
            wanted = {"topic": topic, "limit": TAKE_COUNT, "wait_ms": 5000}
            jobs = json.loads(request(f"queues/{topic}/take", wanted))["jobs"]
            receipts = [job["receipt"] for job in jobs]
            request(f"queues/{topic}/settle", {"receipts": receipts, "action": "accept"})
            count -= len(jobs)


def work_in_redis(w: Workbench, count: int, *, moves: bool) -> None:
    """Acknowledge the jobs of a stream, and perhaps move each to another stream."""
    stream = new_name()
    pipeline = w.redis.pipeline(transaction=False)
    for key, value in records(count):
        pipeline.xadd(stream, {key: value})
    pipeline.xgroup_create(stream, "workers", 0)
    pipeline.execute()
    with w.timed():
        while count:
            ((_, jobs),) = w.redis.xreadgroup("workers", "one", {stream: ">"}, TAKE_COUNT)
            for _, fields in jobs if moves else ():
                pipeline.xadd(f"{stream}.dead", fields | {"error": "no such product"})
            pipeline.xack(stream, "workers", *(job_id for job_id, _ in jobs))
            pipeline.execute()
            count -= len(jobs)


GROUPS = (
    Load(
        "join a group, read and leave",
        partial(read_in_group, commits_each=False),
        CONFLUENT,
        partial(read_in_kafka_group, commits_each=False),
        100_000,
    ),
    Load(
        "the same with a commit for each record",
        partial(read_in_group, commits_each=True),
        CONFLUENT,
        partial(read_in_kafka_group, commits_each=True),
        100,
    ),
    Load("the same with `async`", commit_each_async, "aiokafka", commit_each_by_aiokafka, 100),
    Load(
        "transactions of two records",
        partial(transact, size=1),
        CONFLUENT,
        partial(transact_by_confluent, size=1),
        100,
    ),
    Load(
        f"an outbox, in transactions of {OUTBOX_COUNT} events",
        partial(transact, size=OUTBOX_COUNT),
        CONFLUENT,
        partial(transact_by_confluent, size=OUTBOX_COUNT),
        10_000,
    ),
)
TABLES = (
    Load("open a table", load_table, CONFLUENT, load_dict_by_confluent, 100_000),
    Load("a table's `put` and `latest`", use_table, REDIS, use_redis_keys, 100),
)
JOBS = (
    Load(
        "enqueue single jobs",
        partial(enqueue, is_delayed=False),
        REDIS,
        partial(enqueue_in_redis, is_delayed=False),
        200,
    ),
    Load(
        "enqueue delayed jobs with a producer",
        partial(enqueue, is_delayed=True),
        REDIS,
        partial(enqueue_in_redis, is_delayed=True),
        10_000,
    ),
    Load("reject jobs as dead letters", reject, REDIS, partial(work_in_redis, moves=True), 2000),
    Load("redrive dead letters", redrive, REDIS, partial(work_in_redis, moves=True), 2000),
    Load("HTTP, take and accept", work_by_http, REDIS, partial(work_in_redis, moves=False), 5000),
)
