"""Nodes that start without importing everything again: forked from a process that has done so.

A new interpreter spends most of a node's start on imports.  Here a process imports what a node needs, starts no thread, and forks for
every node.  The fork runs the same command line with the variables, directory, umask and output that it is given.  It is a process as any
other, which tests kill, pause and look at; but /proc shows the command line and the variables of the process that it is forked from.

This module is both ends: `PreparedNodes` for the tests, and, run with -m, the process that forks.  Each request is a packet of JSON, with
the output of a new node as a file descriptor beside it; the answer is a number.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from typing import Any

from tests.support.paths import ROOT

PACKET_SIZE_MAX = 1 << 17
# Forks have the hash seed of their process.  Nodes beside each other need different ones: then sets that decide anything are found.
SEED_COUNT = 3


class PreparedNode:
    """A node that was forked, with what is used of `subprocess.Popen`."""

    def __init__(self, nodes: PreparedNodes, pid: int) -> None:
        self.pid = pid
        self._nodes = nodes
        self._status: int | None = None
        # Readable when it has ended.
        self._handle = os.pidfd_open(pid)
        self._end = select.poll()
        self._end.register(self._handle, select.POLLIN)

    def poll(self, timeout_s: float = 0) -> int | None:
        """Return how it ended, as Popen does; None: it runs."""
        if self._status is None and self._end.poll(timeout_s * 1000):
            self._status = self._nodes.ask({"ended": self.pid})
            os.close(self._handle)
        return self._status

    def wait(self, timeout_s: float) -> int:
        """Return how it ended.  Raises subprocess.TimeoutExpired."""
        status = self.poll(timeout_s)
        if status is None:
            raise subprocess.TimeoutExpired(f"node {self.pid}", timeout_s)
        return status

    def send_signal(self, number: int) -> None:
        # Nobody else has its number before `poll` has returned its status.
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class PreparedNodes:
    """The process that forks, from outside.  It ends, and its nodes with it, when this one does."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                cwd=ROOT,
                # Without the second one numpy starts threads, and a process with threads is not to be forked.
                env=os.environ | {"PYTHONUNBUFFERED": "1", "OPENBLAS_NUM_THREADS": "1"},
            )

    def start(
        self, arguments: Sequence[str], output: int, variables: dict[str, str]
    ) -> PreparedNode:
        """Run `distlog ARGUMENTS`, which writes to the file descriptor `output`."""
        umask = os.umask(0o077)
        os.umask(umask)
        request = {
            "arguments": arguments,
            "variables": variables,
            "directory": os.getcwd(),
            "umask": umask,
        }
        return PreparedNode(self, self.ask(request, [output]))

    def ask(self, request: dict[str, Any], descriptors: Sequence[int] = ()) -> int:
        """Return the answer to a request: a process id, or a status."""
        socket.send_fds(self._socket, [json.dumps(request).encode()], descriptors)
        return int(self._socket.recv(PACKET_SIZE_MAX))


@cache
def _processes() -> tuple[PreparedNodes, ...]:
    return tuple(PreparedNodes() for _ in range(SEED_COUNT))


def prepared_nodes(node_id: str) -> PreparedNodes:
    """Return the process that forks the nodes of this name, in this process of the tests."""
    return _processes()[sum(node_id.encode()) % SEED_COUNT]


def start(
    node_id: str, arguments: Sequence[str], output: int, variables: dict[str, str]
) -> PreparedNode:
    """Run `distlog ARGUMENTS`, a node, which writes to the file descriptor `output`."""
    return prepared_nodes(node_id).start(arguments, output, variables)


def serve(connection: socket.socket) -> None:
    """Fork for each request, until nobody can ask any more."""
    running: set[int] = set()
    while True:
        packet, descriptors, _flags, _sender = socket.recv_fds(connection, PACKET_SIZE_MAX, 1)
        if not packet:
            break
        request = json.loads(packet)
        if "ended" in request:
            pid, status = os.waitpid(request["ended"], 0)
            running.remove(pid)
            answer = os.waitstatus_to_exitcode(status)
        else:
            answer = os.fork()
            if not answer:
                connection.close()
                run(request, descriptors[0])
            running.add(answer)
            os.close(descriptors[0])
        connection.send(str(answer).encode())
    # Also those that have ended: nobody has asked for their statuses, so their numbers are theirs.
    for pid in running:
        os.kill(pid, signal.SIGKILL)


def run(request: dict[str, Any], output: int) -> None:
    """Be the command that is asked for, to its end."""
    from distlog.cli.main import main

    os.dup2(output, 1)
    os.dup2(output, 2)
    os.close(output)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.chdir(request["directory"])
    os.umask(request["umask"])
    os.environ.clear()
    os.environ.update(request["variables"])
    sys.argv[1:] = request["arguments"]
    sys.exit(main())


def import_all() -> None:
    """Import what a node does."""
    from distlog.cli.main import prepare_libraries

    # Some libraries look at variables when they are loaded.
    prepare_libraries()
    for name in ("distlog.cli.serve", "distlog.node.serve"):
        importlib.import_module(name)


if __name__ == "__main__":
    import_all()
    # The forks need not look at all of it again.
    gc.freeze()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    # Ctrl-C is for the tests, which end their nodes.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    serve(socket.socket(fileno=int(sys.argv[1])))
