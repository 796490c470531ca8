"""Gives each of some processes the same small share of a core, in cgroups of its own."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# A short period keeps the waits far below the timeouts of elections.
QUOTA_US = 2_400
PERIOD_US = 20_000
SHARE = QUOTA_US / PERIOD_US
CGROUPS = Path("/sys/fs/cgroup")
V1 = CGROUPS / "cpu"


def are_available() -> bool:
    """Tell whether this process may create cgroups with the controller `cpu`."""
    if V1.exists():
        return os.access(V1, os.W_OK)
    controllers = CGROUPS / "cgroup.subtree_control"
    has_controller = controllers.exists() and "cpu" in controllers.read_text().split()
    return has_controller and os.access(CGROUPS, os.W_OK)


class CpuQuotas:
    """One new cgroup for each process.  Close it after the processes have ended."""

    def __init__(self) -> None:
        self._is_v1 = V1.exists()
        self._paths: list[Path] = []

    def add(self, pid: int) -> None:
        """Move a process into a new cgroup, which has no limit yet."""
        path = Path(tempfile.mkdtemp(prefix="distlog-bench-", dir=V1 if self._is_v1 else CGROUPS))
        self._paths.append(path)
        (path / "cgroup.procs").write_text(str(pid))

    @contextmanager
    def enforced(self) -> Iterator[None]:
        """Limit all processes during the body."""
        try:
            self._limit(QUOTA_US)
            yield
        finally:
            self._limit(None)

    def _limit(self, quota_us: int | None) -> None:
        for path in self._paths:
            if self._is_v1:
                (path / "cpu.cfs_period_us").write_text(str(PERIOD_US))
                (path / "cpu.cfs_quota_us").write_text(str(quota_us or -1))
            else:
                (path / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")

    def close(self) -> None:
        for path in self._paths:
            path.rmdir()
