"""What compaction saves and costs, on three nodes.

flat    Disk size and start time of a node after 1,000 keys were written ten million times, against
        one million times.
speed   Records a second of a pass, against the producer that has just written these records to one
        partition.
memory  The most memory that the cleaner's process takes for five million keys.
"""

import asyncio
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import grpc
import numpy as np

from benchmarks.harness.cluster import TIMEOUT_S, BenchCluster, running_cluster, until
from benchmarks.harness.figures import Figure
from benchmarks.harness.processes import memory_size
from benchmarks.harness.program import Bench, run
from benchmarks.nodes.operations import restart_s
from benchmarks.usual.clients import Topic, Writer
from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.client import Client
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block, crc32c

MIB = 1 << 20
BATCH_COUNT = 1000
KEY_SIZE = 24
VALUE = bytes(100)
PASS_TIMEOUT_S = 900.0
SETTINGS = ("--retention-interval-s", "0.2", "--checkpoint-interval-s", "2", "--log-format", "text")
# Every record is due at once.
EAGER = {"max.compaction.lag.ms": 1}


def nodes(bench: Bench) -> AbstractContextManager[BenchCluster]:
    return running_cluster(bench.directory, settings=SETTINGS)


def blocks(count: int, key_count: int, value_size: int) -> Iterator[bytes]:
    """Yield `count` records in blocks.

    NumPy writes the keys, because a producer would take longer than the cleaner.
    """
    record = log_pb2.Record(key=bytes(KEY_SIZE), value=b"x" * value_size).SerializeToString()
    model = Block.from_records([record] * BATCH_COUNT, ATTRIBUTE_STRUCTURED)
    frames = bytearray(model.frames)
    # A frame's prefix has 8 bytes, and the key's tag and size 2.
    keys = np.ndarray(BATCH_COUNT, "<u8", frames, offset=10, strides=(len(frames) // BATCH_COUNT,))
    for first in range(0, count, BATCH_COUNT):
        keys[:] = np.arange(first, first + BATCH_COUNT) % key_count
        yield replace(model, data_crc32c=crc32c(frames), frames=bytes(frames)).encode()


def write(cluster: BenchCluster, topic: str, count: int, key_count: int, value_size: int) -> None:
    requests = (
        log_pb2.ProduceBatchRequest(topic=topic, block=block)
        for block in blocks(count, key_count, value_size)
    )
    with grpc.insecure_channel(cluster.address(cluster.roles()["leader"])) as channel:
        for response in log_pb2_grpc.LogStub(channel).ProduceBatch(requests):
            if response.HasField("error"):
                raise SystemExit(f"a write to {topic} failed: {response.error.text}")


def pass_duration_s(cluster: BenchCluster, topic: str, end_offset: int) -> float | None:
    """Return how long the pass up to this offset took; None if it has not finished."""
    said = "".join(path.read_text() for path in cluster.root.glob("*.out"))
    found = re.search(
        rf"topic={topic} partition=0 end_offset={end_offset} .*duration_s=([\d.]+)", said
    )
    return float(found[1]) if found else None


def flat(bench: Bench) -> list[Figure]:
    sizes = []
    starts = []
    written = 0
    counts = bench.size((20_000, 40_000), (1_000_000, 10_000_000))
    bench.require_space(3 * 140 * counts[1])
    with nodes(bench) as cluster:
        cluster.call(
            lambda client: client.create_topic("flat", cleanup_policy="compact", configs=EAGER)
        )
        for count in counts:
            write(cluster, "flat", count - written, 1000, 100)
            written = count
            sizes.append(asyncio.run(_settled_size(cluster, count)) / 1e6)
            starts.append([restart_s(cluster) for _ in range(bench.runs)])
    name = f"1,000 keys written {counts[1]:,} times"
    before = f"{counts[0]:,} times"
    return [
        Figure(f"{name}: logs on disk", "MB", sizes[1:], sizes[:1], before, at_most=1.1),
        Figure(f"{name}: start of a node", "s", starts[1], starts[0], before, at_most=1.2),
    ]


async def _settled_size(cluster: BenchCluster, end_offset: int) -> int:
    """Return the size of a node's logs, once a checkpoint has removed the replaced segments."""
    topics = cluster.root / "n1" / "groups" / "0" / "topics"

    async def size() -> int | None:
        if pass_duration_s(cluster, "flat", end_offset) is None:
            return None
        with suppress(FileNotFoundError):
            # The default topic, the partition's own log, which begins at the end of the pass, and
            # its clean log.
            logs = sorted(topics.iterdir())
            if len(logs) == 3 and all(
                int(each.stem) == end_offset for each in logs[1].glob("*.log")
            ):
                return sum(each.stat().st_size for each in topics.glob("*/*"))
        return None

    return int(await until(size, "the last pass frees its input", PASS_TIMEOUT_S) or 0)


def speed(bench: Bench) -> list[Figure]:
    figures = []
    count = bench.size(10_000, 1_000_000)
    loads = (
        ("confluent-kafka", _kafka_flood, count),
        ("confluent-kafka", _kafka_flood, count // 10),
        ("distlog's client", _own_flood, count),
    )
    with nodes(bench) as cluster:
        for client, flood, key_count in loads:
            written = []
            compacted = []
            keys = [b"%d" % (number % key_count) for number in range(count)]
            for _ in range(bench.runs):
                with cluster.topic() as topic:
                    cluster.settle()
                    written.append(flood(cluster, topic, keys))
                    cluster.settle()
                    compacted.append(cluster.call(partial(_pass_rate, cluster, topic)))
            name = f"a pass over {count:,} records of {client} with {key_count:,} keys"
            figures.append(Figure(name, "records/s", compacted, written, "writing", at_least=1.0))
    return figures


def _kafka_flood(cluster: BenchCluster, topic: str, keys: Sequence[bytes]) -> float:
    """Write a record of 100 B for each key as fast as possible; return the records a second."""
    writer = Writer(Topic(cluster.addresses("kafka"), topic, [0]))
    produce = writer.producer.produce
    count = 0
    began_at = time.monotonic()
    while count < len(keys) and time.monotonic() < began_at + TIMEOUT_S:
        try:
            for key in keys[count : count + BATCH_COUNT]:
                produce(topic, VALUE, key)
                count += 1
        except BufferError:
            writer.producer.poll(0.005)
    work = writer.finish(count, began_at)
    return work.count / work.seconds


def _own_flood(cluster: BenchCluster, topic: str, keys: Sequence[bytes]) -> float:
    """As `_kafka_flood`."""

    async def flood(client: Client) -> float:
        async with client.producer(topic) as producer:
            began_at = time.monotonic()
            for key in keys:
                await producer.produce(VALUE, key=key)
        return len(keys) / (time.monotonic() - began_at)

    return cluster.call(flood)


async def _pass_rate(cluster: BenchCluster, topic: str, client: Client) -> float:
    count = (await client.describe_topic(topic)).high_watermark
    await client.configure_topic(topic, cleanup_policy="compact", configs=EAGER)
    return count / await _finished(cluster, topic, count)


async def _finished(cluster: BenchCluster, topic: str, end_offset: int) -> float:
    async def duration_s() -> float | None:
        return pass_duration_s(cluster, topic, end_offset)

    return float(await until(duration_s, f"a pass over {topic}", PASS_TIMEOUT_S) or 0)


def memory(bench: Bench) -> list[Figure]:
    count = bench.size(50_000, 5_000_000)
    peak = 0

    async def watch(client: Client) -> None:
        nonlocal peak
        await client.configure_topic(topic, cleanup_policy="compact", configs=EAGER)
        finished = asyncio.ensure_future(_finished(cluster, topic, count))
        while not finished.done():
            peak = max(peak, *map(_children_peak, cluster.pids.values()))
            await asyncio.sleep(0.05)

    with nodes(bench) as cluster, cluster.topic() as topic:
        write(cluster, topic, count, count, 8)
        cluster.call(watch)
    return [Figure(f"memory of the cleaner with {count:,} keys", "MiB", [peak / MIB], at_most=400)]


def _children_peak(pid: int) -> int:
    """Return the most memory that a running child of a process has had; 0 if there is none."""
    with suppress(OSError, KeyError):
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in path.read_text().split():
                return memory_size(int(child), "VmHWM")
    return 0


SECTIONS = {each.__name__: each for each in (flat, speed, memory)}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
