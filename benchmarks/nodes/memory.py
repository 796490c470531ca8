"""The peak memory of a node under heavy loads.

Each load runs once, on three new nodes.  Loads of clients take 10 s.  Their figure is the peak
resident set of the largest node, including mapped files.

producers   1 to 300 producers of distlog's client, each with its own connection, write records of
            1,000 B as fast as they can.
kafka       The same with librdkafka.
large       25 concurrent calls of one client, each with a record of 30 MiB.
replay      100 librdkafka consumers read 8 partitions from the start, again and again, while a
            Python reader asks for the first record.  The batches are large, or small.
compaction  The peak resident set of the cleaner's process, in a pass over five million keys.
schemas     The memory that a full schema registry adds to a node at rest, without mapped files.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

from benchmarks.harness.cluster import TIMEOUT_S, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.pages import write_table
from benchmarks.harness.processes import memory_size
from benchmarks.harness.program import Bench, run
from benchmarks.nodes.memory_compaction import compaction
from benchmarks.nodes.memory_schemas import schemas
from distlog.client import Client

SECONDS = 10.0
RECORD = b"r" * 1000
CHUNK = [RECORD] * 1000
LARGE_SIZE = 30 << 20
MEMORY_MAX_MIB = 512
REPLAYED_COUNT = 8
POLL_PAUSE_S = 0.02

# load(cluster, producer count, seconds).  A failed write ends the program.
Load = Callable[[BenchCluster, int, float], None]


def write_grpc(cluster: BenchCluster, count: int, seconds: float) -> None:
    async def produce() -> None:
        async with cluster.client() as client, client.producer() as producer:
            await producer.produce_many(CHUNK)
            while time.monotonic() < ends_at:
                await producer.produce_many(CHUNK)

    async def write_all() -> None:
        await asyncio.gather(*(produce() for _ in range(count)))

    ends_at = time.monotonic() + seconds
    asyncio.run(write_all())


def write_large(size: int, cluster: BenchCluster, count: int, _seconds: float) -> None:
    async def write_all(client: Client) -> None:
        record = b"r" * size
        await asyncio.gather(*(client.produce(record) for _ in range(count)))

    cluster.call(write_all)


def write_kafka(cluster: BenchCluster, count: int, seconds: float) -> None:
    """Feed all producers from one thread.

    Hundreds of Python threads would mostly wait for each other.
    """
    from confluent_kafka import Producer

    settings = {"bootstrap.servers": cluster.addresses("kafka"), "delivery.report.only.error": True}
    producers = [Producer(settings) for _ in range(count)]
    records = [{"value": record} for record in CHUNK]
    sizes = [0] * count
    errors = []
    ends_at = time.monotonic() + seconds
    while time.monotonic() < ends_at or not any(sizes):
        before = sum(sizes)
        for number, producer in enumerate(producers):
            producer.poll(0)
            # With librdkafka's default queue, a hundred producers would need 100 GB.
            if len(producer) < len(records):
                sizes[number] += len(RECORD) * producer.produce_batch(
                    "default", records, on_delivery=lambda error, _: errors.append(error)
                )
        if sum(sizes) == before:
            time.sleep(0.002)
    if any(producer.flush(TIMEOUT_S) for producer in producers) or errors:
        raise SystemExit(f"records were not acknowledged: {errors[:1]}")


def producers(
    name: str, load: Load, counts: Sequence[int], bench: Bench, settings: Sequence[str] = ()
) -> list[Figure]:
    figures = []
    for count in bench.size([2], counts):
        with running_cluster(bench.directory, settings=settings) as cluster:
            load(cluster, count, bench.size(0.01, SECONDS))
            figures.append(_peak(f"{name}: {count}", cluster))
    return figures


def large(bench: Bench) -> list[Figure]:
    load = partial(write_large, bench.size(2 << 20, LARGE_SIZE))
    return producers(
        "concurrent records of 30 MiB", load, (25,), bench, ("--record-size-max", "32MiB")
    )


def replay(bench: Bench) -> list[Figure]:
    figures = []
    for name, batch in (("large", CHUNK), ("small", CHUNK[:2])):
        with running_cluster(bench.directory) as cluster, cluster.topic(REPLAYED_COUNT) as topic:
            cluster.call(partial(_fill, topic, batch, bench.size(1, 2000 // len(batch))))
            with ThreadPoolExecutor(1) as pool:
                count = bench.size(2, 100)
                crowd = pool.submit(_replay, cluster, topic, count, bench.size(0.1, SECONDS))
                python_s = cluster.call(partial(_longest_read_s, topic, crowd))
            label = f"consumers that replay {name} batches: {count}"
            figures += [
                Figure(f"{label}, longest wait of a Kafka reader", "s", [crowd.result()]),
                Figure(f"{label}, longest wait of the Python reader", "s", [python_s]),
                _peak(label, cluster),
            ]
    return figures


async def _fill(topic: str, batch: list[bytes], batch_count: int, client: Client) -> None:
    async def fill(partition: int) -> None:
        async with client.producer(topic, partition=partition) as producer:
            for _ in range(batch_count):
                await producer.produce_many(batch)
                await producer.flush()

    await asyncio.gather(*map(fill, range(REPLAYED_COUNT)))


def _replay(cluster: BenchCluster, topic: str, count: int, seconds: float) -> float:
    """Let consumers start over after each response.  Return the longest wait for a response."""
    from confluent_kafka import Consumer, TopicPartition

    settings = {
        "bootstrap.servers": cluster.addresses("kafka"),
        "group.id": topic,
        "enable.auto.commit": False,
        "queued.min.messages": 1,
    }
    starts = [TopicPartition(topic, each, 0) for each in range(REPLAYED_COUNT)]
    consumers = [Consumer(settings) for _ in range(count)]
    began_at = time.monotonic()
    waiting = dict.fromkeys(consumers, began_at)
    for consumer in consumers:
        consumer.assign(starts)
    longest_s = 0.0
    while waiting and longest_s < TIMEOUT_S:
        time.sleep(POLL_PAUSE_S)
        longest_s = max(longest_s, time.monotonic() - min(waiting.values()))
        for consumer in [each for each in waiting if each.poll(0)]:
            del waiting[consumer]
            consumer.unassign()
            if time.monotonic() < began_at + seconds:
                consumer.assign(starts)
                waiting[consumer] = time.monotonic()
    for consumer in consumers:
        consumer.close()
    return longest_s


async def _longest_read_s(topic: str, crowd: Future[float], client: Client) -> float:
    longest_s = 0.0
    while not crowd.done():
        began_at = time.monotonic()
        await client.read(0, topic=topic, partition=0)
        longest_s = max(longest_s, time.monotonic() - began_at)
        await asyncio.sleep(POLL_PAUSE_S)
    return longest_s


def _peak(label: str, cluster: BenchCluster) -> Figure:
    size = max(memory_size(pid, "VmHWM") for pid in cluster.pids.values())
    return Figure(label, "MiB", [size / (1 << 20)], at_most=MEMORY_MAX_MIB)


def write(figures: Sequence[Figure], method: str) -> None:
    """Write the table of the manual."""
    rows = [(*figure.name.split(": "), figure.text) for figure in figures if figure.unit == "MiB"]
    method = f"One run on {method.partition(' on ')[2]}"
    write_table("nodes.memory", method, ("load", "count", "memory"), rows)


SECTIONS = {
    "producers": partial(producers, "producers of the Python client", write_grpc, (1, 100, 300)),
    "kafka": partial(producers, "producers of confluent-kafka", write_kafka, (300,)),
    "large": large,
    "replay": replay,
    "compaction": compaction,
    "schemas": schemas,
}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)
