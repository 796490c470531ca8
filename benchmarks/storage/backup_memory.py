"""The peak memory of `distlog backup` with 1 GiB, for each provider of buckets.

It needs the servers of `make test-with PROGRAM=stores`, and runs in a network namespace of its own.
"""

import re
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.harness.cluster import DISTLOG, NAMES, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench, run
from benchmarks.nodes.operations import start_voter
from benchmarks.storage.tiered import GIB, MIB, RECORD_SIZE, TOPIC, write
from tests.support.store_servers import enter_namespace, running_servers
from tests.support.stores import bucket_url

SCHEMES = ["s3", "az", "gs"]
SAMPLE_INTERVAL_S = 0.05


def memory(bench: Bench) -> list[Figure]:
    size = bench.size(16 * MIB, GIB)
    bench.require_space((2 + len(SCHEMES) * bench.runs) * size)
    bench.enter_context(running_servers(bench.directory, SCHEMES))
    cluster = bench.enter_context(
        running_cluster(bench.directory, formation="bootstrap", is_started=False)
    )
    cluster.call(lambda client: start_voter(cluster, client, NAMES[0]))
    cluster.call(lambda client: client.create_topic(TOPIC))
    cluster.call(lambda client: write(client, range(size // RECORD_SIZE)))
    peaks: dict[str, list[float]] = {scheme: [] for scheme in SCHEMES}
    for scheme in SCHEMES * bench.runs:
        peaks[scheme].append(
            peak_mb("backup", bucket_url(scheme), "--server", cluster.address(NAMES[0], "grpc"))
        )
        print(f"{scheme}: {peaks[scheme][-1]:.0f} MB", file=sys.stderr, flush=True)
    name = f"a backup of {size // MIB} MiB to"
    return [
        Figure(f"{name} s3://", "MB", peaks["s3"]),
        Figure(f"{name} az://", "MB", peaks["az"], peaks["s3"], "s3://", at_most=1),
        Figure(f"{name} gs://", "MB", peaks["gs"], peaks["s3"], "s3://"),
    ]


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
        raise SystemExit("the backup has failed")
    return peak_kib * 1024 / 1e6


SECTIONS = {"memory": memory}

if __name__ == "__main__":
    enter_namespace()
    run(__doc__, SECTIONS)
