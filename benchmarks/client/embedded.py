"""The section `embedded` of `benchmarks.client.clients`: an embedded log beside a separate node.

One program uses both, in turns.  Both sync before they acknowledge.  The embedded node shares the
program's processor.
"""

from __future__ import annotations

import asyncio
import statistics
import time

import distlog
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench
from distlog.testing import node

RECORD = b"x" * 100
CHUNK = [RECORD] * 10_000
LARGE_BATCH = [b"x" * 1024] * 1000


async def latency_ms(client: distlog.Client, seconds: float) -> float:
    await client.produce(RECORD)
    laps = []
    ends_at = time.perf_counter() + seconds
    while (began_at := time.perf_counter()) < ends_at or not laps:
        await client.produce(RECORD)
        laps.append(time.perf_counter() - began_at)
    return 1000 * statistics.median(laps)


async def small_per_s(client: distlog.Client, seconds: float) -> float:
    await client.create_topic("small", exist_ok=True)
    async with client.producer("small") as producer:
        began_at = time.perf_counter()
        await producer.produce_many(CHUNK)
        while time.perf_counter() < began_at + seconds:
            await producer.produce_many(CHUNK)
        await producer.flush()
        return producer.acknowledged_count / (time.perf_counter() - began_at)


async def large_mb_s(client: distlog.Client, seconds: float) -> float:
    async with client.producer() as producer:
        began_at = time.perf_counter()
        await producer.produce_batch(LARGE_BATCH)
        while time.perf_counter() < began_at + seconds:
            await producer.produce_batch(LARGE_BATCH)
        await producer.flush()
        return producer.acknowledged_count * 1024 / 1e6 / (time.perf_counter() - began_at)


async def read_per_s(client: distlog.Client, seconds: float) -> float:
    """Read the records that `small_per_s` wrote."""
    async with client.consume("small", end="latest") as records:
        count = 0
        began_at = time.perf_counter()
        async for _ in records:
            count += 1
            if count % 1000 == 0 and time.perf_counter() > began_at + seconds:
                break
        return count / (time.perf_counter() - began_at)


LOADS = (
    ("one record, p50", "ms", latency_ms, {"at_most": 1.0}),
    ("write 100 B records", "records/s", small_per_s, {"at_least": 0.8}),
    ("write batches of 1 KiB records", "MB/s", large_mb_s, {"at_least": 0.8}),
    ("read 100 B records", "records/s", read_per_s, {"at_least": 0.8}),
)


def embedded(bench: Bench) -> list[Figure]:
    async def measure(address: str) -> list[Figure]:
        figures = []
        seconds = bench.size(0.01, 0.5)
        async with (
            distlog.open(bench.directory / "embedded") as own,
            distlog.Client(address) as other,
        ):
            for name, unit, load, bound in LOADS:
                turns = [
                    (await load(own, seconds), await load(other, seconds))
                    for _ in range(bench.runs)
                ]
                runs, baseline = zip(*turns, strict=True)
                figures.append(
                    Figure(f"embedded: {name}", unit, runs, baseline, "separate", **bound)
                )
        return figures

    with node(durability="fsync") as separate:
        return asyncio.run(measure(separate.address))
