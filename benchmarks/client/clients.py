"""The ways in which one client writes and reads, beyond those of `benchmarks.client.speed`.

Records have 100 B, and each load runs for 2 s.

latency      Single records, beside empty gRPC calls to a server in another process.
batches      Large batches, and the three ways to read them.
idempotent   librdkafka's idempotent producer, which sends one request at a time, beside its default
             producer.
compression  The bytes that each codec saves of JSON events, and its cost in the client.
embedded     `distlog.open` beside a single node in a process of its own.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from multiprocessing import get_context
from random import Random
from typing import Any

import grpc
import uvloop

from benchmarks.client.embedded import embedded
from benchmarks.harness.cluster import HOST, TIMEOUT_S, free_ports
from benchmarks.harness.figures import Figure, percentile
from benchmarks.harness.peer_loads import in_own_process, kafka_rate
from benchmarks.harness.program import Bench, run
from distlog.records.block import PREFIX_SIZE, Block
from distlog.records.kafka.packing import PACKERS, packed

SECONDS = 2.0
RECORD_SIZE = 100
CALLER_COUNT = 16
# The record counts of two batches with the same size in bytes.
MANY = 10_000
FEW = 10
FEW_RECORD_SIZE = (RECORD_SIZE + PREFIX_SIZE) * MANY // FEW - PREFIX_SIZE


def column(runs: Sequence[dict[str, Any]], load: str, key: str) -> list[float]:
    """Return one field of a load's report in each run."""
    return [(each[load] | each[load].get("latency", {}))[key] for each in runs]


def latency(bench: Bench) -> list[Figure]:
    cluster = bench.cluster
    runs = []
    flags = ("latency", *bench.duration(SECONDS), "--of")
    address = f"{HOST}:{free_ports(1)[0]}"
    server = get_context("spawn").Process(target=_serve_empty_calls, args=(address,))
    server.start()
    try:
        for _ in range(bench.runs):
            # A consumer reads from the first node that it is given.
            leader, follower = map(cluster.address, cluster.roles().values())
            runs.append({
                "empty": asyncio.run(_empty_calls(address, bench.size(0.01, SECONDS / 2))),
                "call": cluster.load(*flags, "call"),
                "callers": cluster.load(*flags, "call", "--callers", CALLER_COUNT),
                "leader": cluster.load(*flags, "tail", "--server", f"{leader},{follower}"),
                "follower": cluster.load(*flags, "tail", "--server", f"{follower},{leader}"),
            })  # fmt: skip
    finally:
        server.kill()
        server.join()
    p50 = column(runs, "call", "p50_ms")
    p99 = column(runs, "call", "p99_ms")
    rates = column(runs, "callers", "records_per_s"), column(runs, "empty", "calls_per_s")
    return [
        Figure(
            "Client.produce, p50",
            "ms",
            p50,
            column(runs, "empty", "p50_ms"),
            "empty call",
            at_most=2.0,
        ),
        Figure("Client.produce, p99", "ms", p99, p50, "p50", at_most=4.0),
        Figure(
            f"{CALLER_COUNT} callers of one client",
            "records/s",
            *rates,
            "empty calls",
            at_least=0.8,
        ),
        Figure(
            "until a consumer at the leader has a record, p50",
            "ms",
            column(runs, "leader", "p50_ms"),
            at_most=1.5,
        ),
        Figure("the same, p99", "ms", column(runs, "leader", "p99_ms"), at_most=4.0),
        Figure("the same at a follower, p50", "ms", column(runs, "follower", "p50_ms")),
    ]


def _serve_empty_calls(address: str) -> None:
    async def call(_request: bytes, _context: object) -> bytes:
        return b""

    async def serve() -> None:
        methods = {"Call": grpc.unary_unary_rpc_method_handler(call)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Empty", methods)])
        server.add_insecure_port(address)
        await server.start()
        await server.wait_for_termination()

    # Nodes run on uvloop too.
    uvloop.run(serve())


async def _empty_calls(address: str, seconds: float) -> dict[str, float]:
    async def laps() -> list[float]:
        found = []
        ends_at = time.perf_counter() + seconds
        while (began_at := time.perf_counter()) < ends_at or not found:
            await call(b"")
            found.append(time.perf_counter() - began_at)
        return found

    async with grpc.aio.insecure_channel(address) as channel:
        call = channel.unary_unary("/Empty/Call")
        await call(b"", wait_for_ready=True, timeout=TIMEOUT_S)
        alone = await laps()
        began_at = time.perf_counter()
        together = await asyncio.gather(*(laps() for _ in range(CALLER_COUNT)))
        rate = sum(map(len, together)) / (time.perf_counter() - began_at)
    return {"p50_ms": 1000 * percentile(alone, 0.5), "calls_per_s": rate}


def batches(bench: Bench) -> list[Figure]:
    cluster = bench.cluster
    duration = bench.duration(SECONDS)
    runs = []
    for _ in range(bench.runs):
        with cluster.topic() as few, cluster.topic() as many:
            found = {
                "few": cluster.produce(
                    few, "--batch", FEW, "--record-size", FEW_RECORD_SIZE, *duration
                ),
                "many": cluster.produce(many, "--batch", MANY, *duration),
            }
            for by in ("records", "lists", "batches"):
                found[by] = cluster.load("consume", "--topic", many, "--by", by, *duration)
        runs.append(found)
    node_us = column(runs, "many", "node_us")
    batch_ms = [MANY * us / 1000 for us in node_us]
    few_ms = [FEW * us / 1000 for us in column(runs, "few", "node_us")]
    return [
        Figure(
            f"write batches of {MANY:,}",
            "records/s",
            column(runs, "many", "records_per_s"),
            at_least=500_000,
        ),
        Figure(
            "the client's time for a record", "us", column(runs, "many", "client_cpu_us_per_record")
        ),
        Figure("the busiest node's time for a record", "us", node_us, at_most=0.3),
        Figure(
            "the same for a batch",
            "ms",
            batch_ms,
            few_ms,
            f"the same bytes in {FEW} records",
            at_most=2.0,
        ),
        Figure(
            "read single records",
            "records/s",
            column(runs, "records", "records_per_s"),
            at_least=1_000_000,
        ),
        Figure("read lists of records", "records/s", column(runs, "lists", "records_per_s")),
        Figure(
            "read whole batches", "MB/s", column(runs, "batches", "megabytes_per_s"), at_least=500
        ),
    ]


def idempotent(bench: Bench) -> list[Figure]:
    addresses = bench.cluster.addresses("kafka")
    seconds = bench.size(0.01, SECONDS)
    rates: dict[bool, list[float]] = {True: [], False: []}
    for _ in range(bench.runs):
        for is_idempotent, found in rates.items():
            with bench.cluster.topic() as topic:
                load = (addresses, topic, RECORD_SIZE, seconds, is_idempotent)
                found.append(in_own_process(kafka_rate, *load))
    return [Figure("librdkafka, idempotent", "records/s", *rates.values(), "not idempotent")]


def compression(bench: Bench) -> list[Figure]:
    random = Random(1)
    count = bench.size(100, 10_000)
    block = Block.from_records([_order(random, number) for number in range(count)])
    figures = []
    for codec in PACKERS:
        times = []
        for _ in range(bench.runs):
            began_at = time.process_time()
            size = packed(block, codec).size
            times.append(1e6 * (time.process_time() - began_at) / count)
        figures.append(Figure(f"{codec}: size", "%", [100 * size / block.size]))
        figures.append(Figure(f"{codec}: the client's time for a record", "us", times))
    return figures


def _order(random: Random, number: int) -> bytes:
    """Return a shop's order as JSON, about 190 bytes."""
    fields = {
        "order": number,
        "customer": f"{random.getrandbits(64):016x}",
        "at": 1_700_000_000_000 + 17 * number,
        "items": [{"sku": random.randrange(5000), "count": random.randrange(1, 4)} for _ in "ab"],
        "total": random.randrange(100, 50_000) / 100,
        "currency": random.choice(["EUR", "USD", "CHF"]),
        "status": random.choice(["new", "paid", "sent"]),
    }
    return json.dumps(fields).encode()


SECTIONS = {
    "latency": latency,
    "batches": batches,
    "idempotent": idempotent,
    "compression": compression,
    "embedded": embedded,
}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
