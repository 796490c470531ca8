"""Large writes to three nodes with slow disks, with and without `--journal-dir`.

The disks have a limited rate, as cloud volumes do.

Each disk is a loop device in memory, and a cgroup limits the rate at which the nodes write to it.
Some of the kernel's own writes escape that limit, which favours the single disk.
Needs Linux, root and 6 GiB of memory.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.harness.cluster import NAMES, BenchCluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.pages import grid, write_table
from benchmarks.harness.program import Bench, run

MIB = 1 << 20
# Low enough that the disks decide, and not two processors that three nodes and the producer share.
RATE = 40 * MIB
DATA_SIZE = 1536 * MIB
JOURNAL_SIZE = 512 * MIB
# Version 1 of cgroups does not limit what the kernel's own threads write.
# A run counts only if no disk has exceeded this rate.
RATE_MAX = 1.25 * RATE
CGROUPS = Path("/sys/fs/cgroup")
V1 = CGROUPS / "blkio"
PROGRAMS = ("mkfs.ext4", "mount", "umount")


def lacking() -> list[str]:
    """Return what this machine lacks for the benchmark."""
    controllers = CGROUPS / "cgroup.subtree_control"
    has_v2 = controllers.exists() and "io" in controllers.read_text().split()
    needs = {
        "root": os.geteuid() == 0,
        "loop devices": Path("/dev/loop-control").exists(),
        "the cgroup controller blkio or io": V1.exists() or has_v2,
        **{name: shutil.which(name) is not None for name in PROGRAMS},
    }
    return [name for name, has in needs.items() if not has]


class Throttle:
    """A new cgroup that limits the writes of its processes to some devices.

    A device is named MAJOR:MINOR.
    """

    def __init__(self) -> None:
        self._is_v1 = V1.exists()
        self._path = Path(
            tempfile.mkdtemp(prefix="distlog-bench-", dir=V1 if self._is_v1 else CGROUPS)
        )

    def limit(self, device: str) -> None:
        if self._is_v1:
            (self._path / "blkio.throttle.write_bps_device").write_text(f"{device} {RATE}")
        else:
            (self._path / "io.max").write_text(f"{device} wbps={RATE}")

    def add(self, pid: int) -> None:
        (self._path / "cgroup.procs").write_text(str(pid))

    def remove(self) -> None:
        self._path.rmdir()


@contextmanager
def loop_disk(place: Path, size: int) -> Iterator[str]:
    """Mount a new ext4 file system, and yield its device.

    Unmounting frees the device and its memory.
    """
    place.mkdir()
    with tempfile.NamedTemporaryFile(prefix="distlog-bench-", dir="/dev/shm") as image:
        image.truncate(size)
        # Without ext4's own journal, whose thread would write past the limit.
        make = ["mkfs.ext4", "-q", "-O", "^has_journal", "-E", "lazy_itable_init=0", image.name]
        subprocess.run(make, check=True)
        subprocess.run(["mount", "-o", "loop", image.name, place], check=True)
    try:
        number = place.stat().st_dev
        yield f"{os.major(number)}:{os.minor(number)}"
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


def written(device: str) -> int:
    """Return all bytes that were written to a device."""
    return 512 * int(Path(f"/sys/dev/block/{device}/stat").read_text().split()[6])


def measure(bench: Bench, *, is_split: bool) -> tuple[float, float]:
    """Return the MiB/s of records on new disks, and the MiB/s that the busiest disk took."""
    root = Path(tempfile.mkdtemp(dir=bench.directory))
    sizes = dict.fromkeys(NAMES, DATA_SIZE)
    if is_split:
        sizes |= {f"{name}-journal": JOURNAL_SIZE for name in NAMES}
    cluster = BenchCluster(
        root,
        settings_of=lambda name: ("--journal-dir", f"{root}/{name}-journal") if is_split else (),
    )
    with ExitStack() as stack:
        devices = [
            stack.enter_context(loop_disk(root / name, size)) for name, size in sizes.items()
        ]
        throttle = Throttle()
        stack.callback(throttle.remove)
        for device in devices:
            throttle.limit(device)
        for name in NAMES:
            cluster.start(name)
            stack.callback(cluster.kill, name)
            throttle.add(cluster.pids[name])
        cluster.call(cluster.settled)
        cluster.call(lambda client: client.create_topic("load", partition_count=16))
        before = list(map(written, devices))
        # The warm-up lasts until checkpoints sync the logs, so that the page cache holds as much at
        # the start as at the end.
        warm_up_s, duration_s = bench.size((0, 1), (3, 12))
        flags = ("--record-size", 1024, "--warm-up", warm_up_s, "--duration", duration_s)
        report = cluster.load("produce", "--topic", "load", *flags)
        most = max(written(device) - size for device, size in zip(devices, before, strict=True))
    rate = report["records_per_s"] * 1024
    disk_rate = most / (warm_up_s + duration_s)
    print(
        f"{len(devices)} disks: {rate / MIB:.1f} MiB/s; the busiest took {disk_rate / MIB:.1f}",
        file=sys.stderr,
    )
    if disk_rate > RATE_MAX and bench.scale != "quick":
        raise SystemExit("the cgroup did not limit the disks, so the rates mean nothing")
    return rate / MIB, disk_rate / MIB


def rates(bench: Bench) -> list[Figure]:
    one = []
    two = []
    for _ in range(bench.runs):
        one.append(measure(bench, is_split=False))
        two.append(measure(bench, is_split=True))
    (one_rates, one_disk) = zip(*one, strict=True)
    (two_rates, two_disks) = zip(*two, strict=True)
    written = "records of 1 KiB"
    return [
        Figure(f"one: {written}", "MiB/s", one_rates),
        Figure(f"two: {written}", "MiB/s", two_rates, one_rates, "one disk", at_least=1.7),
        Figure("one: the busiest disk", "MiB/s", one_disk),
        Figure("two: the busiest disk", "MiB/s", two_disks),
    ]


def write(figures: Sequence[Figure], method: str) -> None:
    """Write the table of the manual."""
    method += f" A cgroup limits each disk to {RATE // MIB} MiB/s."
    write_table("storage.journal_disk", method, *grid(figures, "disks of each node"))


if __name__ == "__main__":
    if lacks := lacking():
        print(f"the journal's disk is not measured: that needs {', '.join(lacks)}")
    else:
        # An exit unmounts the disks and removes the cgroup.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        run(__doc__, {"rates": rates}, write=write)
