"""The process that runs the nodes of a test process.

The supervisor forks the nodes.  It removes them and their files when the test process has gone.

A node spends most of its start on imports.  So the supervisor imports a node's modules once, and
starts no thread, which keeps forking safe.
The test process sends one request at a time as a line of JSON, and gets a line of JSON back.
"""

from __future__ import annotations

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
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any

from distlog.client import Client
from distlog.client.admin import at_shard
from distlog.errors import DistlogError, MemberNotFound
from distlog.node.config import load
from distlog.node.serve import run_node
from distlog.testing.peer_relays import PeerRelays

# How often a process checks that its parent still runs.
PARENT_INTERVAL_S = 0.1
# A node writes this to its own descriptor when it is ready for clients.
READY = b"ready"
# For prctl(2): the signal that a process gets when its parent ends.
PR_SET_PDEATHSIG = 1
# The limit for a question to the nodes.  The test process waits longer for the response.
QUESTION_TIMEOUT_S = 50.0
POLL_INTERVAL_S = 0.05


async def create_topic(addresses: str, name: str, timeout_s: float | None) -> int:
    async with asyncio.timeout(timeout_s), Client(addresses) as client:
        return await client.create_topic(name)


async def leader(addresses: str, deposed: list[str]) -> str:
    """Return the id of the leader.  Wait if there is none, or if it is one of `deposed`."""
    async with Client(addresses) as client:
        while True:
            for member in await client.members():
                if member.is_leader and member.node_id not in deposed:
                    return member.node_id
            await asyncio.sleep(POLL_INTERVAL_S)


async def remove_member(addresses: str, shard: int, name: str) -> None:
    async with Client(addresses) as client:
        with suppress(MemberNotFound):
            await at_shard(client, shard).remove_member(name)


async def await_vote(address: str) -> None:
    """Return when the node at this address is a voter, and has committed its promotion."""
    async with Client(address) as client:
        status = await client.node_status(address)
        while status.role not in ("follower", "leader"):
            await asyncio.sleep(POLL_INTERVAL_S)
            status = await client.node_status(address)
        promotion_index = status.last_index
        while status.commit_index < promotion_index:
            await asyncio.sleep(POLL_INTERVAL_S)
            status = await client.node_status(address)


# Questions to the nodes.  A forked child asks them, because gRPC starts threads.
QUESTIONS: dict[str, Callable[..., Coroutine[Any, Any, str | int | None]]] = {
    "create_topic": create_topic,
    "leader": leader,
    "remove_member": remove_member,
    "await_vote": await_vote,
}


class ForkedNodes:
    """Starts, signals and ends the nodes."""

    def __init__(self, connection: socket.socket, directory: str) -> None:
        self._connection = connection
        self._directory = directory
        self._pids: dict[str, int] = {}
        # The connection to the process of the relays, if the nodes have relays.
        self._relays: socket.socket | None = None

    def answer(self, request: dict[str, Any], descriptors: list[int]) -> Any:
        """Handle a request.

        Args:
            descriptors: For `start`, the descriptor on which the node reports that it is ready.
        """
        match request:
            case {"start": name, "settings": settings}:
                self._pids[name] = self._fork(lambda: self._run(name, settings, *descriptors))
                os.close(*descriptors)
            case {"kill": name}:
                pid = self._pids.pop(name)
                # The process id stays reserved until it is waited for, even if the node has ended.
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            case {"signal": number, "node": name}:
                os.kill(self._pids[name], number)
            case {"wipe": name}:
                with suppress(FileNotFoundError):
                    shutil.rmtree(f"{self._directory}/{name}")
            case {"relay": ports}:
                self._relays, control = socket.socketpair()
                with control:
                    self._pids["relays"] = self._fork(lambda: self._run_relays(ports, control))
                self._relays.settimeout(QUESTION_TIMEOUT_S)
                # The confirmation shows that the relays listen.
                self._isolate([])
            case {"isolate": names}:
                self._isolate(names)
            case {"ask": question, "arguments": arguments}:
                pid = self._fork(lambda: self._ask(question, arguments))
                os.waitpid(pid, 0)
                # The fork sends the response.
                return None
        return {}

    def end(self) -> None:
        """Kill every node, and the relays."""
        for name in list(self._pids):
            self.answer({"kill": name}, [])

    def _fork(self, child: Callable[[], object]) -> int:
        """Fork a process that runs `child` and never outlives the supervisor; return its id."""
        supervisor_pid = os.getpid()
        pid = os.fork()
        if pid:
            return pid
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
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
        self._connection.close()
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
            run_node(load({"data_dir": path, **settings}, {}), announce)
        except DistlogError as error:
            sys.stderr.write(f"{error}\n")

    def _run_relays(self, ports: dict[str, tuple[int, int]], control: socket.socket) -> None:
        self._connection.close()
        asyncio.run(PeerRelays().serve(ports, control))

    def _isolate(self, names: list[str]) -> None:
        assert self._relays is not None, "only nodes with relays are isolated"
        _send(self._relays, names)
        if not self._relays.recv(1):
            raise ConnectionResetError("the relays have ended")

    def _ask(self, question: str, arguments: list[Any]) -> None:
        answer: dict[str, str | int | None]
        try:
            asking = asyncio.wait_for(QUESTIONS[question](*arguments), QUESTION_TIMEOUT_S)
            answer = {"answer": asyncio.run(asking)}
        except TimeoutError:
            answer = {"error": f"the request {question} timed out"}
        except Exception as error:
            # The test waits for a response, whatever the error is.
            answer = {"error": str(error) or repr(error)}
        _send(self._connection, answer)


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


def _send(connection: socket.socket, answer: object) -> None:
    connection.sendall(json.dumps(answer).encode() + b"\n")


def _requests(connection: socket.socket, parent_pid: int) -> Iterator[tuple[Any, list[int]]]:
    """Yield each request with its descriptors, until the test process disconnects or ends."""
    line = b""
    descriptors = []
    # The connection does not show the end of the test process, because a fork of that process may
    # hold it open.
    while os.getppid() == parent_pid:
        with suppress(TimeoutError):
            part, received, *_ = socket.recv_fds(connection, 4096, 1)
            if not part:
                return
            line += part
            descriptors += received
        if line.endswith(b"\n"):
            yield json.loads(line), descriptors
            line = b""
            descriptors = []


def serve(connection: socket.socket, parent_pid: int) -> None:
    """Handle requests until the test process has ended."""
    connection.settimeout(PARENT_INTERVAL_S)
    with tempfile.TemporaryDirectory(prefix="distlog-", ignore_cleanup_errors=True) as directory:
        nodes = ForkedNodes(connection, directory)
        try:
            _send(connection, directory)
            for request, descriptors in _requests(connection, parent_pid):
                answer = nodes.answer(request, descriptors)
                if answer is not None:
                    _send(connection, answer)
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
