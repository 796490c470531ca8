"""The costs of a full schema registry.

This measures the time to look up an id, and the cost for writes: every checkpoint holds all
schemas.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import cycle

from benchmarks.harness.cluster import NAMES, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.processes import resident_mb
from benchmarks.harness.program import Bench, run
from benchmarks.nodes.console import connect, fetch, timed_ms
from distlog.base.disk import RealDisk
from distlog.schemas.source import fingerprint_of
from distlog.state.checkpoint import read_checkpoint, write_checkpoint
from distlog.state.schemas import SIZE_MAX, VERSION_COUNT_MAX, SchemaTable, StoredSchema, Version
from distlog.state.tables import SCHEMA_SECTIONS

VERSIONS_PER_SUBJECT = 5
# The bytes of a version beside its text and its padding.
OVERHEAD_SIZE = 200
# It touches neither the state nor the gRPC services.
CHEAPEST_ROUTE = "/v1/session"
LOOKUP_COUNT = 500
RECORD_SIZE = 1024
# Enough for two or three checkpoints.
RECORD_COUNT = 1 << 18


def table_of(count: int) -> SchemaTable:
    """Return so many versions, each with its share of the size limit."""
    table = SchemaTable()
    padding = "x" * (SIZE_MAX // VERSION_COUNT_MAX - OVERHEAD_SIZE)
    for index in range(count):
        text = json.dumps({"type": "record", "name": f"Order{index}", "doc": padding, "fields": []})
        meaning = fingerprint_of(text)
        source = fingerprint_of(text, "source")
        table.add_schema(
            StoredSchema(index + 1, meaning[:16], meaning, source, "AVRO", text, b"", ())
        )
        topic, number = divmod(index, VERSIONS_PER_SUBJECT)
        table.add_version(Version(f"topic-{topic}-value", number + 1, index + 1), revision=1)
    return table


@contextmanager
def cluster_with(bench: Bench, count: int) -> Iterator[BenchCluster]:
    """Run a cluster with so many versions.

    They go into its checkpoints, because registering them would take minutes.
    """
    sections = dict(zip(SCHEMA_SECTIONS, table_of(count).capture(), strict=True))
    with running_cluster(bench.directory) as cluster:
        # This raises the cluster's level.
        cluster.call(lambda client: client.configure_schemas(mode=""))
        cluster.call(cluster.settled)
        cluster.stop(*NAMES)
        for name in NAMES:
            path = str(cluster.root / name / "groups" / "0" / "checkpoint")
            image = read_checkpoint(RealDisk(), path)
            assert image is not None
            write_checkpoint(
                RealDisk(), path, replace(image, sections={**image.sections, **sections})
            )
            cluster.start(name)
        cluster.settle()
        yield cluster


def lookups(bench: Bench) -> list[Figure]:
    figures = []
    repeats = bench.size(5, LOOKUP_COUNT)
    for count in bench.size([10], [10, VERSION_COUNT_MAX]):
        with cluster_with(bench, count) as cluster:
            follower = cluster.roles()["follower"]
            paths = cycle(f"/schemas/ids/{1 + each * 7919 % count}" for each in range(count))
            with connect(cluster, follower) as connection:
                get = partial(fetch, connection)
                runs = [
                    (
                        timed_ms(lambda: get(next(paths)), repeats),  # noqa: B023
                        timed_ms(partial(get, CHEAPEST_ROUTE), repeats),
                    )
                    for _ in range(bench.runs)
                ]
            memory = [resident_mb(pid) for pid in cluster.pids.values()]
        own, plain = zip(*runs, strict=True)
        figures += [
            Figure(f"an id among {count:,}", "ms", own, plain, CHEAPEST_ROUTE, at_most=2),
            Figure(f"memory of a node with {count:,} versions", "MB", memory),
        ]
    return figures


def leader_us(cluster: BenchCluster, count: int) -> float:
    """Return the leader's CPU time for one of so many records."""
    with cluster.topic() as topic:
        cluster.settle()
        leader = cluster.roles()["leader"]
        before = cluster.processor_s()
        flags = ("--record-size", RECORD_SIZE, "--count", count, "--duration", 60, "--warm-up", 0)
        cluster.load("produce", "--topic", topic, *flags)
        return 1e6 * (cluster.processor_s()[leader] - before[leader]) / count


def writes(bench: Bench) -> list[Figure]:
    count = bench.size(20, RECORD_COUNT)
    with (
        cluster_with(bench, bench.size(10, VERSION_COUNT_MAX)) as full,
        running_cluster(bench.directory) as empty,
    ):
        runs: dict[BenchCluster, list[float]] = {full: [], empty: []}
        for number in range(bench.runs):
            for cluster in list(runs)[:: -1 if number % 2 else 1]:
                runs[cluster].append(leader_us(cluster, count))
    name = "the leader's CPU time for 1 KiB, with a full registry"
    return [Figure(name, "µs", runs[full], runs[empty], "without schemas", at_most=1.1)]


def registrations(bench: Bench) -> list[Figure]:
    async def register(client) -> list[float]:
        times = []
        for number in range(bench.size(2, 200)):
            text = json.dumps({"type": "record", "name": "Order", "doc": str(number), "fields": []})
            began_at = time.perf_counter()
            await client.register_schema("orders-value", text)
            times.append(1000 * (time.perf_counter() - began_at))
        return times

    first, *others = bench.cluster.call(register)
    return [
        Figure("the first registration, which starts the child", "ms", [first]),
        Figure("a further version", "ms", others),
    ]


SECTIONS = {"lookups": lookups, "writes": writes, "registrations": registrations}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
