"""Unmodified Kafka clients commit and abort, and every reader sees only committed records."""

import asyncio
import time
from collections.abc import Callable, Iterator

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka import TopicPartition as AioPartition
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from kafka import KafkaConsumer
from kafka import TopicPartition as PythonPartition

from distlog import testing
from distlog.client import SyncClient
from tests.support.kafka_clients import TIMEOUT_S

# Each transaction's records, and whether it commits.
# Many aborts in a row, and one at the end, have stopped some clients.
TRANSACTIONS = [
    ([b"a", b"b"], True),
    *[([b"aborted"] * 3, False)] * 12,
    ([b"c"], True),
    ([b"aborted"] * 2, False),
]
# Transactions have no markers, so each record has the next offset.
WRITTEN = [(value, commits) for values, commits in TRANSACTIONS for value in values]
COMMITTED = [(offset, value) for offset, (value, commits) in enumerate(WRITTEN) if commits]
END = len(WRITTEN)
Records = list[tuple[int, bytes]]


@pytest.fixture(scope="module")
def node() -> Iterator[testing.Cluster]:
    with testing.node() as running:
        yield running


def new_topic(node: testing.Cluster, name: str) -> str:
    with SyncClient(node.address) as client:
        client.create_topic(name)
    return name


def new_producer(node: testing.Cluster, name: str, **settings: object) -> Producer:
    defaults = {"bootstrap.servers": node.kafka_address, "transactional.id": name, "log_level": 0}
    producer = Producer({**defaults, "linger.ms": 0, **settings})
    producer.list_topics(name, TIMEOUT_S)
    producer.init_transactions(TIMEOUT_S)
    return producer


def begin_with(producer: Producer, topic: str, *values: bytes) -> None:
    producer.begin_transaction()
    for value in values:
        producer.produce(topic, value)
    assert producer.flush(TIMEOUT_S) == 0


def confluent_write(node: testing.Cluster, topic: str) -> None:
    producer = new_producer(node, topic)
    for values, commits in TRANSACTIONS:
        begin_with(producer, topic, *values)
        (producer.commit_transaction if commits else producer.abort_transaction)(TIMEOUT_S)


def aiokafka_write(node: testing.Cluster, topic: str) -> None:
    async def write() -> None:
        address = node.kafka_address
        async with AIOKafkaProducer(bootstrap_servers=address, transactional_id=topic) as producer:
            for values, commits in TRANSACTIONS:
                await producer.begin_transaction()
                await asyncio.gather(*[await producer.send(topic, value) for value in values])
                await (producer.commit_transaction() if commits else producer.abort_transaction())

    asyncio.run(asyncio.wait_for(write(), TIMEOUT_S))


def confluent_read(node: testing.Cluster, topic: str, **settings: object) -> Records:
    """Read to the end, with one batch in each response."""
    defaults = {
        "bootstrap.servers": node.kafka_address,
        "group.id": "unused",
        "fetch.wait.max.ms": 10,
    }
    consumer = Consumer(
        {**defaults, "enable.partition.eof": True, "max.partition.fetch.bytes": 1, **settings}
    )
    consumer.assign([TopicPartition(topic, 0, 0)])
    records = []
    while (message := consumer.poll(TIMEOUT_S)).error() is None:
        records.append((message.offset(), message.value()))
    consumer.close()
    assert message.error().code() == KafkaError._PARTITION_EOF
    return records


def aiokafka_read(node: testing.Cluster, topic: str) -> Records:
    async def read() -> Records:
        records = []
        partition = AioPartition(topic, 0)
        async with AIOKafkaConsumer(
            bootstrap_servers=node.kafka_address, isolation_level="read_committed"
        ) as consumer:
            consumer.assign([partition])
            consumer.seek(partition, 0)
            while await consumer.position(partition) < END:
                found = await consumer.getmany(timeout_ms=50)
                records += [(each.offset, each.value) for each in found.get(partition, ())]
        return records

    return asyncio.run(asyncio.wait_for(read(), TIMEOUT_S))


def kafka_python_read(node: testing.Cluster, topic: str) -> Records:
    records = []
    partition = PythonPartition(topic, 0)
    consumer = KafkaConsumer(bootstrap_servers=node.kafka_address, isolation_level="read_committed")
    consumer.assign([partition])
    consumer.seek(partition, 0)
    deadline_s = time.monotonic() + TIMEOUT_S
    while consumer.position(partition) < END:
        assert time.monotonic() < deadline_s, records
        records += [(each.offset, each.value) for each in consumer.poll(50).get(partition, ())]
    consumer.close()
    return records


def distlog_read(node: testing.Cluster, topic: str) -> Records:
    with SyncClient(node.address) as client, client.consume(topic=topic, end="latest") as consumer:
        return [(each.offset, each.value) for each in consumer]


@pytest.mark.parametrize("write", [confluent_write, aiokafka_write])
def test_readers_see_only_committed_records(
    node: testing.Cluster, write: Callable[[testing.Cluster, str], None]
) -> None:
    topic = new_topic(node, write.__name__)
    write(node, topic)
    for read in (confluent_read, aiokafka_read, kafka_python_read, distlog_read):
        assert read(node, topic) == COMMITTED, read.__name__
    assert len(confluent_read(node, topic, **{"isolation.level": "read_uncommitted"})) == END


def test_new_instance_fences_and_aborts(node: testing.Cluster) -> None:
    topic = new_topic(node, "fenced")
    zombie = new_producer(node, topic)
    begin_with(zombie, topic, b"open")
    with SyncClient(node.address) as client:
        client.produce(b"plain", topic=topic)
    assert confluent_read(node, topic) == distlog_read(node, topic) == []
    new_producer(node, topic)
    with pytest.raises(KafkaException) as raised:
        zombie.commit_transaction(TIMEOUT_S)
    assert raised.value.args[0].code() == KafkaError._FENCED
    assert confluent_read(node, topic) == distlog_read(node, topic) == [(1, b"plain")]


def test_offsets_commit_with_their_transaction(node: testing.Cluster) -> None:
    topic = new_topic(node, "offsets")
    producer = new_producer(node, topic)
    consumer = Consumer({"bootstrap.servers": node.kafka_address, "group.id": topic})
    for offset, end in ((1, producer.commit_transaction), (2, producer.abort_transaction)):
        begin_with(producer, topic, b"a")
        offsets = [TopicPartition(topic, 0, offset)]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), TIMEOUT_S)
        end(TIMEOUT_S)
        assert consumer.committed([TopicPartition(topic, 0)], TIMEOUT_S)[0].offset == 1
    consumer.close()
