"""Partitioned topics on three real nodes, and how `distlog consume` prints Kafka's records."""

import asyncio
from collections import defaultdict

import pytest
from aiokafka import AIOKafkaProducer

from distlog.client import Client, Producer, partition_of
from tests.support.kafka_clients import confluent_write
from tests.support.process_cluster import ProcessCluster
from tests.system.commands import run
from tests.system.conftest import MakeCluster

PARTITION_COUNT = 3
KEYS = [b"customer %d" % number for number in range(8)]
# The rounds are written before, while and after the leader is killed.
ROUND_COUNT = 3
RECORDS_IN_ROUND = 2000


async def told(*arguments: str) -> bytes:
    """Return a command's output.  The command must succeed."""
    finished = await run(*arguments)
    assert (finished.status, finished.errors) == (0, "")
    return finished.output


async def test_every_node_prints_kafka_records_exactly(make_cluster: MakeCluster) -> None:
    values = [b"", "größer".encode(), b"\xff\0\r", *(b"word %d" % number for number in range(5000))]
    cluster = make_cluster()
    address = cluster.serve_kafka()
    cluster.start()
    await cluster.leader()
    await asyncio.to_thread(confluent_write, address, "words", values, "lz4")
    for node in cluster:
        arguments = ("consume", "--topic", "words", "--from", "start", "--server", node.address)
        assert await told(*arguments) == b"".join(value + b"\n" for value in values)


@pytest.mark.full
async def test_partitions_stay_exact_across_leader_kill(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    address = cluster.serve_kafka()
    cluster.start()
    await cluster.leader()
    server = ("--server", cluster.addresses)
    create = ("topic", "create", "orders", "--partitions", str(PARTITION_COUNT), *server)
    await told(*create)
    async with Client(cluster.addresses) as client:
        async with client.producer("orders") as producer:
            await check_rounds(cluster, client, producer)
            await told("topic", "delete", "orders", "--yes", *server)
            await told(*create)
            await check_rounds(cluster, client, producer)
        async with AIOKafkaProducer(bootstrap_servers=address) as kafka:
            for key in KEYS:
                sent = await kafka.send_and_wait("orders", b"by Kafka", key=key)
                offset = await client.produce(b"by gRPC", topic="orders", key=key)
                # Both choose the same partition.
                assert (sent.partition, sent.offset + 1) == (partition_of(offset), offset)


async def check_rounds(cluster: ProcessCluster, client: Client, producer: Producer) -> None:
    """Write to an empty topic while its leader is killed, and check the result."""
    expected: dict[int, list[bytes]] = defaultdict(list)
    for number in range(ROUND_COUNT):
        values = [b"%d-%d" % (number, each) for each in range(RECORDS_IN_ROUND)]
        # The second half has no keys.
        keys: list[bytes | None] = [KEYS[each % len(KEYS)] for each in range(RECORDS_IN_ROUND // 2)]
        keys += [None] * (RECORDS_IN_ROUND - len(keys))
        futures = [
            await producer.produce(value, key=key) for value, key in zip(values, keys, strict=True)
        ]
        if number == 1:
            leader = await cluster.leader()
            cluster.kill(leader)
            await producer.flush()
            cluster.start(leader)
        for value, offset in zip(values, await asyncio.gather(*futures), strict=True):
            assert offset == len(expected[partition_of(offset)])
            expected[partition_of(offset)].append(value)
    assert len(expected) == PARTITION_COUNT
    found: dict[int, list[bytes]] = defaultdict(list)
    async with client.consume("orders") as records:
        for _ in range(ROUND_COUNT * RECORDS_IN_ROUND):
            record = await anext(records)
            found[record.partition].append(record.value)
    assert found == expected
