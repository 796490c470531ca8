"""Many clients at once.  Each load runs once, for 10 s.

producers  1 to 300 producers of distlog's client, each with its own connection, write 1,000 B
           records as fast as they can.
kafka      The same with librdkafka.
large      100 concurrent calls of one client, each with a record of 30 MiB.
commits    40 members of a group commit 1,000 single offsets a second in all, with librdkafka.
replay     100 librdkafka consumers read 8 partitions from the start, again and again, while a
           Python reader asks for the first record.  The batches are large, or small.

Each number of producers gets a new cluster.
Memory is the resident set of the largest node, including mapped files.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from benchmarks.harness.cluster import TIMEOUT_S, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.processes import memory_size, processor_s
from benchmarks.harness.program import Bench, run
from distlog.client import Client

SECONDS = 10.0
RECORD = b"r" * 1000
CHUNK = [RECORD] * 1000
LARGE_SIZE = 30 << 20
COMMITS_PER_S = 1000
REPLAYED_COUNT = 8
POLL_PAUSE_S = 0.02

# load(cluster, producer count, seconds) returns the acknowledged bytes of each producer.
# A failed write ends the program.
Load = Callable[[BenchCluster, int, float], Sequence[int]]


def write_grpc(cluster: BenchCluster, count: int, seconds: float) -> Sequence[int]:
    async def write() -> int:
        async with cluster.client() as client, client.producer() as producer:
            await producer.produce_many(CHUNK)
            while time.monotonic() < ends_at:
                await producer.produce_many(CHUNK)
            await producer.flush()
            return producer.acknowledged_count * len(RECORD)

    async def write_all() -> Sequence[int]:
        return await asyncio.gather(*(write() for _ in range(count)))

    ends_at = time.monotonic() + seconds
    return asyncio.run(write_all())


def write_large(size: int, cluster: BenchCluster, count: int, _seconds: float) -> Sequence[int]:
    async def write_all(client: Client) -> None:
        record = b"r" * size
        await asyncio.gather(*(client.produce(record) for _ in range(count)))

    cluster.call(write_all)
    return [size] * count


def write_kafka(cluster: BenchCluster, count: int, seconds: float) -> Sequence[int]:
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
    return sizes


def producers(
    name: str, load: Load, counts: Sequence[int], bench: Bench, settings: Sequence[str] = ()
) -> list[Figure]:
    figures = []
    for count in bench.size([2], counts):
        with running_cluster(bench.directory, settings=settings) as cluster:
            began_at = time.monotonic()
            began_s = _spent_s(cluster)
            sizes = load(cluster, count, bench.size(0.01, SECONDS))
            megabytes = sum(sizes) / 1e6
            label = f"{count} {name}"
            figures += [
                Figure(label, "MB/s", [megabytes / (time.monotonic() - began_at)]),
                Figure(
                    f"{label}: time of all processes",
                    "ms/MB",
                    [1000 * (_spent_s(cluster) - began_s) / megabytes],
                ),
                Figure(f"{label}: slowest / fastest", "", [min(sizes) / max(sizes)]),
                Figure(f"{label}: peak memory", "MiB", [_memory_mib(cluster, "VmHWM")]),
            ]
            time.sleep(bench.size(0, 60))
            figures.append(
                Figure(f"{label}: memory after 60 s", "MiB", [_memory_mib(cluster, "VmRSS")])
            )
    return figures


def large(bench: Bench) -> list[Figure]:
    load = partial(write_large, bench.size(2 << 20, LARGE_SIZE))
    return producers("large records", load, (100,), bench, ("--record-size-max", "32MiB"))


def replay(bench: Bench) -> list[Figure]:
    figures = []
    for name, batch in (("large", CHUNK), ("small", CHUNK[:2])):
        with running_cluster(bench.directory) as cluster, cluster.topic(REPLAYED_COUNT) as topic:
            cluster.call(partial(_fill, topic, batch, bench.size(1, 2000 // len(batch))))
            with ThreadPoolExecutor(1) as pool:
                count = bench.size(2, 100)
                crowd = pool.submit(_replay, cluster, topic, count, bench.size(0.1, SECONDS))
                python_s = cluster.call(partial(_longest_read_s, topic, crowd))
            label = f"replay of {name} batches"
            figures += [
                Figure(f"{label}: longest wait of a Kafka reader", "s", [crowd.result()]),
                Figure(f"{label}: longest wait of the Python reader", "s", [python_s]),
                Figure(
                    f"{label}: peak memory", "MiB", [_memory_mib(cluster, "VmHWM")], at_most=512
                ),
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


def _spent_s(cluster: BenchCluster) -> float:
    return sum(cluster.processor_s().values()) + time.process_time()


def _memory_mib(cluster: BenchCluster, field: str) -> float:
    return max(memory_size(pid, field) for pid in cluster.pids.values()) / (1 << 20)


class Members:
    """Members of one consumer group, each with one partition."""

    def __init__(self, addresses: str, topic: str, count: int) -> None:
        from confluent_kafka import Consumer

        self._results: list[object] = []
        settings = {
            "bootstrap.servers": addresses,
            "group.id": topic,
            "enable.auto.commit": False,
            "on_commit": lambda error, _: self._results.append(error),
        }
        self._consumers: list[Any] = [Consumer(settings) for _ in range(count)]
        for each in self._consumers:
            each.subscribe([topic])
        self._poll_until(lambda: all(len(each.assignment()) == 1 for each in self._consumers))

    def _poll(self) -> None:
        for each in self._consumers:
            each.poll(0)
        time.sleep(POLL_PAUSE_S)

    def _poll_until(self, condition: Callable[[], bool]) -> None:
        ends_at = time.monotonic() + TIMEOUT_S
        while not condition():
            self._poll()
            if time.monotonic() > ends_at:
                raise SystemExit(f"the group made no progress within {TIMEOUT_S:g} s")

    def commit(self, rate: float, seconds: float) -> None:
        """Commit `rate` offsets a second, and wait until all are acknowledged."""
        assigned = [each.assignment() for each in self._consumers]
        for (partition,) in assigned:
            partition.offset = 0
        self._results.clear()
        began_at = time.monotonic()
        sent = 0
        while (now := time.monotonic()) < began_at + seconds:
            while sent < rate * (now - began_at):
                place = sent % len(assigned)
                self._consumers[place].commit(offsets=assigned[place], asynchronous=True)
                sent += 1
            self._poll()
        self._poll_until(lambda: len(self._results) == sent)
        if errors := [each for each in self._results if each is not None]:
            raise SystemExit(f"a commit was refused: {errors[0]}")

    def close(self) -> None:
        for each in self._consumers:
            each.close()


def commits(bench: Bench) -> list[Figure]:
    cluster = bench.cluster
    count = bench.size(1, 40)
    seconds = bench.size(0.1, SECONDS)
    leader = cluster.pids[cluster.roles()["leader"]]

    def share_of_core(rate: float) -> float:
        before = processor_s(leader)
        began_at = time.monotonic()
        members.commit(rate, seconds)
        return (processor_s(leader) - before) / (time.monotonic() - began_at)

    with cluster.topic(count) as topic:
        members = Members(cluster.addresses("kafka"), topic, count)
        members.commit(COMMITS_PER_S, seconds / 10)
        idle = share_of_core(0)
        busy = share_of_core(COMMITS_PER_S)
        members.close()
    return [
        Figure(f"the leader's time for {count} idle members", "cores", [idle]),
        Figure(
            f"its added time for {COMMITS_PER_S:,} commits/s", "cores", [busy - idle], at_most=0.15
        ),
    ]


SECTIONS = {
    "producers": partial(producers, "producers", write_grpc, (1, 10, 100, 300)),
    "kafka": partial(producers, "Kafka producers", write_kafka, (1, 100, 300)),
    "large": large,
    "commits": commits,
    "replay": replay,
}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
