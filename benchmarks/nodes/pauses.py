"""How much each background job delays a steady producer, on three nodes that share one disk.

confluent-kafka writes 2,000 records/s of 100 B to one partition, with its default batching.  A
figure is the p99 of the time until a record is acknowledged, from the start of a job until its end,
and for at least 2 s.  The baseline is a quiet cluster, measured in turns.

retention   A size limit removes the segments of a large topic.  The job ends when the nodes have
            freed their space.
deletion    The same for a deleted topic.
checkpoint  A checkpoint syncs 256 partitions.
backlog     A checkpoint syncs 48 MiB of one partition.
compaction  A pass keeps all records of a topic.
archiving   The leader uploads the segments of a large topic to a directory.
backup      `distlog backup` copies a large topic to a directory.
snapshot    A fourth node starts, copies a large topic, and becomes a voter.
"""

import asyncio
import contextlib
import itertools
import multiprocessing
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.connection import Connection

from confluent_kafka import KafkaError, Message, Producer

from benchmarks.harness.cluster import (
    DISTLOG,
    NAMES,
    SPARE,
    TIMEOUT_S,
    BenchCluster,
    running_cluster,
    until,
)
from benchmarks.harness.figures import Figure, percentile
from benchmarks.harness.program import Bench, run
from benchmarks.harness.rest import held_files
from benchmarks.nodes.operations import start_voter
from benchmarks.storage import compaction
from distlog.client import Client

MIB = 1 << 20
RATE = 2000
RECORD = bytes(100)
LARGE_RECORD = bytes(range(256)) * 64
PARTITION_COUNT = 256
# Less than what starts a checkpoint at once.
BACKLOG_MIB = 48
JOB_TIMEOUT_S = 600.0
# Looking for the end of a job must take little CPU time.
POLL_INTERVAL_S = 0.1


class SteadyProducer(contextlib.AbstractContextManager["SteadyProducer"]):
    """Writes to the default topic of a cluster, from a process of its own."""

    def __init__(self, cluster: BenchCluster) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        arguments = theirs, cluster.addresses("kafka")
        self._process = context.Process(target=_produce, args=arguments, daemon=True)
        self._process.start()
        theirs.close()
        self._receive()

    def delays_ms(self, job: Callable[[], object], seconds_min: float) -> list[float]:
        """Write while a job runs, and return the delay of each record."""
        ends_at = time.monotonic() + seconds_min
        self._pipe.send("start")
        job()
        time.sleep(max(0, ends_at - time.monotonic()))
        self._pipe.send("stop")
        return self._receive()

    def _receive(self) -> list[float]:
        if not self._pipe.poll(2 * TIMEOUT_S):
            raise SystemExit("the steady producer is silent")
        return list(self._pipe.recv())

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _produce(pipe: Connection, brokers: str) -> None:
    delays_ms: list[float] = []

    def acknowledged(error: KafkaError | None, record: Message) -> None:
        if error is not None:
            raise SystemExit(f"a record was refused: {error}")
        delays_ms.append(1000 * (record.latency() or 0))

    settings = {"bootstrap.servers": brokers, "enable.idempotence": True, "log_level": 0}
    producer = Producer({**settings, "on_delivery": acknowledged})
    # Otherwise librdkafka looks for the topic, and for its producer id, only on a timer.
    producer.list_topics("default", TIMEOUT_S)
    producer.produce("default", RECORD)
    while not producer.flush(TIMEOUT_S):
        pipe.send(delays_ms)
        delays_ms.clear()
        pipe.recv()
        due_at = time.monotonic()
        while not pipe.poll():
            for _ in range(RATE // 1000):
                producer.produce("default", RECORD)
            due_at += 0.001
            time.sleep(max(0, due_at - time.monotonic()))
            producer.poll(0)
        pipe.recv()
    raise SystemExit(f"records are not acknowledged after {TIMEOUT_S:g} s")


# --- Jobs ----------------------------------------------------------------------------------------
#
# Each generator prepares its runs, and yields a function for each, which returns when the job has
# ended.

Runs = Iterator[Callable[[], object]]


def retention(bench: Bench, cluster: BenchCluster) -> Runs:
    def trim(topic: str) -> None:
        cluster.call(lambda client: client.configure_topic(topic, retention_size=1))

    return _removals(bench, cluster, trim)


def deletion(bench: Bench, cluster: BenchCluster) -> Runs:
    def delete(topic: str) -> None:
        cluster.call(lambda client: client.delete_topic(topic))

    return _removals(bench, cluster, delete)


def _removals(bench: Bench, cluster: BenchCluster, remove: Callable[[str], None]) -> Runs:
    def job(topic: str) -> None:
        left = _segment_count(cluster) - len(NAMES) * _sealed_count(bench)
        remove(topic)
        _wait(lambda: _segment_count(cluster) <= left and _is_freed(cluster), "the space is free")

    for topic in _large_topics(bench, cluster, bench.runs):
        yield partial(job, topic)


def checkpoint(bench: Bench, cluster: BenchCluster) -> Runs:
    return _checkpoints(bench, cluster, bench.size(4, PARTITION_COUNT), [RECORD])


def backlog(bench: Bench, cluster: BenchCluster) -> Runs:
    count = bench.size(3, BACKLOG_MIB) * MIB // len(LARGE_RECORD)
    return _checkpoints(bench, cluster, 1, [LARGE_RECORD] * count)


def _checkpoints(bench: Bench, cluster: BenchCluster, count: int, records: list[bytes]) -> Runs:
    async def write_to_all(client: Client) -> None:
        async with client.producer("written") as producer:
            for partition, record in itertools.product(range(count), records):
                await producer.produce(record, partition=partition)

    cluster.call(lambda client: client.create_topic("written", partition_count=count))
    cluster.call(write_to_all)
    for _ in range(bench.runs):
        # The next checkpoint is then a whole interval away.
        cluster.call(lambda client: client.produce(RECORD))
        _checkpointed(cluster)
        cluster.call(write_to_all)
        yield partial(_checkpointed, cluster)


def compacting(bench: Bench, cluster: BenchCluster) -> Runs:
    count = bench.size(20_000, 1_000_000)

    def job(topic: str) -> None:
        settings = {"cleanup_policy": "compact", "configs": compaction.EAGER}
        cluster.call(lambda client: client.configure_topic(topic, **settings))
        _wait(lambda: compaction.pass_duration_s(cluster, topic, count), "the pass ends")

    for number in range(bench.runs):
        topic = f"keys-{number}"
        cluster.call(partial(Client.create_topic, topic=topic))
        compaction.write(cluster, topic, count, count, 100)
        _rest(cluster)
        yield partial(job, topic)


def archiving(bench: Bench, cluster: BenchCluster) -> Runs:
    def object_count() -> int:
        return sum(not each.suffix for each in (cluster.root / "store").glob("*/0/*/*"))

    def job(topic: str) -> None:
        wanted = object_count() + _sealed_count(bench)
        configs = {"remote.storage.enable": "true"}
        cluster.call(lambda client: client.configure_topic(topic, configs=configs))
        _wait(lambda: object_count() >= wanted, "the store has all sealed segments")

    for topic in _large_topics(bench, cluster, bench.runs):
        yield partial(job, topic)


def backup(bench: Bench, cluster: BenchCluster) -> Runs:
    _large_topics(bench, cluster, 1)
    for number in range(bench.runs):
        command = [sys.executable, *DISTLOG, "backup", str(cluster.root / f"backup-{number}")]
        yield partial(
            subprocess.check_output, [*command, "--json", "--server", cluster.addresses()]
        )


def snapshot(bench: Bench, cluster: BenchCluster) -> Runs:
    _large_topics(bench, cluster, 1)
    for _ in range(bench.runs):
        yield partial(cluster.call, lambda client: start_voter(cluster, client, SPARE))
        cluster.call(lambda client: client.remove_member(SPARE))
        cluster.kill(SPARE)
        shutil.rmtree(cluster.root / SPARE)
        cluster.settle()


def _sealed_count(bench: Bench) -> int:
    """Return how many full segments a large topic has."""
    return bench.size(2, 4, 16)


def _large_topics(bench: Bench, cluster: BenchCluster, count: int) -> list[str]:
    segment_mib = bench.size(1, 64)
    topics = [f"large-{number}" for number in range(count)]

    async def write(client: Client) -> None:
        for topic in topics:
            await client.create_topic(topic, segment_size_max=segment_mib * MIB)
            async with client.producer(topic) as producer:
                for _ in range(_sealed_count(bench) * segment_mib + 1):
                    await producer.produce_many([LARGE_RECORD] * (MIB // len(LARGE_RECORD)))

    bench.require_space(5 * count * _sealed_count(bench) * segment_mib * MIB)
    cluster.call(write)
    _checkpointed(cluster)
    _rest(cluster)
    return topics


def _rest(cluster: BenchCluster) -> None:
    """Wait until the nodes have freed their removed files, and all writes are on the disk."""
    _wait(lambda: _is_freed(cluster), "the space of removed files is free")
    cluster.settle()


def _checkpointed(cluster: BenchCluster) -> None:
    """Return when each node has a checkpoint of all that is applied now."""

    async def wait(client: Client) -> None:
        index = max([(await client.node_status(each)).applied_index for each in addresses])
        for address in addresses:

            async def is_written(address: str = address) -> bool:
                await asyncio.sleep(POLL_INTERVAL_S)
                return (await client.node_status(address)).checkpoint_index >= index

            await until(is_written, "a checkpoint")

    addresses = [cluster.address(name) for name in NAMES]
    cluster.call(wait)


def _segment_count(cluster: BenchCluster) -> int:
    with contextlib.suppress(FileNotFoundError):
        return len(list(cluster.root.glob("n?/groups/0/topics/*/*.log")))
    return sys.maxsize


def _is_freed(cluster: BenchCluster) -> bool:
    """Tell whether no node has a deleted file open."""
    return not held_files(cluster.root, list(cluster.pids.values()))


def _wait(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + JOB_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"not within {JOB_TIMEOUT_S:g} s: {what}")
        time.sleep(POLL_INTERVAL_S)


# --- Measuring -----------------------------------------------------------------------------------


@contextlib.contextmanager
def _busy_cluster(bench: Bench, job: str) -> Iterator[BenchCluster]:
    """Run three nodes that begin their jobs soon, and that a fourth can join."""
    settings = ["--retention-interval-s", "0.2", "--log-format", "text"]
    # A pass writes so much that it causes checkpoints.
    # They count, at the distance that users have.
    if job != "compaction":
        settings += ["--checkpoint-interval-s", bench.size("0.3", "2")]
    options = {"settings": settings, "formation": "bootstrap", "is_started": False}
    with running_cluster(bench.directory, **options) as cluster:
        (cluster.root / "store").mkdir()
        settings += ["--object-store", str(cluster.root / "store")]
        for name in NAMES:
            cluster.start(name)
        cluster.call(cluster.settled)
        cluster.call(lambda client: until(partial(_all_vote, client), "all nodes vote"))
        yield cluster


async def _all_vote(client: Client) -> bool:
    return sum(each.is_voter for each in await client.members()) == len(NAMES)


def beside(name: str, runs: Callable[[Bench, BenchCluster], Runs], bench: Bench) -> list[Figure]:
    """Measure each run of a job, and the quiet cluster after it."""
    busy = []
    quiet = []
    seconds = bench.size(0.1, 2.0)
    with (
        SteadyProducer(bench.cluster) as undisturbed,
        _busy_cluster(bench, name) as cluster,
        SteadyProducer(cluster) as producer,
    ):
        for job in runs(bench, cluster):
            busy.append(producer.delays_ms(job, seconds))
            _rest(cluster)
            quiet.append(undisturbed.delays_ms(lambda: None, seconds))
    p99s = [[percentile(each, 0.99) for each in found] for found in (busy, quiet)]
    return [
        Figure(f"{name}: p99", "ms", *p99s, "quiet", at_most=2.0),
        Figure(f"{name}: longest", "ms", list(map(max, busy)), list(map(max, quiet)), "quiet"),
        Figure(f"{name}: measured for", "s", [len(each) / RATE for each in busy]),
    ]


JOBS = {
    "retention": retention,
    "deletion": deletion,
    "checkpoint": checkpoint,
    "backlog": backlog,
    "compaction": compacting,
    "archiving": archiving,
    "backup": backup,
    "snapshot": snapshot,
}
SECTIONS = {name: partial(beside, name, runs) for name, runs in JOBS.items()}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
