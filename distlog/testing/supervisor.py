"""Controls the supervisor from the test process: sends requests, and waits for the nodes.

A test may replace `open`, `os` and `pathlib`, as `mock_open` and pyfakefs do.  So pipes and logs
are read with `posix`, the module below them.
"""

from __future__ import annotations

import itertools
import json
import os
import posix
import selectors
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from distlog.errors import NodeNotReady
from distlog.node.config.variables import is_hidden

# The supervisor's program.  It imports distlog from the same directory as this process, but nothing
# else from there, because the tests may have modules with any name in that directory.
# It disables garbage collection during the imports, which saves a twentieth of a node's start.
PROGRAM = """
import gc, sys
gc.disable()
sys.path.insert(0, sys.argv[3])
import distlog
del sys.path[0]
from distlog.testing.supervisor_process import main
main()
"""
# The limit for a response or a node's start.  A start usually takes a tenth of a second, but the
# machine may be busy with other tests.
TIMEOUT_S = 60.0
# How much of a node's output to show after a failure.
LOG_SIZE_SHOWN = 4000
# One read takes all waiting responses, so an interrupted read leaves no half line.
RESPONSES_SIZE_MAX = 1 << 16
# Prefixes of variables that would configure the nodes, or attach tools to them.
VARIABLES_LEFT_OUT = ("DISTLOG_", "GRPC_", "OTEL_", "COV", "PYTHONOPTIMIZE")


class Supervisor:
    """The process that runs the nodes (supervisor_process.py).

    The supervisor and all its nodes end at `close`, or when the test process ends.

    An exception from a signal, such as a test's timeout, may interrupt any method.  Later calls
    still work.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ids = itertools.count()
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(TIMEOUT_S)
        # The supervisor's output, in a file without a name.
        # It is read only if the supervisor dies.
        self._output = tempfile.TemporaryFile()  # noqa: SIM115
        with theirs:
            self._process = subprocess.Popen(
                [
                    sys.executable,
                    "-P",
                    "-c",
                    PROGRAM,
                    str(theirs.fileno()),
                    str(os.getpid()),
                    str(Path(__file__).parents[2]),
                ],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=subprocess.STDOUT,
                cwd="/",
                env=_environment(),
                # Ctrl-C is for the tests, which may still need the nodes.
                start_new_session=True,
            )

    @cached_property
    def directory(self) -> Path:
        """The directory with the data and the output of the nodes."""
        return Path(self.request({"show": "directory"}))

    def start(self, name: str, settings: Mapping[str, str]) -> int:
        """Start a node; return a descriptor that reports when it is ready, or has ended."""
        return self._request_with_pipe({"start": name, "settings": settings})

    def wait_until_ready(self, nodes: Mapping[str, int]) -> None:
        """Return when the nodes are ready for clients.  Raises NodeNotReady.

        Args:
            nodes: The result of `start` for each node, by name.
        """
        deadline = time.monotonic() + TIMEOUT_S
        for name, descriptor in nodes.items():
            if not _becomes_readable(descriptor, deadline):
                problem = f"it was not ready within {TIMEOUT_S:g} s"
                raise NodeNotReady(name, problem, self.log_tail(name))
            if not posix.read(descriptor, 1):
                raise NodeNotReady(name, "it ended", self.log_tail(name))

    def log_tail(self, name: str) -> str:
        """Return the last lines of a node's output; "" after `close`."""
        if self._output.closed:
            return ""
        try:
            log = posix.open(self.directory / f"{name}.log", posix.O_RDONLY)
        except FileNotFoundError:
            return ""
        try:
            start = max(0, posix.fstat(log).st_size - LOG_SIZE_SHOWN)
            tail = posix.pread(log, LOG_SIZE_SHOWN, start).decode("utf-8", "replace")
        finally:
            posix.close(log)
        # Drop the line that the limit has cut, unless there is no other.
        return (start and tail.partition("\n")[2]) or tail

    def signal(self, name: str, number: signal.Signals) -> None:
        self.request({"signal": number, "node": name})

    def ask(self, question: str, *arguments: object) -> Any:
        """Return the answer of a function in questions.py.  Raises NodeNotReady."""
        pipe = self._request_with_pipe({"ask": question, "arguments": arguments})
        try:
            line = _read_line(pipe, time.monotonic() + TIMEOUT_S)
        finally:
            posix.close(pipe)
        response = json.loads(line) if line else {"error": f"the request {question} got no answer"}
        if "error" in response:
            raise NodeNotReady("the cluster", "it refused a request of the test", response["error"])
        return response["answer"]

    def request(self, request: Mapping[str, Any], descriptors: Sequence[int] = ()) -> Any:
        """Return the supervisor's own answer.  Raises NodeNotReady if there is none."""
        with self._lock:
            request_id = next(self._ids)
            line = json.dumps({**request, "id": request_id}).encode() + b"\n"
            try:
                # One call sends the line with its descriptors, so no signal can part them.
                sent = socket.send_fds(self._socket, [line], descriptors) if descriptors else 0
                self._socket.sendall(line[sent:])
                return self._answer_to(request_id)
            except OSError as error:
                output = posix.pread(self._output.fileno(), LOG_SIZE_SHOWN, 0)
                output_text = output.decode("utf-8", "replace")
                raise NodeNotReady(
                    "the process that starts nodes", str(error), output_text
                ) from None

    def _request_with_pipe(self, request: Mapping[str, Any]) -> int:
        """Send a request that starts a fork; return the pipe on which the fork reports."""
        reading, writing = posix.pipe()
        try:
            self.request(request, [writing])
        except BaseException:
            posix.close(reading)
            raise
        finally:
            posix.close(writing)
        return reading

    def _answer_to(self, request_id: int) -> Any:
        """Skip the responses to interrupted requests.  The response to this one comes last."""
        received = b""
        while part := self._socket.recv(RESPONSES_SIZE_MAX):
            received += part
            if received.endswith(b"\n"):
                response = json.loads(received.splitlines()[-1])
                if response["id"] == request_id:
                    return response["answer"]
        raise ConnectionResetError("it has ended")

    def close(self) -> None:
        """Kill the nodes; return when they and their files are gone."""
        self._socket.close()
        self._process.wait(TIMEOUT_S)
        self._output.close()


def _read_line(pipe: int, deadline: float) -> bytes:
    """Return the only line of a pipe; b"" if the pipe ends or the deadline passes first."""
    line = b""
    while _becomes_readable(pipe, deadline) and (part := posix.read(pipe, RESPONSES_SIZE_MAX)):
        line += part
        if line.endswith(b"\n"):
            return line
    return b""


def _becomes_readable(descriptor: int, deadline: float) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(descriptor, selectors.EVENT_READ)
        return bool(selector.select(max(0.0, deadline - time.monotonic())))


def _environment() -> dict[str, str]:
    """Return the environment of the supervisor."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not (name.startswith(VARIABLES_LEFT_OUT) or is_hidden(name))
    }
    # numpy must not start threads, because the process could not fork then.
    # macOS must not abort a fork that uses its libraries.
    return {**kept, "OPENBLAS_NUM_THREADS": "1", "OBJC_DISABLE_INITIALIZE_FORK_SAFETY": "YES"}
