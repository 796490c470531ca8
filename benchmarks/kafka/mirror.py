"""The rate and the memory of `distlog mirror`, from one Kafka broker to three nodes.

small, large  200 MiB and 2 GiB in 10 partitions, stored with zstd
wide          200 MiB in 1,000 partitions
gzip, none    200 MiB in 10 partitions, stored with these codecs
dense         512 MiB of equal records, so that a small fetch unpacks to a great size

Each section fills one topic with records of 1 KiB of JSON, which zstd and gzip shrink to a quarter.
The source has them in batches of 64 with lz4, or in `dense` in batches of 900 with zstd.

Each run copies the topic to a new cluster, and then compares a checksum of each partition.  Sizes
count uncompressed values.  Time runs from the start of the command to its last record.  CPU time
and peak resident memory are the command's alone.

The default is three runs, but 2 GiB are copied only once without --full.
The program needs Java, `make kafka-broker` and 8 GiB of disk.
"""

import contextlib
import itertools
import json
import random
import sys
import time
import zlib
from collections.abc import Sequence
from functools import cache, partial
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from benchmarks.harness.cluster import DISTLOG, NAMES, TIMEOUT_S, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.peer_clusters import kafka_cluster, missing_peers, processes
from benchmarks.harness.processes import memory_size, processor_s
from benchmarks.harness.program import Bench, run
from distlog import SyncClient
from distlog.errors import TopicNotFound

RECORD_SIZE = 1024
# A value repeats only after 8 MiB, so no codec sees it twice in a batch.
VALUE_COUNT = 8191
COPY_TIMEOUT_S = 900
POLL_INTERVAL_S = 0.2
MEMORY_MB_MAX = 400
# With zstd, in MB for a CPU second of the command.
EFFICIENCY_MIN = 30


class Load(NamedTuple):
    size_mib: int
    partition_count: int
    codec: str = "zstd"
    is_dense: bool = False

    @property
    def title(self) -> str:
        size = f"{self.size_mib} MiB" if self.size_mib < 1024 else f"{self.size_mib // 1024} GiB"
        kind = " of equal records" if self.is_dense else ""
        return f"{size}{kind}, {self.partition_count:,} partitions, {self.codec}"

    @property
    def record_count(self) -> int:
        return (self.size_mib << 20) // RECORD_SIZE


LOADS = {
    "small": Load(200, 10),
    "wide": Load(200, 1000),
    "large": Load(2048, 10),
    "gzip": Load(200, 10, "gzip"),
    "none": Load(200, 10, "none"),
    "dense": Load(512, 10, is_dense=True),
}


class Cost(NamedTuple):
    """The cost of one copy, from the start of the command to its last record."""

    duration_s: float
    processor_s: float
    memory_size: int


def section(topic: str, bench: Bench) -> list[Figure]:
    """Fill a topic of the source, and measure its copies."""
    load = LOADS[topic]
    load = bench.size(load._replace(size_mib=1, partition_count=load.partition_count // 5), load)
    bench.require_space(4 * load.size_mib << 20)
    source = source_of(bench)
    admin = AdminClient({"bootstrap.servers": source, "log_level": 0})
    admin.create_topics([NewTopic(topic, load.partition_count)])[topic].result(TIMEOUT_S)
    checksums = fill(source, topic, load)
    costs = []
    run_count = bench.runs if load.size_mib < 1024 else bench.size(1, 1, bench.runs)
    for _ in range(run_count):
        with running_cluster(bench.directory) as cluster:
            cluster.settle()
            costs.append(copy(source, cluster, topic, load))
            if checksums_of(cluster.addresses("kafka"), topic, load) != checksums:
                raise SystemExit(f"{load.title}: the copy differs from the source")
    admin.delete_topics([topic])[topic].result(TIMEOUT_S)

    size_mb = (load.size_mib << 20) / 1e6
    rates = [size_mb / each.duration_s for each in costs]
    efficiencies = [size_mb / each.processor_s for each in costs]
    memories = [each.memory_size / 1e6 for each in costs]
    target = EFFICIENCY_MIN if load.codec == "zstd" else None
    return [
        Figure(f"{load.title}: rate", "MB/s", rates),
        Figure(f"{load.title}: in a CPU second", "MB", efficiencies, at_least=target),
        Figure(f"{load.title}: peak memory", "MB", memories, at_most=MEMORY_MB_MAX),
    ]


@cache
def source_of(bench: Bench) -> str:
    """Start the broker that all sections share, and return its address."""
    return bench.enter_context(kafka_cluster(bench.directory, NAMES[:1])).brokers


def order(generator: random.Random) -> bytes:
    """Return a value in JSON, with repeated names and random ids and numbers."""
    items = [
        {
            "product": generator.randbytes(8).hex(),
            "quantity": generator.randint(1, 20),
            "price": generator.randrange(100_000) / 100,
            "state": generator.choice(("ordered", "packed", "shipped", "returned")),
        }
        for _ in range(11)
    ]
    text = json.dumps({"id": generator.randbytes(16).hex(), "items": items})
    return text.encode().ljust(RECORD_SIZE)


def fill(source: str, topic: str, load: Load) -> list[int]:
    """Write the records, and return a checksum of each partition's values."""
    generator = random.Random(0)
    values = itertools.cycle(order(generator) for _ in range(1 if load.is_dense else VALUE_COUNT))
    batch_count = 900 if load.is_dense else 64
    settings = {
        "bootstrap.servers": source,
        "enable.idempotence": True,
        "compression.type": "zstd" if load.is_dense else "lz4",
        "batch.num.messages": batch_count,
        "linger.ms": 100,
        # A new partition may refuse the first batch, and accept the second.
        "max.in.flight": 1,
        "log_level": 0,
    }
    producer = Producer(settings)
    checksums = [0] * load.partition_count
    for number in range(load.record_count):
        partition = number // batch_count % load.partition_count
        value = next(values)
        producer.produce(topic, value, partition=partition)
        checksums[partition] = zlib.crc32(value, checksums[partition])
        is_due = (number + 1) % (100 * batch_count) == 0 or number + 1 == load.record_count
        if is_due and producer.flush(TIMEOUT_S):
            raise SystemExit(f"the source has not taken the records within {TIMEOUT_S:g} s")
    return checksums


def copy(source: str, cluster: BenchCluster, topic: str, load: Load) -> Cost:
    """Run the command until the cluster has all records."""
    command = [sys.executable, *DISTLOG, "mirror", source, "--server", cluster.addresses()]
    command += ["--topics", topic, "--compression", load.codec]
    began_s = time.monotonic()
    with (
        processes(cluster.root, {"mirror": command}) as (process,),
        SyncClient(cluster.addresses(), timeout_s=TIMEOUT_S) as client,
    ):
        while copied_count(client, topic) < load.record_count:
            if process.poll() is not None or time.monotonic() > began_s + COPY_TIMEOUT_S:
                output = (cluster.root / "mirror.out").read_text("utf-8")
                raise SystemExit(f"{load.title}: the copy is not complete:\n{output}")
            time.sleep(POLL_INTERVAL_S)
        duration_s = time.monotonic() - began_s
        return Cost(duration_s, processor_s(process.pid), memory_size(process.pid, "VmHWM"))


def copied_count(client: SyncClient, topic: str) -> int:
    try:
        return sum(each.high_watermark for each in client.describe_topic(topic).partitions)
    except TopicNotFound:
        return 0


def checksums_of(brokers: str, topic: str, load: Load) -> list[int]:
    """Read a topic, and return a checksum of each partition's values."""
    settings = {
        "bootstrap.servers": brokers,
        "group.id": "unused",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "fetch.queue.backoff.ms": 1,
        "fetch.wait.max.ms": 10,
    }
    checksums = [0] * load.partition_count
    unread = set(range(load.partition_count))
    deadline_s = time.monotonic() + COPY_TIMEOUT_S
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in unread])
        while unread and time.monotonic() < deadline_s:
            for record in consumer.consume(1000, POLL_INTERVAL_S):
                partition = record.partition()
                if (error := record.error()) is None:
                    checksums[partition] = zlib.crc32(record.value(), checksums[partition])
                elif error.code() == KafkaError._PARTITION_EOF:
                    unread.discard(partition)
                else:
                    raise SystemExit(f"cannot read the copy: {error}")
    return checksums


def write(figures: Sequence[Figure], method: str) -> None:
    rows = []
    for load in LOADS.values():
        own = (each for each in figures if each.name.startswith(f"{load.title}:"))
        rows.append((load.title, *(with_range(each.runs, each.unit) for each in own)))
    headings = "topic and `--compression`", "rate", "in a CPU second", "peak memory"
    write_table("kafka.mirror", method, headings, rows)


SECTIONS = {name: partial(section, name) for name in LOADS}

if __name__ == "__main__":
    if remedy := missing_peers().get("Kafka"):
        print(f"Kafka is not installed, so nothing is measured: {remedy}", file=sys.stderr)
    else:
        run(__doc__, SECTIONS, ["--runs", "3", *sys.argv[1:]], write)
