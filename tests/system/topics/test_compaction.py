"""Three real nodes compact a topic in a child process, and real Kafka clients read the result."""

import asyncio
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from kafka import KafkaConsumer
from kafka.structs import TopicPartition as PythonPartition

from distlog.client import Client
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.process_cluster import NODE_IDS, until
from tests.system.commands import run
from tests.system.conftest import MakeCluster

TOPIC = "users"
CONFIG = {"cleanup.policy": "compact", "segment.ms": "100", "delete.retention.ms": "100"}
# Offset, key, value and time.
Seen = tuple[int, bytes, bytes | None, int]


def write(address: str, codec: str, records: list[tuple[bytes, bytes | None]]) -> list[Seen]:
    producer = Producer(
        {"bootstrap.servers": address, "compression.type": codec, "enable.idempotence": True}
    )
    written: list[Seen] = []

    def delivered(problem: Any, message: Any) -> None:
        assert problem is None
        written.append(seen(message))

    for number, (key, value) in enumerate(records):
        producer.produce(TOPIC, value, key, timestamp=1000 + number, on_delivery=delivered)
    assert producer.flush(TIMEOUT_S) == 0
    return written


def seen(message: Any) -> Seen:
    return message.offset(), message.key(), message.value(), message.timestamp()[1]


def librdkafka_read(address: str, offset: int, count: int) -> list[Seen]:
    consumer = Consumer({"bootstrap.servers": address, "group.id": "g", "check.crcs": True})
    consumer.assign([TopicPartition(TOPIC, 0, offset)])
    messages = consumer.consume(count, TIMEOUT_S)
    consumer.close()
    return list(map(seen, messages))


def kafka_python_read(address: str, offset: int, count: int) -> list[Seen]:
    consumer = KafkaConsumer(bootstrap_servers=address, consumer_timeout_ms=1000 * TIMEOUT_S)
    consumer.assign([PythonPartition(TOPIC, 0)])
    consumer.seek(PythonPartition(TOPIC, 0), offset)
    found = [
        (m.offset, m.key, m.value, m.timestamp)
        for _, m in zip(range(count), consumer, strict=False)
    ]
    consumer.close()
    return found


def survivors(written: list[Seen]) -> list[Seen]:
    latest = {each[1]: each for each in written}
    return sorted(each for each in latest.values() if each[2] is not None or each is written[-1])


async def test_clients_read_a_compacted_topic_across_a_failover(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(NODE_IDS, "--retention-interval-s", "0.1")
    address = cluster.serve_kafka()
    written: list[Seen] = []

    async def compacted() -> bool:
        async with (
            Client(cluster.addresses) as client,
            client.consume(TOPIC, end="latest") as records,
        ):
            return [each.offset async for each in records] == [
                each[0] for each in survivors(written)
            ]

    cluster.start()
    first = await cluster.leader()
    admin = AdminClient({"bootstrap.servers": address})
    admin.create_topics([NewTopic(TOPIC, 1, 3, config=CONFIG)])[TOPIC].result(TIMEOUT_S)
    updates = [(b"%d" % (n % 100), b"value %d" % n) for n in range(3000)]
    written.extend(await asyncio.to_thread(write, address, "lz4", updates))
    await until(compacted, "the first pass")
    cluster.kill(first)
    deletions = [(b"%d" % n, None) for n in range(0, 100, 3)]
    written.extend(await asyncio.to_thread(write, address, "zstd", deletions))
    await until(compacted, "a new leader removes the tombstones")
    cluster.start(first)
    expected = survivors(written)
    # From the start, and from inside a gap.
    for read, offset in ((librdkafka_read, 0), (kafka_python_read, 1234)):
        assert await asyncio.to_thread(read, address, offset, len(expected)) == expected
    await cluster.leader()
    await cluster.terminate()
    directories = [str(cluster[node_id].data_dir) for node_id in ("n1", "n2")]
    verified = await run("verify", "--compare", *directories)
    assert b"topic users (compacted part): offsets 0 to " in verified.output
    assert verified.status == 0, verified.output
