"""Real clients under quotas lose no record, no order, no membership and no lock.

tests/simulation/quotas/test_quotas.py checks the rates.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from urllib.request import urlopen

from confluent_kafka import Consumer, ShareConsumer

from distlog.client import Client, ClientQuota
from tests.support import kafka_clients
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.process_cluster import ProcessCluster
from tests.system.conftest import MakeCluster
from tests.system.kafka_tools import needs_java, tool
from tests.system.queues.share_groups import prepare

RATE = 50_000
# The first one exceeds the burst, so its client is throttled however slow the machine is.
VALUES = [bytes(3 * RATE), *(b"%04d" % number * 100 for number in range(100))]


def at_one_node(make_cluster: MakeCluster, story: Callable[..., Awaitable[None]]) -> None:
    async def body() -> None:
        cluster = make_cluster(("n1",))
        address = cluster.serve_kafka()
        cluster["n1"].arguments += ["--http-listen", cluster["n1"].http_address]
        cluster.start()
        await cluster.leader()
        async with Client(cluster.addresses) as client:
            await story(cluster, client, address)

    asyncio.run(body())


def read_in_group(address: str, topic: str) -> tuple[list[bytes], int]:
    """Return the values, and the number of assignments."""
    settings = {"group.id": topic, "client.id": "group", "auto.offset.reset": "earliest"}
    consumer = Consumer({"bootstrap.servers": address, **settings})
    values = []
    assignments = []
    consumer.subscribe([topic], on_assign=lambda _, partitions: assignments.append(partitions))
    deadline_s = time.monotonic() + TIMEOUT_S
    while len(values) < len(VALUES) and time.monotonic() < deadline_s:
        if messages := consumer.consume(100, 0.1):
            values += [each.value() for each in messages]
            consumer.commit(asynchronous=False)
    consumer.close()
    return values, len(assignments)


def work_in_share_group(address: str, topic: str) -> list[tuple[int, int]]:
    """Return the offset and the delivery count of each job."""
    settings = {"group.id": "workers", "client.id": "worker"}
    consumer = ShareConsumer({"bootstrap.servers": address, **settings})
    jobs = []
    consumer.subscribe([topic])
    deadline_s = time.monotonic() + TIMEOUT_S
    while len(jobs) < len(VALUES) and time.monotonic() < deadline_s:
        jobs += [(each.offset(), each.delivery_count()) for each in consumer.poll(0.1)]
        assert not any(consumer.commit_sync().values())
    consumer.close()
    return jobs


def test_throttled_kafka_clients_lose_nothing(make_cluster: MakeCluster) -> None:
    async def story(cluster: ProcessCluster, client: Client, address: str) -> None:
        async def write_and_read(library: str) -> None:
            write, read = (
                getattr(kafka_clients, f"{library}_{each}") for each in ("write", "read")
            )
            await client.create_topic(library)
            offsets = await asyncio.to_thread(write, address, library, VALUES, "none")
            assert list(offsets) == list(range(len(VALUES)))
            assert list(await asyncio.to_thread(read, address, library, len(VALUES))) == VALUES

        await asyncio.to_thread(prepare, address)
        await client.set_quota(client_id="*", producer_byte_rate=RATE, consumer_byte_rate=RATE)
        await asyncio.gather(*map(write_and_read, ("confluent", "aiokafka", "kafka_python")))
        read, jobs = await asyncio.gather(
            asyncio.to_thread(read_in_group, address, "confluent"),
            asyncio.to_thread(work_in_share_group, address, "confluent"),
        )
        assert read == (VALUES, 1)
        assert sorted(jobs) == [(offset, 1) for offset in range(len(VALUES))]
        url = f"http://{cluster['n1'].http_address}/metrics"
        text = await asyncio.to_thread(lambda: urlopen(url, timeout=TIMEOUT_S).read().decode())
        found = re.findall(r'client_throttled_seconds_total{client_id="(.*?)",.*} (.*)', text)
        throttled = {client_id for client_id, value in found if float(value)}
        assert {"rdkafka", "aiokafka", "kafka"} <= {each.partition("-")[0] for each in throttled}

    at_one_node(make_cluster, story)


@needs_java
def test_kafka_configs_changes_quotas(make_cluster: MakeCluster) -> None:
    async def story(_cluster: object, client: Client, address: str) -> None:
        async def configs(*arguments: str) -> str:
            to = "--bootstrap-server", address
            return (await asyncio.to_thread(tool, "ConfigCommand", *to, *arguments)).decode()

        entity = ("--entity-type", "users", "--entity-name", "alice")
        entity += ("--entity-type", "clients", "--entity-default")
        await client.set_quota(subject="alice", client_id="*", consumer_byte_rate=5)
        added = "--add-config", "producer_byte_rate=1048576,request_percentage=12.5"
        await configs("--alter", *entity, *added, "--delete-config", "consumer_byte_rate")
        assert await client.list_quotas() == [ClientQuota("alice", "*", 1 << 20, None, 12.5)]
        described = await configs("--describe", *entity)
        assert "user-principal 'alice', the default client-id" in described
        assert "request_percentage=12.5" in described

    at_one_node(make_cluster, story)
