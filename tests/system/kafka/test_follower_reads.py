"""librdkafka and Java read committed records from a learner in their rack.

They continue at another node when the learner hangs or dies.
"""

import asyncio
import re
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from distlog.client import Client
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.process_cluster import NodeProcess, ProcessCluster, until
from tests.system.commands import run
from tests.system.kafka_tools import JAVA, needs_java
from tests.system.member_changes import MakeGrowing

RACK = "far"
PARTITION_COUNT = 4
SETTINGS = {"client.rack": RACK, "isolation.level": "read_committed", "group.id": "readers"}
# How long a client waits for a node that hangs.
GIVE_UP_MS = 2000
# Returns all values that a client has read so far.
Read = Callable[[], list[bytes]]


@contextmanager
def librdkafka(address: str, _directory: Path) -> Iterator[Read]:
    quick = {"socket.timeout.ms": GIVE_UP_MS, "reconnect.backoff.max.ms": 200, "log_level": 0}
    values: list[bytes] = []

    def read() -> list[bytes]:
        for message in consumer.consume(1000, 0):
            assert message.error() is None
            values.append(message.value())
        return values

    with closing(Consumer({"bootstrap.servers": address, **SETTINGS, **quick})) as consumer:
        consumer.assign([TopicPartition("orders", each, 0) for each in range(PARTITION_COUNT)])
        yield read


@contextmanager
def java(address: str, directory: Path) -> Iterator[Read]:
    command = [*JAVA, "org.apache.kafka.tools.consumer.ConsoleConsumer", "--from-beginning"]
    command += ["--bootstrap-server", address, "--topic", "orders"]
    command += ["--isolation-level", "read_committed"]
    for each in (SETTINGS | {"request.timeout.ms": GIVE_UP_MS}).items():
        command += ["--command-property", "{}={}".format(*each)]
    output = directory / "values"
    with output.open("wb") as file, subprocess.Popen(command, stdout=file) as process:
        try:
            yield lambda: output.read_bytes().split(b"\n")[:-1]
        finally:
            process.kill()


class Writer:
    """Writes numbers in transactions.  The remainder of a number is its partition."""

    def __init__(self, address: str) -> None:
        settings = {"bootstrap.servers": address, "transactional.id": "writer", "log_level": 0}
        self._producer = Producer(settings)
        self._producer.list_topics("orders", TIMEOUT_S)
        self._producer.init_transactions(TIMEOUT_S)
        self.committed: list[int] = []

    def write(self) -> None:
        """Abort one transaction, and commit the next."""
        producer = self._producer
        first = len(self.committed)
        numbers = range(first, first + 10 * PARTITION_COUNT)
        for end, text in (("abort", b"-1%d"), ("commit", b"%d")):
            producer.begin_transaction()
            for number in numbers:
                producer.produce("orders", text % number, partition=number % PARTITION_COUNT)
            assert producer.flush(TIMEOUT_S) == 0
            getattr(producer, f"{end}_transaction")(TIMEOUT_S)
        self.committed += numbers


def counter(node: NodeProcess, name: str) -> float:
    with urllib.request.urlopen(f"http://{node.http_address}/metrics") as page:
        (value,) = re.findall(rf"^distlog_{name}_total (\S+)$", page.read().decode(), re.MULTILINE)
    return float(value)


async def start(cluster: ProcessCluster) -> None:
    """Start n1 as the only voter, and n2 as a learner in the rack."""
    cluster.serve_kafka()
    cluster["n2"].variables["DISTLOG_RACK"] = RACK
    for node in cluster:
        node.arguments += ["--http-listen", node.http_address]
    cluster.start("n1")
    await cluster.leader()
    async with Client(cluster["n1"].address) as client:
        await client.set_target(1)
        await client.create_topic("orders", partition_count=PARTITION_COUNT)
    cluster.start("n2")
    await cluster.leader()


@pytest.mark.sampled
@pytest.mark.parametrize("client", [librdkafka, pytest.param(java, marks=needs_java)])
def test_learner_serves_its_rack(client, make_growing: MakeGrowing, tmp_path: Path) -> None:
    cluster = make_growing(("n1", "n2"))
    leader, learner = cluster

    async def read_all(writer: Writer, read: Read) -> None:
        async def is_complete() -> bool:
            return len(read()) >= len(writer.committed)

        await asyncio.to_thread(writer.write)
        await until(is_complete, "the consumer has all records")
        # The sort is stable, so this checks the order within each partition.
        assert sorted(map(int, read()), key=lambda number: number % PARTITION_COUNT) == sorted(
            writer.committed, key=lambda number: number % PARTITION_COUNT
        )

    async def story() -> None:
        await start(cluster)
        writer = Writer(leader.kafka_address)
        with client(leader.kafka_address, tmp_path) as read:
            after = [0.0, 0.0]

            async def only_learner_serves() -> bool:
                # Compare with the last round: a node repeats a recent page, so two readings in one
                # quick round are equal.
                nonlocal after
                await read_all(writer, read)
                before = after
                after = [counter(node, "read_records") for node in cluster]
                return after[0] == before[0] and after[1] > before[1]

            async def has_redirected() -> bool:
                return counter(leader, "kafka_redirects") > 0

            await until(only_learner_serves, "the consumer reads from the learner")
            await until(has_redirected, "the leader counts the redirect")
            admin = AdminClient({"bootstrap.servers": leader.kafka_address})
            nodes = admin.describe_cluster().result(TIMEOUT_S).nodes
            assert {each.id: each.rack for each in nodes} == {1: None, 2: RACK}
            if client is librdkafka:
                status = await run("cluster", "status", "--server", leader.address)
                assert re.search(rf"^n2 +learner .* {RACK}$", status.output.decode(), re.MULTILINE)
            learner.pause()
            await read_all(writer, read)
            learner.resume()
            await until(only_learner_serves, "the consumer has returned to the learner")
            learner.kill()
            await read_all(writer, read)

    asyncio.run(story())
