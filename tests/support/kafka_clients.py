"""Popular Kafka clients, wrapped to write records and read them back at any address."""

import asyncio
import shutil
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka import TopicPartition as AioPartition
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from kafka import KafkaConsumer, KafkaProducer
from kafka import TopicPartition as PythonPartition

TIMEOUT_S = 40.0
TIMEOUT_MS = int(TIMEOUT_S * 1000)

# write(address, topic, values, codec) returns the offsets.
# read(address, topic, count) returns the first values.
Write = Callable[[str, str, Sequence[bytes], str], Sequence[int]]
Read = Callable[[str, str, int], Sequence[bytes]]


@dataclass(frozen=True, slots=True)
class KafkaClient:
    """One library or program."""

    name: str
    write: Write
    read: Read


# --- librdkafka, through Python -------------------------------------------------------------------


def confluent_write(
    address: str, topic: str, values: Sequence[bytes], codec: str, **settings: object
) -> Sequence[int]:
    offsets: list[int] = []
    problems: list[KafkaError] = []

    def delivered(problem: KafkaError | None, message: object) -> None:
        if problem is None:
            offsets.append(message.offset())  # type: ignore[attr-defined]
        else:
            problems.append(problem)

    known = {"bootstrap.servers": address, "compression.type": codec, "linger.ms": 5}
    producer = Producer({**known, "message.timeout.ms": TIMEOUT_MS, **settings})
    for value in values:
        producer.produce(topic, value, on_delivery=delivered)
        producer.poll(0)
    assert producer.flush(TIMEOUT_S) == 0
    assert problems == []
    return offsets


def confluent_read(address: str, topic: str, count: int) -> Sequence[bytes]:
    consumer = Consumer(
        {"bootstrap.servers": address, "group.id": "unused", "enable.auto.commit": False}
    )
    consumer.assign([TopicPartition(topic, 0, 0)])
    values: list[bytes] = []
    while len(values) < count:
        messages = consumer.consume(count - len(values), TIMEOUT_S)
        assert messages, f"{len(values)} of {count} records came"
        for message in messages:
            assert message.error() is None, message.error()
            values.append(message.value())
    consumer.close()
    return values


# --- aiokafka ---


def aiokafka_write(address: str, topic: str, values: Sequence[bytes], codec: str) -> Sequence[int]:
    async def write() -> Sequence[int]:
        compression = None if codec == "none" else codec
        async with AIOKafkaProducer(
            bootstrap_servers=address, compression_type=compression, enable_idempotence=True
        ) as producer:
            sent = [await producer.send(topic, value) for value in values]
            return [(await each).offset for each in sent]

    return asyncio.run(asyncio.wait_for(write(), TIMEOUT_S))


def aiokafka_read(address: str, topic: str, count: int) -> Sequence[bytes]:
    async def read() -> Sequence[bytes]:
        values: list[bytes] = []
        async with AIOKafkaConsumer(
            bootstrap_servers=address, auto_offset_reset="earliest"
        ) as consumer:
            consumer.assign([AioPartition(topic, 0)])
            while len(values) < count:
                found = await consumer.getmany(timeout_ms=1000)
                values += [record.value for records in found.values() for record in records]
        return values

    return asyncio.run(asyncio.wait_for(read(), TIMEOUT_S))


# --- kafka-python ---


def kafka_python_write(
    address: str, topic: str, values: Sequence[bytes], codec: str
) -> Sequence[int]:
    compression = None if codec == "none" else codec
    producer = KafkaProducer(bootstrap_servers=address, compression_type=compression)
    sent = [producer.send(topic, value) for value in values]
    offsets = [each.get(TIMEOUT_S).offset for each in sent]
    producer.close()
    return offsets


def kafka_python_read(address: str, topic: str, count: int) -> Sequence[bytes]:
    consumer = KafkaConsumer(bootstrap_servers=address, consumer_timeout_ms=TIMEOUT_MS)
    partition = PythonPartition(topic, 0)
    consumer.assign([partition])
    consumer.seek_to_beginning(partition)
    # The range comes first, or zip would wait for one more record.
    values = [record.value for _, record in zip(range(count), consumer, strict=False)]
    consumer.close()
    return values


# --- kcat: Debian's older librdkafka --------------------------------------------------------------

KCAT = shutil.which("kcat")
NO_KCAT = "there is no kcat here (Debian's package kcat)"


def kcat(address: str, *arguments: str, data: bytes = b"") -> bytes:
    """Run kcat; return what it prints."""
    assert KCAT is not None, NO_KCAT
    done = subprocess.run(
        [KCAT, "-b", address, *arguments], input=data, capture_output=True, timeout=TIMEOUT_S
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def kcat_write(address: str, topic: str, values: Sequence[bytes], codec: str) -> Sequence[int]:
    kcat(address, "-t", topic, "-P", "-z", codec, data=b"\n".join(values))
    return range(len(values))


def kcat_read(address: str, topic: str, count: int) -> Sequence[bytes]:
    return kcat(address, "-t", topic, "-C", "-e", "-q").splitlines()


CLIENTS = (
    KafkaClient("confluent-kafka", confluent_write, confluent_read),
    KafkaClient("aiokafka", aiokafka_write, aiokafka_read),
    KafkaClient("kafka-python", kafka_python_write, kafka_python_read),
    KafkaClient("kcat", kcat_write, kcat_read),
)
