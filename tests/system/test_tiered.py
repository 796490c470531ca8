"""Real nodes move a topic to the object store, and both protocols read it from there."""

from __future__ import annotations

import asyncio

from confluent_kafka import Consumer, TopicPartition

from distlog.client import Client
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.process_cluster import NODE_IDS, until
from tests.support.stores import store_at
from tests.system.commands import run
from tests.system.conftest import MakeCluster

CONFIGS = {"remote.storage.enable": "true", "local.retention.bytes": 0, "segment.bytes": 65536}
VALUES = [b"%d " % number + bytes(20_000) for number in range(30)]
QUICK = (
    "--retention-interval-s",
    "0.1",
    "--object-store-sweep-interval-s",
    "0.2",
    "--checkpoint-interval-s",
    "1",
)


def kafka_read(address: str) -> list[bytes]:
    consumer = Consumer({"bootstrap.servers": address, "group.id": "g", "check.crcs": True})
    (first,) = consumer.offsets_for_times([TopicPartition("events", 0, 1)], TIMEOUT_S)
    consumer.assign([first])
    messages = consumer.consume(len(VALUES), TIMEOUT_S)
    consumer.close()
    return [each.value() for each in messages]


async def read(client: Client) -> list[bytes]:
    async with client.consume("events", end="latest") as records:
        return [each.value async for each in records]


async def archived(client: Client, topic: str) -> None:
    await client.create_topic(topic, configs=CONFIGS)
    for value in VALUES:
        await client.produce(value, topic=topic)


def test_history_outlives_the_local_files_and_the_cluster(
    make_cluster: MakeCluster, store_url: str
) -> None:
    cluster, store = (
        make_cluster(NODE_IDS, "--object-store", store_url, *QUICK),
        store_at(store_url),
    )
    address, survivor = cluster.serve_kafka(), cluster[NODE_IDS[0]]

    async def is_moved() -> bool:
        # Each node keeps the active segments of the two topics.
        return all(
            len(list(node.data_dir.glob("groups/0/topics/*/*.log"))) == 2 for node in cluster
        )

    async def has_objects(count: int) -> bool:
        return len(list(store.list(""))) == count

    async def story() -> None:
        cluster.start()
        await cluster.leader()
        async with Client(cluster.addresses) as client:
            await archived(client, "events")
            await until(is_moved, "the nodes drop their copies")
            assert await read(client) == VALUES
        assert await asyncio.to_thread(kafka_read, address) == VALUES
        cluster.kill()
        old = set(store.list(""))
        assert len(old) == 9
        directory = str(survivor.data_dir)
        verified = await run("verify", directory)
        assert b"the object store (not read) has offsets 0 to 26" in verified.output
        forced = await run("recover", "--force-new-cluster", "--data-dir", directory, "--yes")
        assert (verified.status, forced.status) == (0, 0), forced
        peers_at = survivor.arguments.index("--peers")
        del survivor.arguments[peers_at : peers_at + 2]
        survivor.start()
        async with Client(survivor.address) as client:
            assert await read(client) == VALUES
            await archived(client, "later")
            await until(lambda: has_objects(18), "the new cluster archives")
            await client.delete_topic("events")
            await client.delete_topic("later")
            await until(lambda: has_objects(9), "it deletes its own objects")
        assert set(store.list("")) == old

    asyncio.run(story())
