"""Each package's share of the CPU time while a client writes or reads batches.

The shares are measured on the leader, on a follower and in the client.

A timer samples the main thread of each process (`instrumented`).  A sample counts for
the innermost package of distlog, or for pysyncobj.  The time of other threads, such as gRPC's,
counts for whatever the main thread does meanwhile: mostly the event loop.
"""

import json
from collections import Counter
from pathlib import Path

from benchmarks.harness.cluster import running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench, run
from benchmarks.profiles.instrumented import instrumented

SECONDS = 5.0


def shares(label: str, path: Path) -> list[Figure]:
    counts = Counter(json.loads(path.read_text("utf-8")))
    return [
        Figure(f"{label}: {package}", "%", [100 * count / counts.total()])
        for package, count in counts.most_common()
    ]


def produce(bench: Bench) -> list[Figure]:
    def sampled(name: str) -> tuple[str, ...]:
        return instrumented("sampled", bench.directory / f"{name}.samples")

    with running_cluster(bench.directory, program=sampled) as cluster:
        roles = cluster.roles() | {"client": "producer"}
        flags = ("--batch", 10_000, *bench.duration(SECONDS))
        cluster.load("produce", *flags, program=sampled("producer"))
    # Each process wrote its samples when it ended.
    return [
        figure
        for role, name in roles.items()
        for figure in shares(f"produce, {role}", bench.directory / f"{name}.samples")
    ]


def consume(bench: Bench) -> list[Figure]:
    cluster = bench.cluster
    duration = bench.duration(SECONDS)
    output = bench.directory / "consumer.samples"
    with cluster.topic() as topic:
        cluster.load("produce", "--topic", topic, "--batch", 10_000, *duration)
        cluster.load(
            "consume", "--topic", topic, *duration, program=instrumented("sampled", output)
        )
    return shares("consume, client", output)


SECTIONS = {"produce": produce, "consume": consume}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
