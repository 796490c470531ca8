"""The test file systems have their stated size, fail as intended, and leave nothing behind."""

import errno
import os
import subprocess
from pathlib import Path

import pytest

from tests.support.own_network import UNSHARE, needs_own_network
from tests.system.file_systems import MIB, FileSystem, FileSystems, require_root


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    require_root()
    return tmp_path


def mounts() -> str:
    return Path("/proc/mounts").read_text()


def refused(file: Path) -> int | None:
    """Write a block to a new file; return the errno, or None on success."""
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, bytes(64 << 10))
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        return error.errno
    return None


@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
def test_ballast_fills_and_frees_file_system(directory: Path, kind: str) -> None:
    disks = FileSystems(directory)
    try:
        disk: FileSystem = disks.tmpfs(8 * MIB) if kind == "tmpfs" else disks.ext4(16 * MIB)
        assert str(disk.place) in mounts()
        assert disk.fill() > 4 * MIB
        assert refused(disk.place / "a") == errno.ENOSPC
        disk.empty()
        assert refused(disk.place / "a") is None
        assert disk.fill(left=2 * MIB) > MIB
        assert 2 * MIB <= disk.free_size < 3 * MIB
    finally:
        disks.close()
    assert str(directory) not in mounts()


def test_ext4_is_read_only_from_error_to_repair(directory: Path) -> None:
    disks = FileSystems(directory)
    try:
        disk = disks.ext4(16 * MIB, options="errors=remount-ro")
        assert refused(disk.place / "a") is None
        disk.fail()
        assert refused(disk.place / "b") == errno.EROFS
        disk.repair()
        assert refused(disk.place / "b") is None
    finally:
        disks.close()
    assert str(directory) not in mounts()


def test_failing_disk_keeps_synced_data(directory: Path) -> None:
    disks = FileSystems(directory)
    try:
        disk = disks.ext4(16 * MIB, options="errors=remount-ro")
        assert refused(disk.place / "a") is None
        disk.fail_writes()
        assert refused(disk.place / "b") in (errno.EIO, errno.EROFS)
        disk.repair()
        assert (disk.place / "a").read_bytes() == bytes(64 << 10)
        assert refused(disk.place / "c") is None
    finally:
        disks.close()
    assert str(directory) not in mounts()


def test_busy_mount_is_unmounted_and_reported(directory: Path) -> None:
    disks = FileSystems(directory)
    disk = disks.ext4(16 * MIB)
    with (disk.place / "held").open("wb"), pytest.raises(AssertionError, match="busy"):
        disks.close()
    assert str(directory) not in mounts()


@needs_own_network
def test_copy_in_another_namespace_keeps_no_disk_busy(disks):
    below = disks.ext4(40 * MIB)
    disks.ext4(20 * MIB, below=below)
    command = [*UNSHARE, "sh", "-c", "echo copied && cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as neighbour:
        assert neighbour.stdout.readline() == b"copied\n"
        disks.close()
    assert not os.path.ismount(below.place)
