"""The costs of a long log.

calls        A node's CPU time for a read, DescribeTopic and a seek by time, at 2,000 and at
             200,000 segments.
backup       A backup, at 2,000 and at 20,000 segments.
replacement  The replacement of a node under writes and retention, at the same sizes.

For `benchmarks.storage`, it also measures the time to open a log after kill -9, memory,
descriptors, and the time of appends and reads.

Each step is a process of its own, so that it finds nothing in memory that a start would not find
either:

    python -m benchmarks.storage.history write PATH SIZE TAIL
        appends SIZE bytes, syncs, appends TAIL more, and is killed
    python -m benchmarks.storage.history open PATH TAIL
        opens the log, measures, appends TAIL more, and is killed
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

from benchmarks.harness.figures import Figure
from benchmarks.harness.processes import memory_size
from benchmarks.harness.program import run
from benchmarks.storage.many_segments import backup, calls, replacement
from benchmarks.storage.speed import LIMITS, MIB, block_of, timed
from distlog.base.disk import RealDisk
from distlog.records.block import Block
from distlog.storage.log import Log, SegmentLimits
from distlog.storage.log_mark import MarkFile

# Bytes between two syncs while the history is written, as a checkpoint would have it.
SYNC_INTERVAL = 256 * MIB
SMALL_SIZE = MIB
# A small run has a short tail, and takes few samples.
SAMPLES_PER_MIB = 12


def history_figures(directory: Path, runs: int, size: int, tail: int) -> list[Figure]:
    """Write `size` bytes of history and `tail` unsynced bytes; kill and open `runs` times."""
    path = directory / "history"
    written = _child("write", str(path), str(size), str(tail))
    results = [_child("open", str(path), str(tail)) for _ in range(runs)]
    cold = []
    for _ in range(runs):
        forget_cached(path)
        cold.append(_child("open", str(path), str(tail))["open_s"])

    def of(key: str) -> list[float]:
        return [float(result[key]) for result in results]

    label = f"{size / (1 << 30):.3g} GiB"
    return [
        Figure(f"writing {label}, syncs included", "MB/s", [written["speed"]]),
        Figure(f"opening {label} after kill -9", "s", of("open_s"), at_most=1.0),
        Figure("the same, nothing of it in memory, as after a reboot", "s", cold),
        Figure("memory that is not a map, once open", "MiB", of("memory_mib"), at_most=32),
        Figure("the same, after reads all over it", "MiB", of("memory_read_mib"), at_most=32),
        Figure("descriptors of an open log that nobody reads", "", of("descriptors"), at_most=7),
        Figure("maps of it", "", of("maps"), at_most=3),
        Figure(
            f"append of 256 KiB at {label}",
            "us",
            of("append"),
            of("append_small"),
            "at 1 MiB",
            at_most=1.1,
        ),
        Figure(
            f"read of 256 KiB at {label}",
            "us",
            of("read"),
            of("read_small"),
            "at 1 MiB",
            at_most=1.1,
        ),
        Figure(
            f"one record at {label}",
            "us",
            of("record"),
            of("record_small"),
            "at 1 MiB",
            at_most=1.1,
        ),
    ]


def _child(*arguments: str) -> dict[str, float]:
    """Run a step; it kills itself when it is done."""
    command = [sys.executable, "-m", "benchmarks.storage.history", *arguments]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != -signal.SIGKILL:
        raise SystemExit(
            f"{' '.join(command)} ended with {done.returncode}, not by its own kill -9"
        )
    found: dict[str, float] = json.loads(done.stdout)
    return found


def forget_cached(path: Path) -> None:
    """Write back what is in memory of the files in a directory, and drop it."""
    for file in path.iterdir():
        descriptor = os.open(file, os.O_RDONLY)
        os.fdatasync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(descriptor)


def _die(result: dict[str, float]) -> None:
    print(json.dumps(result), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)


# --- The steps
# ----------------------------------------------------------------------------------------


def write(path: str, size: int, tail: int) -> None:
    """Append `size` bytes durably, and `tail` bytes that are not synced."""
    block = block_of(256 << 10)
    log = Log.create(RealDisk(), path, LIMITS)
    begin = time.perf_counter()
    unsynced = 0
    for _ in range(size // block.size):
        _append(log, block)
        unsynced += block.size
        if unsynced >= SYNC_INTERVAL:
            log.begin_sync()()
            unsynced = 0
    log.begin_sync()()
    speed = size / (time.perf_counter() - begin) / 1e6
    for _ in range(tail // block.size):
        _append(log, block)
    _die({"speed": speed})


def measure_open(path: str, tail: int) -> None:
    """Open the log as a new process does, measure, and leave a tail for the next one."""
    block = block_of(256 << 10)
    block_count = tail // block.size

    before = _anonymous_mib()
    # The mark of the last sync stands for that of a checkpoint.
    mark = MarkFile.open(RealDisk(), path).mark
    begin = time.perf_counter()
    log = Log.open_at(RealDisk(), path, LIMITS, mark)
    result = {"open_s": time.perf_counter() - begin, "memory_mib": _anonymous_mib() - before}
    result["descriptors"] = len([name for name in _descriptors() if name.startswith(path)])
    result["maps"] = Path("/proc/self/maps").read_text().count(path)
    sample_count = SAMPLES_PER_MIB * tail // MIB
    result |= _costs(log, path, sample_count)
    random = Random(1)
    for _ in range(sample_count):
        log.read(random.randrange(log.start_offset, log.next_offset), MIB)
    result["memory_read_mib"] = _anonymous_mib() - before
    log.begin_sync()()
    for _ in range(block_count):
        _append(log, block)
    _die(result)


def _costs(log: Log, path: str, sample_count: int) -> dict[str, float]:
    """Return the microseconds of an append and of reads, here and in a log of 1 MiB, in turns."""
    small_path = f"{path}-small"
    block = block_of(256 << 10)
    small = Log.create(RealDisk(), small_path, SegmentLimits(SMALL_SIZE, LIMITS.row_count_max))
    while len(small.describe()) == 1:
        _append(small, block)
    small.close()
    small = Log.open_at(RealDisk(), small_path, LIMITS, small.mark())
    laps: dict[str, list[float]] = {}
    random = Random(2)
    # Of each, a MiB of a sealed segment that is in memory: what is compared is the log, not the
    # disk or the processor's caches.
    ranges = {}
    for name, each in (("", log), ("_small", small)):
        segments = each.describe()
        base_offset = segments[(len(segments) - 1) // 2].base_offset
        ranges[name] = (base_offset, base_offset + SMALL_SIZE // block.size * block.record_count)
        for offset in range(*ranges[name], block.record_count):
            each.read(offset, block.size)
    for _ in range(sample_count):
        for name, each in (("", log), ("_small", small)):
            offset = random.randrange(*ranges[name])
            actions: dict[str, Callable[[], object]] = {
                "append": lambda each=each: _append(each, block),
                "read": lambda each=each, offset=offset: each.read(offset, 0),
                "record": lambda each=each, offset=offset: each.plan_read(offset, 0).run_one(),
            }
            for key, action in actions.items():
                action()
                laps.setdefault(key + name, []).append(1e6 * timed(action))
    small.close()
    for file in Path(small_path).iterdir():
        file.unlink()
    Path(small_path).rmdir()
    return {key: sorted(values)[len(values) // 2] for key, values in laps.items()}


def _append(log: Log, block: Block) -> None:
    log.append(block, timestamp_ms=1, raft_index=1, term=1)


def _anonymous_mib() -> float:
    return memory_size(os.getpid(), "RssAnon") / MIB


def _descriptors() -> list[str]:
    found = []
    for name in os.listdir("/proc/self/fd"):
        try:
            found.append(os.readlink(f"/proc/self/fd/{name}"))
        except FileNotFoundError:
            continue
    return found


SECTIONS = {each.__name__: each for each in (calls, backup, replacement)}

if __name__ == "__main__":
    match sys.argv[1:]:
        case ["write", path, size, tail]:
            write(path, int(size), int(tail))
        case ["open", path, tail]:
            measure_open(path, int(tail))
        case _:
            run(__doc__, SECTIONS)
