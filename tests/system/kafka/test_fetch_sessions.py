"""Real consumers that open fetch sessions, on a real node."""

import asyncio
import subprocess
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from contextlib import closing

import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from kafka import KafkaConsumer, TopicPartition

from tests.support.kafka_clients import TIMEOUT_MS, TIMEOUT_S, confluent_write
from tests.support.process_cluster import ProcessCluster, until
from tests.system.conftest import MakeCluster
from tests.system.kafka_tools import JAVA, needs_java

PARTITION_COUNT = 200
# The records of each round: a backlog, and then news for a few partitions at a time.
ROUNDS = (2000, 1, 5, 20, 1, 300)
# The backlog needs many responses.
FETCH_SIZE = 4096
# A partition and an offset.
Position = tuple[int, int]
Positions = Generator[Position]


def java(address: str) -> Positions:
    command = [*JAVA, "org.apache.kafka.tools.consumer.ConsoleConsumer", "--from-beginning"]
    command += ["--bootstrap-server", address, "--topic", "jobs", "--timeout-ms", str(TIMEOUT_MS)]
    command += ["--max-messages", str(sum(ROUNDS))]
    command += ["--command-property", f"fetch.max.bytes={FETCH_SIZE}"]
    for setting in ("print.partition=true", "print.offset=true", "print.value=false"):
        command += ["--formatter-property", setting]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                partition, offset = [int(word.split(":")[1]) for word in line.split()]
                yield partition, offset
        finally:
            process.kill()


def kafka_python(address: str) -> Positions:
    settings = {"consumer_timeout_ms": TIMEOUT_MS, "auto_offset_reset": "earliest"}
    consumer = KafkaConsumer(bootstrap_servers=address, fetch_max_bytes=FETCH_SIZE, **settings)
    consumer.assign([TopicPartition("jobs", number) for number in range(PARTITION_COUNT)])
    try:
        for _, record in zip(range(sum(ROUNDS)), consumer, strict=False):
            yield record.partition, record.offset
    finally:
        consumer.close()


def metrics(cluster: ProcessCluster) -> list[str]:
    with urllib.request.urlopen(f"http://{cluster['n1'].http_address}/metrics") as page:
        return str(page.read().decode()).splitlines()


def check_no_gaps(positions: Iterable[Position]) -> None:
    offsets = defaultdict(list)
    for partition, offset in positions:
        offsets[partition].append(offset)
    assert all(found == list(range(len(found))) for found in offsets.values())


@pytest.mark.sampled
@pytest.mark.parametrize("read", [kafka_python, pytest.param(java, marks=needs_java)])
def test_one_session_delivers_every_record_once(
    read: Callable[[str], Positions], make_cluster: MakeCluster
) -> None:
    cluster = make_cluster(("n1",))
    address = cluster.serve_kafka()
    cluster["n1"].arguments += ["--http-listen", cluster["n1"].http_address]
    cluster.start()
    asyncio.run(cluster.leader())
    admin = AdminClient({"bootstrap.servers": address})
    admin.create_topics([NewTopic("jobs", PARTITION_COUNT, 1)])["jobs"].result(TIMEOUT_S)
    positions = []
    evenly = {"sticky.partitioning.linger.ms": 0}
    with closing(read(address)) as records:
        for count in ROUNDS:
            assert not positions or "distlog_kafka_fetch_sessions 1.0" in metrics(cluster)
            confluent_write(address, "jobs", [bytes(50)] * count, "none", **evenly)
            positions += [next(records) for _ in range(count)]
        # The consumer ends.  Java's also closes its session.
        assert list(records) == []
    check_no_gaps(positions)
    # A node repeats a recent page, which would hide errors of the last rounds.
    recent = metrics(cluster)

    async def has_new_page() -> bool:
        return metrics(cluster) != recent

    asyncio.run(until(has_new_page, "the node computes its metrics again"))
    assert not [line for line in metrics(cluster) if "FETCH_SESSION" in line]
