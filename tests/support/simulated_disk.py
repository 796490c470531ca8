"""An in-memory file system that loses unsynced data: the simulated twin of `RealDisk`.

Every file has a current state, which processes read, and a durable state on the medium.  They
differ by 4 KiB pages, sizes and names until `sync` and `sync_directory` make them equal.  `crash`
returns the disk after a power cut: the synced data plus any subset of the rest, in any order, which
is all that POSIX guarantees.  A lost page has its synced content, or zeros if it had none.  `kill`
returns the disk after only the process died.

Faults: `capacity` and `inode_count` (StorageFull), `descriptor_max` (DescriptorsExhausted),
`fail_at` (the n-th operation fails), `fail_syncs` (the pages then look clean, see
simulated_medium.py), and `hook`, which is called before each operation and may raise, crash or
inspect the disk.
Writes through a map are not operations.
The disk has no randomness of its own: the same calls give the same bytes.
"""

from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from random import Random

from distlog.base.disk import Inodes, Octets
from distlog.errors import DataDirectoryInUse, DescriptorsExhausted, DiskFailed, StorageFull
from tests.support.simulated_medium import (
    ChosenSurvival,
    MediumDirectory,
    MediumFile,
    RandomSurvival,
    Survival,
    Unsynced,
)

# Free space of a disk without a capacity.
UNLIMITED = 1 << 50
# The default limit on many systems.
OPEN_MAX = 1024

Hook = Callable[[str, str], None]


class SimulatedDisk:
    """A tree of directories and files that starts empty."""

    def __init__(
        self,
        *,
        capacity: int | None = None,
        hook: Hook | None = None,
        descriptor_max: int | None = None,
    ) -> None:
        # The limit on the total size of all files; None for no limit.
        self.capacity = capacity
        # The limit on the number of files; None for no limit.  Directories do not count.
        self.inode_count: int | None = None
        # The limit on open descriptors.
        # Each file, each map (as in Python) and each lock takes one.
        self.descriptor_max = descriptor_max
        self.open_count = 0
        # The most descriptors that were open at one time.
        self.open_count_max = 0
        self.refused_count = 0
        # Called as hook(operation, path) before each operation.
        self.hook = hook
        # Operations so far; the n-th is refused with DiskFailed when `fail_at` is n (from 1).
        self.operation_count = 0
        self.fail_at: int | None = None
        self.fail_syncs = False
        self.used = 0
        # How many unsynced pages were lost in the `crash` that produced this disk.
        self.lost_page_count = 0
        self._root = MediumDirectory()
        # Some file has, or had, two names.
        self._has_links = False
        self._locked: set[str] = set()

    # --- Machine faults ---------------------------------------------------------------------------

    def crash(self, random: Random) -> SimulatedDisk:
        """Return the disk after a power cut at this moment.

        This disk and its open files are unchanged.
        """
        survival = RandomSurvival(random)
        disk = self._after_crash(survival)
        disk.lost_page_count = survival.lost_page_count
        return disk

    def unsynced(self) -> list[Unsynced]:
        """Return the changes that a power cut now may keep or lose, in a deterministic order."""
        return list(self._root.unsynced(set()))

    def crash_keeping(self, kept: Collection[Unsynced]) -> SimulatedDisk:
        """Return the disk after a power cut that lost all of `unsynced` except `kept`."""
        return self._after_crash(ChosenSurvival(kept))

    def _after_crash(self, survival: Survival) -> SimulatedDisk:
        disk = SimulatedDisk(capacity=self.capacity)
        disk.inode_count = self.inode_count
        disk._root = self._root.after_crash(survival, {})
        disk.used = sum(len(file) for file in set(disk._root.files()))
        disk._has_links = self._has_links
        return disk

    def kill(self) -> SimulatedDisk:
        """Return the disk as the next process finds it after this one was killed.

        Nothing is lost, locks are free.
        """
        disk = SimulatedDisk(capacity=self.capacity)
        disk.inode_count = self.inode_count
        disk._root = self._root.copy({})
        disk.used = self.used
        disk._has_links = self._has_links
        return disk

    def write_back(self, random: Random) -> None:
        """Make a random part of the unsynced pages and sizes durable, as a kernel may."""
        for file in self._root.files():
            file.write_back(random)

    # --- Disk -----------------------------------------------------------------------------------

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> SimulatedFile:
        self._operation("open", path)
        self.need_descriptor(path)
        directory, name = self._parent("open", path)
        node = directory.names.get(name)
        if create:
            if node is not None:
                raise DiskFailed(path=path, operation="open", problem="File exists")
            inodes = self.inodes(path)
            if inodes is not None and not inodes.free_count:
                raise StorageFull(path=path, cause="inodes")
            node = directory.names[name] = MediumFile()
        if node is None:
            raise DiskFailed(path=path, operation="open", problem="No such file or directory")
        if isinstance(node, MediumDirectory):
            raise DiskFailed(path=path, operation="open", problem="Is a directory")
        return SimulatedFile(self, path, node, writable or create)

    def exists(self, path: str) -> bool:
        return self._find(path) is not None

    def is_directory(self, path: str) -> bool:
        return isinstance(self._find(path), MediumDirectory)

    def real_path(self, path: str) -> str:
        return "/" + "/".join(_names(path))

    def size_of(self, path: str) -> int:
        file = self.open(path, writable=False)
        try:
            return file.size()
        finally:
            file.close()

    def list_directory(self, path: str) -> list[str]:
        self.need_descriptor(path)
        return sorted(self._directory("list", path).names)

    def make_directory(self, path: str, *, durable: bool = True) -> None:
        if self.is_directory(path):
            return
        self._operation("make directory", path)
        self.need_descriptor(path)
        directory = self._root
        names = _names(path)
        for place, name in enumerate(names, 1):
            node = directory.names.get(name)
            if node is None:
                node = directory.names[name] = MediumDirectory()
                if durable or place < len(names):
                    directory.durable_names[name] = node
            if not isinstance(node, MediumDirectory):
                raise DiskFailed(path=path, operation="make directory", problem="Not a directory")
            directory = node

    def rename(self, old: str, new: str) -> None:
        self._operation("rename", old)
        old_directory, old_name = self._parent("rename", old)
        new_directory, new_name = self._parent("rename", new)
        if old_name not in old_directory.names:
            raise DiskFailed(path=old, operation="rename", problem="No such file or directory")
        replaced = new_directory.names.get(new_name)
        node = old_directory.names.pop(old_name)
        new_directory.names[new_name] = node
        if isinstance(replaced, MediumFile) and replaced is not node:
            self._unnamed(replaced)

    def link(self, path: str, new: str) -> None:
        self._operation("link", path)
        directory, name = self._parent("link", path)
        new_directory, new_name = self._parent("link", new)
        node = directory.names.get(name)
        if not isinstance(node, MediumFile):
            raise DiskFailed(path=path, operation="link", problem="No such file")
        if new_name in new_directory.names:
            raise DiskFailed(path=new, operation="link", problem="File exists")
        new_directory.names[new_name] = node
        self._has_links = True

    def remove(self, path: str) -> None:
        self._operation("remove", path)
        directory, name = self._parent("remove", path)
        node = directory.names.get(name)
        if node is None:
            raise DiskFailed(path=path, operation="remove", problem="No such file or directory")
        if isinstance(node, MediumDirectory) and node.names:
            raise DiskFailed(path=path, operation="remove", problem="Directory not empty")
        del directory.names[name]
        if isinstance(node, MediumFile):
            self._unnamed(node)

    def sync_directory(self, path: str) -> None:
        self._operation("sync directory", path)
        self.need_descriptor(path)
        directory = self._directory("sync directory", path)
        if self.fail_syncs:
            raise DiskFailed(path=path, operation="sync directory", problem="Input/output error")
        directory.durable_names = dict(directory.names)

    def run_together(self, actions: Sequence[Callable[[], None]]) -> None:
        # Threads finish in any order, so no action may rely on an earlier one.
        for action in reversed(actions):
            action()

    def drop_cache(self, path: str) -> None:
        # The simulated disk has no cache to drop.
        self.open(path, writable=False).close()

    def lock(self, path: str) -> SimulatedLock:
        if path in self._locked:
            raise DataDirectoryInUse(path=path)
        if not self.exists(path):
            self.open(path, create=True).close()
        self.need_descriptor(path)
        self._locked.add(path)
        return SimulatedLock(self, path)

    def free_space(self, path: str) -> int:
        return UNLIMITED if self.capacity is None else max(0, self.capacity - self.used)

    def inodes(self, path: str) -> Inodes | None:
        if self.inode_count is None:
            return None
        return Inodes(max(0, self.inode_count - len(set(self._root.files()))), self.inode_count)

    def open_max(self) -> int:
        return OPEN_MAX if self.descriptor_max is None else self.descriptor_max

    # --- Internals --------------------------------------------------------------------------------

    def need_descriptor(self, path: str) -> None:
        """Refuse an operation that needs a descriptor, even briefly, if none is left."""
        if self.descriptor_max is not None and self.open_count >= self.descriptor_max:
            self.refused_count += 1
            raise DescriptorsExhausted(path=path)

    def opened(self) -> None:
        self.open_count += 1
        self.open_count_max = max(self.open_count_max, self.open_count)

    def closed(self) -> None:
        self.open_count -= 1
        assert self.open_count >= 0, "something was closed twice"

    def _operation(self, operation: str, path: str) -> None:
        self.operation_count += 1
        if self.hook is not None:
            self.hook(operation, path)
        if self.operation_count == self.fail_at:
            raise DiskFailed(path=path, operation=operation, problem="Input/output error")

    def _resize(self, path: str, file: MediumFile, size: int) -> None:
        growth = size - len(file)
        if self.capacity is not None and growth > 0 and self.used + growth > self.capacity:
            raise StorageFull(path=path)
        file.resize(size)
        self.used += growth

    def _unnamed(self, file: MediumFile) -> None:
        """Count a file that has lost a name as gone, unless it has another name."""
        if not self._has_links or all(each is not file for each in self._root.files()):
            self.used -= len(file)

    def _find(self, path: str) -> MediumDirectory | MediumFile | None:
        node: MediumDirectory | MediumFile | None = self._root
        for name in _names(path):
            if not isinstance(node, MediumDirectory):
                return None
            node = node.names.get(name)
        return node

    def _directory(self, operation: str, path: str) -> MediumDirectory:
        node = self._find(path)
        if not isinstance(node, MediumDirectory):
            problem = "No such file or directory" if node is None else "Not a directory"
            raise DiskFailed(path=path, operation=operation, problem=problem)
        return node

    def _parent(self, operation: str, path: str) -> tuple[MediumDirectory, str]:
        names = _names(path)
        assert names, "the root has no parent"
        node: MediumDirectory | MediumFile | None = self._root
        for name in names[:-1]:
            node = node.names.get(name) if isinstance(node, MediumDirectory) else None
        if not isinstance(node, MediumDirectory):
            raise DiskFailed(path=path, operation=operation, problem="No such file or directory")
        return node, names[-1]


class SimulatedFile:
    """An open file of a SimulatedDisk."""

    def __init__(self, disk: SimulatedDisk, path: str, file: MediumFile, writable: bool) -> None:
        self.path = path
        self._disk = disk
        self._file = file
        self._writable = writable
        disk.opened()

    def size(self) -> int:
        return len(self._file)

    def read_at(self, position: int, size: int) -> bytes:
        self._disk._operation("read", self.path)
        return self._file.read(position, size)

    def read_into(self, position: int, buffer: memoryview) -> int:
        data = self.read_at(position, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def write_at(self, position: int, parts: Sequence[Octets]) -> None:
        assert self._writable, f"{self.path} was opened to be read"
        self._disk._operation("write", self.path)
        data = b"".join(parts)
        if position + len(data) > len(self._file):
            self._disk._resize(self.path, self._file, position + len(data))
        self._file.write(position, data)

    def reserve(self, size: int, wanted: int = 0) -> int:
        assert self._writable, f"{self.path} was opened to be read"
        self._disk._operation("reserve", self.path)
        for target in (max(size, wanted), size):
            try:
                if target > len(self._file):
                    self._disk._resize(self.path, self._file, target)
                break
            except StorageFull:
                if target == size:
                    raise
        return len(self._file)

    def allocated(self) -> int:
        return len(self._file)

    def truncate(self, size: int) -> None:
        assert self._writable, f"{self.path} was opened to be read"
        self._disk._operation("truncate", self.path)
        self._disk._resize(self.path, self._file, size)

    def write_back(self, position: int, end: int) -> None:
        """Do nothing: a crash may keep any unsynced page anyway."""

    def sync(self) -> None:
        try:
            self._disk._operation("sync", self.path)
            if self._disk.fail_syncs:
                raise DiskFailed(path=self.path, operation="sync", problem="Input/output error")
        except DiskFailed:
            self._file.forget()
            raise
        self._file.sync()

    def descriptor(self) -> None:
        return None

    def map(self, size: int, *, writable: bool) -> SimulatedMap:
        self._disk._operation("map", self.path)
        assert 0 < size <= len(self._file), "bytes beyond the end of a file cannot be touched"
        assert self._writable or not writable, f"{self.path} was opened to be read"
        self._disk.need_descriptor(self.path)
        return SimulatedMap(self._disk, self._file, size, writable)

    def close(self) -> None:
        self._disk.closed()


class SimulatedMap:
    """A view of a file's current bytes."""

    def __init__(self, disk: SimulatedDisk, file: MediumFile, size: int, writable: bool) -> None:
        self._disk = disk
        self._file = file
        self._size = size
        self._writable = writable
        file.map_count += 1
        if writable:
            file.mapped_size = max(file.mapped_size, size)
        disk.opened()

    def view(self) -> memoryview:
        view = memoryview(self._file.content)[: self._size]
        return view if self._writable else view.toreadonly()

    def close(self) -> None:
        self._file.map_count -= 1
        self._disk.closed()


class SimulatedLock:
    """An entry in the set of locked paths."""

    def __init__(self, disk: SimulatedDisk, path: str) -> None:
        self._disk = disk
        self._path = path
        disk.opened()

    def release(self) -> None:
        self._disk._locked.discard(self._path)
        self._disk.closed()


@lru_cache(maxsize=4096)
def _names(path: str) -> tuple[str, ...]:
    return tuple(name for name in path.split("/") if name not in ("", "."))
