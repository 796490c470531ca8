"""The audit log: its lines and files, floods, and failing disks."""

import asyncio
import json
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distlog.errors import ConfigurationInvalid
from distlog.security.audit import BURST_MAX, RATE_MAX, WAITING_SIZE_MAX, AuditLog
from distlog.security.rotated_file import RotatedFile


class HandClock:
    """A clock that the test advances."""

    def __init__(self) -> None:
        self.now_s = 1000.0

    def monotonic(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return int(self.now_s * 1000)


class PromptWorker:
    """Runs each job immediately."""

    def submit(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        try:
            future.set_result(function(*args))
        except OSError as error:
            future.set_exception(error)
        return future

    def sync(self, file: Any) -> asyncio.Future[None]:
        return self.submit(file.sync)

    def close(self) -> None:
        return


class Stuck(PromptWorker):
    """A worker that blocks on its disk until the test releases it."""

    def __init__(self) -> None:
        self.future: asyncio.Future[Any] | None = None

    def submit(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        self.future = self.future or asyncio.get_running_loop().create_future()
        return self.future


class Disk:
    """Lines in memory, on a disk that may be full."""

    def __init__(self) -> None:
        self.data = b""
        self.is_full = False

    def append(self, data: bytes) -> None:
        if self.is_full:
            raise OSError(28, "No space left on device")
        self.data += data

    @property
    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.data.splitlines()]


def note(audit: AuditLog, outcome: str = "DENIED", topic: str = "orders") -> None:
    audit.note(
        subject="alice",
        peer="ipv4:10.0.0.7:51034",
        method="log.v1.Log.Produce",
        topic=topic,
        outcome=outcome,
        request_id="0011",
    )


def audited(disk: Disk, body: Callable[[AuditLog, HandClock], None]) -> AuditLog:
    """Run `body`, which must not await, and close the log."""

    async def run() -> AuditLog:
        clock = HandClock()
        audit = AuditLog(disk, PromptWorker(), clock, lambda ms: f"at {ms}")
        body(audit, clock)
        assert await audit.close(5.0)
        return audit

    return asyncio.run(run())


def test_denial_line_has_only_subject_and_request() -> None:
    disk = Disk()
    audited(disk, lambda audit, clock: note(audit))
    assert disk.lines == [
        {
            "time": "at 1000000",
            "subject": "alice",
            "peer": "ipv4:10.0.0.7:51034",
            "method": "log.v1.Log.Produce",
            "topic": "orders",
            "outcome": "DENIED",
            "request_id": "0011",
        }
    ]


def test_name_cannot_inject_a_line() -> None:
    disk = Disk()
    audited(disk, lambda audit, clock: note(audit, topic='x\n{"subject": "root"}'))
    assert [line["topic"] for line in disk.lines] == ['x\n{"subject": "root"}']


def test_denial_flood_is_bounded_and_spares_admin() -> None:
    disk = Disk()

    def flood(audit: AuditLog, clock: HandClock) -> None:
        for _ in range(BURST_MAX + 5000):
            note(audit)
        note(audit, outcome="DONE")
        clock.now_s += 1
        for _ in range(1000):
            note(audit)

    audit = audited(disk, flood)
    denied = [line for line in disk.lines if line.get("outcome") == "DENIED"]
    assert len(denied) == BURST_MAX + RATE_MAX
    left_out = [line["left_out"] for line in disk.lines if "left_out" in line]
    assert left_out == [5000, 1000 - RATE_MAX]
    assert audit.left_out_count == sum(left_out)
    assert sum(line.get("outcome") == "DONE" for line in disk.lines) == 1


def test_full_disk_is_logged_once_and_recovers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    disk = Disk()

    async def run() -> None:
        audit = AuditLog(disk, PromptWorker(), HandClock(), str)
        for is_full in (False, True, True, True, False):
            disk.is_full = is_full
            note(audit)
            assert await audit.close(5.0)
        assert (audit.written_count, audit.lost_count) == (2, 3)

    asyncio.run(run())
    said = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert [level for level, _ in said] == ["ERROR", "WARNING"]
    assert "No space left" in said[0][1]
    assert "lost_lines=3" in said[1][1]


async def test_queue_for_slow_disk_is_bounded() -> None:
    clock = HandClock()
    worker = Stuck()
    audit = AuditLog(Disk(), worker, clock, str)
    for _ in range(30_000):
        clock.now_s += 1
        note(audit)
        if worker.future is None:
            await asyncio.sleep(0)
    assert audit.lost_count > 0
    assert audit._waiting_size <= WAITING_SIZE_MAX
    assert worker.future is not None
    # A stopping node does not wait forever for the disk either.
    assert not await audit.close(0.01)
    worker.future.set_result(None)
    assert await audit.close(5.0)


def test_stop_does_not_wait_for_hung_disk(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def run() -> None:
        worker = Stuck()
        audit = AuditLog(Disk(), worker, HandClock(), str)
        note(audit)
        async with asyncio.timeout(10):
            assert not await audit.close(timeout_s=0.01)
        assert worker.future is not None
        worker.future.set_result(None)
        assert await audit.close()

    asyncio.run(run())
    assert "the disk does not respond" in caplog.text


# --- The files
# --------------------------------------------------------------------------------------


def test_files_are_private_and_rotated(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    path.touch(0o644)
    file = RotatedFile(str(path), size_max=100, count_max=3)
    for number in range(40):
        file.append(b"line %2d, of twenty-five.\n" % number)
    names = sorted(each.name for each in tmp_path.iterdir())
    assert names == ["audit.log", "audit.log.1", "audit.log.2"]
    contents = [(tmp_path / name).read_bytes() for name in reversed(names)]
    assert b"".join(contents) == b"".join(b"line %2d, of twenty-five.\n" % n for n in range(28, 40))
    assert all(len(content) <= 100 for content in contents)
    for each in tmp_path.iterdir():
        assert stat.S_IMODE(each.stat().st_mode) == 0o600


def test_burst_does_not_exceed_file_size_limit(tmp_path: Path) -> None:
    """After a slow write, all lines that queued up are written at once."""
    path = tmp_path / "audit.log"
    file = RotatedFile(str(path), size_max=100, count_max=4)
    file.append(b"first\n")
    lines = [b"line %03d\n" % number for number in range(40)]
    file.append(b"".join(lines))
    newest_last = [Path(f"{path}.{number}") for number in (3, 2, 1)] + [path]
    assert b"".join(each.read_bytes() for each in newest_last) == b"first\n" + b"".join(lines)
    assert max(each.stat().st_size for each in newest_last) <= 100


def test_single_file_restarts_when_full(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    file = RotatedFile(str(path), size_max=30, count_max=1)
    for number in range(5):
        file.append(b"line %d, of twenty-five..\n" % number)
    assert path.read_bytes() == b"line 4, of twenty-five..\n"


def test_moved_file_is_recreated(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    file = RotatedFile(str(path), size_max=1000, count_max=2)
    file.append(b"first\n")
    path.rename(tmp_path / "elsewhere")
    file.append(b"second\n")
    assert path.read_bytes() == b"second\n"


def test_symlink_is_not_followed(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    other = tmp_path / "other"
    other.write_bytes(b"precious")
    path.symlink_to(other)
    with pytest.raises(OSError, match="symbolic"):
        RotatedFile(str(path), size_max=1000, count_max=2).append(b"x\n")
    assert other.read_bytes() == b"precious"


@pytest.mark.parametrize("name", ["missing/audit.log", "directory"])
def test_unusable_path_is_refused_at_start(tmp_path: Path, name: str) -> None:
    (tmp_path / "directory").mkdir()
    with pytest.raises(ConfigurationInvalid, match=name):
        RotatedFile(str(tmp_path / name), size_max=1000, count_max=2).check_writable()


def test_usable_path_gets_a_file(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    RotatedFile(str(path), size_max=1000, count_max=2).check_writable()
    assert path.read_bytes() == b""
