"""Waits until a load has left no work behind, so that the next load does not pay for that work.

A deleted file keeps its blocks while a process has it open or mapped.
After that, the disk may need seconds to discard the blocks.
"""

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.processes import processor_s

SAMPLE_S = 0.3
WAIT_MAX_S = 30.0
# At rest, the nodes together use less than this share of a core, and the disk is busy for less than
# this share of the time.
REST_SHARE = 0.15
# A JVM may compile for long, so a load waits only this long for the processor to rest.
PROCESSOR_WAIT_S = 1.0
# Idle nodes write and delete less than this many bytes in a sample.
IDLE_SIZE = 1 << 20
# The column of a block device's file `stat` with the milliseconds in which it had work (Linux's
# Documentation/block/stat.rst).
IO_TICKS = 9


def wait_for_rest(directory: Path, pids: Sequence[int]) -> str:
    """Write out dirty pages, and wait until the disk and these processes are idle.

    Also wait until the space of deleted files is freed.

    Returns the reason why the disk is not at rest after WAIT_MAX_S, or nothing.
    """
    subprocess.run(["sync", "--file-system", directory], check=True)
    began_at = time.monotonic()
    while True:
        held = held_files(directory, pids)
        free = shutil.disk_usage(directory).free
        busy_s = _disk_busy_s(directory)
        spent_s = sum(map(processor_s, pids))
        time.sleep(SAMPLE_S)
        if held:
            problem = f"a node holds the deleted file {held[0]}"
        elif abs(shutil.disk_usage(directory).free - free) > IDLE_SIZE:
            problem = "the free space still changes"
        elif _disk_busy_s(directory) - busy_s > REST_SHARE * SAMPLE_S:
            problem = "the disk is still busy"
        else:
            problem = ""
        is_idle = sum(map(processor_s, pids)) - spent_s < REST_SHARE * SAMPLE_S
        waited_s = time.monotonic() - began_at
        if waited_s > WAIT_MAX_S or (not problem and (is_idle or waited_s > PROCESSOR_WAIT_S)):
            return problem


def held_files(directory: Path, pids: Sequence[int]) -> list[str]:
    """Return the deleted files below a directory that these processes have open or mapped."""
    prefix = f"{directory.resolve()}/"
    names = []
    for pid in pids:
        names += [
            line.split(None, 5)[-1] for line in Path(f"/proc/{pid}/maps").read_text().splitlines()
        ]
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                names.append(os.readlink(descriptor))
    return [name for name in names if name.startswith(prefix) and name.endswith(" (deleted)")]


def _disk_busy_s(directory: Path) -> float:
    """Return how long a directory's disk has been busy; 0 if there is no block device."""
    device = directory.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(stat.read_text().split()[IO_TICKS]) / 1000 if stat.exists() else 0
