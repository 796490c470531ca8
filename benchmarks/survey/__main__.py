"""The CPU time of each feature through each interface, beside its natural peer.

Each load runs with a single record, and with a large input.  Its figure is the CPU time of the
client and of one node.  Kafka's clients use the same node, and Redis and SQLite sync each write.
distlog, the peer and an earlier release take turns, and each section starts new nodes.

Loads are left out if their peer is missing: kcat, or redis-server and `pip install redis`.
With --release, a whole run takes about six minutes.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.cluster import HOST, NAMES, free_ports, running_cluster
from benchmarks.harness.figures import markdown, number
from benchmarks.harness.pages import ROOT, write_table
from benchmarks.harness.peer_clusters import processes, until_listening
from benchmarks.harness.processes import OtherLoad
from benchmarks.harness.program import Bench, in_turns, method_of, parser_of
from benchmarks.harness.releases import Version
from benchmarks.survey.workbench import KCAT, REDIS, Load
from benchmarks.survey.worker import SECTIONS

HEADINGS = ("load", "peer", "one, ms", "ratio", "count", "each, µs", "the peer's", "ratio")


class Cost(NamedTuple):
    """The CPU time and the duration of one run of a load."""

    client_s: float
    server_s: float
    elapsed_s: float


# Runs the side "ours" or "peer" of a load, with a count.
Worker = Callable[[Load, str, int], Cost]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = parser_of(__doc__, SECTIONS, can_write=True)
    parser.add_argument("--release", metavar="COMMIT", help="also measure distlog at this commit")
    parser.set_defaults(runs=3)
    options = parser.parse_args(arguments)
    other_load = OtherLoad(is_quick=options.quick)
    headings = [*HEADINGS, "elapsed, µs"]
    rows = []
    with tempfile.TemporaryDirectory(prefix="distlog-bench-", dir=options.directory) as name:
        bench = Bench(Path(name), "quick" if options.quick else "normal", options.runs)
        versions = [Version(bench.directory)]
        if options.release:
            versions.append(Version(bench.directory, options.release))
            headings.append(f"{options.release}: ratios; elapsed")
        missing = missing_peers()
        for section in options.only or SECTIONS:
            loads = [load for load in SECTIONS[section] if load.peer_name not in missing]
            for row in measure(bench, versions, loads):
                print(" | ".join(row), file=sys.stderr, flush=True)
                rows.append(row)
    method = method_of(bench.runs, other_load)
    print(f"{method}\n\n{markdown(headings, rows)}")
    if options.write and not (options.only or options.quick):
        write_table("survey", method, headings, rows)


def missing_peers() -> set[str]:
    missing = set()
    if not shutil.which("kcat"):
        print("kcat is not installed: install the Debian package kcat", file=sys.stderr)
        missing.add(KCAT)
    if not (shutil.which("redis-server") and find_spec("redis")):
        print("Redis is not installed: install redis-server, and pip's redis", file=sys.stderr)
        missing.add(REDIS)
    return missing


def measure(
    bench: Bench, versions: Sequence[Version], loads: Sequence[Load]
) -> Iterator[list[str]]:
    """Yield the row of each load."""
    with ExitStack() as stack:
        has_redis = any(load.peer_name == REDIS for load in loads)
        workers = [stack.enter_context(worker(bench, each, has_redis)) for each in versions]
        # All single records come first, because a backup copies all topics.
        small = [costs(bench, workers, load, 1) for load in loads]
        for load, one in zip(loads, small, strict=True):
            count = bench.size(min(20, load.count), load.count)
            yield row_of(load, one, count, costs(bench, workers, load, count) if count > 1 else one)


def costs(bench: Bench, workers: Sequence[Worker], load: Load, count: int) -> list[Cost]:
    """Return the median run of each version, and last that of the peer."""
    sides = [partial(each, load, "ours", count) for each in workers]
    # A peer may need the files that our side has written.
    sides.append(partial(workers[0], load, "peer", count))
    if count == 1:
        # The first run imports libraries, and creates files.
        for side in sides:
            side()
    runs = in_turns(bench, {str(place): side for place, side in enumerate(sides)})
    return [sorted(found, key=partial(total_s, load))[len(found) // 2] for found in runs.values()]


def total_s(load: Load, cost: Cost) -> float:
    return cost.server_s if load.is_node_only else cost.client_s + cost.server_s


def row_of(load: Load, one: Sequence[Cost], count: int, many: Sequence[Cost]) -> list[str]:
    def ratio(costs: Sequence[Cost], place: int) -> str:
        return number(float(f"{total_s(load, costs[place]) / total_s(load, costs[-1]):.2g}"))

    def each_us(*times_s: float) -> str:
        return " + ".join(number(round(1e6 * time_s / count, 2)) for time_s in times_s)

    def cpu_us(cost: Cost) -> str:
        return (
            each_us(cost.server_s) if load.is_node_only else each_us(cost.client_s, cost.server_s)
        )

    label = f"{load.label}: only the node" if load.is_node_only else load.label
    row = [label, load.peer_name, number(1e3 * total_s(load, one[0])), ratio(one, 0)]
    row += [f"{count:,}", cpu_us(many[0]), cpu_us(many[-1]), ratio(many, 0)]
    row.append(each_us(many[0].elapsed_s))
    if len(many) > 2:
        row.append(f"{ratio(one, 1)}; {ratio(many, 1)}; {each_us(many[1].elapsed_s)}")
    return row


@contextmanager
def worker(bench: Bench, version: Version, has_redis: bool) -> Iterator[Worker]:
    """Start a node of a version, and a process for its loads."""

    def run(load: Load, side: str, count: int) -> Cost:
        print(json.dumps([load.label, side, count]), file=process.stdin, flush=True)
        if not (answer := process.stdout.readline()):
            raise SystemExit(f"{load.label} has failed")
        return Cost(*json.loads(answer))

    node = NAMES[0]
    options = {"is_started": False, "formation": "bootstrap", "variables": version.variables}
    with running_cluster(bench.directory, **options) as cluster, ExitStack() as stack:
        cluster.start(node)
        cluster.call(cluster.settled)
        addresses = {kind: cluster.address(node, kind) for kind in ("grpc", "kafka", "console")}
        pids = [cluster.pids[node]]
        if has_redis:
            addresses["redis"], pid = stack.enter_context(synced_redis(cluster.root))
            pids.append(pid)
        path = [version.variables["PYTHONPATH"], str(ROOT), os.environ.get("PYTHONPATH", "")]
        variables = os.environ | version.variables | {"PYTHONPATH": ":".join(filter(None, path))}
        command = [sys.executable, "-m", "benchmarks.survey.worker"]
        command.append(json.dumps([str(cluster.root), addresses, pids]))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = stack.enter_context(subprocess.Popen(command, env=variables, text=True, **pipes))
        yield run


@contextmanager
def synced_redis(root: Path) -> Iterator[tuple[str, int]]:
    """Run a Redis that syncs each write, and yield its address and its process id."""
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", HOST, "--port", str(port), "--dir", str(root)]
    command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    with processes(root, {"redis": command}) as (process,):
        until_listening(root, port)
        yield f"{HOST}:{port}", process.pid


if __name__ == "__main__":
    main()
