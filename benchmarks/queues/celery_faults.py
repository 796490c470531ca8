"""The tasks that Celery loses or redelivers under faults, on distlog and on Redis.

Four threads send 5,000 tasks of 10 ms to two prefork workers with two processes each.  Each fault
hits in the middle of its 1,000 tasks.  distlog has three nodes.  Redis has one, which syncs each
write.  Redis needs the Debian package redis-server, and `pip install redis`.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from kombu.exceptions import OperationalError

from benchmarks.harness.cluster import HOST, NAMES, free_ports, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.pages import write_table
from benchmarks.harness.peer_clusters import until_listening
from benchmarks.harness.program import Bench, run
from benchmarks.harness.relays import Relays
from benchmarks.queues import celery_app

SENDER_COUNT = 4
WORKER_COUNT = 2
# A round ends when no task has begun for this long, and all have ended; otherwise after the second.
QUIET_S = 5.0
GIVE_UP_S = 25.0
OUTCOMES = ("lost", "redelivered", "held back")


class Distlog:
    def __init__(self, stack: contextlib.ExitStack, root: Path, relays: Relays) -> None:
        ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))
        self.url = ";".join(f"distlog://{HOST}:{port}" for port in ports.values())

        def settings_of(name: str) -> list[str]:
            return ["--advertise", f"{HOST}:{ports[name]}"]

        nodes = running_cluster(root, is_started=False, settings_of=settings_of)
        self._cluster = stack.enter_context(nodes)
        for name, port in ports.items():
            relays.add(port, self._cluster.address(name))
            self._cluster.start(name)
        self._leader = ""
        self.settle()

    def settle(self) -> None:
        self._leader = self._cluster.roles()["leader"]

    def pids(self, *, only_leader: bool) -> list[int]:
        pids = self._cluster.pids
        return [pids[self._leader]] if only_leader else list(pids.values())

    def restart_leader(self) -> None:
        self._cluster.kill(self._leader)
        self._cluster.start(self._leader)

    def held_back(self) -> str:
        return ""


class Redis:
    def __init__(self, stack: contextlib.ExitStack, root: Path, relays: Relays) -> None:
        self._root = root
        self._port, relay_port = free_ports(2)
        self.url = f"redis://{HOST}:{relay_port}"
        relays.add(relay_port, f"{HOST}:{self._port}")
        self._start()
        stack.callback(self._kill)

    def _start(self) -> None:
        flags = ["--bind", HOST, "--port", str(self._port), "--dir", str(self._root)]
        flags += ["--appendonly", "yes", "--appendfsync", "always"]
        self._process = subprocess.Popen(["redis-server", *flags], stdout=subprocess.DEVNULL)
        until_listening(self._root, self._port)

    def _kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def settle(self) -> None:
        """Do nothing: the only node leads."""

    def pids(self, *, only_leader: bool) -> list[int]:
        return [self._process.pid]

    def restart_leader(self) -> None:
        self._kill()
        self._start()

    def held_back(self) -> str:
        """Return the messages that Redis redelivers after the visibility timeout, an hour."""
        with import_module("redis").Redis(HOST, self._port) as client:
            return str(client.hvals("unacked"))


class Drill(contextlib.ExitStack):
    """A broker, its workers and a sender."""

    def __init__(self, bench: Bench, kind: type[Distlog | Redis], *, acks_late: bool) -> None:
        super().__init__()
        self._root = Path(tempfile.mkdtemp(dir=bench.directory))
        self._kind = kind
        self._acks_late = acks_late
        self._task_count = bench.size(40, 1000)
        self._time_share = bench.size(0.1, 1.0)
        self._sent_count = 0
        self._notes = self._root / "notes"
        self._notes.touch()

    def start(self) -> None:
        self._relays = self.enter_context(Relays())
        self._broker = self._kind(self, self._root, self._relays)
        self._app = self.enter_context(celery_app.app_of(self._broker.url))
        self.callback(self._app.pool.force_close_all)
        self._workers = [self._start_worker() for _ in range(WORKER_COUNT)]

    def _start_worker(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", celery_app.__name__, self._broker.url, str(self._notes)]
        command.append(celery_app.LATE if self._acks_late else celery_app.EARLY)
        output = self.enter_context((self._root / "workers.out").open("ab"))
        worker = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
        self.callback(_kill_worker, worker)
        return worker

    # --- Faults ---

    def cut_worker(self) -> None:
        with self._relays.cutting(_family_of(self._workers[0].pid)):
            time.sleep(8 * self._time_share)

    def pause_leader(self) -> None:
        self._pause(self._broker.pids(only_leader=True), 8)

    def pause_all_nodes(self) -> None:
        self._pause(self._broker.pids(only_leader=False), 20)

    def _pause(self, pids: Sequence[int], pause_s: float) -> None:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(pause_s * self._time_share)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    def kill_leader(self) -> None:
        self._broker.restart_leader()

    def kill_worker(self) -> None:
        _kill_worker(self._workers.pop(0))
        self._workers.append(self._start_worker())

    # --- A round ---

    def round(self, fault: Callable[[Drill], None]) -> dict[str, int]:
        """Send tasks during a fault, and count each of the OUTCOMES."""
        self._broker.settle()
        names = [f"task{self._sent_count + each}x" for each in range(self._task_count)]
        self._sent_count += len(names)
        self._notes.write_bytes(b"")
        with ThreadPoolExecutor(SENDER_COUNT) as senders:
            sending = senders.map(self._send, names)
            self._wait(lambda: len(self._runs("end")) >= len(names) // 4, quiet_s=0)
            fault(self)
            accepted = set(filter(None, sending))
        self._wait(lambda: accepted <= self._runs("end").keys(), QUIET_S * self._time_share)
        missing = accepted - self._runs("end").keys()
        messages = self._broker.held_back()
        held_count = sum(1 for name in missing if name in messages)
        begun = self._runs("begin")
        redelivered_count = sum(1 for name in names if begun[name] > 1)
        counts = len(missing) - held_count, redelivered_count, held_count
        return dict(zip(OUTCOMES, counts, strict=True))

    def _send(self, name: str) -> str | None:
        """Return the name unless `delay()` raises."""
        with contextlib.suppress(OperationalError):
            self._app.signature(celery_app.SLOW_TASK).delay(name)
            return name
        return None

    def _runs(self, event: str) -> Counter[str]:
        lines = (each.split() for each in self._notes.read_text().splitlines())
        return Counter(line[1] for line in lines if line[:1] == [event] and line[1:])

    def _wait(self, is_done: Callable[[], bool], quiet_s: float) -> None:
        size = 0
        grown_at = time.monotonic()
        while time.monotonic() - grown_at < (quiet_s if is_done() else GIVE_UP_S):
            time.sleep(0.2)
            if (new_size := self._notes.stat().st_size) != size:
                size = new_size
                grown_at = time.monotonic()


FAULTS = {
    "a worker's connections break for 8 s": Drill.cut_worker,
    "the leader freezes for 8 s": Drill.pause_leader,
    "all nodes freeze for 20 s": Drill.pause_all_nodes,
    "the leader is killed": Drill.kill_leader,
    "a worker is killed": Drill.kill_worker,
}
SETUPS: dict[str, tuple[type[Distlog | Redis], bool]] = {
    "distlog, defaults": (Distlog, False),
    "Redis, defaults": (Redis, False),
    "distlog, late": (Distlog, True),
    "Redis, late": (Redis, True),
}


def _family_of(pid: int) -> list[int]:
    """Return the id of a process, and those of its children."""
    tasks = Path(f"/proc/{pid}/task").glob("*/children")
    return [pid, *(int(each) for path in tasks for each in path.read_text().split())]


def _kill_worker(worker: subprocess.Popen[bytes]) -> None:
    """Kill a worker with its pool and its bridge, as the loss of its machine does."""
    if worker.poll() is None:
        for pid in _family_of(worker.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        worker.wait()


def figures_of(setup: str, bench: Bench) -> list[Figure]:
    kind, acks_late = SETUPS[setup]
    if kind is Redis and not (shutil.which("redis-server") and find_spec("redis")):
        print("Redis is not installed: install redis-server, and pip's redis", file=sys.stderr)
        return []
    runs = defaultdict(list)
    with Drill(bench, kind, acks_late=acks_late) as drill:
        drill.start()
        for label, fault in [*FAULTS.items()] * bench.runs:
            for outcome, count in drill.round(fault).items():
                runs[f"{label}: {setup}: {outcome}"].append(count)
    return [Figure(name, "tasks", values) for name, values in runs.items()]


def write(figures: Sequence[Figure], method: str) -> None:
    """Update the table of the manual, with the setups that were measured."""
    cells: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for figure in figures:
        label, setup, outcome = figure.name.split(": ")
        cells[label][setup] += [f"{figure.median:g} {outcome}"] if figure.median else []
    rows = [
        (label, *(", ".join(counts) or "0" for counts in row.values()))
        for label, row in cells.items()
    ]
    setups = next(iter(cells.values()))
    write_table("queues.celery_faults", method, ("fault", *setups), rows)


if __name__ == "__main__":
    # An exit kills the workers, which have sessions of their own.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    run(__doc__, {setup: partial(figures_of, setup) for setup in SETUPS}, write=write)
