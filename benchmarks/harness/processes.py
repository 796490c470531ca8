"""CPU time and memory of processes, as Linux reports them."""

import os
import sys
import time
from pathlib import Path

# Columns of the first line of /proc/stat.
IDLE = 3
WAITING_FOR_DISK = 4
STOLEN = 7
# The time in this column and the later ones is also counted in earlier columns.
GUEST = 8


def processor_s(pid: int) -> float:
    """Return the CPU time that a process has used so far."""
    # The clock id of another process, as clock_getcpuclockid(3) computes it.
    return time.clock_gettime(~pid << 3 | 2)


def memory_size(pid: int, *fields: str) -> int:
    """Return the sum of these fields of /proc/PID/status, in bytes."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    found = dict(line.split(":", 1) for line in lines)
    return 1024 * sum(int(found[field].split()[0]) for field in fields)


def resident_mb(pid: int) -> float:
    """Return the memory of a process without its mapped files, in 10^6 bytes."""
    return memory_size(pid, "RssAnon", "RssShmem") / 1e6


class OtherLoad:
    """What competes with a run that begins now: other programs, and a virtual machine's host."""

    def __init__(self, *, is_quick: bool) -> None:
        self._busy_percent = busy_percent(0.1 if is_quick else 1)
        self._began = _ticks()

    def describe(self) -> str:
        """Describe the load up to now.  A host that was quiet at first can get busy later."""
        spent = _ticks_since(self._began)
        wanted = sum(spent) - spent[IDLE] - spent[WAITING_FOR_DISK]
        return (
            f"Other programs used {self._busy_percent:.0f} % of the processors, "
            f"and the host withheld {100 * spent[STOLEN] / max(1, wanted):.0f} % of the CPU time."
        )


def busy_percent(seconds: float) -> float:
    """Wait, and return the share of all processors that this machine or its host used meanwhile."""
    before = _ticks()
    time.sleep(seconds)
    spent = _ticks_since(before)
    return 100 * (1 - (spent[IDLE] + spent[WAITING_FOR_DISK]) / max(1, sum(spent)))


def _ticks_since(before: list[int]) -> list[int]:
    return [after - each for after, each in zip(_ticks(), before, strict=True)]


def _ticks() -> list[int]:
    line = Path("/proc/stat").read_text().partition("\n")[0]
    return [int(each) for each in line.split()[1 : 1 + GUEST]]


def machine() -> str:
    """Describe this machine in one line."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    model = models[0] if models else "unknown processor"
    return f"{os.cpu_count()} x {model}, Python {sys.version.split()[0]}"
