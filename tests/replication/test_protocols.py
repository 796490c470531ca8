"""Both protocols share one log: a record written by gRPC or by Kafka is read by both."""

import asyncio

from distlog.client import Client
from tests.support.kafka_clients import confluent_read, confluent_write
from tests.support.process_cluster import ProcessCluster

TOPIC = "orders"
VALUES = [b"by gRPC", b"by Kafka"]


async def test_grpc_and_kafka_read_each_others_records(cluster: ProcessCluster) -> None:
    kafka_address = cluster.serve_kafka()
    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses) as client:
        await client.create_topic(TOPIC)
        assert await client.produce(VALUES[0], topic=TOPIC) == 0
        offsets = await asyncio.to_thread(confluent_write, kafka_address, TOPIC, VALUES[1:], "none")
        assert offsets == [1]

        records = [await client.read(offset, topic=TOPIC) for offset in (0, 1)]
    assert [record.value for record in records] == VALUES
    assert await asyncio.to_thread(confluent_read, kafka_address, TOPIC, len(VALUES)) == VALUES
