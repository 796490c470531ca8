"""distlog's pytest fixtures, used as another project would use them."""

import asyncio
import subprocess
import sys

import pytest
from confluent_kafka import Producer

from distlog.client import Client
from distlog.testing import Cluster


async def values_in(address: str, topic: str) -> list[bytes]:
    async with Client(address) as client:
        end = (await client.describe_topic(topic)).high_watermark
        async with client.consume(topic, start=0, end=end) as records:
            return [record.value async for record in records]


@pytest.mark.parametrize("value", [b"a", b"b"])
def test_each_test_has_own_topic_on_one_node(distlog: Cluster, value: bytes) -> None:
    async def produce() -> None:
        async with Client(distlog.address) as client:
            await client.produce(value, topic=distlog.topic)

    asyncio.run(produce())
    assert asyncio.run(values_in(distlog.address, distlog.topic)) == [value]
    assert distlog.topic.startswith("test_each_test_has_own_topic")


def test_kafka_clients_use_the_same_node(distlog: Cluster) -> None:
    producer = Producer({"bootstrap.servers": distlog.kafka_address})
    producer.produce(distlog.topic, b"from Kafka")
    assert producer.flush(30) == 0
    assert asyncio.run(values_in(distlog.address, distlog.topic)) == [b"from Kafka"]


@pytest.mark.slow
def test_cluster_survives_loss_of_leader(distlog_cluster: Cluster) -> None:
    async def produce(value: bytes) -> None:
        async with Client(distlog_cluster.address) as client:
            await client.produce(value, topic=distlog_cluster.topic)

    asyncio.run(produce(b"before"))
    leader = distlog_cluster.leader
    distlog_cluster.kill(leader)
    asyncio.run(produce(b"after a kill"))
    assert distlog_cluster.leader != leader
    distlog_cluster.restart()
    distlog_cluster.pause(distlog_cluster.leader)
    asyncio.run(produce(b"during a pause"))
    found = asyncio.run(values_in(distlog_cluster.address, distlog_cluster.topic))
    assert found == [b"before", b"after a kill", b"during a pause"]


def test_unused_plugin_imports_nothing() -> None:
    program = (
        "import pytest, sys; before = set(sys.modules); import distlog.testing_plugin; "
        "print(*set(sys.modules) - before)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert set(done.stdout.split()) == {
        "distlog",
        "distlog.base",
        "distlog.base.version",
        "distlog.testing_plugin",
    }, done.stderr
