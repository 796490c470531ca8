"""Celery on distlog, in turns with Redis and with RabbitMQ's quorum queues.

Each broker has one prefork worker with two processes, late acknowledgements and Celery's default
prefetch.  The task does nothing, and has no result.  distlog and RabbitMQ have three nodes.

The peers need redis-server and rabbitmq-server, from Debian or conda-forge.  Redis also needs
`pip install redis`.
"""

import contextlib
import os
import secrets
import select
import shutil
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path

from benchmarks.harness.cluster import HOST, NAMES, free_ports
from benchmarks.harness.figures import Figure, percentile, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.peer_clusters import processes, until_listening
from benchmarks.harness.program import Bench, run
from benchmarks.queues import celery_app

BROKERS = DISTLOG, RABBITMQ, REDIS, SYNCED_REDIS = "distlog", "RabbitMQ", "Redis", "Redis, synced"
# Debian's program on the PATH switches to the user and the directories of the service.
RABBITMQ_SERVER = shutil.which("/usr/lib/rabbitmq/bin/rabbitmq-server") or shutil.which(
    "rabbitmq-server"
)
TIMEOUT_S = 120.0
# Between two timed tasks, so that the acknowledgement of one does not delay the next.
PAUSE_S = 0.01


class Setup:
    """A sender and a worker at one broker."""

    def __init__(self, bench: Bench, url: str) -> None:
        root = Path(tempfile.mkdtemp(dir=bench.directory))
        os.mkfifo(root / "notes")
        self._notes = os.open(root / "notes", os.O_RDWR)
        bench.callback(os.close, self._notes)
        command = [sys.executable, "-m", celery_app.__name__, url, str(root / "notes")]
        (self._worker,) = bench.enter_context(processes(root, {"worker": command}))
        app = bench.enter_context(celery_app.app_of(url))
        bench.callback(app.pool.force_close_all)
        self._task = app.signature(celery_app.TASK)

    def rates(self, count: int) -> tuple[float, float]:
        """Return the tasks a second that one thread sends, and that the worker then runs."""
        self._worker.send_signal(signal.SIGSTOP)
        try:
            began_at = time.monotonic()
            for _ in range(count):
                self._task.delay(began_at)
            sent_at = time.monotonic()
        finally:
            self._worker.send_signal(signal.SIGCONT)
        ended_at = max(started_at for _, started_at in self._read(count, pause_s=0.05))
        return count / (sent_at - began_at), count / (ended_at - sent_at)

    def send_ms(self, count: int) -> float:
        """Return the median time of `delay()` while the worker runs the tasks."""
        times_ms = []
        for _ in range(count):
            began_at = time.monotonic()
            self._task.delay(began_at)
            times_ms.append(1000 * (time.monotonic() - began_at))
        self._read(count, pause_s=0.05)
        return percentile(times_ms, 0.5)

    def latency_ms(self) -> float:
        time.sleep(PAUSE_S)
        self._task.delay(time.monotonic())
        ((sent_at, started_at),) = self._read(1, pause_s=0)
        return 1000 * (started_at - sent_at)

    def _read(self, count: int, pause_s: float) -> list[list[float]]:
        data = b""
        while data.count(b"\n") < count:
            time.sleep(pause_s)
            if not select.select([self._notes], [], [], TIMEOUT_S)[0]:
                raise SystemExit(f"no task ran within {TIMEOUT_S:g} s: {self._worker.args}")
            data += os.read(self._notes, 1 << 16)
        return [[float(each) for each in line.split()] for line in data.splitlines()]


def brokers(bench: Bench) -> list[Figure]:
    own = ";".join(f"distlog://{bench.cluster.address(name)}" for name in NAMES)
    setups = {name: Setup(bench, url) for name, url in {DISTLOG: own, **peer_urls(bench)}.items()}
    for setup in setups.values():
        setup.latency_ms()
        setup.rates(bench.size(2, 200))
    runs = defaultdict(list)
    for _ in range(bench.runs):
        for name, setup in setups.items():
            sent, done = setup.rates(bench.size(10, 1000, 5000))
            times_ms = [setup.latency_ms() for _ in range(bench.size(2, 150, 1000))]
            runs[f"one thread sends: {name}", "tasks/s"].append(sent)
            send_ms = setup.send_ms(bench.size(5, 500, 2000))
            runs[f"`delay()` beside a running worker, p50: {name}", "ms"].append(send_ms)
            runs[f"one worker runs: {name}", "tasks/s"].append(done)
            for label, share in ("p50", 0.5), ("p99", 0.99):
                key = f"from `delay()` to the start, {label}: {name}", "ms"
                runs[key].append(percentile(times_ms, share))
    return [Figure(name, unit, values) for (name, unit), values in runs.items()]


def peer_urls(bench: Bench) -> dict[str, str]:
    """Start the peers that are installed."""
    urls = {}
    if RABBITMQ_SERVER:
        urls[RABBITMQ] = bench.enter_context(rabbitmq(bench.directory))
    else:
        print("RabbitMQ is not installed: install rabbitmq-server", file=sys.stderr)
    if shutil.which("redis-server") and find_spec("redis"):
        urls[REDIS] = bench.enter_context(redis(bench.directory))
        flags = "--appendonly", "yes", "--appendfsync", "always"
        urls[SYNCED_REDIS] = bench.enter_context(redis(bench.directory, *flags))
    else:
        print("Redis is not installed: install redis-server, and pip's redis", file=sys.stderr)
    return urls


@contextlib.contextmanager
def redis(directory: Path, *flags: str) -> Iterator[str]:
    root = Path(tempfile.mkdtemp(dir=directory))
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", HOST, "--port", str(port), "--dir", str(root), *flags]
    with processes(root, {"redis": command}):
        until_listening(root, port)
        yield f"redis://{HOST}:{port}"


@contextlib.contextmanager
def rabbitmq(directory: Path) -> Iterator[str]:
    """Run three nodes, and a name server of Erlang for them alone.  Yield the first node's URL."""
    root = Path(tempfile.mkdtemp(dir=directory))
    epmd_port, *ports = free_ports(1 + 2 * len(NAMES))
    (root / ".erlang.cookie").touch(0o600)
    (root / ".erlang.cookie").write_text(secrets.token_hex())
    (root / "plugins").write_text("[].")
    cluster = ["cluster_formation.peer_discovery_backend = classic_config"]
    cluster += [
        f"cluster_formation.classic_config.nodes.{name} = {name}@localhost" for name in NAMES
    ]
    # The first node finds no other, and should not wait for one.
    cluster += ["cluster_formation.discovery_retry_limit = 1"]
    with contextlib.ExitStack() as stack:
        epmd = ["epmd", "-address", HOST, "-port", str(epmd_port)]
        stack.enter_context(processes(root, {"epmd": epmd}))
        until_listening(root, epmd_port)
        for name, port, peer_port in zip(NAMES, ports[::2], ports[1::2], strict=True):
            lines = [f"listeners.tcp.1 = {HOST}:{port}", *cluster, ""]
            (root / f"{name}.conf").write_text("\n".join(lines))
            command = [
                "env",
                f"HOME={root}",
                f"ERL_EPMD_PORT={epmd_port}",
                f"ERL_EPMD_ADDRESS={HOST}",
                f"RABBITMQ_NODENAME={name}@localhost",
                f"RABBITMQ_DIST_PORT={peer_port}",
                f"RABBITMQ_CONFIG_FILE={root / name}.conf",
                f"RABBITMQ_MNESIA_BASE={root}",
                f"RABBITMQ_LOG_BASE={root}",
                f"RABBITMQ_ENABLED_PLUGINS_FILE={root / 'plugins'}",
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=-kernel inet_dist_use_interface {127,0,0,1}",
                str(RABBITMQ_SERVER),
            ]
            stack.enter_context(processes(root, {name: command}))
            until_listening(root, port)
        yield f"amqp://{HOST}:{ports[0]}"
        replicas = {each.parts[-4] for each in root.glob("*/quorum/*/2F_CEL*")}
        assert len(replicas) == len(NAMES), f"RabbitMQ had its queues only on {replicas}"


def write(figures: Sequence[Figure], method: str) -> None:
    """Update the table of the manual, unless a peer is missing."""
    rows = defaultdict(list)
    for figure in figures:
        rows[figure.name.partition(": ")[0]].append(with_range(figure.runs, figure.unit))
    if all(len(cells) == len(BROKERS) for cells in rows.values()):
        table = [(label, *cells) for label, cells in rows.items()]
        write_table("queues.celery_brokers", method, ("Celery", *BROKERS), table)


if __name__ == "__main__":
    run(__doc__, {"brokers": brokers}, write=write)
