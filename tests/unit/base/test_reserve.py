"""The reserve covers acknowledged writes on a full disk, and refills when there is space.

It never claims space that it lacks.
"""

import errno
import os
from pathlib import Path
from threading import Thread

import pytest

from distlog.base.disk import BLOCK_SIZE, RealDisk
from distlog.base.reserve import Reserve, ReservedDisk
from distlog.errors import DiskFailed, StorageFull
from tests.support.simulated_disk import SimulatedDisk
from tests.support.sparse_disk import SparseDisk

SIZE = 16 * BLOCK_SIZE


def blocks_of(path: Path) -> int:
    """Return the bytes that the file system has allocated to a file."""
    return path.stat().st_blocks * 512


def ballast(disk: SimulatedDisk, *, left: int = 0) -> None:
    """Fill the disk up to `left` bytes, as another program would."""
    path = "/ballast"
    file = disk.open(path, create=not disk.exists(path))
    file.reserve(file.size() + disk.free_space("/") - left)


def test_new_reserve_survives_a_power_cut() -> None:
    disk = SimulatedDisk()
    Reserve(disk, "/reserve", SIZE)
    assert disk.crash_keeping([]).size_of("/reserve") == SIZE


def test_refilled_reserve_survives_a_power_cut() -> None:
    disk = SimulatedDisk()
    reserve = Reserve(disk, "/reserve", SIZE)
    reserve.give_up(SIZE)
    disk.open("/reserve").sync()
    assert reserve.restore()
    assert disk.crash_keeping([]).size_of("/reserve") == SIZE


def full_disk() -> tuple[SimulatedDisk, Reserve, ReservedDisk]:
    disk = SimulatedDisk(capacity=100 * BLOCK_SIZE)
    reserve = Reserve(disk, "/reserve", SIZE)
    assert reserve.is_intact
    ballast(disk)
    return disk, reserve, ReservedDisk(disk, reserve)


def test_reserve_is_filled_and_unused_with_space() -> None:
    disk = SimulatedDisk(capacity=100 * BLOCK_SIZE)
    reserve = Reserve(disk, "/reserve", SIZE)
    ReservedDisk(disk, reserve).open("/a", create=True).write_at(0, [bytes(SIZE)])
    assert reserve.is_intact
    assert disk.used == 2 * SIZE


def test_write_without_space_draws_on_reserve() -> None:
    _, reserve, reserved = full_disk()
    file = reserved.open("/a", create=True)
    file.write_at(0, [b"x" * BLOCK_SIZE, b"y"])
    assert file.read_at(0, SIZE) == b"x" * BLOCK_SIZE + b"y"
    assert not reserve.is_intact
    assert reserve.held == SIZE - 2 * BLOCK_SIZE


def test_reservation_draws_only_the_minimum() -> None:
    _, reserve, reserved = full_disk()
    file = reserved.open("/a", create=True)
    assert file.reserve(BLOCK_SIZE, SIZE) == BLOCK_SIZE
    assert file.reserve(BLOCK_SIZE + 1, SIZE) == BLOCK_SIZE + 1
    assert reserve.held == SIZE - 2 * BLOCK_SIZE


def test_write_beyond_reserve_changes_nothing() -> None:
    _, reserve, reserved = full_disk()
    file = reserved.open("/a", create=True)
    with pytest.raises(StorageFull):
        file.reserve(SIZE + 1)
    assert (file.size(), reserve.held) == (0, SIZE)
    with pytest.raises(StorageFull):
        file.write_at(0, [bytes(SIZE + 1)])
    assert reserve.held == SIZE, "what is smaller can be paid for"
    file.write_at(0, [bytes(SIZE)])


def test_reserve_refills_with_space_and_margin() -> None:
    disk, reserve, reserved = full_disk()
    reserved.open("/a", create=True).write_at(0, [bytes(BLOCK_SIZE)])
    assert not reserve.restore()
    disk.remove("/ballast")
    ballast(disk, left=BLOCK_SIZE)
    assert not reserve.restore(), "just enough would be gone with the next write"
    disk.remove("/ballast")
    assert reserve.restore()
    assert reserve.is_intact


def test_reserve_refills_partly() -> None:
    disk, reserve, reserved = full_disk()
    reserved.open("/a", create=True).write_at(0, [bytes(SIZE)])
    assert reserve.held == 0
    disk.remove("/ballast")
    ballast(disk, left=SIZE // 2 + SIZE // 4)
    assert not reserve.restore()
    assert (reserve.held, disk.free_space("/")) == (SIZE // 2, SIZE // 4), "the margin stays free"
    assert not reserve.restore()
    assert reserve.held == SIZE // 2


def test_concurrent_use_leaves_no_hole(tmp_path: Path) -> None:
    """A size read before another thread's truncation would extend the file without blocks."""
    path = tmp_path / "reserve"
    size = 8 << 20
    reserve = Reserve(RealDisk(), str(path), size)

    def give_up(piece: int) -> None:
        for _ in range(32):
            reserve.give_up(piece)

    for _ in range(15):
        assert reserve.restore()
        threads = [Thread(target=give_up, args=(piece,)) for piece in (BLOCK_SIZE, 128 << 10)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert reserve.held == size - 32 * (BLOCK_SIZE + (128 << 10))
        assert blocks_of(path) >= reserve.held
    reserve.close()


def test_sparse_copy_is_reallocated_at_start(tmp_path: Path) -> None:
    """`cp --sparse=always`, tar and rsync omit runs of zeros."""
    path = tmp_path / "reserve"
    with path.open("wb") as file:
        file.truncate(1 << 20)
    assert blocks_of(path) == 0
    reserve = Reserve(RealDisk(), str(path), 1 << 20)
    assert reserve.is_intact
    assert blocks_of(path) >= 1 << 20
    reserve.close()


def test_unfillable_hole_counts_as_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk(capacity=100 * BLOCK_SIZE)
    Reserve(disk, "/reserve", SIZE).close()
    ballast(disk)
    file = disk.open("/reserve")

    def refuse(size: int, wanted: int = 0) -> int:
        raise StorageFull(path=file.path)

    monkeypatch.setattr(file, "reserve", refuse)
    monkeypatch.setattr(disk, "open", lambda path: file)
    reserve = Reserve(disk, "/reserve", SIZE)
    assert (reserve.held, reserve.is_intact) == (0, False)


def test_without_preallocation_free_space_counts() -> None:
    disk = SparseDisk(capacity=100 * BLOCK_SIZE)
    reserve = Reserve(disk, "/reserve", SIZE)
    assert not reserve.is_allocated
    assert (reserve.held, reserve.is_intact) == (SIZE, True)
    other = disk.open("/other", create=True)
    other.write_at(0, [bytes(disk.free_space("/") - 2 * SIZE)])
    reserve.refresh()
    assert reserve.is_intact
    other.write_at(other.size(), [bytes(BLOCK_SIZE)])
    reserve.refresh()
    assert (reserve.held, reserve.is_intact) == (SIZE - BLOCK_SIZE, False)
    assert not reserve.restore()
    other.truncate(other.size() - 2 * BLOCK_SIZE)
    assert not reserve.restore(), "just enough would be gone with the next write"
    disk.remove("/other")
    assert reserve.restore()
    assert reserve.is_intact


def test_reserve_tests_preallocation_when_possible() -> None:
    disk = SparseDisk(capacity=100 * BLOCK_SIZE)
    ballast = disk.open("/ballast", create=True)
    ballast.write_at(0, [bytes(100 * BLOCK_SIZE)])
    reserve = Reserve(disk, "/reserve", SIZE)
    assert (reserve.held, reserve.is_intact) == (0, False)
    disk.remove("/ballast")
    assert reserve.restore()
    assert not reserve.is_allocated


def test_real_file_system_allocates_reserve(tmp_path: Path) -> None:
    reserve = Reserve(RealDisk(), str(tmp_path / "reserve"), 1 << 20)
    assert reserve.is_allocated
    reserve.close()


def test_without_fallocate_reserve_is_unallocated(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def refuse(descriptor: int, position: int, size: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    reserve = Reserve(RealDisk(), str(tmp_path / "reserve"), 1 << 20)
    assert (reserve.held, reserve.is_allocated) == (1 << 20, False)
    reserve.close()


def test_node_starts_on_full_disk_with_less_reserve() -> None:
    disk = SimulatedDisk(capacity=SIZE // 4)
    reserve = Reserve(disk, "/reserve", SIZE)
    assert (reserve.is_intact, reserve.held) == (False, 0)
    assert not reserve.give_up(1)


def test_smaller_setting_shrinks_reserve() -> None:
    disk = SimulatedDisk(capacity=100 * BLOCK_SIZE)
    Reserve(disk, "/reserve", SIZE).close()
    reserve = Reserve(disk, "/reserve", BLOCK_SIZE)
    assert (reserve.held, disk.used) == (BLOCK_SIZE, BLOCK_SIZE)


def test_uncreatable_reserve_is_a_clear_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = SimulatedDisk()

    def refuse(path: str, **_: object) -> None:
        raise StorageFull(path=path)

    monkeypatch.setattr(disk, "open", refuse)
    with pytest.raises(DiskFailed, match="reserve"):
        Reserve(disk, "/reserve", SIZE)


def test_cause_stays_inodes_until_the_next_refresh() -> None:
    disk = SimulatedDisk()
    disk.inode_count = 80
    reserve = Reserve(disk, "reserve", 1 << 20)
    reserved = ReservedDisk(disk, reserve)
    for number in range(72):
        reserved.open(f"file-{number}", create=True).close()
    reserve.refresh()
    reserved.open("one-more", create=True).close()
    assert not reserve.is_intact
    assert reserve.cause == "inodes"
