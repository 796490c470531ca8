"""Writes on slow links and disks, beside etcd and the last release.

Each system has three nodes on this machine, and the systems run in turns.  The sections:

disk       how many disk writes in series one small record waits for
zones      round trips of 1 ms to the client and 2 ms between nodes; 1 ms for a disk write
far        round trips of 30 ms to the client and between nodes; the same disks
loopback   the floods of `benchmarks.usual`, without proxies and on this machine's own disk

Needs Linux, root, FUSE, loop devices, etcd and up to 12 GiB of memory.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.figures import Figure, markdown, number, table, with_range
from benchmarks.harness.pages import ROOT, write_table
from benchmarks.harness.processes import OtherLoad
from benchmarks.harness.program import method_of, parser_of
from benchmarks.links.systems import Delays, Systems
from benchmarks.usual.clients import JavaProducer
from benchmarks.usual.loads import LOADS, Trial
from benchmarks.usual.systems import DistlogSystem
from tests.support.released import LAST_RELEASE, RELEASES

DISTLOG = "distlog"
WINDOW = "with a window of 4 MiB"
RELEASE = LAST_RELEASE
ETCD = "etcd"
SYSTEMS = (DISTLOG, WINDOW, RELEASE, ETCD)
PROGRAMS = ("etcd", "losetup", "mkfs.ext4", "mount", "umount", "unshare")
IN_NAMESPACE = "BENCH_HAS_OWN_MOUNTS"

# These disks are so slow that nothing else counts.
DISK = Delays("disk", 0, 0, 50)
ZONES = Delays("zones", 1, 2, 1)
FAR = Delays("far", 30, 30, 1)
LOOPBACK = Delays("loopback", 0, 0, 0)
SECTIONS = [each.name for each in (DISK, ZONES, FAR, LOOPBACK)]


class Row(NamedTuple):
    """A load, and its target: a bound for the ratio of the first system to the second."""

    title: str
    unit: str
    delays: Delays
    load: str
    systems: Sequence[str]
    at_least: float | None = None
    at_most: float | None = None

    @property
    def label(self) -> str:
        return f"{self.delays.name}: {self.title}"


BY_ETCD = (DISTLOG, ETCD, RELEASE)
BY_RELEASE = (DISTLOG, RELEASE)
STEADY = "150 writes/s through one client, p50"
FLOOD = "write 1 KiB, 16 partitions"
ROWS = (
    Row("writes in series for one small record", "", DISK, "small", BY_ETCD, at_most=1.2),
    Row(STEADY, "ms", ZONES, "steady", BY_ETCD, at_most=1.5),
    Row(STEADY, "ms", FAR, "steady", BY_ETCD, at_most=1.35),
    Row("the same by a producer, 64 partitions", "ms", FAR, "producer", BY_RELEASE, at_most=1.05),
    Row("one record of 200 KiB", "ms", FAR, "large", (WINDOW, ETCD, DISTLOG, RELEASE)),
    Row(FLOOD, "MB/s", ZONES, "flood", (*BY_RELEASE, WINDOW), at_least=0.95),
    Row(FLOOD, "MB/s", FAR, "flood", (WINDOW, DISTLOG, RELEASE), at_least=1.5),
    Row("write 100 B, 1 partition", "records/s", LOOPBACK, "small-1", BY_RELEASE, at_least=0.95),
    Row("write 100 B, 16 partitions", "records/s", LOOPBACK, "small-16", BY_RELEASE, at_least=0.95),
    Row(FLOOD, "records/s", LOOPBACK, "large-16", BY_RELEASE, at_least=0.95),
)


class LinkComparison:
    """One run of the program."""

    def __init__(self, options: argparse.Namespace, directory: Path, systems: Systems) -> None:
        self._options = options
        self._directory = directory
        self._systems = systems
        self._began_at = time.monotonic()
        self.rows = [row for row in ROWS if row.delays.name in (options.only or SECTIONS)]
        # The results of each row on each system.
        self.runs: dict[tuple[Row, str], list[float]] = defaultdict(list)

    def start(self) -> None:
        if all(row.delays == LOOPBACK for row in self.rows):
            return
        systems = self._systems
        systems.mount_disks()
        systems.start_distlog(DISTLOG, ROOT)
        systems.start_distlog(WINDOW, ROOT, ("--grpc-window-size", "4MiB"))
        systems.start_distlog(RELEASE, RELEASES[RELEASE].source)
        systems.start_etcd(ETCD)
        # Clients open their connections and producer ids, and partitions get their files.
        for row in self.rows:
            if row.load in ("steady", "producer"):
                for system in row.systems:
                    opens_ids = (system, row.delays, row.load) == (DISTLOG, FAR, "steady")
                    seconds = self._options.seconds * (3 if opens_ids else 0.5)
                    systems.run(system, row.delays, row.load, seconds)

    def measure(self) -> int:
        """Run the turns that fit into the time, and return their number."""
        ends_at = self._began_at + 60 * self._options.minutes
        for turn in range(self._options.runs):
            began_at = time.monotonic()
            self._run_turn(turn)
            turn_s = time.monotonic() - began_at
            if time.monotonic() + turn_s > ends_at:
                break
        return turn + 1

    def _run_turn(self, turn: int) -> None:
        for row in self.rows:
            if row.delays != LOOPBACK:
                for system in rotated(row.systems, turn):
                    value = self._systems.run(system, row.delays, row.load, self._options.seconds)
                    self._add(row, system, value / DISK.disk_ms if row.delays == DISK else value)
        if rows := [row for row in self.rows if row.delays == LOOPBACK]:
            for system in rotated(BY_RELEASE, turn):
                self._run_on_loopback(system, rows)

    def _run_on_loopback(self, system: str, rows: Sequence[Row]) -> None:
        nodes = DistlogSystem(self._directory, None if system == DISTLOG else system)
        rest = partial(subprocess.run, ["sync", "--file-system", self._directory], check=True)
        with closing(JavaProducer()) as java:
            try:
                topics = nodes.open(())
                for row in rows:
                    load = LOADS[row.load]
                    topic = topics.topic(load.partition_count)
                    trial = Trial(nodes, topics, topic, self._options.seconds, java, rest)
                    self._add(row, system, load.measure(trial)["rate"])
            finally:
                nodes.clear()

    def _add(self, row: Row, system: str, value: float) -> None:
        self.runs[row, system].append(value)
        elapsed_s = time.monotonic() - self._began_at
        text = f"{elapsed_s:6.1f} s  {row.label}, {system}: {number(value)} {row.unit}"
        print(text, file=sys.stderr, flush=True)

    def cells(self, row: Row, systems: Sequence[str]) -> list[str]:
        runs = [self.runs[row, system] for system in systems]
        return [row.label, *(with_range(each, row.unit) if each else "" for each in runs)]

    def figure(self, row: Row) -> Figure:
        system, baseline, *_ = row.systems
        return Figure(
            f"{row.label}, {system}",
            row.unit,
            self.runs[row, system],
            self.runs[row, baseline],
            baseline,
            at_least=row.at_least,
            at_most=row.at_most,
        )


def rotated(systems: Sequence[str], turn: int) -> list[str]:
    first = turn % len(systems)
    return [*systems[first:], *systems[:first]]


def lacking() -> list[str]:
    """Return what this machine lacks for the benchmark."""
    needs = {
        "root": os.geteuid() == 0,
        **{name: Path(name).exists() for name in ("/dev/fuse", "/dev/loop-control")},
        **{name: shutil.which(name) is not None for name in PROGRAMS},
    }
    return [name for name, has in needs.items() if not has]


def main() -> None:
    parser = parser_of(__doc__, SECTIONS, can_write=True)
    parser.add_argument("--seconds", type=float, default=1.5, help="how long each load writes")
    parser.add_argument("--minutes", type=float, default=30, help="begin no turn that ends later")
    options = parser.parse_args()
    if options.quick:
        options.runs = 1
        options.seconds = 0.1
    if missing := lacking():
        raise SystemExit(f"this benchmark needs {', '.join(missing)}")
    if IN_NAMESPACE not in os.environ:
        # The mounts of a namespace end with its processes, even after a kill.
        os.environ[IN_NAMESPACE] = "1"
        os.execvp("unshare", ["unshare", "--mount", sys.executable, *sys.orig_argv[1:]])
    other_load = OtherLoad(is_quick=options.quick)
    with (
        tempfile.TemporaryDirectory(prefix="distlog-bench-", dir=options.directory) as directory,
        Systems(Path(directory).resolve()) as systems,
    ):
        comparison = LinkComparison(options, Path(directory), systems)
        comparison.start()
        turn_count = comparison.measure()
    method = f"{method_of(turn_count, other_load)} Each load writes for {options.seconds:g} s."
    headings = ["", *SYSTEMS]
    rows = [comparison.cells(row, SYSTEMS) for row in comparison.rows]
    targets = table([comparison.figure(row) for row in comparison.rows])
    print(method, markdown(headings, rows), targets, sep="\n\n")
    if options.write and not (options.only or options.quick):
        # The manual compares no releases, and the rows on loopback do nothing else.
        shown = (DISTLOG, WINDOW, ETCD)
        rows = [comparison.cells(row, shown) for row in comparison.rows if row.delays != LOOPBACK]
        write_table("links", method, ["", *shown], rows)


if __name__ == "__main__":
    # Stop the nodes and unmount the disks, as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
