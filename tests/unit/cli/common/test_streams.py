"""The standard output of a command: every byte arrives, or the command fails."""

import asyncio
import io
import os
import signal
import socket
import subprocess
import sys
import threading

import pytest

from distlog.cli.common.streams import WholeWriter, until_read
from distlog.cli.records.lines import wait_until_readable
from tests.support.commands import environment, finish, start
from tests.support.fake_cluster import FakeCluster

# More than a pipe holds.
SIZE = 1 << 20


def test_partial_writes_lose_nothing() -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    content = os.urandom(SIZE)
    got: list[bytes] = []

    def read() -> None:
        with open(reading, "rb") as file:
            got.append(file.read())

    reader = threading.Thread(target=read)
    reader.start()
    assert WholeWriter(writing).write(content) == SIZE
    os.close(writing)
    reader.join()
    assert got == [content]


@pytest.mark.slow
async def test_unbuffered_nonblocking_pipe_loses_nothing() -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"x" * 1000] * 500)
        reading, writing = os.pipe()
        os.set_blocking(writing, False)
        process = await start(
            "consume", "--server", cluster.addresses[0], stdout=writing, flags=("-u",)
        )
        os.close(writing)
        size = 0
        while True:
            await wait_until_readable(reading)
            chunk = os.read(reading, SIZE)
            if not chunk:
                break
            size += len(chunk)
        os.close(reading)
        finished = await finish(process)
        assert (finished.code, finished.error, size) == (0, "", 500 * 1001)


async def test_idle_tail_ends_when_reader_closes() -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"one"])
        reading, writing = os.pipe()
        server = cluster.addresses[0]
        process = await start("consume", "--follow", "--server", server, stdout=writing)
        os.close(writing)
        await wait_until_readable(reading)
        assert os.read(reading, 100) == b"one\n"
        os.close(reading)
        finished = await finish(process)
        assert (finished.code, finished.error) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize("closed", [">&-", "<&- >&- 2>&-"])
def test_command_with_closed_stdout_succeeds(closed: str) -> None:
    command = [sys.executable, "-m", "distlog", "--version"]
    done = subprocess.run(["sh", "-c", f'exec "$@" {closed}', "sh", *command], env=environment())
    assert done.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("arguments", ["-u -m distlog --version", "-m distlog consume --help"])
def test_a_full_disk_fails_a_command(arguments: str) -> None:
    with open("/dev/full", "wb") as full:
        command = [sys.executable, *arguments.split()]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, env=environment())
    assert done.returncode == 1
    assert done.stderr == b"distlog: error: No space left on device\n"


def test_help_into_closed_pipe_succeeds() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    command = [sys.executable, "-m", "distlog", "consume", "--help"]
    done = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, env=environment())
    os.close(writing)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.slow
async def test_sigterm_works_as_pid_1_and_in_background() -> None:
    async with FakeCluster() as cluster:
        cluster.fill([b"one"])
        # A shell starts a script's background jobs this way.
        ignoring = (
            "import os, signal, sys; signal.signal(signal.SIGINT, signal.SIG_IGN); "
            "os.execv(sys.executable, sys.argv[1:])"
        )
        command = [sys.executable, "-m", "distlog", "consume", "--follow", "--server"]
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", ignoring, *command, cluster.addresses[0]),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=environment(),
        )
        assert process.stdout is not None
        assert await process.stdout.readline() == b"one\n"
        # A background job must ignore Ctrl-C.
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGTERM)
        finished = await finish(process)
        # The process must exit by itself.
        # An unhandled signal would give -15, and PID 1 would ignore it.
        assert (finished.code, finished.error) == (128 + signal.SIGTERM, "")


INTERRUPTED_WRITE = """
import os
from distlog.cli.common.streams import prepare_streams

def write_a_part(file, data, write=os.write):
    os.write = write
    write(file, data[:2])
    raise KeyboardInterrupt

prepare_streams()
os.write = write_a_part
try:
    print("one", flush=True)
except KeyboardInterrupt:
    pass
"""


def test_interrupted_write_is_not_repeated_at_the_exit() -> None:
    command = [sys.executable, "-c", INTERRUPTED_WRITE]
    done = subprocess.run(command, capture_output=True, env=environment())
    assert (done.returncode, done.stdout, done.stderr) == (0, b"on", b"")


def socket_pair() -> list[int]:
    return [each.detach() for each in socket.socketpair()]


@pytest.mark.parametrize("make_ends", [os.pipe, socket_pair])
@pytest.mark.parametrize("takes_all", [True, False])
async def test_wait_ends_when_the_reader_has_all_or_has_gone(make_ends, *, takes_all: bool) -> None:
    reading, writing = make_ends()
    with io.FileIO(writing, "w") as output:
        output.write(b"a\nb\n")
        os.read(reading, 2)
        waiting = asyncio.create_task(until_read(output))
        await asyncio.sleep(0)
        assert not waiting.done()
        if takes_all:
            os.read(reading, 2)
        os.close(reading)
        (outcome,) = await asyncio.gather(waiting, return_exceptions=True)
    assert outcome is None if takes_all else isinstance(outcome, BrokenPipeError)
