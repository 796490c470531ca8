"""The section `compaction` of `benchmarks.nodes.memory`."""

import asyncio
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import grpc
import numpy as np

from benchmarks.harness.cluster import BenchCluster, running_cluster, until
from benchmarks.harness.figures import Figure
from benchmarks.harness.processes import memory_size
from benchmarks.harness.program import Bench
from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.client import Client
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block, crc32c

MIB = 1 << 20
BATCH_COUNT = 1000
KEY_SIZE = 24
PASS_TIMEOUT_S = 900.0
SETTINGS = ("--retention-interval-s", "0.2", "--checkpoint-interval-s", "2", "--log-format", "text")
# Every record is due at once.
EAGER = {"max.compaction.lag.ms": 1}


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


async def _finished(cluster: BenchCluster, topic: str, end_offset: int) -> float:
    async def duration_s() -> float | None:
        return pass_duration_s(cluster, topic, end_offset)

    return float(await until(duration_s, f"a pass over {topic}", PASS_TIMEOUT_S) or 0)


def compaction(bench: Bench) -> list[Figure]:
    count = bench.size(50_000, 5_000_000)
    peak = 0

    async def watch(client: Client) -> None:
        nonlocal peak
        await client.configure_topic(topic, cleanup_policy="compact", configs=EAGER)
        finished = asyncio.ensure_future(_finished(cluster, topic, count))
        while not finished.done():
            peak = max(peak, *map(_children_peak, cluster.pids.values()))
            await asyncio.sleep(0.05)

    with running_cluster(bench.directory, settings=SETTINGS) as cluster, cluster.topic() as topic:
        write(cluster, topic, count, count, 8)
        cluster.call(watch)
    name = f"keys to compact, in the cleaner's own process: {count:,}"
    return [Figure(name, "MiB", [peak / MIB], at_most=400)]


def _children_peak(pid: int) -> int:
    """Return the most memory that a running child of a process has had; 0 if there is none."""
    with suppress(OSError, KeyError):
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in path.read_text().split():
                return memory_size(int(child), "VmHWM")
    return 0
