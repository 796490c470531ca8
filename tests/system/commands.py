"""Run CLI commands as a user does: as processes with arguments, input, output and exit status."""

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.commands import run_forked
from tests.support.process_cluster import DISTLOG, TIMEOUT_S, environment


@dataclass(frozen=True, slots=True)
class Finished:
    """A command that ended."""

    status: int
    output: bytes
    # Without the waiting notice, which appears on a busy machine.
    errors: str

    @property
    def complaint(self) -> str:
        """The single line on stderr.  Fails if there is another number of lines, or a traceback."""
        lines = self.errors.splitlines()
        assert len(lines) == 1, self.errors
        return lines[0]


def without_waiting(errors: str) -> str:
    """Return a command's stderr without the waiting notice."""
    lines = errors.splitlines(keepends=True)
    return "".join(line for line in lines if not line.startswith("distlog: waiting "))


def finished(status: int, output: bytes, errors: bytes) -> Finished:
    """Return the result of a command.  Fails if it printed a traceback."""
    text = errors.decode("utf-8", "replace")
    assert "Traceback" not in text, text
    return Finished(status, output, without_waiting(text))


class Command:
    """A command that runs."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    def thread_names(self) -> list[str]:
        names = []
        for path in Path(f"/proc/{self._process.pid}/task").glob("*/comm"):
            # The thread may have ended.
            with suppress(OSError):
                names.append(path.read_text().strip())
        return names

    async def read(self, size: int, timeout_s: float = TIMEOUT_S) -> bytes:
        """Return the next `size` bytes of its output."""
        assert self._process.stdout is not None
        async with asyncio.timeout(timeout_s):
            return await self._process.stdout.readexactly(size)

    async def wait_for_remark(self, text: str) -> None:
        """Read its stderr up to a text."""
        assert self._process.stderr is not None
        async with asyncio.timeout(TIMEOUT_S):
            await self._process.stderr.readuntil(text.encode())

    async def write(self, given: bytes) -> None:
        """Write some input, and leave stdin open."""
        assert self._process.stdin is not None
        self._process.stdin.write(given)
        await self._process.stdin.drain()

    def interrupt(self) -> None:
        """Send SIGINT, as Ctrl-C does."""
        self._process.send_signal(signal.SIGINT)

    async def finish(
        self, given: bytes | None = None, timeout_s: float = 2 * TIMEOUT_S
    ) -> Finished:
        """Send any input, wait for the command to exit, and return its output."""
        async with asyncio.timeout(timeout_s):
            output, errors = await self._process.communicate(given)
        assert self._process.returncode is not None
        return finished(self._process.returncode, output, errors)


@asynccontextmanager
async def running(
    *arguments: str, variables: dict[str, str] | None = None
) -> AsyncIterator[Command]:
    """Run `distlog ARGUMENTS`; it is killed at the end of the block if it still runs."""
    process = await asyncio.create_subprocess_exec(
        *DISTLOG,
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={**environment(), **(variables or {})},
    )
    try:
        yield Command(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def run(
    *arguments: str,
    given: bytes | None = None,
    variables: dict[str, str] | None = None,
    timeout_s: float = 2 * TIMEOUT_S,
) -> Finished:
    """Run `distlog ARGUMENTS` until it exits.

    It starts from the fork server, which saves the time of its imports.
    """
    variables = environment() | (variables or {})
    return finished(*await run_forked(arguments, given or b"", variables, timeout_s))


async def run_in_new_interpreter(
    *arguments: str,
    given: bytes | None = None,
    variables: dict[str, str] | None = None,
    timeout_s: float = 2 * TIMEOUT_S,
) -> Finished:
    """Like `run`, but the command starts as it does for a user, with all its imports."""
    async with running(*arguments, variables=variables) as command:
        return await command.finish(given, timeout_s)
