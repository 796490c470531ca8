"""How well quotas hold one client that floods the leader.

The client sends large, tiny or compressed batches, single records, or reads.
The figures cover 3 s after its burst.

bytes   the client's rate, compared to its quota of bytes
time    the leader's CPU time under a quota of 10 % of it, and what the node has charged

Each load runs once, whatever --runs says.  A whole run takes less than two minutes.
"""

import contextlib
import os
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from confluent_kafka import Consumer, Producer, TopicPartition
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness.cluster import TIMEOUT_S, BenchCluster, fill
from benchmarks.harness.figures import Figure, number
from benchmarks.harness.pages import write_table
from benchmarks.harness.processes import processor_s
from benchmarks.harness.program import Bench, run
from distlog import SyncClient

WARM_UP_S = 1.5
DURATION_S = 3.0
PERCENTAGE = 10
LARGE = os.urandom(1024)
SMALL = os.urandom(100)
# The readers go through these records again and again.
STORED_SIZE = 64 << 20
WRITE = "producer_byte_rate"
READ = "consumer_byte_rate"


@dataclass(slots=True)
class Flood:
    """One load while it runs."""

    cluster: BenchCluster
    leader: str
    topic: str
    stored_count: int
    is_over: threading.Event = field(default_factory=threading.Event)
    # The bytes that a client of gRPC has written or read.
    # The node counts those of Kafka's protocol, with their headers.
    size: int = 0

    def kafka_settings(self) -> dict[str, Any]:
        return {"bootstrap.servers": self.cluster.addresses("kafka"), "log_level": 0}


def kafka_write(flood: Flood, value: bytes, count: int, settings: dict[str, Any]) -> None:
    """Write `count` records at a time."""
    producer = Producer(flood.kafka_settings() | settings)
    while not flood.is_over.is_set():
        for _ in range(count):
            producer.produce(flood.topic, value, partition=0)
        producer.flush(TIMEOUT_S)


def kafka_read(flood: Flood, settings: dict[str, Any]) -> None:
    consumer = Consumer(flood.kafka_settings() | {"group.id": "unused"} | settings)
    with contextlib.closing(consumer):
        while not flood.is_over.is_set():
            consumer.assign([TopicPartition("default", 0, 0)])
            count = 0
            while count < flood.stored_count and not flood.is_over.is_set():
                count += len(consumer.consume(min(1000, flood.stored_count - count), 0.1))


def kafka_poll(flood: Flood) -> None:
    """Fetch from an empty topic without waiting."""
    settings = {"group.id": "unused", "fetch.wait.max.ms": 0, "socket.nagle.disable": True}
    with contextlib.closing(Consumer(flood.kafka_settings() | settings)) as consumer:
        consumer.assign([TopicPartition(flood.topic, 0, 0)])
        flood.is_over.wait()


def grpc_write(flood: Flood, count: int) -> None:
    """Write `count` records at a time."""
    with SyncClient(flood.cluster.addresses()) as client:
        while not flood.is_over.is_set():
            if count == 1:
                client.produce(flood.topic, LARGE)
            else:
                with client.producer(flood.topic) as producer:
                    producer.produce_many([LARGE] * count)
            flood.size += count * len(LARGE)


def grpc_read(flood: Flood) -> None:
    with SyncClient(flood.cluster.addresses()) as client:
        while not flood.is_over.is_set():
            with client.consume(
                end=flood.stored_count, prefer=flood.cluster.address(flood.leader)
            ) as records:
                for record in records:
                    flood.size += len(record.value)
                    if flood.is_over.is_set():
                        return


class Load(NamedTuple):
    act: Callable[[Flood], None]
    key: str
    # Its quota in the section `bytes`; 0: it moves too few.
    rate: int


TINY = {"batch.num.messages": 4, "enable.idempotence": True}
SINGLE = {"linger.ms": 0, "socket.nagle.disable": True}
GZIP = {"compression.type": "gzip", "compression.level": 1}
PROMPT = {"fetch.queue.backoff.ms": 1}
LOADS = {
    "librdkafka, large batches": Load(
        partial(kafka_write, value=LARGE, count=10_000, settings={}), WRITE, 10_000_000
    ),
    "librdkafka, tiny batches": Load(
        partial(kafka_write, value=SMALL, count=4000, settings=TINY), WRITE, 100_000
    ),
    "librdkafka, single records": Load(
        partial(kafka_write, value=SMALL, count=1, settings=SINGLE), WRITE, 10_000
    ),
    "librdkafka, compressed batches": Load(
        partial(kafka_write, value=bytes(10_000), count=2000, settings=GZIP), WRITE, 0
    ),
    "librdkafka, fetches": Load(partial(kafka_read, settings=PROMPT), READ, 10_000_000),
    "librdkafka, empty fetches": Load(kafka_poll, READ, 0),
    "Python client, large batches": Load(partial(grpc_write, count=500), WRITE, 5_000_000),
    "Python client, single records": Load(partial(grpc_write, count=1), WRITE, 50_000),
    "Python client, reads": Load(grpc_read, READ, 10_000_000),
}


class Reading(NamedTuple):
    """The counters at one time, or how much they grow in a second."""

    size: float
    processor_s: float
    charged_s: float


def reading_of(flood: Flood, load: Load) -> tuple[float, Reading]:
    url = f"http://{flood.cluster.address(flood.leader, 'http')}/metrics"
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
        text = response.read().decode()
    now_s = time.monotonic()
    size = flood.size
    used_s = processor_s(flood.cluster.pids[flood.leader])
    samples = [each for family in text_string_to_metric_families(text) for each in family.samples]

    def total(name: str, **labels: str) -> float:
        found = (each for each in samples if each.name == f"distlog_{name}_total")
        return sum(each.value for each in found if labels.items() <= each.labels.items())

    size += total("kafka_bytes", direction="received" if load.key == WRITE else "sent")
    return now_s, Reading(size, used_s, total("client_request_seconds"))


@contextlib.contextmanager
def flooding(bench: Bench, load: Load, limits: dict[str, Any]) -> Iterator[Flood]:
    cluster = bench.cluster
    stored = cluster.call(lambda client: client.describe_topic("default")).high_watermark
    if not stored:
        cluster.call(lambda client: fill(client, bench.size(1 << 20, STORED_SIZE)))
        stored = cluster.call(lambda client: client.describe_topic("default")).high_watermark
    with cluster.topic() as topic, ThreadPoolExecutor(1) as threads:
        flood = Flood(cluster, cluster.roles()["leader"], topic, stored)
        cluster.call(lambda client: client.set_quota(subject="*", **limits))
        running = threads.submit(load.act, flood)
        try:
            yield flood
        finally:
            flood.is_over.set()
            cluster.call(lambda client: client.remove_quota(subject="*"))
        running.result()


def measure(bench: Bench, load: Load, **limits: Any) -> Reading:
    """Return the growth of the counters in a second, after the client has used its burst."""
    with flooding(bench, load, limits) as flood:
        time.sleep(bench.size(0, WARM_UP_S))
        began_s, first = reading_of(flood, load)
        time.sleep(bench.size(0.05, DURATION_S))
        ended_s, last = reading_of(flood, load)
    pairs = zip(last, first, strict=True)
    return Reading(*((new - old) / (ended_s - began_s) for new, old in pairs))


def byte_rates(bench: Bench) -> list[Figure]:
    """Measure each load under a quota of bytes."""
    figures = []
    for name, load in LOADS.items():
        if not load.rate:
            continue
        share = 100 * measure(bench, load, **{load.key: load.rate}).size / load.rate
        title = f"{name}: rate, of a quota of {load.rate // 1000:,} kB/s"
        figures.append(Figure(title, "%", [share], at_least=90, at_most=110))
    return figures


def request_time(bench: Bench) -> list[Figure]:
    """Measure each load under a quota of time."""
    figures = []
    for name, load in LOADS.items():
        found = measure(bench, load, request_percentage=PERCENTAGE)
        figures += [
            Figure(f"{name}: charged", "%", [100 * found.charged_s]),
            Figure(f"{name}: leader's core", "%", [100 * found.processor_s], at_most=20),
        ]
    return figures


def write(figures: Sequence[Figure], method: str) -> None:
    """Write the table of the manual: the least and the greatest figure of all loads."""
    rows = []
    for kind, label in (
        (": rate", "bytes that a client gets, of its byte quota"),
        (": leader's core", f"the leader's core under `request_percentage={PERCENTAGE}`"),
    ):
        shares = [figure.median for figure in figures if kind in figure.name]
        rows.append((label, f"{number(min(shares))} %", f"{number(max(shares))} %"))
    method = f"One run on {method.partition(' on ')[2]}"
    write_table("nodes.quotas", method, ("", "least", "greatest"), rows)


SECTIONS = {"bytes": byte_rates, "time": request_time}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)
