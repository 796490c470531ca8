"""Start nodes and commands quickly, by forking a process that has imported everything.

A new interpreter spends most of a node's start on imports.  The fork server imports a node's
modules, starts no thread, and forks for every node.  Each fork runs its command line with the given
variables, directory, umask and output.  Tests can kill, pause and inspect it like any process, but
/proc shows the fork server's command line and variables.

This module has both ends: `PreparedNodes` for the tests and, run as a script, the fork server.
Each request is a JSON packet, with the new process's stdout, stderr and perhaps stdin as attached
file descriptors.  The response is a number.
"""

import atexit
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
from pathlib import Path
from typing import Any

# The fork server may run the source of a release, so its part imports nothing from the tests.
SOURCE = str(Path(__file__).parents[2])
PACKET_SIZE_MAX = 1 << 17
# Forks inherit the server's hash seed.
# The nodes of a cluster need different seeds, to expose any dependence on set order.
SEED_COUNT = 3


class PreparedNode:
    """A forked node, with the parts of `subprocess.Popen` that tests use."""

    def __init__(self, nodes: PreparedNodes, pid: int) -> None:
        from tests.support.linux_calls import pidfd_open

        self.pid = pid
        self._nodes = nodes
        self._status: int | None = None
        # Becomes readable when the process exits.
        self._handle = pidfd_open(pid)
        self._end = select.poll()
        self._end.register(self._handle, select.POLLIN)

    def poll(self, timeout_s: float = 0) -> int | None:
        """Return the exit status as Popen does, or None while the node runs."""
        if self._status is None and self._end.poll(timeout_s * 1000):
            self._status = self._nodes.ask({"ended": self.pid})
            os.close(self._handle)
        return self._status

    def wait(self, timeout_s: float = 60) -> int:
        """Return the exit status.  Raises subprocess.TimeoutExpired."""
        status = self.poll(timeout_s)
        if status is None:
            raise subprocess.TimeoutExpired(f"node {self.pid}", timeout_s)
        return status

    def send_signal(self, number: int) -> None:
        # The pid cannot be reused before `poll` has returned its status.
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class PreparedNodes:
    """A handle to the fork server.  The server and its nodes end when this process does."""

    def __init__(self, source: str = SOURCE) -> None:
        """Start the fork server.  `source` is the directory that has the package."""
        # Without the last variable numpy starts threads, which makes forking unsafe.
        variables = {"PYTHONPATH": source, "PYTHONUNBUFFERED": "1", "OPENBLAS_NUM_THREADS": "1"}
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                env=os.environ | variables,
            )

    def start(
        self, arguments: Sequence[str], streams: Sequence[int], variables: dict[str, str]
    ) -> PreparedNode:
        """Run `distlog ARGUMENTS`.

        `streams` are the file descriptors for stdout, stderr and, optionally, stdin.
        """
        umask = os.umask(0o077)
        os.umask(umask)
        request = {
            "arguments": arguments,
            "variables": variables,
            "directory": os.getcwd(),
            "umask": umask,
        }
        return PreparedNode(self, self.ask(request, streams))

    def ask(self, request: dict[str, Any], descriptors: Sequence[int] = ()) -> int:
        """Send a request; return the response, a process id or an exit status."""
        socket.send_fds(self._socket, [json.dumps(request).encode()], descriptors)
        return int(self._socket.recv(PACKET_SIZE_MAX))


@cache
def _server(source: str, _number: int = 0) -> PreparedNodes:
    return PreparedNodes(source)


def prepared_nodes(node_id: str) -> PreparedNodes:
    """Return this test process's fork server for the nodes of this name."""
    return _server(SOURCE, sum(node_id.encode()) % SEED_COUNT)


def start(
    node_id: str, arguments: Sequence[str], output: int, variables: dict[str, str], source: str = ""
) -> PreparedNode:
    """Run the node `distlog ARGUMENTS`, which writes to the file descriptor `output`.

    `source` selects a release.
    """
    nodes = _server(source) if source else prepared_nodes(node_id)
    return nodes.start(arguments, [output, output], variables)


def serve(connection: socket.socket, statuses: list[int]) -> None:
    """Fork for each request until the socket closes.  A fork adds its exit status to `statuses`."""
    running: set[int] = set()
    while True:
        packet, descriptors, _flags, _sender = socket.recv_fds(connection, PACKET_SIZE_MAX, 3)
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
                statuses.append(run(request, descriptors))
                return
            running.add(answer)
            for descriptor in descriptors:
                os.close(descriptor)
        connection.send(str(answer).encode())
    # Killing is safe for exited children too: they are not reaped yet, so their pids cannot have
    # been reused.
    for pid in running:
        os.kill(pid, signal.SIGKILL)


def run(request: dict[str, Any], streams: Sequence[int]) -> int:
    """Run the requested command in this process; return its exit status."""
    from distlog.cli.main import main

    for descriptor, standard in zip(streams, (1, 2, 0), strict=False):
        os.dup2(descriptor, standard)
        os.close(descriptor)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.chdir(request["directory"])
    os.umask(request["umask"])
    os.environ.clear()
    os.environ.update(request["variables"])
    sys.argv[1:] = request["arguments"]
    return main()


def exit_early(statuses: Sequence[int]) -> None:
    """End a fork after its threads and exit handlers.

    Freeing the modules would copy every page that it shares with the server.
    """
    for status in statuses:
        sys.stdout.flush()
        os._exit(status)


def import_all() -> None:
    """Import the modules of a node, of the client and of all commands."""
    from distlog.cli.main import COMMANDS, prepare_libraries

    # Some libraries read variables on import.
    prepare_libraries()
    names = ["distlog.cli.serve", "distlog.node.serve"]
    if os.environ["PYTHONPATH"] == SOURCE:
        from distlog.node.config.variables import hide_library_variables

        # Every node would compile its patterns.
        hide_library_variables(dict(os.environ))
        names += ["distlog.client.client", "distlog.client.tls", "importlib.readers"]
        names += [command.module for command in COMMANDS]
    for name in names:
        importlib.import_module(name)


if __name__ == "__main__":
    ended: list[int] = []
    # The first handler runs last.
    atexit.register(exit_early, ended)
    gc.disable()
    import_all()
    # Spare the forks' garbage collectors from scanning all of this.
    gc.freeze()
    gc.enable()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    # Ctrl-C is meant for the tests, which then stop their nodes.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    serve(socket.socket(fileno=int(sys.argv[1])), ended)
    sys.exit(*ended)
