"""Tiered storage on three nodes, with a directory as the store.

history  Nodes with 1 GiB of disk each take more than that, return all of it, and add a fourth node.
         Only root gets real small disks.
cost     The throughput of a producer on a tiered topic, against an ordinary one.
backup   The bytes that a second backup uploads.

BENCH_OBJECT_STORE=s3://... names another store.  The objects of the run stay there.
"""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

from benchmarks.harness.cluster import (
    DISTLOG,
    NAMES,
    TIMEOUT_S,
    BenchCluster,
    running_cluster,
    until,
)
from benchmarks.harness.figures import Figure
from benchmarks.harness.processes import resident_mb
from benchmarks.harness.program import Bench, run
from benchmarks.nodes.operations import join_s, start_voter
from distlog.client import Client

MIB = 1 << 20
GIB = 1 << 30
TOPIC = "history"
RECORD_SIZE = 16 << 10
FILLING = os.urandom(RECORD_SIZE - 8)
DISK_SIZE = GIB
SAMPLE_INTERVAL_S = 0.25
# Direct I/O keeps each page from being cached and written back twice.
# The detached device lasts until it is unmounted.
MOUNT = """
set -e
PATH=$PATH:/usr/sbin:/sbin
fallocate --length "$3" "$1"
mkfs.ext4 -q -m 0 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 "$1"
device=$(losetup --find --show "$1")
trap 'losetup --detach "$device"' EXIT
losetup --direct-io=on "$device" || true
mount "$device" "$2"
"""


@contextmanager
def nodes(bench: Bench, *, has_small_disks: bool = False) -> Iterator[BenchCluster]:
    settings = ["--object-store", os.environ.get("BENCH_OBJECT_STORE", "")]
    settings += bench.size(["--retention-interval-s", "0.1"], [])
    options = {"settings": settings, "formation": "bootstrap", "is_started": False}
    with running_cluster(bench.directory, **options) as cluster, ExitStack() as stack:
        (cluster.root / "store").mkdir()
        settings[1] = settings[1] or str(cluster.root / "store")
        for name in NAMES if has_small_disks else ():
            stack.enter_context(small_disk(cluster.root / name))
        stack.callback(lambda: cluster.stop(*cluster.pids))
        for name in NAMES:
            cluster.call(lambda client, name=name: start_voter(cluster, client, name))
        cluster.call(cluster.settled)
        yield cluster


@contextmanager
def small_disk(place: Path) -> Iterator[None]:
    """Mount a new ext4 of DISK_SIZE, if this user may."""
    place.mkdir()
    command = ["sh", "-c", MOUNT, "mount", place.with_suffix(".image"), place, str(DISK_SIZE)]
    if os.geteuid() or subprocess.call(command):
        print(f"cannot mount a disk for {place.name}: only its use is measured", file=sys.stderr)
        yield
        return
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


def tiered(bench: Bench) -> dict[str, object]:
    return {
        "remote.storage.enable": "true",
        "local.retention.bytes": bench.size(0, 256 * MIB),
        "segment.bytes": bench.size(MIB, 64 * MIB),
    }


class Peaks:
    """The most disk space and memory that any node has used, and the most memory before `halve`."""

    def __init__(self, cluster: BenchCluster) -> None:
        self._cluster = cluster
        self.disk_size = 0
        self.memory_mb = 0.0
        self.earlier_memory_mb = 0.0

    async def watch(self) -> None:
        while True:
            for name in NAMES:
                self.disk_size = max(self.disk_size, used_size(self._cluster.root / name))
                self.memory_mb = max(self.memory_mb, resident_mb(self._cluster.pids[name]))
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    def halve(self) -> None:
        self.earlier_memory_mb = self.memory_mb
        self.memory_mb = 0.0


def used_size(directory: Path) -> int:
    size = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                size += 512 * Path(parent, name).stat().st_blocks
    return size


def value_at(offset: int) -> bytes:
    return offset.to_bytes(8, "big") + FILLING


async def write(client: Client, offsets: range) -> None:
    step = MIB // RECORD_SIZE
    async with client.producer(TOPIC) as producer:
        for first in offsets[::step]:
            await producer.produce_many([value_at(each) for each in range(first, first + step)])


async def read(client: Client, count: int) -> None:
    """Compare every record with what was written."""
    offset = 0
    async with client.consume(TOPIC, end="latest") as records:
        async for record in records:
            if record.offset != offset or record.value != value_at(offset):
                raise SystemExit(f"the record at offset {offset} is wrong")
            offset += 1
    if offset != count:
        raise SystemExit(f"{offset} of {count} records came back")


def is_archived(cluster: BenchCluster) -> bool:
    """Tell whether the nodes have archived segments, and none waits."""
    values: dict[str, float] = {}
    for name in NAMES:
        with closing(HTTPConnection(cluster.address(name, "http"), timeout=TIMEOUT_S)) as http:
            http.request("GET", "/metrics")
            page = http.getresponse().read().decode()
        for metric, value in re.findall(r"^distlog_archive_(\w+) (\S+)$", page, re.MULTILINE):
            values[metric] = values.get(metric, 0) + float(value)
    return values["segments"] > 0 and values["stalled_seconds"] == 0


def history(bench: Bench) -> list[Figure]:
    size = bench.size(8 * MIB, 2 * GIB, 10 * GIB)
    count = size // RECORD_SIZE
    bench.require_space(size + bench.size(GIB, 5 * DISK_SIZE))

    async def measure(client: Client) -> list[Figure]:
        await client.create_topic(TOPIC, configs=tiered(bench))
        peaks = Peaks(cluster)
        watching = asyncio.ensure_future(peaks.watch())
        began_at = time.perf_counter()
        await write(client, range(count // 2))
        peaks.halve()
        print(f"half is written after {time.perf_counter() - began_at:.0f} s", file=sys.stderr)
        await write(client, range(count // 2, count))
        written_mb_s = size / 1e6 / (time.perf_counter() - began_at)
        memory = [peaks.memory_mb], [peaks.earlier_memory_mb], "first half"
        print(f"all is written, at {written_mb_s:.0f} MB/s", file=sys.stderr)
        await until(lambda: asyncio.to_thread(is_archived, cluster), "the leader archives")
        began_at = time.perf_counter()
        await read(client, count)
        read_mb_s = size / 1e6 / (time.perf_counter() - began_at)
        watching.cancel()
        print(f"all is read, at {read_mb_s:.0f} MB/s", file=sys.stderr)
        joins = [await join_s(cluster, client) for _ in range(min(bench.runs, 3))]
        name = f"{size / GIB:.3g} GiB of history"
        return [
            Figure(f"{name}: writing", "MB/s", [written_mb_s]),
            Figure(f"{name}: reading all of it", "MB/s", [read_mb_s], at_least=100),
            Figure(f"{name}: most disk of a node", "MiB", [peaks.disk_size / MIB], at_most=1024),
            Figure(f"{name}: most memory of a writing node", "MB", *memory, at_most=1.2),
            Figure(f"{name}: most memory, with the reader", "MB", [peaks.memory_mb], at_most=512),
            Figure(f"{name}: a new node votes", "s", joins, at_most=10),
        ]

    with nodes(bench, has_small_disks=bench.size(False, True)) as cluster:
        return cluster.call(measure)


def cost(bench: Bench) -> list[Figure]:
    rates: dict[bool, list[float]] = {True: [], False: []}
    bench.require_space(bench.size(GIB, 8 * GIB))
    with nodes(bench) as cluster:
        for is_tiered in (False, True) * bench.runs:
            configs = tiered(bench) if is_tiered else {}
            with cluster.topic() as topic:
                if configs:
                    cluster.call(
                        lambda client: client.configure_topic(topic, configs=configs)  # noqa: B023
                    )
                report = cluster.produce(topic, "--record-size", 1024, *bench.duration(6))
                rates[is_tiered].append(report["records_per_s"])
    name = "one producer with records of 1 KiB, tiered"
    return [Figure(name, "records/s", rates[True], rates[False], "not tiered", at_least=0.85)]


def backup(bench: Bench) -> list[Figure]:
    size = bench.size(8 * MIB, 512 * MIB)
    bench.require_space(8 * size + GIB)

    def uploaded_mb() -> float:
        command = [sys.executable, *DISTLOG, "backup", str(cluster.root / "backups"), "--json"]
        report = subprocess.check_output([*command, "--server", cluster.addresses()])
        return float(json.loads(report)["uploaded_size"] / 1e6)

    with nodes(bench) as cluster:
        cluster.call(lambda client: client.create_topic(TOPIC, configs=tiered(bench)))
        cluster.call(lambda client: write(client, range(size // RECORD_SIZE)))
        first = uploaded_mb()
        second = uploaded_mb()
    name = "a second backup of an unchanged cluster uploads"
    return [Figure(name, "MB", [second], [first], "the first", at_most=0.01)]


SECTIONS = {each.__name__: each for each in (history, cost, backup)}

if __name__ == "__main__":
    # The disks must be unmounted, also after a time limit.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    run(__doc__, SECTIONS)
