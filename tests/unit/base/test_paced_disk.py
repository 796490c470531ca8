"""Paced removal frees a file in steps, and never takes data from another user of the file."""

import fcntl
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from distlog.base import paced_disk
from distlog.base.paced_disk import DESCRIPTORS_PART, WAIT_MAX_S, PacedDisk
from distlog.errors import DescriptorsExhausted, DiskFailed
from tests.support.interruptions import handling

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has leases")

STEP_SIZE = 4096
CONTENT = b"x" * 4 * STEP_SIZE
TIMEOUT_S = 30.0


class Paced(PacedDisk):
    """Has a virtual clock, and stays in its first pause until `finish`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(lambda: self.now, self._pause)
        self.directory = directory
        self.free_size_min = 0
        self.now = 0.0
        self.threads: set[threading.Thread] = set()
        self.is_pausing = threading.Event()
        self.may_continue = threading.Event()
        # The sizes of the waiting files at each pause, and at each sync of a directory.
        self.pauses: list[list[int]] = []
        self.syncs: list[list[int]] = []
        self.sync_error: Exception | None = None

    def _pause(self, seconds: float) -> None:
        self.threads.add(threading.current_thread())
        self.pauses.append(self.waiting())
        self.is_pausing.set()
        assert self.may_continue.wait(TIMEOUT_S)
        self.now += seconds

    def sync_directory(self, path: str) -> None:
        assert path == str(self.directory)
        self.syncs.append(self.waiting())
        if self.sync_error:
            raise self.sync_error

    def open_max(self) -> int:
        return 3 * DESCRIPTORS_PART

    def waiting(self) -> list[int]:
        """Return the sizes of the removed files that this process has open."""
        sizes = []
        for link in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):
                if link.readlink().match(f"{self.directory}/* (deleted)"):
                    sizes.append(link.stat().st_size)
        return sorted(sizes)

    def file(self, name: str = "file", content: bytes = CONTENT) -> str:
        (self.directory / name).write_bytes(content)
        return str(self.directory / name)

    def begin(self, count: int = 1) -> None:
        for number in range(count):
            self.remove(self.file(str(number)))
            assert self.is_pausing.wait(TIMEOUT_S)

    def finish(self) -> None:
        self.may_continue.set()
        for thread in self.threads:
            thread.join(TIMEOUT_S)
        assert self.waiting() == []


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Paced]:
    monkeypatch.setattr(paced_disk, "STEP_SIZE", STEP_SIZE)
    disk = Paced(tmp_path.resolve())
    yield disk
    disk.finish()


def test_name_goes_at_once_and_space_in_steps(disk: Paced) -> None:
    for _ in range(2):
        disk.pauses.clear()
        disk.is_pausing.clear()
        disk.begin()
        assert list(disk.directory.iterdir()) == []
        disk.finish()
        assert disk.pauses == [[3 * STEP_SIZE], [2 * STEP_SIZE], [STEP_SIZE], [0]]


def test_file_is_whole_until_its_removal_is_durable(disk: Paced) -> None:
    disk.begin()
    assert disk.syncs == [[len(CONTENT)]]


def test_cached_pages_go_at_once(disk: Paced, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(os, "posix_fadvise", lambda _, *rest: calls.append(rest))
    disk.begin()
    assert calls == [(0, 0, os.POSIX_FADV_DONTNEED)]


def test_failed_sync_is_reported(disk: Paced) -> None:
    disk.sync_error = DiskFailed("directory", "sync", "broken")
    with pytest.raises(DiskFailed, match="broken"):
        disk.remove(disk.file())
    assert disk.waiting() == []


def test_removal_needs_no_descriptor(disk: Paced) -> None:
    disk.sync_error = DescriptorsExhausted("directory")
    disk.remove(disk.file())
    assert disk.waiting() == list(disk.directory.iterdir()) == []


def test_reader_keeps_its_data(disk: Paced) -> None:
    with Path(disk.file()).open("rb") as reader:
        disk.remove(reader.name)
        assert (disk.waiting(), reader.read()) == ([len(CONTENT)], CONTENT)


def test_reader_that_comes_during_the_removal_keeps_its_data(
    disk: Paced, monkeypatch: pytest.MonkeyPatch
) -> None:
    readers = []
    unlink = os.unlink
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", lambda path: (readers.append(disk.open(path)), unlink(path)))
        disk.remove(disk.file())
    assert (disk.waiting(), readers[0].read_at(0, 1 << 20)) == ([len(CONTENT)], CONTENT)
    readers[0].close()


def test_own_map_keeps_its_data(disk: Paced) -> None:
    file = disk.open(disk.file())
    memory = file.map(len(CONTENT), writable=False)
    file.close()
    disk.remove(file.path)
    assert disk.syncs == [], "the map keeps a descriptor, so overlayfs refuses the lease too"
    assert bytes(memory.view()) == CONTENT
    memory.close()


def test_map_of_another_process_keeps_its_data(disk: Paced) -> None:
    # `mmap` keeps a descriptor of its own.
    # The program closes that too, except on overlayfs, where only descriptors count.
    kind = subprocess.check_output(["stat", "-f", "-c", "%T", disk.directory], text=True)
    closing = "os.close(3)" if kind.strip() == "overlayfs" else "os.closerange(3, 99)"
    program = (
        "import mmap, os, sys; data = mmap.mmap(os.open(sys.argv[1], 0), 0, "
        f"access=mmap.ACCESS_READ);{closing}; print(flush=True); input(); "
        "print(data[:].count(b'x'))"
    )
    path = disk.file()
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-Sc", program, path], stdin=pipe, stdout=pipe) as child:
        assert child.stdout is not None
        child.stdout.readline()
        disk.remove(path)
        assert disk.waiting() == []
        assert int(child.communicate(b"\n", TIMEOUT_S)[0]) == len(CONTENT)


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_other_name_keeps_its_data(disk: Paced, link: Callable[[str, str], None]) -> None:
    path = disk.file()
    link(path, f"{path}-link")
    disk.remove(f"{path}-link")
    assert (disk.waiting(), Path(path).read_bytes()) == ([], CONTENT)


def test_program_that_breaks_the_lease_does_not_end_the_process(
    disk: Paced, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = disk.file()
    call = fcntl.fcntl
    signals = []

    def breaking(descriptor: int, command: int, argument: int) -> None:
        call(descriptor, command, argument)
        if (command, argument) == (fcntl.F_SETLEASE, fcntl.F_WRLCK) and Path(path).exists():
            with pytest.raises(BlockingIOError):
                os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    monkeypatch.setattr(fcntl, "fcntl", breaking)
    with handling(lambda number, _: signals.append(number), signal.SIGIO):
        disk.remove(path)
        assert disk.is_pausing.wait(TIMEOUT_S)
    assert signals == []


@pytest.mark.parametrize("case", ["small file", "full disk", "no leases"])
def test_file_is_freed_at_once(disk: Paced, case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path = disk.file(content=bytes(STEP_SIZE) if case == "small file" else CONTENT)
    if case == "full disk":
        disk.free_size_min = 1 << 70
    elif case == "no leases":
        monkeypatch.delattr(fcntl, "F_SETLEASE")
    disk.remove(path)
    assert disk.waiting() == disk.syncs == list(disk.directory.iterdir()) == []


@pytest.mark.parametrize("case", ["full disk", "deadline"])
def test_waiting_files_are_freed_without_further_pauses(disk: Paced, case: str) -> None:
    disk.begin(3)
    if case == "full disk":
        disk.free_size_min = 1 << 70
    else:
        disk.now += WAIT_MAX_S
    disk.finish()
    assert len(disk.pauses) == 1


def test_pauses_shrink_before_the_deadline(disk: Paced) -> None:
    disk.begin(3)
    disk.now += WAIT_MAX_S - 3 * paced_disk.PAUSE_MIN_S
    disk.finish()
    assert len(disk.pauses) == 12
    assert disk.now <= WAIT_MAX_S


def test_queue_has_a_limit(disk: Paced) -> None:
    disk.begin(5)
    assert disk.waiting() == [3 * STEP_SIZE, len(CONTENT), len(CONTENT)]


def test_directory_and_missing_file_are_as_usual(disk: Paced) -> None:
    (disk.directory / "empty").mkdir()
    disk.remove(str(disk.directory / "empty"))
    with pytest.raises(DiskFailed, match="No such file"):
        disk.remove(str(disk.directory / "empty"))


def test_process_ends_without_waiting(disk: Paced) -> None:
    program = (
        "import sys, threading; from distlog.base.paced_disk import PacedDisk;paused = "
        "threading.Event(); disk = PacedDisk(sleep=lambda _: (paused.set(), "
        "threading.Event().wait()));disk.free_size_min = 0; disk.remove(sys.argv[1]); "
        "paused.wait()"
    )
    path = disk.file(content=bytes(5 << 20))
    subprocess.run([sys.executable, "-c", program, path], check=True, timeout=TIMEOUT_S)
    assert list(disk.directory.iterdir()) == []
