"""The process that runs the nodes of a test process.

The supervisor forks the nodes.  It removes them and their files when the test process has gone.

A node spends most of its start on imports.  So the supervisor imports a node's modules once, and
starts no thread, which keeps forking safe.
The test process sends each request as a line of JSON, and the supervisor confirms it at once with
the request's id.  Slow work runs in a fork, which reports on a pipe of its own.  So a test that is
interrupted while it waits delays no later request.
"""

import asyncio
import ctypes
import gc
import json
import os
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from distlog.errors import DistlogError
from distlog.node.config import load
from distlog.node.serve import run_node
from distlog.testing.peer_relays import PeerRelays
from distlog.testing.questions import QUESTIONS

# How often a process checks that its parent still runs.
PARENT_INTERVAL_S = 0.1
# A node writes this to its own descriptor when it is ready for clients.
READY = b"ready"
# For prctl(2): the signal that a process gets when its parent ends.
PR_SET_PDEATHSIG = 1
# The limit for a question to the nodes.  The test process waits longer for the response.
QUESTION_TIMEOUT_S = 50.0


class ForkedNodes:
    """Starts, signals and ends the nodes."""

    def __init__(self, connection: socket.socket, directory: str) -> None:
        self._connection = connection
        self._directory = directory
        # The process ids of the nodes by name, of the relays, and of the questions.  An id stays
        # reserved until it is waited for, even if its process has ended.
        self._pids: dict[str, int] = {}
        self._relays_pid: int | None = None
        self._question_pids: list[int] = []
        # The connection to the process of the relays, if the nodes have relays.
        self._relays: socket.socket | None = None
        # The descriptors that have arrived.  Each `start` and each `ask` takes the next one.
        self.descriptors: deque[int] = deque()

    def answer(self, request: dict[str, Any]) -> object:
        """Handle a request.  Repeating a request does no harm."""
        match request:
            case {"show": "directory"}:
                return self._directory
            case {"show": "running"}:
                self._pids = {name: pid for name, pid in self._pids.items() if not _has_ended(pid)}
                return list(self._pids)
            case {"start": name, "settings": settings}:
                self._kill(name)
                self._pids[name] = self._fork_with_pipe(partial(self._run, name, settings))
            case {"kill": name}:
                self._kill(name)
            case {"signal": number, "node": name} if name in self._pids:
                os.kill(self._pids[name], number)
            case {"wipe": name}:
                with suppress(FileNotFoundError):
                    shutil.rmtree(f"{self._directory}/{name}")
            case {"relay": ports}:
                self._relays, control = socket.socketpair()
                with control:
                    self._relays_pid = self._fork(lambda: self._run_relays(ports, control))
                self._relays.settimeout(QUESTION_TIMEOUT_S)
                # The confirmation shows that the relays listen.
                self._set_sides({})
            case {"sides": sides}:
                self._set_sides(sides)
            case {"ask": question, "arguments": arguments}:
                self._question_pids = [pid for pid in self._question_pids if not _has_ended(pid)]
                asking = partial(self._ask, question, arguments)
                self._question_pids.append(self._fork_with_pipe(asking))
            case {"cancel": "questions"}:
                self._cancel_questions()
        return None

    def end(self) -> None:
        """Kill every fork."""
        self._cancel_questions()
        for name in list(self._pids):
            self._kill(name)
        if self._relays_pid is not None:
            _end(self._relays_pid)

    def _kill(self, name: str) -> None:
        if name in self._pids:
            _end(self._pids.pop(name))

    def _cancel_questions(self) -> None:
        while self._question_pids:
            _end(self._question_pids.pop())

    def _fork_with_pipe(self, child: Callable[[int], object]) -> int:
        """Like `_fork`, and hand the request's descriptor to `child`."""
        pipe = self.descriptors.popleft()
        pid = self._fork(lambda: child(pipe))
        os.close(pipe)
        return pid

    def _fork(self, child: Callable[[], object]) -> int:
        """Fork a process that runs `child` and never outlives the supervisor; return its id."""
        supervisor_pid = os.getpid()
        pid = os.fork()
        if pid:
            return pid
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            self._connection.close()
            _end_with_parent(supervisor_pid)
            # The parent may have ended before the line above.
            if os.getppid() == supervisor_pid:
                child()
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            # Only the supervisor itself may run its exit handlers.
            os._exit(0)

    def _run(self, name: str, settings: dict[str, str], ready: int) -> None:
        """Run a node until it ends."""
        path = f"{self._directory}/{name}"
        output = os.open(f"{path}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.close(output)

        def announce(_line: str) -> None:
            # A node with a console announces twice, but the test stops listening after the first
            # announcement.
            with suppress(BrokenPipeError):
                os.write(ready, READY)

        try:
            run_node(load({"data_dir": path, **settings}, {}), announce, has_new_ports=True)
        except DistlogError as error:
            sys.stderr.write(f"{error}\n")

    def _run_relays(self, ports: dict[str, tuple[int, int]], control: socket.socket) -> None:
        asyncio.run(PeerRelays().serve(ports, control))

    def _set_sides(self, sides: dict[str, int]) -> None:
        assert self._relays is not None, "only nodes with relays are cut off"
        self._relays.sendall(_line(sides))
        if not self._relays.recv(1):
            raise ConnectionResetError("the relays have ended")

    def _ask(self, question: str, arguments: list[Any], pipe: int) -> None:
        answer: dict[str, object]
        try:
            asking = asyncio.wait_for(QUESTIONS[question](*arguments), QUESTION_TIMEOUT_S)
            answer = {"answer": asyncio.run(asking)}
        except TimeoutError:
            answer = {"error": f"the request {question} timed out"}
        except Exception as error:
            # The test waits for a response, whatever the error is.
            answer = {"error": str(error) or repr(error)}
        with suppress(BrokenPipeError), open(pipe, "wb") as file:
            file.write(_line(answer))


def _end(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def _has_ended(pid: int) -> bool:
    """Tell whether a fork has ended.  Its id is then no longer reserved."""
    return os.waitpid(pid, os.WNOHANG)[0] == pid


def _end_with_parent(parent_pid: int) -> None:
    """Have this process killed when its parent ends: on Linux by the kernel, else by a thread."""

    def watch() -> None:
        while os.getppid() == parent_pid:
            time.sleep(PARENT_INTERVAL_S)
        os._exit(1)

    library = ctypes.CDLL(None)
    if hasattr(library, "prctl"):
        library.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    else:
        threading.Thread(target=watch, name="parent", daemon=True).start()


def _line(message: object) -> bytes:
    return json.dumps(message).encode() + b"\n"


def _requests(connection: socket.socket, parent_pid: int, descriptors: deque[int]) -> Iterator[Any]:
    """Yield each request until the test process disconnects or ends; collect the descriptors."""
    rest = b""
    # The connection does not show the end of the test process, because a fork of that process may
    # hold it open.
    while os.getppid() == parent_pid:
        try:
            part, received, *_ = socket.recv_fds(connection, 4096, 1)
        except TimeoutError:
            continue
        if not part:
            return
        descriptors += received
        *lines, rest = (rest + part).split(b"\n")
        yield from map(json.loads, lines)


def serve(connection: socket.socket, parent_pid: int) -> None:
    """Handle requests until the test process has ended."""
    connection.settimeout(PARENT_INTERVAL_S)
    with tempfile.TemporaryDirectory(prefix="distlog-", ignore_cleanup_errors=True) as directory:
        nodes = ForkedNodes(connection, directory)
        try:
            for request in _requests(connection, parent_pid, nodes.descriptors):
                connection.sendall(_line({"id": request["id"], "answer": nodes.answer(request)}))
        finally:
            nodes.end()


def main() -> None:
    """Run the supervisor.

    The arguments are the descriptor of the connection, and the id of the test process.
    """
    # SIGTERM raises SystemExit, so that the files are removed then, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    # Exclude the imported objects from garbage collection in the forks.
    gc.freeze()
    gc.enable()
    serve(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]))
