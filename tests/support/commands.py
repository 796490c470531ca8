"""Run commands in this process, or in a subprocess when pipes and exit codes matter."""

import argparse
import asyncio
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from types import ModuleType

from distlog.cli.common.arguments import CommandParser
from tests.support.fake_cluster import FakeCluster
from tests.support.prepared import prepared_nodes

PROCESS_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Finished:
    """The exit code and output of a process."""

    code: int
    # Empty if the output was not piped.
    output: bytes
    error: str


def parsed(module: ModuleType, cluster: FakeCluster | None, *arguments: str) -> argparse.Namespace:
    """Return the arguments as `main` hands them to the command, with the cluster's addresses."""
    parser = CommandParser(prog=f"distlog {module.__name__.rpartition('.')[2]}")
    module.add_arguments(parser)
    server = ["--server", ",".join(cluster.addresses)] if cluster else []
    return parser.parse([*arguments, *server])


def environment(**variables: str) -> dict[str, str]:
    """Return this process's environment without distlog's variables."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("DISTLOG_")}
    return {**kept, **variables}


async def start(
    *arguments: str,
    stdin: int = asyncio.subprocess.DEVNULL,
    stdout: int = asyncio.subprocess.PIPE,
    flags: tuple[str, ...] = (),
) -> asyncio.subprocess.Process:
    """Start `distlog` as a process with pipes.  `flags` go to the Python interpreter."""
    return await asyncio.create_subprocess_exec(
        sys.executable,
        *flags,
        "-m",
        "distlog",
        *arguments,
        stdin=stdin,
        stdout=stdout,
        stderr=asyncio.subprocess.PIPE,
        env=environment(),
    )


async def finish(process: asyncio.subprocess.Process, stdin: bytes | None = None) -> Finished:
    """Send input to a process and wait for it to exit; kill it on timeout."""
    try:
        async with asyncio.timeout(PROCESS_TIMEOUT_S):
            output, error = await process.communicate(stdin)
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode is not None
    return Finished(process.returncode, output or b"", error.decode())


async def distlog(
    *arguments: str, stdin: bytes | None = None, flags: tuple[str, ...] = ()
) -> Finished:
    """Run `distlog` in a subprocess until it exits.  Only `flags` need a new interpreter."""
    if not flags:
        code, output, error = await run_forked(arguments, stdin or b"", environment())
        return Finished(code, output, error.decode())
    pipe = asyncio.subprocess.DEVNULL if stdin is None else asyncio.subprocess.PIPE
    return await finish(await start(*arguments, stdin=pipe, flags=flags), stdin)


async def run_forked(
    arguments: Sequence[str],
    given: bytes,
    variables: dict[str, str],
    timeout_s: float = PROCESS_TIMEOUT_S,
) -> tuple[int, bytes, bytes]:
    """Run a command from the fork server, which has done the imports already.

    Return the exit code, stdout and stderr.
    """
    loop = asyncio.get_running_loop()
    stdin = os.pipe()
    stdout = os.pipe()
    stderr = os.pipe()
    theirs = stdout[1], stderr[1], stdin[0]
    process = prepared_nodes("command").start(arguments, theirs, variables)
    for descriptor in theirs:
        os.close(descriptor)
    try:
        writer, _ = await loop.connect_write_pipe(asyncio.Protocol, os.fdopen(stdin[1], "wb"))
        writer.write(given)
        writer.write_eof()
        async with asyncio.timeout(timeout_s):
            output, errors = await asyncio.gather(read_all(stdout[0]), read_all(stderr[0]))
        return process.wait(timeout_s), output, errors
    finally:
        process.kill()
        process.wait(PROCESS_TIMEOUT_S)


async def read_all(descriptor: int) -> bytes:
    """Read a pipe to its end, and close it."""
    reader = asyncio.StreamReader()
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(descriptor, "rb")
    )
    try:
        return await reader.read()
    finally:
        transport.close()
