"""Runs, finds and stops the nodes of the Procfiles in the current directory.

    node NODE_ID HINT FLAG...   run one node; HINT is the command that starts it again
    idle                        wait until the runner ends
    check                       fail if nodes run already
    down                        stop the nodes, and with them their runner

The runner is honcho or foreman.  honcho passes no SIGHUP on, and foreman signals only its own
children.  So this program passes signals on to its node, and watches its parent.

A process counts as a node by its working directory and its arguments.  The files data/ID.pid are
only for the user: after a crash, their ids may belong to other processes.  A lock on such a file
would not help, because a container that shares the clone has other process ids.  The search needs
Linux's /proc, and also finds a node whose data/ was deleted.  After `kill -9` of honcho's main
process, its workers and their nodes live on until `down`.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

POLL_INTERVAL_S = 0.1
# A node that has not stopped after this long is killed.
STOP_TIMEOUT_S = 30.0
# The exit codes of a node that cannot run at all.
FAILED_START = (1, 2)
HOW_TO_STOP = "Stop it with Ctrl-C in its terminal, or with: make down"


class Runner:
    """The parent of this process."""

    def __init__(self) -> None:
        self._pid = os.getppid()
        self._has_signalled = False
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            # `nohup` asks to ignore SIGHUP.
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._note_signal)

    def _note_signal(self, *_: object) -> None:
        self._has_signalled = True

    @property
    def is_ending(self) -> bool:
        return self._has_signalled or os.getppid() != self._pid

    def wait(self, or_until: Callable[[], bool] = lambda: False) -> None:
        while not (self.is_ending or or_until()):
            time.sleep(POLL_INTERVAL_S)


def run_node(node_id: str, hint: str, flags: list[str]) -> None:
    runner = Runner()
    if node_id in running_nodes().values():
        sys.exit(f"{node_id} runs already.  {HOW_TO_STOP}")
    pid_file = Path("data", f"{node_id}.pid")
    pid_file.parent.mkdir(exist_ok=True)
    command = ["distlog", "serve", "--node-id", node_id, "--data-dir", f"data/{node_id}"]
    node = subprocess.Popen([*command, *flags])
    try:
        pid_file.write_text(f"{node.pid}\n")
        runner.wait(or_until=lambda: node.poll() is not None)
    finally:
        node.terminate()
        with suppress(subprocess.TimeoutExpired):
            node.wait(STOP_TIMEOUT_S)
        node.kill()
        pid_file.unlink(missing_ok=True)
    code = node.wait()
    if code in FAILED_START:
        sys.exit(code)
    if not runner.is_ending:
        status = code if code >= 0 else 128 - code
        print(
            f"{node_id} has ended (status {status}); the others go on.  "
            f"Start it again in another shell: {hint}",
            flush=True,
        )
        # A runner stops all processes as soon as one exits, but the cluster must survive a node.
        runner.wait()


def check() -> None:
    if names := ", ".join(sorted(running_nodes().values())):
        sys.exit(f"The cluster runs already, with {names}.  {HOW_TO_STOP}")


def down() -> None:
    names = ", ".join(sorted(running_nodes().values()))
    for number in (signal.SIGTERM, signal.SIGKILL):
        for pid in cluster_pids():
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while cluster_pids() and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
    if left := cluster_pids():
        sys.exit(f"these processes do not stop: {left}")
    print(f"stopped {names}" if names else "no node runs in this directory")


def cluster_pids() -> list[int]:
    """Return the processes that the runners have started, and then the nodes."""
    pids = []
    for pid, arguments in processes_here():
        match arguments:
            case [_, "deploy/local_cluster.py", "node" | "idle", *_]:
                pids.append(pid)
    return [*pids, *running_nodes()]


def running_nodes() -> dict[int, str]:
    """Return the id of each node by its process id."""
    nodes = {}
    for pid, arguments in processes_here():
        match arguments:
            case [_, program, "serve", "--node-id", node_id, "--data-dir", directory, *_]:
                if Path(program).name == "distlog" and directory == f"data/{node_id}":
                    nodes[pid] = node_id
    return nodes


def processes_here() -> Iterator[tuple[int, list[str]]]:
    """Yield the id and the arguments of each process that works in the current directory."""
    for entry in Path("/proc").glob("[0-9]*"):
        # The process may have ended, or belong to another user.
        with suppress(OSError):
            if (entry / "cwd").readlink() == Path.cwd():
                yield int(entry.name), os.fsdecode((entry / "cmdline").read_bytes()).split("\0")


def main() -> None:
    match sys.argv[1:]:
        case ["node", node_id, hint, *flags]:
            run_node(node_id, hint, flags)
        case ["idle"]:
            Runner().wait()
        case ["check"]:
            check()
        case ["down"]:
            down()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main()
    except OSError as error:
        sys.exit(str(error))
