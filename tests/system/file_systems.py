"""Small real file systems for a node's data.  They can fill up, turn read-only, or lose their disk.

Only root may mount.  As root, as in CI, everything here must work or the test fails.  For other
users these tests are skipped with a reason.  After a test, all its mounts and loop devices are
removed, lazily if they are still in use.
"""

import errno
import fcntl
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.linux_calls import memfd_create

MIB = 1 << 20
BALLAST = "ballast"
# <linux/loop.h> and <linux/fcntl.h>.
LOOP_SET_FD = 0x4C00
LOOP_CLR_FD = 0x4C01
LOOP_CTL_GET_FREE = 0x4C82
F_ADD_SEALS = 1033
F_SEAL_FUTURE_WRITE = 0x10
ATTEMPTS_MAX = 100
COMMAND_TIMEOUT_S = 30
BUSY_TIMEOUT_S = 3
FROZEN_MAX_S = 120
# Add the directories of admin commands, which may be missing from PATH.
ADMIN_PATH = os.pathsep.join((os.environ.get("PATH", ""), "/usr/sbin", "/sbin"))


def require_root() -> None:
    """Skip the test with a reason if mounting is impossible."""
    if os.geteuid() != 0:
        pytest.skip("only root may mount a file system: run the tests as root to have this one")


def run_as_admin(*command: str) -> str:
    """Run a command that must succeed; return what it printed."""
    program = shutil.which(command[0], path=ADMIN_PATH)
    assert program is not None, f"{command[0]} is not installed: install e2fsprogs and mount"
    done = subprocess.run(
        [program, *command[1:]], capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S
    )
    assert done.returncode == 0, f"{' '.join(command)}: {done.stdout}{done.stderr}"
    return done.stdout


class FileSystem:
    """A mounted file system."""

    def __init__(self, place: Path) -> None:
        self.place = place

    @property
    def free_size(self) -> int:
        status = os.statvfs(self.place)
        return status.f_bavail * status.f_frsize

    def fill(self, left: int = 0) -> int:
        """Fill all but `left` bytes with a ballast file; return its size."""
        descriptor = os.open(self.place / BALLAST, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            begun = size = os.fstat(descriptor).st_size
            step = MIB
            # Use ever smaller steps, because the reported free space is inexact.
            while step >= 4096:
                if self.free_size - step < left:
                    step //= 2
                    continue
                try:
                    os.posix_fallocate(descriptor, size, step)
                    size += step
                except OSError:
                    step //= 2
            return size - begun
        finally:
            os.close(descriptor)

    def empty(self) -> None:
        """Take the ballast away."""
        (self.place / BALLAST).unlink()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Block all writes to this file system.

        A separate process thaws it even if the test dies.
        """
        assert os.path.ismount(self.place), "the file system of the machine must never freeze"
        script = 'fsfreeze -f "$0" && echo frozen && { timeout "$1" cat; fsfreeze -u "$0"; }'
        with subprocess.Popen(
            ["sh", "-c", script, str(self.place), str(FROZEN_MAX_S)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={"PATH": ADMIN_PATH},
            start_new_session=True,
        ) as freezer:
            assert freezer.stdout.readline() == b"frozen\n"
            yield

    def remount(self, options: str) -> None:
        run_as_admin("mount", "-o", f"remount,{options}", str(self.place))

    def unmount(self) -> None:
        """Unmount a file system that is no longer in use.

        A reader of /proc can keep a process's memory, and so its mapped files, alive for a moment
        after the process exits.
        """
        end = time.monotonic() + BUSY_TIMEOUT_S
        while True:
            try:
                run_as_admin("umount", str(self.place))
            except AssertionError as problem:
                if "busy" not in str(problem) or time.monotonic() > end:
                    raise
            else:
                return


class LoopDevice:
    """A disk in memory, which can be told to fail."""

    def __init__(self, size: int, below: FileSystem | None = None) -> None:
        """Keep the disk's contents in memory, or in the file system `below`."""
        if below is None:
            self._memory = _new_memory(size)
        else:
            self._memory = os.open(below.place / "disk", os.O_RDWR | os.O_CREAT, 0o600)
            os.ftruncate(self._memory, size)
        self.path = _attach(self._memory)

    def fail_writes(self) -> None:
        """Fail every further write with an I/O error.  Reads still work.

        A backing file on a full file system would not do: the loop driver treats a short write as
        complete.  Nor would shrinking the device: if reads fail too, ext4 may hang forever, with
        every process that waits for it.
        """
        fcntl.fcntl(self._memory, F_ADD_SEALS, F_SEAL_FUTURE_WRITE)

    def replace(self) -> None:
        """Replace the disk by a working one with the same contents.  It must not be in use."""
        copy = _new_memory(os.fstat(self._memory).st_size)
        for start, end in _data_ranges(self._memory):
            for position in range(start, end, MIB):
                data = os.pread(self._memory, min(MIB, end - position), position)
                os.pwrite(copy, data, position)
        self.close()
        self._memory = copy
        self.path = _attach(copy)

    def close(self) -> None:
        """Release the device; if it is still mounted, as soon as it is unmounted."""
        device = os.open(self.path, os.O_RDWR)
        try:
            fcntl.ioctl(device, LOOP_CLR_FD)
        finally:
            os.close(device)
        os.close(self._memory)


def _new_memory(size: int) -> int:
    memory = memfd_create("disk")
    os.ftruncate(memory, size)
    return memory


def _attach(memory: int) -> str:
    """Attach this file to a loop device, and return the device's path."""
    control = os.open("/dev/loop-control", os.O_RDWR)
    try:
        for _ in range(ATTEMPTS_MAX):
            path = f"/dev/loop{fcntl.ioctl(control, LOOP_CTL_GET_FREE)}"
            device = os.open(path, os.O_RDWR)
            try:
                fcntl.ioctl(device, LOOP_SET_FD, memory)
            except OSError as error:
                # Another process took this device first.
                if error.errno != errno.EBUSY:
                    raise
            else:
                return path
            finally:
                os.close(device)
    finally:
        os.close(control)
    raise AssertionError("there is no free loop device")


def _data_ranges(file: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges that are not holes."""
    end = 0
    while True:
        try:
            start = os.lseek(file, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return
        end = os.lseek(file, start, os.SEEK_HOLE)
        yield start, end


class Ext4(FileSystem):
    """An ext4 on a loop device."""

    def __init__(self, place: Path, disk: LoopDevice, options: str) -> None:
        """Mount the file system on `disk`."""
        super().__init__(place)
        self.disk = disk
        self._options = options
        self.mount()

    def mount(self) -> None:
        run_as_admin("mount", "-t", "ext4", "-o", self._options, self.disk.path, str(self.place))

    def fail(self) -> None:
        """Trigger a file system error.  With errors=remount-ro, it then takes no writes."""
        name = Path(self.disk.path).name
        Path("/sys/fs/ext4", name, "trigger_fs_error").write_text("a test\n")

    def fail_writes(self) -> None:
        """Make the underlying disk fail all writes."""
        self.disk.fail_writes()

    def repair(self) -> None:
        """Move it to a working disk, run fsck, and mount it again.  It must not be in use."""
        self.unmount()
        self.disk.replace()
        program = shutil.which("e2fsck", path=ADMIN_PATH)
        assert program is not None, "e2fsck is not installed: install e2fsprogs"
        done = subprocess.run(
            [program, "-f", "-y", self.disk.path],
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
        )
        # 1: errors were corrected.
        assert done.returncode in (0, 1), done.stdout + done.stderr
        self.mount()


class FileSystems:
    """The file systems of one test."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._mounted: list[FileSystem] = []

    def _new_place(self) -> Path:
        place = self._directory / f"disk-{len(self._mounted) + 1}"
        place.mkdir(parents=True)
        return place

    def tmpfs(self, size: int, *, inode_count: int = 0) -> FileSystem:
        """Mount an empty file system of `size` bytes, in memory."""
        place = self._new_place()
        options = f"size={size},mode=700"
        if inode_count:
            options += f",nr_inodes={inode_count}"
        run_as_admin("mount", "-t", "tmpfs", "-o", options, "tmpfs", str(place))
        mounted = FileSystem(place)
        self._mounted.append(mounted)
        return mounted

    def ext4(self, size: int, *, options: str = "rw", below: FileSystem | None = None) -> Ext4:
        """Mount a new ext4 of `size` bytes.

        Its disk hangs while the file system `below` is frozen.
        """
        place = self._new_place()
        disk = LoopDevice(size, below)
        try:
            # Reserve no space for root, and write all tables now instead of in the background.
            lazy = "lazy_itable_init=0,lazy_journal_init=0,nodiscard"
            details = ("-m", "0", "-b", "4096", "-J", "size=4", "-E", lazy)
            run_as_admin("mkfs.ext4", "-q", "-F", *details, disk.path)
            mounted = Ext4(place, disk, options)
        except BaseException:
            disk.close()
            raise
        self._mounted.append(mounted)
        return mounted

    def close(self) -> None:
        """Unmount everything, in any state."""
        problems = []
        while self._mounted:
            each = self._mounted.pop()
            while os.path.ismount(each.place):
                try:
                    each.unmount()
                except AssertionError as problem:
                    problems.append(str(problem))
                    run_as_admin("umount", "--lazy", str(each.place))
            if isinstance(each, Ext4):
                # A concurrent test may have copied the mount into its namespace, and so keep the
                # file system below busy.  Removing the mount point detaches all copies.
                each.place.rmdir()
                each.disk.close()
        assert problems == [], problems
