"""The console's merged pages, and how long its searches and exports block a node.

merged  Ten million records in 256 partitions.
large   Records of nearly 1 MiB.
"""

import asyncio
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from random import Random

from confluent_kafka import Producer

from benchmarks.harness.cluster import NAMES, TIMEOUT_S, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench, run
from distlog.client import Client

PAGE = "records?merge=true&limit=25&size_max=512"
BATCH_COUNT = 1000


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


SECTIONS = {"merged": merged, "large": large}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
