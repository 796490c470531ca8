"""Wrappers around the simulated disk that imitate a bug in the product's disk operations.

A crash matrix that passes with one of these disks cannot find such a bug.
"""

from collections.abc import Callable, Sequence
from typing import Any

from distlog.base.disk import Disk, DiskFile, Octets
from tests.support.simulated_disk import SimulatedDisk

Matches = Callable[[str], bool]


class FaultyDisk:
    """Forwards every operation."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self.disk = disk

    def __getattr__(self, name: str) -> Any:
        return getattr(self.disk, name)

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> DiskFile:
        return FaultyFile(self, self.disk.open(path, create=create, writable=writable))

    def sync(self, file: DiskFile) -> None:
        file.sync()

    def write_at(self, file: DiskFile, position: int, parts: Sequence[Octets]) -> None:
        file.write_at(position, parts)


class FaultyFile:
    """A file whose syncs and writes go through its disk.  It forwards everything else."""

    def __init__(self, disk: FaultyDisk, file: DiskFile) -> None:
        self._disk = disk
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def write_at(self, position: int, parts: Sequence[Octets]) -> None:
        self._disk.write_at(self._file, position, parts)

    def sync(self) -> None:
        self._disk.sync(self._file)


class NoSync(FaultyDisk):
    """Never syncs some files."""

    def __init__(self, disk: SimulatedDisk, matches: Matches) -> None:
        super().__init__(disk)
        self._matches = matches

    def sync(self, file: DiskFile) -> None:
        if not self._matches(file.path):
            file.sync()


class NoDirectorySync(FaultyDisk):
    """Never syncs the names of some directories."""

    def __init__(self, disk: SimulatedDisk, matches: Matches) -> None:
        super().__init__(disk)
        self._matches = matches

    def sync_directory(self, path: str) -> None:
        if not self._matches(path):
            self.disk.sync_directory(path)


class LateSync(FaultyDisk):
    """Delays the sync of some files until after the next sync of others."""

    def __init__(self, disk: SimulatedDisk, late: Matches, after: Matches) -> None:
        super().__init__(disk)
        self._late = late
        self._after = after
        self._waiting: list[DiskFile] = []

    def sync(self, file: DiskFile) -> None:
        if self._late(file.path):
            self._waiting.append(file)
            return
        file.sync()
        if self._after(file.path):
            for waiting in self._waiting:
                waiting.sync()
            self._waiting.clear()


class NoRewrite(FaultyDisk):
    """Skips writes that change nothing, like a recovery that only syncs the data that it finds."""

    def write_at(self, file: DiskFile, position: int, parts: Sequence[Octets]) -> None:
        data = b"".join(parts)
        if file.read_at(position, len(data)) != data:
            file.write_at(position, parts)


def planted(fault: type[FaultyDisk], *arguments: Matches) -> Callable[[SimulatedDisk], Disk]:
    """Return a function that wraps a disk in a fault."""
    return lambda disk: fault(disk, *arguments)
