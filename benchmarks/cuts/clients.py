"""Python clients with their default settings, which write or read steadily until they are killed.

    python -m benchmarks.cuts.clients LIBRARY ADDRESSES TOPIC PARTITION_COUNT INSTANCE_COUNT

A client prints `ROLE INSTANCE PARTITION` whenever it makes progress in a partition, and
`ROLE INSTANCE error TEXT` when its program sees an error.  A producer makes progress when a record
is acknowledged.  A member, which is alone in its group, makes progress when it has read new records
and committed them.  A transactor commits one transaction after the other in the topic
TOPIC-transactions, and aborts after an error.

A client that cannot go on prints `ROLE INSTANCE ended TEXT`, and a new client replaces it.
"""

import asyncio
import inspect
import logging
import os
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from threading import Event, Thread
from typing import Any

import aiokafka
import confluent_kafka
import kafka
from aiokafka.errors import KafkaError

from distlog import Client
from distlog.errors import DistlogError

INTERVAL_S = 0.5
RECORD_COUNT_MAX = 10_000
VALUE = b"a record"


@dataclass(frozen=True, slots=True)
class Job:
    """The work of one client."""

    role: str
    instance: int
    addresses: str
    topic: str
    partition_count: int

    def progressed(self, partitions: Iterable[int]) -> None:
        for partition in set(partitions):
            self._say(str(partition))

    def failed(self, error: object) -> None:
        self._say(f"error {error!r}")

    def committed(self) -> None:
        self.progressed(range(self.partition_count))

    def ended(self, error: object) -> None:
        self._say(f"ended {error!r}")

    def acknowledged(self, partition: int, future: asyncio.Future[Any]) -> None:
        if error := future.exception():
            self.failed(error)
        else:
            self.progressed([partition])

    def _say(self, text: str) -> None:
        # One write keeps the lines of several threads apart.
        os.write(sys.stdout.fileno(), f"{self.role} {self.instance} {text}\n".encode())


def confluent_producer(job: Job) -> None:
    def delivered(error: object, message: Any) -> None:
        if error:
            job.failed(error)
        else:
            job.progressed([message.partition()])

    producer = confluent_kafka.Producer({"bootstrap.servers": job.addresses, "log_level": 0})
    while True:
        for partition in range(job.partition_count):
            producer.produce(job.topic, VALUE, partition=partition, on_delivery=delivered)
        producer.flush(INTERVAL_S)
        time.sleep(INTERVAL_S)


def confluent_transactor(job: Job) -> None:
    name = f"confluent-{job.instance}"
    settings = {"bootstrap.servers": job.addresses, "transactional.id": name, "log_level": 0}
    producer = confluent_kafka.Producer(settings)
    producer.init_transactions()
    while True:
        producer.begin_transaction()
        try:
            for partition in range(job.partition_count):
                producer.produce(job.topic, VALUE, partition=partition)
            producer.commit_transaction()
            job.committed()
        except confluent_kafka.KafkaException as error:
            job.failed(error)
            producer.abort_transaction()
        time.sleep(INTERVAL_S)


def confluent_member(job: Job) -> None:
    group = f"confluent-{job.instance}"
    settings = {"bootstrap.servers": job.addresses, "group.id": group, "log_level": 0}
    consumer = confluent_kafka.Consumer(settings)
    consumer.subscribe([job.topic])
    while True:
        partitions = []
        for message in consumer.consume(RECORD_COUNT_MAX, INTERVAL_S):
            if message.error():
                job.failed(message.error())
            else:
                partitions.append(message.partition() or 0)
        try:
            if partitions:
                consumer.commit(asynchronous=False)
        except confluent_kafka.KafkaException as error:
            # The automatic commit may have been faster.
            if error.args[0].code() != confluent_kafka.KafkaError._NO_OFFSET:
                job.failed(error)
                continue
        job.progressed(partitions)


async def aiokafka_producer(job: Job) -> None:
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=job.addresses) as producer:
        while True:
            for partition in range(job.partition_count):
                try:
                    future = await producer.send(job.topic, VALUE, partition=partition)
                    future.add_done_callback(partial(job.acknowledged, partition))
                except KafkaError as error:
                    job.failed(error)
            await asyncio.sleep(INTERVAL_S)


async def aiokafka_transactor(job: Job) -> None:
    name = f"aiokafka-{job.instance}"
    producer = aiokafka.AIOKafkaProducer(bootstrap_servers=job.addresses, transactional_id=name)
    async with producer:
        while True:
            await producer.begin_transaction()
            try:
                for partition in range(job.partition_count):
                    await producer.send_and_wait(job.topic, VALUE, partition=partition)
                await producer.commit_transaction()
                job.committed()
            except KafkaError as error:
                job.failed(error)
                await producer.abort_transaction()
            await asyncio.sleep(INTERVAL_S)


async def aiokafka_member(job: Job) -> None:
    group = f"aiokafka-{job.instance}"
    consumer = aiokafka.AIOKafkaConsumer(job.topic, bootstrap_servers=job.addresses, group_id=group)
    async with consumer:
        while True:
            await asyncio.sleep(INTERVAL_S)
            try:
                if records := await consumer.getmany():
                    await consumer.commit()
                    job.progressed(each.partition for each in records)
            except KafkaError as error:
                job.failed(error)


def kafka_python_producer(job: Job) -> None:
    producer = kafka.KafkaProducer(bootstrap_servers=job.addresses.split(","))
    while True:
        for partition in range(job.partition_count):
            future = producer.send(job.topic, VALUE, partition=partition)
            future.add_callback(lambda written: job.progressed([written.partition]))
            future.add_errback(job.failed)
        time.sleep(INTERVAL_S)


def kafka_python_transactor(job: Job) -> None:
    name = f"kafka-python-{job.instance}"
    addresses = job.addresses.split(",")
    producer = kafka.KafkaProducer(bootstrap_servers=addresses, transactional_id=name)
    try:
        producer.init_transactions()
        while True:
            producer.begin_transaction()
            try:
                for partition in range(job.partition_count):
                    producer.send(job.topic, VALUE, partition=partition)
                producer.commit_transaction()
                job.committed()
            except kafka.errors.KafkaError as error:
                job.failed(error)
                producer.abort_transaction()
            time.sleep(INTERVAL_S)
    finally:
        producer.close(timeout=INTERVAL_S)


def kafka_python_member(job: Job) -> None:
    group = f"kafka-python-{job.instance}"
    addresses = job.addresses.split(",")
    consumer = kafka.KafkaConsumer(job.topic, bootstrap_servers=addresses, group_id=group)
    try:
        while True:
            time.sleep(INTERVAL_S)
            if records := consumer.poll(1000 * INTERVAL_S, RECORD_COUNT_MAX):
                try:
                    consumer.commit()
                    job.progressed(each.partition for each in records)
                except kafka.errors.KafkaError as error:
                    job.failed(error)
    finally:
        consumer.close(autocommit=False)


async def distlog_producer(job: Job) -> None:
    async with Client(job.addresses) as client, client.producer(job.topic) as producer:
        while True:
            for partition in range(job.partition_count):
                future = await producer.produce(VALUE, partition=partition)
                future.add_done_callback(partial(job.acknowledged, partition))
            await asyncio.sleep(INTERVAL_S)


async def distlog_member(job: Job) -> None:
    group = f"distlog-{job.instance}"
    async with Client(job.addresses) as client, client.consume(job.topic, group=group) as consumer:
        while True:
            try:
                if records := await consumer.take(RECORD_COUNT_MAX, timeout_s=INTERVAL_S):
                    await consumer.commit()
                    job.progressed(each.partition for each in records)
            except DistlogError as error:
                job.failed(error)


async def distlog_reader(job: Job) -> None:
    """Read without a group, in a client that does nothing else.  Begin at the instance's node."""
    prefer = job.addresses.split(",")[job.instance]
    async with Client(job.addresses) as client, client.consume(job.topic, prefer=prefer) as records:
        async for record in records:
            job.progressed([record.partition])


LIBRARIES: dict[str, dict[str, Any]] = {
    "confluent-kafka": {
        "producer": confluent_producer,
        "transactor": confluent_transactor,
        "member": confluent_member,
    },
    "aiokafka": {
        "producer": aiokafka_producer,
        "transactor": aiokafka_transactor,
        "member": aiokafka_member,
    },
    "kafka-python": {
        "producer": kafka_python_producer,
        "transactor": kafka_python_transactor,
        "member": kafka_python_member,
    },
    "distlog": {"producer": distlog_producer, "member": distlog_member, "reader": distlog_reader},
}


def supervise(work: Callable[[Job], Any], job: Job) -> None:
    """Run a client, and a new one whenever it has ended."""
    while True:
        try:
            if inspect.iscoroutinefunction(work):
                asyncio.run(work(job))
            else:
                work(job)
        except Exception as error:
            job.ended(error)
        time.sleep(INTERVAL_S)


def main() -> None:
    library, addresses, topic, partition_count, instance_count = sys.argv[1:]
    logging.disable(logging.CRITICAL)
    for role, work in LIBRARIES[library].items():
        count = len(addresses.split(",")) if role == "reader" else int(instance_count)
        own_topic = f"{topic}-transactions" if role == "transactor" else topic
        for instance in range(count):
            job = Job(role, instance, addresses, own_topic, int(partition_count))
            Thread(target=supervise, args=(work, job)).start()
    # Python starts no thread once its main thread has ended.
    Event().wait()


if __name__ == "__main__":
    main()
