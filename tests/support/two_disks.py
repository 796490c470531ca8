"""Two simulated disks in one tree.

Each disk keeps or loses its own unsynced data, and no rename or link crosses between the disks.
"""

from collections.abc import Callable, Collection, Sequence
from random import Random
from typing import Any

from distlog.errors import DiskFailed
from tests.support.simulated_disk import Hook, SimulatedDisk
from tests.support.simulated_medium import Unsynced

MOUNT = "/second"
BY_PATH = frozenset(
    {
        *(
            "open",
            "exists",
            "is_directory",
            "real_path",
            "size_of",
            "list_directory",
            "make_directory",
        ),
        *("remove", "sync_directory", "drop_cache", "lock", "free_space", "inodes"),
    }
)


class TwoDisks:
    """A stand-in for `SimulatedDisk`.

    Paths below `mount` are on the second disk.  The operations of both have one count and one hook.
    """

    def __init__(
        self,
        first: SimulatedDisk | None = None,
        second: SimulatedDisk | None = None,
        mount: str = MOUNT,
    ) -> None:
        self.first = first or SimulatedDisk()
        self.second = second or SimulatedDisk()
        self.mount = mount
        self.second.make_directory(mount)
        self.hook: Hook | None = None
        self.operation_count = 0
        self.fail_at: int | None = None
        self.first.hook = self.second.hook = self._operation

    def _operation(self, operation: str, path: str) -> None:
        self.operation_count += 1
        if self.hook is not None:
            self.hook(operation, path)
        if self.operation_count == self.fail_at:
            raise DiskFailed(path=path, operation=operation, problem="Input/output error")

    def disk_of(self, path: str) -> SimulatedDisk:
        return self.second if f"{path}/".startswith(f"{self.mount}/") else self.first

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name not in BY_PATH:
            raise AttributeError(name)
        return lambda path, **options: getattr(self.disk_of(path), name)(path, **options)

    def open_max(self) -> int:
        return self.first.open_max()

    def run_together(self, actions: Sequence[Callable[[], None]]) -> None:
        self.first.run_together(actions)

    def rename(self, old: str, new: str) -> None:
        self._common("rename", old, new).rename(old, new)

    def link(self, path: str, new: str) -> None:
        self._common("link", path, new).link(path, new)

    def _common(self, operation: str, old: str, new: str) -> SimulatedDisk:
        if self.disk_of(old) is not self.disk_of(new):
            raise DiskFailed(path=old, operation=operation, problem="Invalid cross-device link")
        return self.disk_of(old)

    # --- Faults -----------------------------------------------------------------------------------

    def _each(self, action: Callable[[SimulatedDisk], SimulatedDisk]) -> TwoDisks:
        return TwoDisks(action(self.first), action(self.second), self.mount)

    def kill(self) -> TwoDisks:
        return self._each(SimulatedDisk.kill)

    def crash(self, random: Random) -> TwoDisks:
        return self._each(lambda disk: disk.crash(random))

    def crash_keeping(self, kept: Collection[Unsynced]) -> TwoDisks:
        return self._each(lambda disk: disk.crash_keeping(kept))

    def unsynced(self) -> list[Unsynced]:
        return [*self.first.unsynced(), *self.second.unsynced()]

    def write_back(self, random: Random) -> None:
        self.first.write_back(random)
        self.second.write_back(random)

    def lose_one(self, random: Random) -> list[TwoDisks]:
        """Return the states after one disk has lost its power and the process has ended.

        The other disk keeps its cache, still unsynced.
        """
        first = self.first
        second = self.second
        mount = self.mount
        return [
            TwoDisks(first.crash_keeping([]), second.kill(), mount),
            TwoDisks(first.kill(), second.crash_keeping([]), mount),
            TwoDisks(first.crash(random), second.kill(), mount),
            TwoDisks(first.kill(), second.crash(random), mount),
        ]
