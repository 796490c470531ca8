"""The cost and the speed of the console's API: viewers, pages, lists, searches, exports and memory.

A viewer makes the requests of an open page, at any of the nodes: half of them watch the cluster,
and half follow the topic that is being written.
The viewers run on the same machine as the nodes, and so does the load.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from random import Random
from typing import Any

from confluent_kafka import Producer

from benchmarks.harness.cluster import NAMES, TIMEOUT_S, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.processes import memory_size
from benchmarks.harness.program import Bench, run
from distlog.client import Client

VIEWER_COUNT = 20
# The console's page polls at this interval.
POLL_INTERVAL_S = 2.0
# The page asks for the findings once in this many polls.
POLLS_PER_FINDINGS = 3
TAIL = "tail?last=1&sample=100&size_max=512"
PAGE = "records?merge=true&limit=25&size_max=512"
SECONDS = 4.0
BATCH_COUNT = 1000
# Prints the memory that the libraries and the code of both HTTP ports take.
IMPORT_SIZE = """
import os, distlog.node.node, distlog.node.kafka_port, distlog.server.grpc.listen
import distlog.node.monitoring.collector
from benchmarks.harness.processes import memory_size
before = memory_size(os.getpid(), "VmRSS")
import distlog.node.console_port
print(memory_size(os.getpid(), "VmRSS") - before)
"""


def connect(cluster: BenchCluster, name: str = NAMES[0]) -> closing[HTTPConnection]:
    return closing(HTTPConnection(cluster.address(name, "console"), timeout=TIMEOUT_S))


def fetch(connection: HTTPConnection, path: str) -> bytes:
    connection.request("GET", path)
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise SystemExit(f"{path}: {body.decode()}")
    return body


def timed_ms(action: Callable[[], object], count: int = 1) -> float:
    began_at = time.perf_counter()
    for _ in range(count):
        action()
    return 1000 * (time.perf_counter() - began_at) / count


@contextmanager
def viewed(cluster: BenchCluster, topic: str, count: int) -> Iterator[None]:
    """Run so many viewers during the body."""
    is_done = threading.Event()

    def poll(number: int) -> None:
        with connect(cluster, NAMES[number % len(NAMES)]) as connection:
            is_done.wait(POLL_INTERVAL_S * number / count)
            for turn in itertools.count(number):
                fetch(connection, "/v1/cluster")
                if number % 2:
                    fetch(connection, f"/v1/topics/{topic}")
                elif turn % POLLS_PER_FINDINGS == 0:
                    fetch(connection, "/v1/cluster/findings")
                if is_done.wait(POLL_INTERVAL_S):
                    return

    def follow(number: int) -> None:
        with connect(cluster, NAMES[number % len(NAMES)]) as connection:
            connection.request("GET", f"/v1/topics/{topic}/{TAIL}")
            response = connection.getresponse()
            while not is_done.is_set():
                if response.status != 200 or not response.read1():
                    raise SystemExit("a tail has ended")

    with ThreadPoolExecutor(2 * VIEWER_COUNT) as pool:
        tasks = [pool.submit(poll, each) for each in range(count)]
        tasks += [pool.submit(follow, each) for each in range(1, count, 2)]
        try:
            yield
        finally:
            is_done.set()
            # A record wakes the tails.
            cluster.call(lambda client: client.produce(b"", topic=topic))
    for task in tasks:
        task.result()


def viewers(bench: Bench) -> list[Figure]:
    cluster = bench.cluster
    rates = {0: [], VIEWER_COUNT: []}
    # The first run of each is not counted, because a load is slower after a pause.
    for number in range(bench.size(1, bench.runs + 1)):
        for count in list(rates)[:: -1 if number % 2 else 1]:
            with cluster.topic() as topic, viewed(cluster, topic, count):
                report = cluster.produce(topic, "--batch", BATCH_COUNT, *bench.duration(SECONDS))
            rates[count].append(report["records_per_s"])
    plain, own = (each[-bench.runs :] for each in rates.values())
    return [
        Figure(
            f"writes with {VIEWER_COUNT} viewers", "records/s", own, plain, "without", at_least=0.95
        )
    ]


async def fill(topic: str, count: int, client: Client, **options: Any) -> None:
    """Create a topic with records of 20 B."""
    await client.create_topic(topic)
    records = [b"order %14d" % each for each in range(min(count, BATCH_COUNT))]
    async with client.producer(topic=topic, **options) as producer:
        for _ in range(count // len(records)):
            await producer.produce_many(records)


def search_rate(connection: HTTPConnection, topic: str, query: str) -> float:
    began_at = time.perf_counter()
    cursor = ""
    count = 0
    while cursor is not None:
        step = json.loads(fetch(connection, f"/v1/topics/{topic}/search?{query}&cursor={cursor}"))
        cursor = step["cursor"]
        count = count + step["scanned_count"]
    return count / (time.perf_counter() - began_at)


def records(bench: Bench) -> list[Figure]:
    cluster = bench.cluster
    count = bench.size(2000, 10_000_000)
    figures = []
    cluster.call(partial(fill, "ten", 10))
    cluster.call(partial(fill, "many", count))
    cluster.call(partial(fill, "packed", count // 10, compression="zstd"))
    cluster.settle()
    with connect(cluster) as connection:
        for name, few, many in (
            ("last", "before=end", "before=end"),
            ("middle", "offset=0", f"offset={count // 2 + 500}"),
        ):
            pages = [
                partial(fetch, connection, f"/v1/topics/{each}&limit=10")
                for each in (f"many/records?{many}", f"ten/records?{few}")
            ]
            own, plain = zip(
                *(
                    [timed_ms(page, bench.size(1, 200)) for page in pages]
                    for _ in range(bench.runs)
                ),
                strict=True,
            )
            figures.append(
                Figure(
                    f"the {name} page of {count:,} records", "ms", own, plain, "of 10", at_most=1.5
                )
            )
        for name, topic, query in (
            ("no match", "many", "q=refund"),
            ("no match, ignoring case", "many", "q=refund&ignore_case=true"),
            ("a match in every batch, zstd", "packed", "q=+777&limit=1000"),
        ):
            rates = [search_rate(connection, topic, query) for _ in range(bench.runs)]
            figures.append(Figure(f"search: {name}", "records/s", rates, at_least=500_000))
    return figures


def partitions(bench: Bench) -> list[Figure]:
    # The default topic has the last of the 10,000 partitions of a cluster.
    count = bench.size(3, 9_999)

    async def create(client: Client) -> None:
        for first in range(0, count, 100):
            await asyncio.gather(
                *(client.create_topic(f"t{each}") for each in range(first, min(first + 100, count)))
            )

    with running_cluster(bench.directory) as cluster, connect(cluster) as connection:
        cluster.call(create)
        cluster.settle()
        runs = [timed_ms(partial(fetch, connection, "/v1/topics")) for _ in range(bench.runs)]
    return [Figure(f"list {count + 1:,} topics of one partition", "ms", runs, at_most=1000)]


def memory(bench: Bench) -> list[Figure]:
    """Add the memory of every node's imports to the growth of a node whose console was used."""
    imported_size = int(subprocess.check_output([sys.executable, "-c", IMPORT_SIZE]))
    with running_cluster(bench.directory) as cluster:
        before = {name: memory_size(pid, "VmRSS") for name, pid in cluster.pids.items()}
        for name in NAMES:
            with connect(cluster, name) as connection:
                for path in (
                    "openapi.json",
                    "cluster/findings",
                    "topics",
                    "topics/default/search?q=a&ignore_case=true",
                ):
                    fetch(connection, f"/v1/{path}")
                fetch(connection, "/")
        added = [
            imported_size + memory_size(pid, "VmRSS") - before[name]
            for name, pid in cluster.pids.items()
        ]
    return [
        Figure(
            "memory that the console adds to a node",
            "MiB",
            [each / (1 << 20) for each in added],
            at_most=15,
        )
    ]


def order(number: int) -> bytes:
    return b'{"id": %d, "customer": {"id": %d}, "state": "paid"}' % (number, number % 100_000)


async def fill_natively(count: int, partition_count: int, client: Client) -> None:
    await client.create_topic("native", partition_count=partition_count)
    size = min(BATCH_COUNT, count // partition_count)
    async with client.producer(topic="native") as producer:
        for first in range(0, count, size * partition_count):
            values = list(map(order, range(first, first + size)))
            await asyncio.gather(
                *(producer.produce_batch(values, partition=each) for each in range(partition_count))
            )


def fill_by_kafka(cluster: BenchCluster, count: int, partition_count: int) -> None:
    """Keys spread the records, so the batches of all partitions overlap in time."""
    cluster.call(lambda client: client.create_topic("kafka", partition_count=partition_count))
    settings = {"compression.type": "lz4", "linger.ms": 100, "log_level": 0}
    producer = Producer({"bootstrap.servers": cluster.addresses("kafka"), **settings})
    for number in range(count):
        producer.produce("kafka", order(number), b"%d" % number)
        while number % BATCH_COUNT == 0 and len(producer) > 90_000:
            producer.poll(0.01)
    if producer.flush(TIMEOUT_S):
        raise SystemExit("the records were not written")


def longest_pause_ms(cluster: BenchCluster, action: Callable[[], object]) -> float:
    """Return the longest time that the cheapest request took during an action.

    No block of the event loop was longer.
    """
    with ThreadPoolExecutor(1) as pool, connect(cluster) as connection:
        task = pool.submit(action)
        longest_ms = 0.0
        while not wait([task], 0.002).done:
            longest_ms = max(longest_ms, timed_ms(partial(fetch, connection, "/v1/session")))
    task.result()
    return longest_ms


def read_for(cluster: BenchCluster, path: str, seconds: float, rates: list[float]) -> None:
    """Follow a merged search or an export for a while, and add its records a second to `rates`."""
    ends_at = time.perf_counter() + seconds
    cursor = ""
    count = 0
    with connect(cluster) as connection:
        if "/export" in path:
            connection.request("GET", path)
            response = connection.getresponse()
            while time.perf_counter() < ends_at and (data := response.read1()):
                count += data.count(b"\n")
        while "/export" not in path and time.perf_counter() < ends_at:
            page = json.loads(fetch(connection, f"{path}&cursor={cursor}"))
            cursor = page["cursor"] if page["remaining_count"] else ""
            count += page["scanned_count"]
    rates.append(count / (time.perf_counter() - ends_at + seconds))


def merged_figures(bench: Bench, cluster: BenchCluster, topic: str, middle_ms: int) -> list[Figure]:
    page = f"/v1/topics/{topic}/{PAGE}"
    figures = []
    with connect(cluster) as connection:
        cursor = json.loads(fetch(connection, f"{page}&time_ms={middle_ms}"))["cursor"]
        for name, query in (
            ("the newest page", "order=newest"),
            ("a page in the middle", f"cursor={cursor}"),
            ("a jump to a time", f"time_ms={middle_ms}"),
        ):
            read = partial(fetch, connection, f"{page}&{query}")
            runs = [timed_ms(read) for _ in range(bench.runs)]
            figures.append(Figure(f"{topic}: {name}", "ms", runs, at_most=200))
    return figures + reading_figures(bench, cluster, topic)


def reading_figures(bench: Bench, cluster: BenchCluster, topic: str) -> list[Figure]:
    base = f"/v1/topics/{topic}"
    figures = []
    page = f"{base}/{PAGE}"
    for name, path in (
        ("search for a text", f"{page}&order=newest&q=refund"),
        ("search for a JSON field", f"{page}&order=newest&field=customer.id&field_value=-1"),
        ("export as JSON lines", f"{base}/export"),
        ("export as CSV", f"{base}/export?format=csv"),
    ):
        rates: list[float] = []
        read = partial(read_for, cluster, path, bench.size(0.05, 1.5), rates)
        pauses_ms = [longest_pause_ms(cluster, read) for _ in range(bench.runs)]
        figures.append(Figure(f"{topic}: {name}", "records/s", rates))
        figures.append(Figure(f"{topic}: {name}, longest block", "ms", pauses_ms, at_most=20))
    return figures


def merged(bench: Bench) -> list[Figure]:
    """Two wide topics: one in native batches, and one in compressed batches of Kafka."""
    count = bench.size(300, 10_000_000)
    partition_count = bench.size(3, 256)
    figures = []
    with running_cluster(bench.directory) as cluster:
        for topic, write in (
            ("native", lambda: cluster.call(partial(fill_natively, count, partition_count))),
            ("kafka", partial(fill_by_kafka, cluster, count, partition_count)),
        ):
            began_s = time.time()
            write()
            figures += merged_figures(bench, cluster, topic, int(500 * (began_s + time.time())))
    return figures


def large(bench: Bench) -> list[Figure]:
    """Measure records of nearly 1 MiB, the default limit.

    They are JSON, lines like formulas, text with a separator and an emoji, and random bytes.
    """
    size = bench.size(1000, 1_040_000)
    values = [
        b'{"customer": [%b]}' % b",".join([order(1)] * (size // 51)),
        b"=1+1;-2\r\n" * (size // 9),
        "\N{PARTY POPPER};".encode().ljust(size, b"x"),
        Random(0).randbytes(size),
    ]

    async def write(client: Client) -> None:
        await client.create_topic("large")
        for value in values * bench.size(1, 10):
            await client.produce("large", value)

    bench.cluster.call(write)
    # The rate of an export counts lines, and these values have many.
    return [each for each in reading_figures(bench, bench.cluster, "large") if each.unit == "ms"]


SECTIONS = {
    "viewers": viewers,
    "records": records,
    "merged": merged,
    "large": large,
    "partitions": partitions,
    "memory": memory,
}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
