"""Moves a topic between two shards of three nodes, while clients write.

    python -m benchmarks.shards.moves

Each run writes a new topic with large batches, which gives the baseline of the copy's rate.  The
topic then moves away without a limit, and back with a limit.  Meanwhile the Python client and
confluent-kafka write single records to it, and Python to a topic on each shard.  The topic has four
partitions and 200 MiB, or 2 GiB with --full.

delayed: a queue moves back and forth with almost as many delayed jobs as it may have.  Their state
    travels during the seal.
"""

import asyncio
import json
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from random import Random

from confluent_kafka import Producer

from benchmarks.harness.figures import Figure, percentile
from benchmarks.harness.pages import grid, write_table
from benchmarks.harness.program import Bench, run
from benchmarks.shards.scaling_cluster import ShardedCluster
from distlog.client import Client

TOPIC = "moving"
OTHERS = ("stays-0", "stays-1")
PARTITION_COUNT = 4
RECORD_SIZE = 1024
MIB = 1 << 20
PROBE_INTERVAL_S = 0.02
MOVE_TIMEOUT_S = 3600
DELAYED_COUNT = 950_000
WEEK_S = 7 * 86_400
# The target and the rate limit of each kind of move.
UNLIMITED = "no limit"
KINDS = {UNLIMITED: (1, 0), "`--rate 10MiB`": (0, 10 * MIB)}
IDLE = "no move"

# The values of each run, by the name of a quantity.
Runs = dict[str, list[float]]


async def fill(client: Client, size: int) -> float:
    """Create the topic on shard 0, write to it, and return the MiB per second."""
    await client.create_topic(TOPIC, partition_count=PARTITION_COUNT, shards=0)
    records = [os.urandom(RECORD_SIZE)] * (MIB // RECORD_SIZE)
    began_at = time.perf_counter()
    async with client.producer(TOPIC) as producer:
        for _ in range(size // MIB):
            await producer.produce_many(records)
    return size / MIB / (time.perf_counter() - began_at)


def write_by_kafka(producer: Producer) -> None:
    errors = []
    producer.produce(TOPIC, b"probe", on_delivery=lambda error, _: errors.append(error))
    producer.flush(60)
    assert errors == [None], errors


async def probed(
    cluster: ShardedCluster, client: Client, kafka: Producer, work: Callable[[], Awaitable[None]]
) -> dict[str, float]:
    """Do some work beside the small writers, and return their delays."""
    delays_ms: Runs = defaultdict(list)
    is_working = True

    async def repeat(name: str, action: Callable[[], Awaitable[object]]) -> None:
        while is_working:
            await asyncio.sleep(PROBE_INTERVAL_S)
            began_at = time.perf_counter()
            await action()
            delays_ms[name].append(1000 * (time.perf_counter() - began_at))

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(repeat("kafka", partial(asyncio.to_thread, write_by_kafka, kafka)))
        for topic in TOPIC, *OTHERS:
            tasks.create_task(repeat(topic, partial(client.produce, topic, b"probe")))
        began_at = time.perf_counter()
        await work()
        taken_s = time.perf_counter() - began_at
        is_working = False
    return {
        "seconds": taken_s,
        "longest": max(delays_ms[TOPIC] + delays_ms["kafka"]),
        "p50": max(percentile(delays_ms[each], 0.5) for each in OTHERS),
        "p99": max(percentile(delays_ms[each], 0.99) for each in OTHERS),
    }


async def move(client: Client, target: int, rate_max: int, *others: str) -> None:
    plan = await client.move_topics(
        [TOPIC, *others], to=target, allow_leaving_first_shard=True, rate_max=rate_max
    )
    status = await client.wait_for_move(plan.move_id, timeout_s=MOVE_TIMEOUT_S)
    assert status.phase == "done", status


def sealed_ms(cluster: ShardedCluster) -> float:
    """Return the time from the last seal to its release, by the log of the controller."""
    logs = (each.read_text() for each in cluster.first.root.glob("*.out"))
    lines = [line for text in logs for line in text.splitlines() if "entered a phase" in line]
    steps = sorted((each["time"], each["phase"]) for each in map(json.loads, lines))
    times = {phase: datetime.fromisoformat(when) for when, phase in steps}
    return 1000 * (times["done"] - times["sealed"]).total_seconds()


async def measure(
    cluster: ShardedCluster, size: int, idle_s: float, runs: Runs, client: Client
) -> None:
    for shard, topic in enumerate(OTHERS):
        await client.create_topic(topic, shards=shard, exist_ok=True)
    runs["writes"].append(await fill(client, size))
    settings = {"bootstrap.servers": cluster.first.addresses("kafka"), "enable.idempotence": True}
    kafka = Producer(settings | {"log_level": 0})
    await asyncio.to_thread(write_by_kafka, kafka)
    works = {IDLE: partial(asyncio.sleep, idle_s)}
    works |= {kind: partial(move, client, *KINDS[kind]) for kind in KINDS}
    for kind, work in works.items():
        await asyncio.to_thread(os.sync)
        for name, value in (await probed(cluster, client, kafka, work)).items():
            runs[f"{kind} {name}"].append(value)
        if kind in KINDS:
            runs[f"{kind} sealed"].append(sealed_ms(cluster))
    await client.delete_topic(TOPIC)


def figures_of(size: int, runs: Runs) -> list[Figure]:
    figures = []
    for kind in KINDS:
        rates = [size / MIB / seconds for seconds in runs[f"{kind} seconds"]]
        rate = Figure(f"copy rate: {kind}", "MiB/s", rates)
        if kind == UNLIMITED:
            rate = replace(rate, baseline_runs=runs["writes"], baseline_name="writes", at_least=0.5)
        figures += [rate, Figure(f"the topic is sealed for: {kind}", "ms", runs[f"{kind} sealed"])]
    for kind in (*KINDS, IDLE):
        longest = runs[f"{kind} longest"]
        figures += [
            Figure(f"longest write to the topic: {kind}", "ms", longest, at_most=1000),
            Figure(f"writes to other topics, p50: {kind}", "ms", runs[f"{kind} p50"]),
            Figure(f"writes to other topics, p99: {kind}", "ms", runs[f"{kind} p99"]),
        ]
    return figures


def records(bench: Bench) -> list[Figure]:
    size = bench.size(2, 200, 2048) * MIB
    # Deleted copies stay until the next checkpoint.
    bench.require_space(10 * size)
    runs: Runs = defaultdict(list)
    with Bench(bench.directory, bench.scale, bench.runs) as own:
        cluster = ShardedCluster(own, 2)
        for _ in range(bench.runs):
            cluster.first.settle()
            cluster.first.call(partial(measure, cluster, size, bench.size(0.2, 3.0), runs))
    return figures_of(size, runs)


async def fill_queue(delayed_count: int, client: Client) -> None:
    await client.create_topic(TOPIC, shards=0)
    random = Random(1)
    async with client.producer(TOPIC) as producer:
        for _ in range(delayed_count):
            await producer.produce(b"later", delay_s=WEEK_S * (1 + random.random()))
        await producer.produce(b"now")
    # The last job comes when the leader has read all delayed ones.
    async with client.queue(TOPIC, group="workers") as jobs:
        await (await anext(jobs)).accept()


async def move_queue(target: int, client: Client) -> None:
    await move(client, target, 0, f"{TOPIC}.dead")


def delayed(bench: Bench) -> list[Figure]:
    delayed_count = bench.size(20, DELAYED_COUNT)
    pauses_ms = []
    with Bench(bench.directory, bench.scale, bench.runs) as own:
        cluster = ShardedCluster(own, 2)
        cluster.first.call(partial(fill_queue, delayed_count))
        for target in [1, 0] * bench.runs:
            cluster.first.settle()
            cluster.first.call(partial(move_queue, target))
            pauses_ms.append(sealed_ms(cluster))
    title = f"a queue with {delayed_count:,} delayed jobs is sealed for: {UNLIMITED}"
    return [Figure(title, "ms", pauses_ms, at_most=1000)]


def write(figures: Sequence[Figure], method: str) -> None:
    """Write the table of the manual."""
    write_table("shards.moves", method, *grid(figures))


SECTIONS = {"records": records, "delayed": delayed}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)
