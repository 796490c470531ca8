"""Throughput and latency of distlog's own client beside etcd: three nodes of each on this machine, one Python client, in turns.

Both sync each record before they acknowledge it.  etcd is left out if it is not installed.  `benchmarks.usual` compares distlog with Kafka.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count
from typing import NoReturn

from benchmarks.figures import Figure
from benchmarks.pages import write_table
from benchmarks.peer_clusters import etcd_cluster, missing_peers
from benchmarks.peer_loads import (
    EtcdRecords,
    in_own_process,
    produce_ms,
    tail_ms,
)
from benchmarks.program import Bench, run

SMALL, LARGE = 100, 1024
SECONDS, TIME_MAX_S = 2.5, 3600
GRPC, ETCD = SYSTEMS = "distlog, gRPC", "etcd"
UNITS = {
    "write 100 B records": "records/s",
    "write 1 KiB records": "MB/s",
    "read 1 KiB records": "MB/s",
    "write one record, until it is acknowledged": "ms",
    "write one record, until a consumer has it": "ms",
}
WRITE_SMALL, WRITE_LARGE, READ, ONE, TAIL = UNITS
# For a load on a system: the system that is the baseline, and the bound for the ratio.
TARGETS = {(ONE, GRPC): (ETCD, {"at_most": 1.5})}
TOPICS = (f"speed-{number}" for number in count())

# The result of each load on one system.
Run = dict[str, float]


def grpc_run(bench: Bench) -> Run:
    """Measure distlog with its own client."""
    cluster, duration = bench.cluster, bench.duration(SECONDS)
    with cluster.topic() as small, cluster.topic() as large:
        written = [
            cluster.load("produce", "--topic", topic, "--record-size", size, *duration)
            for topic, size in ((small, SMALL), (large, LARGE))
        ]
        read = cluster.load("consume", "--by", "lists", "--topic", large, *duration)
    return {
        WRITE_SMALL: written[0]["records_per_s"],
        WRITE_LARGE: written[1]["records_per_s"] * LARGE / 1e6,
        READ: read["records_per_s"] * LARGE / 1e6,
        ONE: cluster.load("latency", "--of", "stream", *duration)["latency"]["p50_ms"],
        TAIL: cluster.load("latency", "--of", "tail", *duration)["latency"]["p50_ms"],
    }


def etcd_run(bench: Bench, create: Callable[[], EtcdRecords]) -> Run:
    """Measure etcd."""
    seconds = bench.size(0.01, SECONDS)
    small, large = create(), create()
    return {
        ONE: in_own_process(produce_ms, create(), SMALL, seconds),
        TAIL: in_own_process(tail_ms, create(), SMALL, seconds),
        WRITE_SMALL: in_own_process(small.produce, SMALL, seconds),
        WRITE_LARGE: in_own_process(large.produce, LARGE, seconds) * LARGE / 1e6,
        READ: in_own_process(large.consume) * LARGE / 1e6,
    }


def start_systems(bench: Bench, stack: ExitStack) -> dict[str, Callable[[], Run]]:
    """Start the systems that are installed; return a function for each that measures it once."""
    systems: dict[str, Callable[[], Run]] = {GRPC: partial(grpc_run, bench)}
    if remedy := missing_peers().get(ETCD):
        print(f"etcd is not installed: {remedy}", file=sys.stderr)
    else:
        (bench.directory / "etcd").mkdir()
        leader = stack.enter_context(etcd_cluster(bench.directory / "etcd"))
        systems[ETCD] = partial(etcd_run, bench, lambda: EtcdRecords(leader, next(TOPICS)))
    return systems


def measure(bench: Bench) -> list[Figure]:
    """Measure all systems.  Each run begins with another one."""
    with ExitStack() as stack:
        systems = start_systems(bench, stack)
        runs: dict[str, list[Run]] = {system: [] for system in systems}
        for number in range(bench.runs):
            for place in range(len(systems)):
                system = list(systems)[(number + place) % len(systems)]
                runs[system].append(systems[system]())
    return figures_of(runs)


def figures_of(runs: Mapping[str, Sequence[Run]]) -> list[Figure]:
    """Return a figure for each load on each system.  A target counts only if its baseline was measured."""
    figures = []
    for load, unit in UNITS.items():
        values = {system: [each[load] for each in found] for system, found in runs.items()}
        for system in runs:
            peer, bound = TARGETS.get((load, system), ("", {}))
            baseline, bound = (values[peer], bound) if peer in values else ((), {})
            name = f"{load}: {system}"
            figures.append(Figure(name, unit, values[system], baseline, peer, **bound))
    return figures


def write(figures: Sequence[Figure], method: str) -> None:
    """Write the table of the manual: a row for each load, and a column for each system."""
    texts = {figure.name: figure.text for figure in figures}
    systems = [system for system in SYSTEMS if f"{ONE}: {system}" in texts]
    rows = [[load, *(texts[f"{load}: {system}"] for system in systems)] for load in UNITS]
    write_table("speed", method, ["", *systems], rows)


def _out_of_time(*_: object) -> NoReturn:
    raise SystemExit(f"not finished after {TIME_MAX_S} s")


SECTIONS = {"systems": measure}

if __name__ == "__main__":
    # The client of etcd can wait for ever.  Ending the program stops all nodes.
    signal.signal(signal.SIGALRM, _out_of_time)
    signal.alarm(TIME_MAX_S)
    run(__doc__, SECTIONS, write=write)
