"""How long storage blocks the event loop.

The causes measured are a reader of cold segments in another thread, and appends while the disk is
busy.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import uvloop

from benchmarks.harness.figures import Figure, percentile
from benchmarks.storage.history import forget_cached
from benchmarks.storage.speed import LIMITS, MIB, block_of, fill, new_log
from distlog.base.runtime import ThreadWorker
from distlog.records.block import Block
from distlog.storage.log import Log, SegmentLimits

TICK_S = 0.001
# No step of the event loop may take longer.
STALL_MAX_MS = 20.0
# A busy client's block, appended twice a millisecond.
BLOCK = Block.from_records([b"x" * 100] * 100)
PAUSE_S = 0.0005


def stall_figures(directory: Path, runs: int, size: int) -> list[Figure]:
    """Tick each millisecond on a loop, alone and while a worker reads cold sealed segments."""
    alone = []
    beside = []
    speeds = []
    with new_log(directory, SegmentLimits(min(16 * MIB, size // 2), LIMITS.row_count_max)) as log:
        fill(log, block_of(256 << 10), size)
        log.begin_sync()()
        for _ in range(runs):
            alone.append(uvloop.run(_late(None)))
            forget_cached(Path(log.path))
            begin = time.perf_counter()
            beside.append(uvloop.run(_late(log)))
            speeds.append(size / (time.perf_counter() - begin) / 1e6)

    def of(results: list[list[float]], share: float) -> list[float]:
        return [1e3 * percentile(laps, share) for laps in results]

    return [
        Figure("reading cold sealed segments in a worker", "MB/s", speeds),
        Figure(
            "lateness of a tick meanwhile, p99",
            "ms",
            of(beside, 0.99),
            of(alone, 0.99),
            "nobody reads",
        ),
        Figure(
            "greatest lateness of a tick meanwhile", "ms", of(beside, 1.0), at_most=STALL_MAX_MS
        ),
        Figure("the same while nobody reads", "ms", of(alone, 1.0)),
    ]


async def _late(log: Log | None) -> list[float]:
    """Return the sorted delays of ticks, in seconds.  Tick for 1 s, or until `log` is read."""
    worker = ThreadWorker("reader")
    done = asyncio.Event()
    reader = asyncio.create_task(_read_all(log, worker, done))
    late = []
    while not done.is_set():
        begin = time.perf_counter()
        await asyncio.sleep(TICK_S)
        late.append(time.perf_counter() - begin - TICK_S)
    await reader
    worker.close()
    return sorted(late)


async def _read_all(log: Log | None, worker: ThreadWorker, done: asyncio.Event) -> None:
    if log is None:
        await asyncio.sleep(1)
    else:
        offset = log.start_offset
        end = log.describe()[-1].base_offset
        while offset < end:
            batches = await worker.submit(log.plan_read(offset, MIB).run)
            offset = batches[-1].next_offset
    done.set()


# --- A busy disk
# --------------------------------------------------------------------------------------


def load_figures(directory: Path, runs: int, seconds: float) -> list[Figure]:
    """Append for `seconds` while another process writes and syncs."""
    files = []
    for _ in range(runs):
        with _BusyDisk(directory / "load"), new_log(directory) as log:
            files.append(_paced(lambda: _append(log), seconds))
            log.begin_sync()()
    return [
        Figure(
            "append of 100 records while the disk is busy, p50",
            "us",
            [1e6 * laps[len(laps) // 2] for laps in files],
        ),
        Figure("the same, p99.9", "ms", [1e3 * laps[int(len(laps) * 0.999)] for laps in files]),
        Figure(
            "the same, greatest", "ms", [1e3 * laps[-1] for laps in files], at_most=STALL_MAX_MS
        ),
    ]


class _BusyDisk:
    """Another process that writes 4 MiB at a time, each with a sync, over one file of 256 MiB."""

    CODE = (
        "import os, sys\n"
        "file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT | os.O_SYNC)\n"
        "data = bytes(4 << 20)\n"
        "while True:\n"
        "    for position in range(0, 256 << 20, len(data)):\n"
        "        os.pwrite(file, data, position)\n"
    )

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> None:
        self._process = subprocess.Popen([sys.executable, "-c", self.CODE, str(self._path)])

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        self._path.unlink(missing_ok=True)


def _append(log: Log) -> None:
    log.append(BLOCK, timestamp_ms=1, raft_index=1, term=1)


def _paced(action: Callable[[], None], seconds: float) -> list[float]:
    """Return the sorted durations of the calls, less the time in which other processes ran."""
    laps = []
    end = time.perf_counter() + seconds
    while not laps or time.perf_counter() < end:
        waited = _waited_s()
        begin = time.perf_counter()
        action()
        lap = time.perf_counter() - begin
        laps.append(max(0.0, lap - (_waited_s() - waited)))
        time.sleep(PAUSE_S)
    return sorted(laps)


def _waited_s() -> float:
    """Return how long this thread was ready to run, and others ran."""
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9
