"""Opens, maps, reserves, syncs, renames and removes the files of a node's logs and journal.

`Disk` is the interface, and `RealDisk` is the machine's file system.  All code that stores those
takes a `Disk`, so tests and the simulation run the product's own code on a disk that loses unsynced
data.  Paths are strings, absolute or relative to the process, joined with "/".

Every call may raise StorageFull when there is no space, DescriptorsExhausted when the process may
open no more files (both leave existing files unchanged), and DiskFailed for any other refusal of
the operating system.  A failed `sync` raises DiskFailed and must stop the process: afterwards the
page cache no longer says what the disk holds.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import resource
import stat
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import NamedTuple, Protocol

from distlog.base.display import os_problem
from distlog.base.threads import run_in_threads
from distlog.errors import (
    DataDirectoryInUse,
    DescriptorsExhausted,
    DiskFailed,
    DistlogError,
    StorageFull,
)

Octets = bytes | bytearray | memoryview
# The most buffers that one pwritev takes (IOV_MAX on Linux).
PARTS_MAX = 1024
# What to do about a failing disk.  The text follows the message of the system.
REMEDIES = {
    errno.EIO: "the disk below fails; see dmesg, replace or repair it and check the file system",
    errno.EROFS: "see dmesg for why; check the file system and remount it to be written",
}
SYNC_REMEDY = "what was written may be lost; see dmesg, and check the disk and its file system"
# File systems report various errors for a failing disk, even a lack of memory.
WRITE_REMEDY = "see dmesg, and check the disk and its file system"
WRITING = ("write", "reserve", "truncate")
# The operations that may need an inode.  On tmpfs a link does.
NAMING = ("open", "make directory", "link", "lock")
# File systems allocate space in blocks of this size.
BLOCK_SIZE = 4096
# A new name may need this much: the directory grows by a block.
NAME_SIZE = BLOCK_SIZE
# How file systems say that they do not have a call.
UNSUPPORTED = (errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)
# The Finder of macOS leaves this file in directories that it shows.  It does not count as content.
FINDER_FILE = ".DS_Store"
# Bytes that `rewrite` copies at once.
CHUNK_SIZE = 1 << 20
# Bytes that `write_back` syncs at once.  A sync of the journal may wait for one such step.
WRITE_BACK_SIZE = 2 << 20
# A node logs a sync that waits longer, and `distlog doctor` reports it.
SYNC_WAIT_MAX_S = 5.0
# The most actions that `run_together` runs at the same time.  Cloud volumes take as many writes.
TOGETHER_COUNT_MAX = 32
# These actions take at most 1/TOGETHER_PART of the process's descriptors, with one each.
TOGETHER_PART = 32
# The flag of msync(2) and the result of a failed mmap(2), on Linux.
MS_SYNC = 4
MAP_FAILED = -1


class Inodes(NamedTuple):
    """The number of files that a file system can still create, and that it can hold in all."""

    free_count: int
    total_count: int


class DiskMap(Protocol):
    """A shared memory map of a file: writes to it change the file."""

    def view(self) -> memoryview:
        """Return the mapped bytes, writable if the map is.  Release every view before `close`."""

    def close(self) -> None:
        """End the map.  Written bytes are durable only after the file's `sync`."""


class DiskFile(Protocol):
    """An open file."""

    path: str

    def size(self) -> int:
        """Return the file's size in bytes."""

    def read_at(self, position: int, size: int) -> bytes:
        """Return up to `size` bytes from `position`; fewer only at the end of the file."""

    def read_into(self, position: int, buffer: memoryview) -> int:
        """Fill `buffer` from `position`.

        Return the number of bytes, which is smaller only at the end of the file.
        """

    def write_at(self, position: int, parts: Sequence[Octets]) -> None:
        """Write all of `parts`, one after the other, from `position`; the file grows as needed."""

    def reserve(self, size: int, wanted: int = 0) -> int:
        """Allocate the bytes [0, size), and [0, wanted) if there is enough space.

        A smaller file grows with zeros.

        Returns the file's size, at least `size`.
        Raises StorageFull, and then the file is unchanged.
        """

    def allocated(self) -> int:
        """Return the allocated bytes, which are fewer than the size if the file has holes."""

    def truncate(self, size: int) -> None:
        """Set the file's size.  New bytes are zeros."""

    def write_back(self, position: int, end: int) -> None:
        """Send the bytes [position, end) to the disk in small steps, ahead of a `sync`.

        Blocks, and fails as `sync` does.

        A `sync` alone sends all bytes at once, and the syncs of other files then wait behind them.
        This call may skip bytes, so only the `sync` makes them durable.
        """

    def sync(self) -> None:
        """Make the file's bytes and size durable (fdatasync).

        Blocks: call it in a worker when an event loop runs.
        """

    def descriptor(self) -> int | None:
        """Return the descriptor, for a sync without a thread; None if only `sync` works."""

    def map(self, size: int, *, writable: bool) -> DiskMap:
        """Map bytes [0, size), which must exist."""

    def close(self) -> None:
        """Close.  Maps stay valid."""


class DiskLock(Protocol):
    """An exclusive lock on a file, which ends with `release` or with the process."""

    def release(self) -> None:
        """Release the lock."""


class Disk(Protocol):
    """A file system."""

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> DiskFile:
        """Open a file.

        With `create` the file must not exist yet, and its name is durable after `sync_directory`.
        """

    def exists(self, path: str) -> bool:
        """Tell whether a file or directory has this name.

        Raises DiskFailed if the system cannot tell.
        """

    def is_directory(self, path: str) -> bool:
        """Tell whether `path` is a directory.  Raises the errors of `exists`."""

    def real_path(self, path: str) -> str:
        """Return the absolute path without symbolic links.  It need not exist."""

    def size_of(self, path: str) -> int:
        """Return the size of a file, without opening it."""

    def list_directory(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""

    def make_directory(self, path: str, *, durable: bool = True) -> None:
        """Create a directory and its missing parents, and make them durable.

        Args:
            durable: If False, the directory itself is durable only after `sync_directory` of its
                parent.
        """

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any file with the new name.

        Durable after `sync_directory` of both parents.
        """

    def link(self, path: str, new: str) -> None:
        """Give a file a second name, which must not exist yet.

        Durable after `sync_directory` of its parent.
        """

    def remove(self, path: str) -> None:
        """Remove a file or an empty directory.  Durable after `sync_directory` of the parent."""

    def sync_directory(self, path: str) -> None:
        """Make the names in a directory durable.  Blocks."""

    def run_together(self, actions: Sequence[Callable[[], None]]) -> None:
        """Run independent actions in any order, and let their syncs overlap.  Blocks.

        An action may run on another thread, and may open one file at a time.  After a failure no
        further action begins, and the call raises when no action is running.
        """

    def drop_cache(self, path: str) -> None:
        """Drop a durable file from the page cache, because it will not be read soon.

        Only a hint.
        """

    def lock(self, path: str) -> DiskLock:
        """Take the exclusive lock on a file, which is created if missing.

        Raises DataDirectoryInUse if another process has it.
        """

    def free_space(self, path: str) -> int:
        """Return the bytes that this process may still write to the file system of `path`."""

    def inodes(self, path: str) -> Inodes | None:
        """Return the inodes of the file system of `path`.

        Returns None if inodes are no limit there: the free space would be used up before them.
        """

    def open_max(self) -> int:
        """Return how many descriptors this process may have for files, maps and connections."""


class RealDisk:
    """The machine's file system."""

    # Changes with each finished sync, step of a sync, and removal: a slow disk is no hanging disk.
    step_count = 0

    def _count_step(self) -> None:
        self.step_count += 1

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> RealFile:
        flags = (os.O_RDWR if writable or create else os.O_RDONLY) | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        try:
            return RealFile(path, os.open(path, flags, 0o640), self._count_step)
        except OSError as error:
            raise _refusal("open", path, error) from error

    def exists(self, path: str) -> bool:
        return _mode(path, follows_links=False) is not None

    def is_directory(self, path: str) -> bool:
        return stat.S_ISDIR(_mode(path, follows_links=True) or 0)

    def real_path(self, path: str) -> str:
        return os.path.realpath(path)

    def size_of(self, path: str) -> int:
        try:
            return os.stat(path).st_size
        except OSError as error:
            raise _refusal("measure", path, error) from error

    def list_directory(self, path: str) -> list[str]:
        try:
            return sorted(name for name in os.listdir(path) if name != FINDER_FILE)
        except OSError as error:
            raise _refusal("list", path, error) from error

    def make_directory(self, path: str, *, durable: bool = True) -> None:
        if self.is_directory(path):
            return
        parent = os.path.dirname(path.rstrip("/")) or "."
        self.make_directory(parent)
        try:
            os.mkdir(path, 0o750)
        except OSError as error:
            # Another node that starts at this moment may have created the same parent, perhaps
            # without a sync yet.
            if not self.is_directory(path):
                raise _refusal("make directory", path, error) from error
        if durable:
            self.sync_directory(parent)

    def rename(self, old: str, new: str) -> None:
        try:
            os.replace(old, new)
        except OSError as error:
            raise _refusal("rename", old, error) from error

    def link(self, path: str, new: str) -> None:
        try:
            os.link(path, new)
        except OSError as error:
            raise _refusal("link", path, error) from error

    def remove(self, path: str) -> None:
        try:
            if self.is_directory(path):
                if self.exists(f"{path}/{FINDER_FILE}"):
                    os.unlink(f"{path}/{FINDER_FILE}")
                os.rmdir(path)
            else:
                os.unlink(path)
        except OSError as error:
            raise _refusal("remove", path, error) from error
        self._count_step()

    def sync_directory(self, path: str) -> None:
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise _refusal("sync directory", path, error) from error
        try:
            _sync_fully(descriptor)
        except OSError as error:
            raise _failure("sync directory", path, error) from error
        finally:
            os.close(descriptor)
        self._count_step()

    def run_together(self, actions: Sequence[Callable[[], None]]) -> None:
        run_in_threads(actions, min(TOGETHER_COUNT_MAX, self.open_max() // TOGETHER_PART))

    def drop_cache(self, path: str) -> None:
        if hasattr(os, "posix_fadvise"):
            with closing(self.open(path, writable=False)) as file:
                os.posix_fadvise(file.descriptor(), 0, 0, os.POSIX_FADV_DONTNEED)

    def lock(self, path: str) -> RealLock:
        try:
            try:
                descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
            except OSError as error:
                if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
                    raise
                # An inspecting process may have no permission to write.
                # On a local file system flock needs none.
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise _refusal("lock", path, error) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            if isinstance(error, BlockingIOError):
                raise DataDirectoryInUse(path=path) from error
            raise _refusal("lock", path, error) from error
        return RealLock(descriptor)

    def free_space(self, path: str) -> int:
        try:
            status = os.statvfs(path)
        except OSError as error:
            raise _refusal("measure", path, error) from error
        return status.f_bavail * status.f_frsize

    def inodes(self, path: str) -> Inodes | None:
        try:
            return _inodes(os.statvfs(path))
        except OSError as error:
            raise _refusal("measure", path, error) from error

    def open_max(self) -> int:
        soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return soft_limit


class RealFile:
    """A file descriptor."""

    def __init__(self, path: str, descriptor: int, count_step: Callable[[], None]) -> None:
        self.path = path
        self._count_step = count_step
        self._descriptor = descriptor

    def size(self) -> int:
        try:
            return os.fstat(self._descriptor).st_size
        except OSError as error:
            raise _refusal("measure", self.path, error) from error

    def read_at(self, position: int, size: int) -> bytes:
        try:
            data = os.pread(self._descriptor, size, position)
            if len(data) == size or not data:
                return data
            # A read is short at the end of the file, or at Linux's limit of 2 GiB for one read.
            parts = [data]
            done = len(data)
            while done < size:
                data = os.pread(self._descriptor, size - done, position + done)
                if not data:
                    break
                parts.append(data)
                done += len(data)
            return b"".join(parts)
        except OSError as error:
            raise _refusal("read", self.path, error) from error

    def read_into(self, position: int, buffer: memoryview) -> int:
        try:
            done = os.preadv(self._descriptor, [buffer], position)
            while 0 < done < len(buffer):
                more = os.preadv(self._descriptor, [buffer[done:]], position + done)
                if not more:
                    break
                done += more
        except OSError as error:
            raise _refusal("read", self.path, error) from error
        return done

    def write_at(self, position: int, parts: Sequence[Octets]) -> None:
        try:
            if len(parts) == 1:
                # Most writes have one part and need no list.
                written = os.pwrite(self._descriptor, parts[0], position)
                if written < len(parts[0]):
                    self._write_rest(position + written, bytes(parts[0][written:]))
                return
            for first in range(0, len(parts), PARTS_MAX):
                some = parts[first : first + PARTS_MAX]
                size = sum(map(len, some))
                written = os.pwritev(self._descriptor, some, position)
                if written < size:
                    self._write_rest(position + written, b"".join(some)[written:])
                position += size
        except OSError as error:
            raise _refusal("write", self.path, error) from error

    def _write_rest(self, position: int, data: bytes) -> None:
        # A signal, a nearly full disk or a very large write may cut a write short.
        # The next write either continues, or raises the real error.
        rest = memoryview(data)
        while rest:
            written = os.pwrite(self._descriptor, rest, position)
            position += written
            rest = rest[written:]

    def reserve(self, size: int, wanted: int = 0) -> int:
        before = self.size()
        if wanted > size:
            try:
                self._allocate(before, wanted)
                return max(before, wanted)
            except StorageFull:
                # A nearly full disk may still have `size` bytes.
                pass
        self._allocate(before, size)
        return max(before, size)

    def _allocate(self, before: int, size: int) -> None:
        # Where the file system cannot allocate, as on ext3, glibc writes again each block of the
        # range that ends with a zero.  So the range has the old bytes only if they have holes.
        start = before if self.allocated() >= before else 0
        if size <= start:
            return
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(self._descriptor, start, size - start)
                return
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                # A refused reservation may have grown the file by the remaining space.
                self.truncate(before)
                raise _refusal("reserve", self.path, error) from error
        # macOS and some file systems cannot allocate, and not every C library writes zeros instead.
        # `Reserve` detects this.
        self.truncate(max(before, size))

    def allocated(self) -> int:
        try:
            return os.fstat(self._descriptor).st_blocks * 512
        except OSError as error:
            raise _refusal("measure", self.path, error) from error

    def truncate(self, size: int) -> None:
        try:
            os.ftruncate(self._descriptor, size)
        except OSError as error:
            raise _refusal("truncate", self.path, error) from error

    def write_back(self, position: int, end: int) -> None:
        # The last step is left to `sync`, so a small range costs nothing.
        starts = range(position - position % mmap.PAGESIZE, end - WRITE_BACK_SIZE, WRITE_BACK_SIZE)
        if not starts:
            return
        error_number = _sync_steps(self._descriptor, starts, self._count_step)
        if error_number:
            # The kernel reports a failed write only once, so the later `sync` would succeed.
            raise sync_failure(self.path, OSError(error_number, os.strerror(error_number)))

    def sync(self) -> None:
        try:
            if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
                os.fdatasync(self._descriptor)
            else:
                _sync_fully(self._descriptor)
        except OSError as error:
            # A lack of space is a failure here too, since earlier writes may be lost.
            raise sync_failure(self.path, error) from error
        self._count_step()

    def descriptor(self) -> int:
        return self._descriptor

    def map(self, size: int, *, writable: bool) -> RealMap:
        assert 0 < size <= self.size(), "bytes beyond the end of a file cannot be touched"
        access = mmap.ACCESS_WRITE if writable else mmap.ACCESS_READ
        try:
            return RealMap(mmap.mmap(self._descriptor, size, access=access))
        except OSError as error:
            raise _refusal("map", self.path, error) from error

    def close(self) -> None:
        os.close(self._descriptor)


class RealMap:
    """A mapping of the operating system."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory

    def view(self) -> memoryview:
        return memoryview(self._memory)

    def close(self) -> None:
        self._memory.close()


class RealLock:
    """A flock, which the kernel also drops when the process dies."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def release(self) -> None:
        # A forked process has the descriptor too, and would keep the lock.
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        os.close(self._descriptor)


def _mode(path: str, *, follows_links: bool) -> int | None:
    """Return the mode of a file; None if there is none.

    The functions of `os.path` would take every error for absence.
    """
    try:
        return os.stat(path, follow_symlinks=follows_links).st_mode
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise _refusal("look up", path, error) from error


def _sync_steps(descriptor: int, starts: range, count_step: Callable[[], None]) -> int:
    """Sync a file step by step, if the system can.  Return the error number of a failed step, or 0.

    Only msync(2) syncs a part of a file.  sync_file_range(2) leaves the steps in the device's
    cache, and a sync of the journal must then flush them all.  Python's own maps would hold the
    interpreter's lock during a step.
    """
    if sys.platform != "linux":
        return 0
    library = ctypes.CDLL(None, use_errno=True)
    size = ctypes.c_size_t(starts[-1] + starts.step)
    library.mmap.restype = ctypes.c_ssize_t
    address = library.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, ctypes.c_long())
    if address == MAP_FAILED:
        return 0
    try:
        # An empty step fails only if a sandbox forbids the call.
        if _msync(library, address, 0):
            return 0
        for start in starts:
            error_number = _msync(library, address + start, starts.step)
            if error_number:
                return error_number
            count_step()
        return 0
    finally:
        library.munmap(ctypes.c_ssize_t(address), size)


def _msync(library: ctypes.CDLL, address: int, size: int) -> int:
    failed = library.msync(ctypes.c_ssize_t(address), ctypes.c_size_t(size), MS_SYNC)
    return ctypes.get_errno() if failed else 0


def _sync_fully(descriptor: int) -> None:
    """Make a file or directory durable.

    On macOS, fsync leaves the data in the drive's cache, and only F_FULLFSYNC flushes that.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # After a real failure, a second sync could succeed without writing anything.
            if error.errno not in UNSUPPORTED:
                raise
    os.fsync(descriptor)


def _inodes(status: os.statvfs_result) -> Inodes | None:
    # Btrfs counts no inodes.  XFS and ZFS make inodes from free space, so a full disk has few, and
    # the real shortage is space.
    if not status.f_files or status.f_favail * BLOCK_SIZE >= status.f_bavail * status.f_frsize:
        return None
    return Inodes(status.f_favail, status.f_files)


def _lacks_inodes(path: str) -> bool:
    """Tell whether the file system of a file that could not be created has no free inode."""
    try:
        inodes = _inodes(os.statvfs(os.path.dirname(path) or "."))
    except OSError:
        return False
    return inodes is not None and inodes.free_count == 0


def _refusal(operation: str, path: str, error: OSError) -> DistlogError:
    if error.errno == errno.EDQUOT:
        return StorageFull(path=path, cause="quota")
    if error.errno == errno.ENOSPC:
        lacks_inodes = operation in NAMING and _lacks_inodes(path)
        return StorageFull(path=path, cause="inodes" if lacks_inodes else "bytes")
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return DescriptorsExhausted(path=path)
    return _failure(operation, path, error)


def sync_failure(path: str, error: OSError) -> DiskFailed:
    """Return the error of a failed sync of the file `path`.  It must stop the process."""
    return _failure("sync", path, error)


def _failure(operation: str, path: str, error: OSError) -> DiskFailed:
    problem = os_problem(error)
    remedy = REMEDIES.get(error.errno or 0, "")
    if not remedy and operation.startswith("sync"):
        remedy = SYNC_REMEDY
    elif not remedy and operation in WRITING:
        remedy = WRITE_REMEDY
    return DiskFailed(path, operation, f"{problem}: {remedy}" if remedy else problem)


def rewrite(file: DiskFile, position: int, end: int) -> None:
    """Write the bytes [position, end) again, unchanged, so that the next sync really writes them.

    Blocks; the caller syncs.

    Bytes that a process finds after a restart may be in the page cache only.  If an earlier sync of
    them failed, the kernel considers those pages clean, and another sync succeeds without writing
    them.  Writing them again makes them dirty.
    """
    end = min(end, file.size())
    while position < end:
        data = file.read_at(position, min(CHUNK_SIZE, end - position))
        file.write_at(position, [data])
        position += len(data)
