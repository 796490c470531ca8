"""A node's child programs, as real processes: their output, their exit, and their cleanup."""

import asyncio
import os
import select
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from distlog.base import programs
from distlog.base.programs import OUTPUT_SIZE_MAX, SystemPrograms
from tests.support.linux_calls import pidfd_open, pidfd_send_signal

SHELL = "/bin/sh"


def run_shell(script: str, output: Path) -> int:
    async def run() -> int:
        async with asyncio.timeout(20):
            running = await SystemPrograms().start([SHELL, "-c", script], str(output))
            return await running.wait()

    return asyncio.run(run())


def test_output_is_appended_and_status_returned(
    tmp_path: Path,
) -> None:
    output = tmp_path / "output"
    assert run_shell("echo one; echo two >&2; exit 3", output) == 3
    assert run_shell("echo three; echo; kill -9 $$", output) == -signal.SIGKILL
    assert output.read_text() == "one\ntwo\nthree\n\n"
    assert stat.S_IMODE(output.stat().st_mode) == 0o600
    assert SystemPrograms().last_output_line(str(output)) == "three"
    assert SystemPrograms().last_output_line(str(tmp_path / "none")) == ""


def test_unrunnable_program_ends_at_once(tmp_path: Path) -> None:
    async def run() -> int:
        running = await SystemPrograms().start([str(tmp_path / "none")], str(tmp_path / "output"))
        return await running.wait()

    assert asyncio.run(run()) != 0
    assert "No such file" in SystemPrograms().last_output_line(str(tmp_path / "output"))


def test_program_ignoring_sigterm_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(programs, "GRACE_S", 0.05)
    ready = tmp_path / "ready"
    os.mkfifo(ready)

    async def run() -> int:
        script = f"trap '' TERM; echo > {ready}; while :; do sleep 1; done"
        running = await SystemPrograms().start([SHELL, "-c", script], str(tmp_path / "output"))
        await asyncio.to_thread(ready.read_text)
        await running.stop()
        await running.stop()
        return await running.wait()

    assert asyncio.run(run()) == -signal.SIGKILL


def test_terminal_interrupt_does_not_reach_program(tmp_path: Path) -> None:
    output = tmp_path / "output"
    assert run_shell("ps -o sid= -p $$; echo $$", output) == 0
    session, pid = output.read_text().split()
    assert session == pid


PARENT = """
import asyncio, os, sys
from distlog.base.programs import SystemPrograms

async def main():
    script = f"echo $$ >{sys.argv[2]}; exec sleep 1000"
    running = await SystemPrograms().start(["/bin/sh", "-c", script], sys.argv[1])
    await running.wait()

asyncio.run(main())
"""


def test_program_ends_when_node_is_killed(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    os.mkfifo(ready)
    arguments = [sys.executable, "-c", PARENT, str(tmp_path / "output"), str(ready)]
    with subprocess.Popen(arguments) as parent:
        child = pidfd_open(int(ready.read_text()))
        parent.kill()

    readable, _, _ = select.select([child], [], [], 20)
    if not readable:
        pidfd_send_signal(child, signal.SIGKILL)
    os.close(child)
    assert readable, "the program lives on"


def test_program_of_dead_node_does_not_start(tmp_path: Path) -> None:
    nobody = [sys.executable, "-ISc", programs.BEGIN, "1", SHELL, "-c", f"echo >{tmp_path}/begun"]
    assert subprocess.run(nobody, check=False).returncode == 1
    assert list(tmp_path.iterdir()) == []


def test_secret_is_private_and_replaced_atomically(tmp_path: Path) -> None:
    path = tmp_path / "below" / "secret"
    SystemPrograms().write_secret(str(path), b"one")
    path.chmod(0o644)
    SystemPrograms().write_secret(str(path), b"two")
    assert path.read_bytes() == b"two"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert SystemPrograms().read(str(path), 2) == b"tw"
    assert SystemPrograms().read(str(path.parent), 2) == b""
    assert list(path.parent.iterdir()) == [path]


def test_output_is_bounded_while_program_runs(tmp_path: Path) -> None:
    output, said, go = (tmp_path / name for name in ("output", "said", "go"))
    os.mkfifo(said)
    os.mkfifo(go)

    async def run() -> None:
        script = f"head -c {OUTPUT_SIZE_MAX + 5} /dev/zero; echo >{said}; read x <{go}; echo z"
        running = await SystemPrograms().start([SHELL, "-c", script], str(output))
        await asyncio.to_thread(said.read_text)
        SystemPrograms().limit_output(str(output))
        assert output.stat().st_size == 0
        assert (tmp_path / "output.1").stat().st_size == OUTPUT_SIZE_MAX
        await asyncio.to_thread(go.write_text, "\n")
        await running.wait()

    asyncio.run(run())
    assert output.read_bytes() == b"z\n"
    SystemPrograms().limit_output(str(output))
    assert (tmp_path / "output.1").stat().st_size == OUTPUT_SIZE_MAX
    SystemPrograms().limit_output(str(tmp_path / "none"))


def test_programs_are_found_by_name_or_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    monkeypatch.setenv("PATH", f"/nowhere:{tmp_path}")
    assert SystemPrograms().find("program") is None
    program.chmod(0o755)
    assert SystemPrograms().find("program") == str(program)
    assert SystemPrograms().find(str(program)) == str(program)
    assert SystemPrograms().find(str(tmp_path)) is None
    monkeypatch.chdir(tmp_path)
    assert SystemPrograms().find("./program") == str(program)


def test_port_on_foreign_address_is_not_free() -> None:
    assert SystemPrograms().free_port("127.0.0.1") > 0
    with pytest.raises(OSError, match="assign"):
        SystemPrograms().free_port("192.0.2.1")
