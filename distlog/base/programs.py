"""The interface through which a node runs other programs, with their files and network ports.

A node starts no other process, except its cleaner (node/cleaner_process.py).
`SystemPrograms` starts real ones; tests use a substitute that starts none.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

# Kill a program that has not ended this long after the request to stop.
GRACE_S = 1.0
# Move the output of a program aside when it is longer than this.
# So at most twice this much is kept.
OUTPUT_SIZE_MAX = 1 << 20
# This script runs in the new process before the program.  It makes the kernel stop the program when
# the node ends for any reason, and checks whether the node has ended already.  A function between
# fork and exec could hang, because the node has threads.
# Only Linux has prctl.  Elsewhere a child of the program polls for the end of either process.
BEGIN = """
import ctypes, os, signal, sys, time
node, program, library = int(sys.argv[1]), os.getpid(), ctypes.CDLL(None)
if hasattr(library, "prctl"):
    library.prctl(1, signal.SIGTERM, 0, 0, 0)
elif not os.fork():
    while os.getppid() == program:
        try:
            os.kill(node, 0)
        except OSError:
            os.kill(program, signal.SIGTERM)
            break
        time.sleep(0.2)
    os._exit(0)
if os.getppid() != node:
    os._exit(1)
os.execv(sys.argv[2], sys.argv[2:])
"""


class RunningProgram(Protocol):
    """A running process."""

    @property
    def pid(self) -> int:
        """Return the process id."""

    async def wait(self) -> int:
        """Wait until the process has ended, and return its exit status.

        If a signal ended it, the status is minus the signal's number.
        Any number of callers may wait.
        """

    async def stop(self) -> None:
        """Ask the process to end, and kill it after GRACE_S."""

    def kill(self) -> None:
        """Kill the process if it runs.  `wait` still returns when it has ended."""


class Programs(Protocol):
    """Runs other programs.  Paths are texts.  All methods except `start` may block briefly."""

    def find(self, program: str) -> str | None:
        """Return the path of a program, given by name or by path; None if it is not executable."""

    async def start(self, arguments: Sequence[str], output_path: str) -> RunningProgram:
        """Start the program at the path arguments[0].

        Its output is appended to the file at `output_path`.
        It ends with this process, and does not receive Ctrl-C from the terminal.
        Call this on the main thread.  Raises OSError.
        """

    def write_secret(self, path: str, content: bytes) -> None:
        """Create or replace a file that only this user may read.  Creates a missing directory.

        Raises OSError.
        """

    def read(self, path: str, size_max: int) -> bytes:
        """Return the first bytes of a file; b"" if it is unreadable."""

    def limit_output(self, path: str) -> None:
        """Move a program's output to `path`.1 if it exceeds OUTPUT_SIZE_MAX, and empty `path`."""

    def last_output_line(self, path: str) -> str:
        """Return the last line of the output of a program, or ""."""

    def free_port(self, host: str) -> int:
        """Return an unused TCP port of an address of this machine.

        Raises OSError for another address.
        """


class SystemPrograms:
    """Runs processes on this machine."""

    def find(self, program: str) -> str | None:
        directories = [""] if "/" in program else os.environ.get("PATH", os.defpath).split(":")
        for directory in directories:
            path = os.path.join(directory, program)
            if os.path.isfile(path) and os.access(path, os.X_OK):
                return os.path.abspath(path)
        return None

    async def start(self, arguments: Sequence[str], output_path: str) -> RunningProgram:
        # Append, so that no hole remains if the output is moved aside while the program runs.
        output = os.open(output_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-ISc",
                BEGIN,
                str(os.getpid()),
                *arguments,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        finally:
            os.close(output)
        return SystemProgram(process)

    def write_secret(self, path: str, content: bytes) -> None:
        partial = path + ".new"
        Path(partial).unlink(missing_ok=True)
        Path(path).parent.mkdir(mode=0o700, exist_ok=True)
        file = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with open(file, "wb") as writer:
            writer.write(content)
        os.replace(partial, path)

    def read(self, path: str, size_max: int) -> bytes:
        try:
            with open(path, "rb") as file:
                return file.read(size_max)
        except OSError:
            return b""

    def limit_output(self, path: str) -> None:
        try:
            if os.stat(path).st_size <= OUTPUT_SIZE_MAX:
                return
            with open(path, "r+b") as file:
                file.seek(-OUTPUT_SIZE_MAX, os.SEEK_END)
                self.write_secret(path + ".1", file.read(OUTPUT_SIZE_MAX))
                file.truncate(0)
        except FileNotFoundError:
            return

    def last_output_line(self, path: str) -> str:
        try:
            with open(path, "rb") as file:
                file.seek(max(0, os.stat(path).st_size - 4096))
                lines = file.read(4096).decode("utf-8", "replace").split("\n")
        except OSError:
            return ""
        return next((line.strip() for line in reversed(lines) if line.strip()), "")

    def free_port(self, host: str) -> int:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((host, 0))
            port: int = probe.getsockname()[1]
            return port


class SystemProgram:
    """A process on this machine."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @property
    def pid(self) -> int:
        return self._process.pid

    async def wait(self) -> int:
        return await self._process.wait()

    async def stop(self) -> None:
        if self._process.returncode is None:
            self._process.terminate()
            try:
                async with asyncio.timeout(GRACE_S):
                    await self._process.wait()
            except TimeoutError:
                self.kill()
                await self._process.wait()

    def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
