"""The section `schemas` of `benchmarks.nodes.memory`."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from benchmarks.harness.cluster import NAMES, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.processes import resident_mb
from benchmarks.harness.program import Bench
from distlog.base.disk import RealDisk
from distlog.schemas.source import fingerprint_of
from distlog.state.checkpoint import read_checkpoint, write_checkpoint
from distlog.state.schemas import SIZE_MAX, VERSION_COUNT_MAX, SchemaTable, StoredSchema, Version
from distlog.state.tables import SCHEMA_SECTIONS

VERSIONS_PER_SUBJECT = 5
# The bytes of a version beside its text and its padding.
OVERHEAD_SIZE = 200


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


def schemas(bench: Bench) -> list[Figure]:
    counts = 10, bench.size(1000, VERSION_COUNT_MAX)
    sizes_mb = []
    for count in counts:
        with cluster_with(bench, count) as cluster:
            sizes_mb.append(max(map(resident_mb, cluster.pids.values())))
    added_mib = (sizes_mb[1] - sizes_mb[0]) * 1e6 / (1 << 20)
    return [Figure(f"schema versions, added to a node at rest: {counts[1]:,}", "MiB", [added_mib])]
