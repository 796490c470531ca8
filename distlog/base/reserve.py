"""Reserves disk space and descriptors, so that a node can apply the entries that it acknowledged.

Committed entries must be applied, and received entries must be journaled, even after something else
has filled the disk or used up the descriptors.  A node therefore acknowledges entries only while
its reserve is intact, and no more than the reserve can pay for.
When an operation is refused, `ReservedDisk` frees part of a reserve, and repeats the operation:

- `Reserve` is the file `reserve`, which shrinks by the space that a write needs.  A journal
  directory has its own: `ReservePair`.
- `SpareDescriptors` are descriptors on a file that exists anyway.  First the idle files of sealed
  segments are closed, then a spare.

The file also holds the *allowance*, which pays for commits and other changes without records while
the disk is full (cluster/raft/space.py).  To refill it, a full node takes even the last free byte.
So each write that a full node cannot do without must go through `ReservedDisk`.

Some file systems allocate no space before a file is written; ZFS is one.
There the reserve stands for free space, for which other programs compete.
`Reserve` detects this and counts only the space that is free.

No file can hold inodes back, so the last free inodes of the file system count as a reserve too.
"""

# Not from `queue`, where gevent puts a class that real threads cannot share.
from _queue import SimpleQueue
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from distlog.base.disk import BLOCK_SIZE, NAME_SIZE, Disk, DiskFile, DiskLock, DiskMap, Octets
from distlog.errors import DescriptorsExhausted, DiskFailed, DistlogError, StorageFull
from distlog.errors.shortages import DELETE_RECORDS

# No entry may use 1/KEPT_PART of the reserve.
# That part pays for checkpoints, without which no file can be deleted.
KEPT_PART = 8
# One free inode stands for this many bytes of the reserve.  The cost of an entry in bytes then also
# covers the five inodes of each log that the entry may create.
INODE_SIZE = 4 << 10
# The reserve takes at most 1/INODE_PART of the inodes of a small file system.
INODE_PART = 4


class Reserve:
    """The file `reserve` of one data directory.

    The file's size is the whole state, and one thread at a time changes it.

    With `spares`, the reserve also accounts for descriptors: a node that may open no more files
    must acknowledge as little as a node whose disk is full.
    """

    def __init__(
        self,
        disk: Disk,
        path: str,
        size: int,
        spares: SpareDescriptors | None = None,
        *,
        allowance_size: int = 0,
    ) -> None:
        """Open or create the reserve, and fill it if there is space.  Blocks.

        A full disk is no error: the reserve is then not intact.

        Args:
            size: The bytes for accepted entries, deletions and checkpoints.
            allowance_size: The bytes of the allowance, which the file holds beside `size`.
        """
        self.spares = spares
        self._disk = disk
        self.path = path
        # Bytes of an intact reserve, with the allowance.
        self.size = size + allowance_size
        # Its two parts.
        self.base_size = size
        self.allowance_size = allowance_size
        self._directory = path.rpartition("/")[0] or "."
        # A lock: holds one item while no thread changes the file.
        self._turns: SimpleQueue[None] = SimpleQueue()
        self._turns.put(None)
        # False if this file system allocates no space before a file is written.
        self.is_allocated = True
        # The bytes left at the last `refresh`; 0 if no files can be opened to use them.
        self.held = 0
        # Whether `held` is the whole size.
        self.is_intact = False
        # The part of `size` that the free inodes stood for at the last `count_inodes`.
        self._inode_size = self.size
        # Whether the inodes limited `held` at the last `refresh`.
        self._lacks_inodes = False
        # The cause of the last write or refill that found no space.
        self._space_cause = "bytes"
        self._file = _open(disk, path)
        if self._file.size() > self.size:
            self._file.truncate(self.size)
        self._fill_holes()
        # The file's size at its last sync, or less.  An earlier process may have left it unsynced.
        self._synced_size = 0
        self.restore()

    def _fill_holes(self) -> None:
        """Allocate every block of the file: a copied data directory may have holes for zeros."""
        held = self._file.size()
        if not held:
            return
        try:
            self._file.reserve(held)
        except StorageFull:
            self._file.truncate(0)
        self._check_allocation()

    def _check_allocation(self) -> None:
        """Detect whether the file system has allocated the space that was just reserved."""
        self.is_allocated = self._file.allocated() >= self._file.size() // 2

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """Wait until no other thread changes the file.

        Callers read the size and then set it.
        An outdated size would bring back, as a hole, space that another thread has freed.
        """
        turn = self._turns.get()
        try:
            yield turn
        finally:
            self._turns.put(turn)

    def refresh(self) -> None:
        """Set `held` and `is_intact`.

        Call it before acknowledging an entry: an operator may have emptied the file.
        """
        held = self._file.size() if self.is_allocated else self._left()
        self._lacks_inodes = held > self._inode_size
        if self._lacks_inodes:
            held = self._inode_size
        self.held = 0 if self.spares is not None and self.spares.is_used_up else held
        self.is_intact = self.held >= self.size

    def count_inodes(self) -> None:
        """Count the free inodes, for the next `refresh`.  Any thread may call this."""
        try:
            inodes = self._disk.inodes(self._directory)
        except DistlogError:
            # The last count stands.  If the disk has failed, the next write or sync says so.
            return
        if inodes is None:
            self._inode_size = self.size
            return
        needed = max(1, min(self.size // INODE_SIZE, inodes.total_count // INODE_PART))
        if self._inode_size < self.size:
            # The same margin as in `_refill`.
            needed += needed // 4
        self._inode_size = min(self.size, self.size * inodes.free_count // needed)

    def _left(self) -> int:
        held = self._file.size()
        return held if self.is_allocated else max(0, min(held, self._unclaimed()))

    def _unclaimed(self) -> int:
        """Return the free space that can stand for the reserve.

        The reserve's size is subtracted once more, because ZFS reports written data as used only
        seconds later.
        """
        return self._disk.free_space(self._directory) - self.size

    @property
    def _lacks_descriptors(self) -> bool:
        return self.spares is not None and self.spares.is_used_up

    @property
    def cause(self) -> str:
        """The reason why the reserve is not intact, as a key of SHORTAGES."""
        if self._lacks_descriptors:
            return "descriptors"
        return "inodes" if self._lacks_inodes else self._space_cause

    def refusal(self) -> DistlogError:
        """Return the error for a write that arrives while the reserve is not intact."""
        if self._lacks_descriptors:
            return DescriptorsExhausted(path=self._directory)
        pays_for_deletion = self.held > self.base_size // KEPT_PART
        return StorageFull(self.path, self.cause, DELETE_RECORDS if pays_for_deletion else "")

    def pays_for(self, size: int) -> bool:
        """Tell whether the disk would have `size` free bytes without the reserve."""
        held = self._file.size() if self.is_allocated else 0
        return held + self._disk.free_space(self._directory) >= size

    def free_size(self) -> int | None:
        """Return the free bytes of the disk beside the reserve; None if the disk does not tell."""
        try:
            return self._disk.free_space(self._directory)
        except DistlogError:
            return None

    def give_up(self, size: int, cause: str = "bytes") -> bool:
        """Free `size` bytes of the disk, or all that is left; return False if nothing was left."""
        with self._turn():
            self._space_cause = cause
            held = self._file.size()
            if not held:
                return False
            self._file.truncate(max(0, held - _whole_blocks(size)))
            self.refresh()
            return True

    def restore(self) -> bool:
        """Refill the reserve as far as the free space allows, and tell whether it is intact.

        Blocks.
        """
        with self._turn():
            self._synced_size = min(self._synced_size, self._file.size())
            self._refill()
            held = self._file.size()
        if self.is_allocated and held > self._synced_size:
            # Otherwise a power cut could free the space, and other programs take it before the node
            # applies its journal again.  `give_up` must not wait for this sync.
            self._file.sync()
            self._synced_size = held
        with self._turn():
            self.count_inodes()
            self.refresh()
            return self._left() >= self.size

    def _refill(self) -> None:
        held = self._file.size()
        # The margin keeps a nearly full node from accepting writes and running out of space again
        # every second.
        margin = self.base_size // 4
        if not self.is_allocated:
            self._file.truncate(max(0, min(self.size, self._unclaimed() - margin)))
            return
        available = held + self._disk.free_space(self._directory)
        target = min(self.size, available - margin)
        if self.allowance_size:
            # The allowance must get back what a checkpoint frees, even if that is less than the
            # margin.  The reserve does not become intact this way.
            target = max(target, min(available, self.base_size))
        if target > held:
            # A partial reserve is useful too: it pays for trims and for applying committed entries.
            try:
                self._file.reserve(target)
            except StorageFull as error:
                self._space_cause = error.cause
            else:
                self._check_allocation()

    def paying_for(self, path: str) -> Reserve:
        """Return the reserve on the disk of a file."""
        return self

    def close(self) -> None:
        self._file.close()


class ReservePair:
    """The reserves of a data directory and of its journal directory, as one.

    Each disk takes a part of an entry's cost.
    The whole cost counts against each reserve, so the smaller reserve decides.
    """

    def __init__(self, data: Reserve, journal: Reserve) -> None:
        assert data.size == journal.size
        self.data = data
        self.journal = journal
        self.size = data.size
        self.base_size = data.base_size
        self.allowance_size = data.allowance_size
        self.spares = data.spares
        self._journal_prefix = journal.path.rpartition("/")[0] + "/"

    @property
    def _weaker(self) -> Reserve:
        return min(self.data, self.journal, key=lambda each: (each.held, each.is_allocated))

    @property
    def path(self) -> str:
        return self._weaker.path

    @property
    def held(self) -> int:
        return min(self.data.held, self.journal.held)

    @property
    def is_intact(self) -> bool:
        return self.data.is_intact and self.journal.is_intact

    @property
    def is_allocated(self) -> bool:
        return self.data.is_allocated and self.journal.is_allocated

    def refresh(self) -> None:
        self.data.refresh()
        self.journal.refresh()

    def count_inodes(self) -> None:
        self.data.count_inodes()
        self.journal.count_inodes()

    @property
    def cause(self) -> str:
        cause = self._weaker.cause
        return "journal" if self._weaker is self.journal and cause == "bytes" else cause

    def refusal(self) -> DistlogError:
        if self._weaker is self.data:
            return self.data.refusal()
        # Deleting records frees nothing on the journal's disk.
        return StorageFull(self.journal.path, self.cause)

    def free_size(self) -> int | None:
        return self.data.free_size()

    def restore(self) -> bool:
        return all([self.data.restore(), self.journal.restore()])

    def paying_for(self, path: str) -> Reserve:
        return self.journal if f"{path}/".startswith(self._journal_prefix) else self.data

    def close(self) -> None:
        self.data.close()
        self.journal.close()


# The reserves of a node, with or without a journal directory.
Reserves = Reserve | ReservePair


def _open(disk: Disk, path: str) -> DiskFile:
    if disk.exists(path):
        return disk.open(path)
    try:
        file = disk.open(path, create=True)
    except StorageFull as error:
        # Without a reserve a node can never acknowledge anything.
        raise DiskFailed(
            path=path, operation="create", problem="No space left on the device"
        ) from error
    disk.sync_directory(path.rpartition("/")[0] or ".")
    return file


def _whole_blocks(size: int) -> int:
    return -(-size // BLOCK_SIZE) * BLOCK_SIZE


class SpareDescriptors:
    """Open descriptors that a node can close to make room below its limit.

    Any thread may call `give_up`; `refresh` belongs to the thread of the event loop.
    """

    def __init__(
        self, disk: Disk, path: str, count: int, close_idle: Callable[[], None] = lambda: None
    ) -> None:
        """Hold `count` descriptors on the file `path`, or as many as the limit allows.

        Args:
            close_idle: Closes files that nobody uses.
        """
        self._disk = disk
        self._path = path
        self.count = count
        # Threads share the list without a lock: each step is one list operation, which the
        # interpreter does not interrupt.  The last item goes first, since it has the highest
        # number, and a lowered limit invalidates the highest numbers first.
        self._spares: list[DiskFile] = []
        self.close_idle = close_idle
        self._take_back()

    @property
    def held(self) -> int:
        return len(self._spares)

    @property
    def is_intact(self) -> bool:
        return len(self._spares) >= self.count

    @property
    def is_used_up(self) -> bool:
        """Tell whether fewer spares are left than one step of the node may need.

        The node must then acknowledge nothing new.
        """
        return 3 * len(self._spares) < 2 * self.count

    def give_up(self) -> bool:
        """Close one spare; return False if none is left."""
        try:
            spare = self._spares.pop()
        except IndexError:
            return False
        spare.close()
        return True

    def refresh(self) -> bool:
        """Reopen spares as far as the limit allows, and tell whether all are there.

        This also detects a lowered limit before anything depends on it: the last spare is closed
        and reopened, and spares that cannot be reopened are dropped.
        """
        while self.give_up() and not self._take():
            continue
        if not self.is_intact:
            self.close_idle()
            self._take_back()
        return self.is_intact

    def close(self) -> None:
        while self.give_up():
            continue

    def _take_back(self) -> None:
        while len(self._spares) < self.count and self._take():
            continue

    def _take(self) -> bool:
        try:
            self._spares.append(self._disk.open(self._path, writable=False))
        except DescriptorsExhausted:
            return False
        return True


class ReservedDisk:
    """A disk that frees reserved space or a spare descriptor, and repeats a refused operation.

    Any thread may use it.
    """

    def __init__(
        self, disk: Disk, reserve: Reserves | None = None, spares: SpareDescriptors | None = None
    ) -> None:
        self._disk = disk
        self.reserve = reserve
        self._spares = spares
        # These operations need neither space nor a descriptor.
        self.exists = disk.exists
        self.is_directory = disk.is_directory
        self.size_of = disk.size_of
        self.remove = disk.remove
        self.free_space = disk.free_space
        self.open_max = disk.open_max
        self.run_together = disk.run_together
        self.real_path = disk.real_path
        self.inodes = disk.inodes

    def with_room[Result](self, operation: Callable[[], Result], size: int = 0) -> Result:
        """Run an operation, and repeat it while the reserve can free something that it needs.

        The operation needs `size` bytes, and perhaps a descriptor.

        Raises StorageFull if the whole reserve could not pay for the operation, and
        DescriptorsExhausted if no spare is left.
        """
        needed = size
        closed_idle = False
        while True:
            try:
                return operation()
            except StorageFull as error:
                # An operation that cannot succeed must not use up the reserve.
                # For example, a large checkpoint would take the space that applying entries needs.
                reserve = self.reserve.paying_for(error.path) if self.reserve else None
                if reserve is None or not size or not reserve.pays_for(needed):
                    raise
                if error.cause == "inodes" or not reserve.give_up(size, error.cause):
                    raise
                # Free more next time: the file system's bookkeeping, or another program, may take
                # some of the freed space.
                size *= 2
            except DescriptorsExhausted:
                if self._spares is None:
                    raise
                if not closed_idle:
                    self._spares.close_idle()
                    closed_idle = True
                # Another thread may have taken the last descriptor, or a lowered limit has made it
                # useless.
                elif not self._spares.give_up():
                    raise

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> DiskFile:
        size = NAME_SIZE if create or writable else 0
        file = self.with_room(lambda: self._disk.open(path, create=create, writable=writable), size)
        if create:
            self._count_inodes(path)
        return _ReservedFile(self, file)

    def _count_inodes(self, path: str) -> None:
        """Update the reserve after a new file, since one entry can create many."""
        if self.reserve is not None:
            self.reserve.paying_for(path).count_inodes()

    def list_directory(self, path: str) -> list[str]:
        return self.with_room(lambda: self._disk.list_directory(path))

    def make_directory(self, path: str, *, durable: bool = True) -> None:
        self.with_room(lambda: self._disk.make_directory(path, durable=durable), NAME_SIZE)

    def rename(self, old: str, new: str) -> None:
        self.with_room(lambda: self._disk.rename(old, new), NAME_SIZE)

    def link(self, path: str, new: str) -> None:
        self.with_room(lambda: self._disk.link(path, new), NAME_SIZE)

    def sync_directory(self, path: str) -> None:
        self.with_room(lambda: self._disk.sync_directory(path))

    def drop_cache(self, path: str) -> None:
        self.with_room(lambda: self._disk.drop_cache(path))

    def lock(self, path: str) -> DiskLock:
        return self.with_room(lambda: self._disk.lock(path))


class _ReservedFile:
    """An open file of a `ReservedDisk`."""

    def __init__(self, disk: ReservedDisk, file: DiskFile) -> None:
        self.path = file.path
        self._disk = disk
        self._file = file
        # These operations need neither space nor a descriptor.
        self.size = file.size
        self.allocated = file.allocated
        self.descriptor = file.descriptor
        self.read_at = file.read_at
        self.read_into = file.read_into
        self.write_back = file.write_back
        self.truncate = file.truncate
        self.sync = file.sync
        self.close = file.close

    def write_at(self, position: int, parts: Sequence[Octets]) -> None:
        try:
            self._file.write_at(position, parts)
        except StorageFull:
            size = sum(map(len, parts))
            self._disk.with_room(lambda: self._file.write_at(position, parts), size)

    def reserve(self, size: int, wanted: int = 0) -> int:
        reserve = self._disk.reserve
        if reserve is not None and not reserve.paying_for(self.path).is_intact:
            # The reserve pays only for the needed size, not for space in advance.
            wanted = 0
        needed = max(0, size - self._file.size())
        return self._disk.with_room(lambda: self._file.reserve(size, wanted), needed)

    def map(self, size: int, *, writable: bool) -> DiskMap:
        # A map needs its own descriptor.
        return self._disk.with_room(lambda: self._file.map(size, writable=writable))
