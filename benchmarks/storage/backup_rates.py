"""The rates and the peak memory of backup, verify and restore, with a bucket that takes time.

The bucket is a small server in this process.  A request takes 30 ms, and a connection carries
80 MB/s.  One node has records of 16 KiB.  The times include the start of each command.

history  512 MiB in segments of 64 MiB, the default.  Only the bucket has the sealed ones.
small    64 MiB in segments of 1 MiB, on the node's disk.
"""

import asyncio
import os
import re
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.cluster import DISTLOG, NAMES, running_cluster, until
from benchmarks.harness.figures import Figure
from benchmarks.harness.pages import grid, write_table
from benchmarks.harness.program import Bench, run
from benchmarks.nodes.operations import start_voter
from distlog.client import Client
from tests.support.s3_double import S3Double
from tests.support.stores import BUCKET, KEYS

MIB = 1 << 20
TOPIC = "history"
RECORD_SIZE = 16 << 10
SAMPLE_INTERVAL_S = 0.05
LATENCY_S = 0.03
RATE = 80e6


def pace(request) -> None:
    size = len(request.body)
    if wanted := request.headers["Range"]:
        first, last = map(int, wanted.removeprefix("bytes=").split("-"))
        size += last + 1 - first
    time.sleep(LATENCY_S + size / RATE)


async def write_records(client: Client, size: int) -> None:
    records = [os.urandom(RECORD_SIZE) for _ in range(MIB // RECORD_SIZE)]
    async with client.producer(TOPIC) as producer:
        for _ in range(size // MIB):
            await producer.produce_many(records)


def peak_mb(*arguments: str) -> float:
    """Run a command, and return the kernel's high-water mark of its resident memory.

    `ru_maxrss` would include the memory that this process had at the fork.
    """
    peak_kib = 0
    with subprocess.Popen([sys.executable, *DISTLOG, *arguments], stdout=sys.stderr) as command:
        while command.poll() is None:
            status = Path(f"/proc/{command.pid}/status").read_text()
            if found := re.search(r"VmHWM:\s+(\d+)", status):
                peak_kib = int(found[1])
            time.sleep(SAMPLE_INTERVAL_S)
    if command.returncode:
        raise SystemExit(f"`distlog {arguments[0]}` has failed")
    return peak_kib * 1024 / 1e6


def rates(
    bench: Bench, full_size: int, segment_size: int, *, is_tiered: bool = False
) -> list[Figure]:
    size = bench.size(8 * MIB, full_size)
    segment_size = min(segment_size, size // 8)
    bench.require_space(3 * size)
    os.environ.update(KEYS)
    server = bench.enter_context(S3Double())

    def url(prefix: str) -> str:
        return f"s3://{BUCKET}/{prefix}?endpoint={server.endpoint}"

    settings = ["--object-store", url("history"), "--retention-interval-s", "0.2"]
    # The files of dropped segments go with the next checkpoint.
    settings += ["--checkpoint-interval-s", "1"]
    options = {"settings": settings, "formation": "bootstrap", "is_started": False}
    cluster = bench.enter_context(running_cluster(bench.directory, **options))
    cluster.call(lambda client: start_voter(cluster, client, NAMES[0]))
    configs = {"remote.storage.enable": "true", "local.retention.bytes": 0} if is_tiered else {}
    cluster.call(
        lambda client: client.create_topic(TOPIC, segment_size_max=segment_size, configs=configs)
    )
    cluster.call(lambda client: write_records(client, size))

    async def is_moved() -> bool:
        # The active segments of this topic and of the default topic stay.
        return not is_tiered or len(list(cluster.root.glob("*/groups/0/topics/*/*.log"))) == 2

    asyncio.run(until(is_moved, "the node drops its copies"))
    server.intercept = pace
    found: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    for number in range(bench.runs):
        backups = url(f"backups-{number}")
        restore = ("restore", backups, "--node-id", "n1", "--data-dir")
        commands = {
            "backup": ("backup", backups, "--server", cluster.address(NAMES[0], "grpc")),
            "backup verify": ("backup", "verify", backups),
            "restore": (*restore, str(cluster.root / f"disk-{number}")),
        }
        if is_tiered:
            store = ("--object-store", url(f"new-{number}"))
            commands["restore --object-store"] = (
                *restore,
                str(cluster.root / f"new-{number}"),
                *store,
            )
        for name, arguments in commands.items():
            began_at = time.monotonic()
            found[name, "MB"].append(peak_mb(*arguments))
            found[name, "MB/s"].append(size / 1e6 / (time.monotonic() - began_at))
        for key in [key for key in server.objects if not key.startswith("history/")]:
            del server.objects[key]
    kind = f"{'archived' if is_tiered else 'local'} segments of {segment_size // MIB} MiB"
    return [Figure(f"`{name}`: {kind}", unit, values) for (name, unit), values in found.items()]


def history(bench: Bench) -> list[Figure]:
    return rates(bench, 512 * MIB, 64 * MIB, is_tiered=True)


def small(bench: Bench) -> list[Figure]:
    return rates(bench, 64 * MIB, MIB)


def write(figures: Sequence[Figure], method: str) -> None:
    """Write the table of the manual."""
    peak = max(run for figure in figures if figure.unit == "MB" for run in figure.runs)
    method += f" No command needed more than {peak:.0f} MB of memory."
    table = grid((figure for figure in figures if figure.unit == "MB/s"), "command")
    write_table("storage.backup_rates", method, *table)


SECTIONS = {"history": history, "small": small}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)
