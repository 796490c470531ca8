"""Syncs by the real kernel: each one happens, and its completion or failure is reported once."""

import errno
import os
import select
from collections.abc import Iterator
from pathlib import Path

import pytest

from distlog.base import kernel_sync
from distlog.base.disk import RealDisk
from distlog.base.kernel_sync import IN_FLIGHT_MAX, KernelSync
from distlog.errors import DiskFailed
from tests.support.simulated_disk import SimulatedDisk


@pytest.fixture
def kernel() -> Iterator[KernelSync]:
    opened = KernelSync.open()
    assert opened is not None, "the platform that is supported has it"
    yield opened
    opened.close()


def ended(kernel: KernelSync, count: int = 1) -> list[tuple[int, DiskFailed | None]]:
    """Wait until the given number of syncs have ended, as an event loop does."""
    found: list[tuple[int, DiskFailed | None]] = []
    while len(found) < count:
        readable, _, _ = select.select([kernel.descriptor], [], [], 10)
        assert readable, "the kernel says when it has done it"
        found += kernel.finished()
    return found


def test_completion_is_reported_once(kernel: KernelSync, tmp_path: Path) -> None:
    file = RealDisk().open(str(tmp_path / "file"), create=True)
    file.write_at(0, [b"x" * 100])
    number = kernel.begin(file)
    assert ended(kernel) == [(number, None)]
    assert kernel.finished() == []
    file.close()


def test_syncs_are_distinct_and_queue_is_bounded(kernel: KernelSync, tmp_path: Path) -> None:
    disk = RealDisk()
    files = [disk.open(str(tmp_path / str(n)), create=True) for n in range(IN_FLIGHT_MAX)]
    numbers = [kernel.begin(file) for file in files]
    assert kernel.begin(files[0]) is None
    assert len(set(numbers)) == IN_FLIGHT_MAX
    assert sorted(ended(kernel, IN_FLIGHT_MAX), key=lambda each: each[0]) == [
        (number, None) for number in numbers
    ]
    assert kernel.begin(files[0]) is not None
    ended(kernel)
    for file in files:
        file.close()


def test_file_may_be_closed_during_sync(kernel: KernelSync, tmp_path: Path) -> None:
    file = RealDisk().open(str(tmp_path / "file"), create=True)
    file.write_at(0, [b"x" * (1 << 20)])
    number = kernel.begin(file)
    file.close()
    assert ended(kernel) == [(number, None)]


def test_disk_failure_names_file_and_remedy(kernel: KernelSync, tmp_path: Path) -> None:
    file = RealDisk().open(str(tmp_path / "file"), create=True)
    number = kernel.begin(file)
    assert number is not None
    ended(kernel)
    kernel._paths[number] = file.path
    found, failure = kernel._ended(number, -errno.EIO)
    assert found == number
    assert isinstance(failure, DiskFailed)
    assert failure.path == file.path
    assert "Input/output error" in str(failure)
    assert "dmesg" in str(failure)
    file.close()


def test_unsupported_file_falls_back_to_thread(kernel: KernelSync) -> None:
    reading, writing = os.pipe()

    class Pipe:
        path = "pipe"

        def descriptor(self) -> int:
            return writing

    assert kernel.begin(Pipe()) is None  # type: ignore[arg-type]
    simulated = SimulatedDisk().open("file", create=True)
    assert kernel.begin(simulated) is None
    os.close(reading)
    os.close(writing)


def test_unavailable_on_other_platforms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernel_sync, "SYSTEM_CALLS", {})
    assert KernelSync.open() is None


def test_unavailable_without_descriptor(monkeypatch: pytest.MonkeyPatch) -> None:
    def none_left(*_: object) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(os, "eventfd", none_left)
    assert KernelSync.open() is None
