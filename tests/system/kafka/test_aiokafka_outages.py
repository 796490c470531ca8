"""aiokafka keeps its records while their partition has no leader."""

import asyncio

import pytest
from aiokafka import AIOKafkaClient, AIOKafkaProducer, TopicPartition

from distlog import Client
from tests.support.process_cluster import until

REQUEST_TIMEOUT_S = 2
# The nodes of each shard, the number of shards, and the nodes that the outage hits.
OUTAGES = {
    "data shard": (("n1",), 2, ("s1n1",)),
    "majority": (("n1", "n2", "n3"), 1, ("n2", "n3")),
}


async def start(make_cluster, outage):
    """Return a cluster whose last shard has the topic `t`, and the nodes to kill."""
    node_ids, shard_count, victims = OUTAGES[outage]
    cluster = make_cluster(node_ids, shards=shard_count)
    cluster.serve_kafka()
    cluster.start()
    await cluster.all_ready()
    async with Client(cluster.addresses) as client:
        await client.create_topic("t", shards=[shard_count - 1])
        await client.describe_topic("t", prefer=cluster["n1"].address)
    return cluster, victims


async def kill(cluster, victims):
    """Return when a client that cannot produce sees Kafka's usual id for a missing leader."""
    observer = AIOKafkaClient(bootstrap_servers=cluster["n1"].kafka_address)
    await observer.bootstrap()

    async def lacks_leader():
        metadata = await observer.fetch_all_metadata()
        return metadata.leader_for_partition(TopicPartition("t", 0)) == -1

    try:
        cluster.kill(*victims)
        await until(lacks_leader, "n1 notices the outage")
    finally:
        await observer.close()


@pytest.mark.parametrize("outage", ["data shard", pytest.param("majority", marks=pytest.mark.full)])
async def test_transaction_outlasts_the_request_timeout(make_cluster, outage):
    cluster, victims = await start(make_cluster, outage)
    async with AIOKafkaProducer(
        bootstrap_servers=cluster["n1"].kafka_address,
        transactional_id="billing",
        request_timeout_ms=REQUEST_TIMEOUT_S * 1000,
    ) as producer:
        async with producer.transaction():
            await producer.send_and_wait("t", b"before")
            await kill(cluster, victims)
            during = await producer.send("t", b"during")
            # By then the batch has expired, and aiokafka has read the metadata again.
            await asyncio.wait([during], timeout=2 * REQUEST_TIMEOUT_S)
            cluster.start_missing()
        async with producer.transaction():
            await producer.send("t", b"after")
    async with Client(cluster.addresses) as client:
        stored = [each.value async for each in client.consume("t", end="latest")]
    assert stored == [b"before", b"during", b"after"]


async def test_record_without_acks_waits_for_a_leader(make_cluster):
    cluster, victims = await start(make_cluster, "majority")
    await kill(cluster, victims)
    async with AIOKafkaProducer(bootstrap_servers=cluster["n1"].kafka_address, acks=0) as producer:
        during = await producer.send("t", b"during")
        # aiokafka ends the future as soon as it has sent the record to any node.
        sent, _ = await asyncio.wait([during], timeout=2 * REQUEST_TIMEOUT_S)
        cluster.start_missing()
        await during
    assert not sent
