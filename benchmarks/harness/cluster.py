"""A cluster of real processes on loopback, and the loads of `distlog bench` on it."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from random import SystemRandom
from typing import Any, BinaryIO

from benchmarks.harness.processes import processor_s
from distlog.client import Client
from distlog.client.tls import tls_credentials
from distlog.errors import DistlogError

# An address of this process alone.
# On 127.0.0.1, any connection of the machine could take a port that was found free.
HOST = "127." + ".".join(str(octet) for octet in SystemRandom().choices(range(2, 255), k=3))
NAMES = ("n1", "n2", "n3")
# A fourth node, which can join.
SPARE = "n4"
DISTLOG = ("-m", "distlog")
TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.02


def free_ports(count: int) -> list[int]:
    """Return ports of HOST that are free now."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind((HOST, 0))
        return [each.getsockname()[1] for each in sockets]


async def until[Result](
    condition: Callable[[], Awaitable[Result]], what: str, timeout_s: float = TIMEOUT_S
) -> Result:
    """Poll until the condition returns a true value.  An error of distlog counts as false."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with contextlib.suppress(DistlogError):
            if result := await condition():
                return result
        await asyncio.sleep(POLL_INTERVAL_S)
    raise SystemExit(f"not within {timeout_s:g} s: {what}")


def spawn(
    command: Sequence[str], output: BinaryIO, variables: dict[str, str]
) -> subprocess.Popen[bytes]:
    """Start the process of a node."""
    return subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT, env=variables)


class BenchCluster:
    """Nodes with their directories below `root`.  Each can be killed and started again."""

    def __init__(
        self,
        root: Path,
        *,
        settings: Sequence[str] = (),
        settings_of: Callable[[str], Sequence[str]] = lambda name: (),
        formation: str = "peers",
        program: Callable[[str], Sequence[str]] = lambda name: DISTLOG,
        variables: Mapping[str, str] | None = None,
        load_variables: Mapping[str, str] | None = None,
        with_tls: bool = False,
    ) -> None:
        """Describe a cluster, without starting it.

        formation: the flag that forms the cluster: "peers", "bootstrap" or "expect".
        program(name): the arguments of Python that run distlog as this node.
        variables: added to each node's environment.
        load_variables: added to the environment of `distlog bench`.
        settings_of(name): flags for one node.
        """
        self.root = root
        self._settings = settings
        self._settings_of = settings_of
        self._formation = formation
        self._program = program
        # The caller's own settings for tracing must not reach the nodes.
        kept = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
        self._environment = kept | dict(variables or {})
        self._load_environment = os.environ | dict(load_variables or {})
        self._with_tls = with_tls
        if with_tls:
            command = [sys.executable, *DISTLOG, "certs", str(root / "pki"), "--hosts", HOST]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        keys = list(
            itertools.product((*NAMES, SPARE), ("grpc", "peer", "kafka", "http", "console"))
        )
        self._ports = dict(zip(keys, free_ports(len(keys)), strict=True))
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._topic_numbers = itertools.count()

    def address(self, name: str, protocol: str = "grpc") -> str:
        """Return the address of a node for "grpc", "peer", "kafka", "http" or "console"."""
        return f"{HOST}:{self._ports[name, protocol]}"

    def addresses(self, protocol: str = "grpc") -> str:
        """Return the addresses of the three nodes, with commas."""
        return ",".join(self.address(name, protocol) for name in NAMES)

    @property
    def pids(self) -> dict[str, int]:
        """The process of each running node."""
        return {name: process.pid for name, process in self._processes.items()}

    def processor_s(self) -> dict[str, float]:
        """Return the CPU time that each running node has used so far."""
        return {name: processor_s(pid) for name, pid in self.pids.items()}

    def start(self, name: str) -> None:
        """Start a node."""
        command = [sys.executable, *self._program(name), "serve", "--node-id", name]
        command += ["--data-dir", str(self.root / name), "--listen", self.address(name)]
        for protocol in ("peer", "kafka", "http", "console"):
            command += [f"--{protocol}-listen", self.address(name, protocol)]
        command += [*self._formation_flags(name), *self._tls_flags(name), *self._settings]
        command += self._settings_of(name)
        with (self.root / f"{name}.out").open("ab") as output:
            self._processes[name] = spawn(command, output, self._environment)

    def _formation_flags(self, name: str) -> list[str]:
        if self._formation == "peers":
            return ["--peers", ",".join(f"{each}={self.address(each, 'peer')}" for each in NAMES)]
        if self._formation == "expect":
            return ["--join", self.addresses(), "--expect", str(len(NAMES))]
        return ["--bootstrap"] if name == NAMES[0] else ["--join", self.addresses()]

    def _tls_flags(self, name: str) -> list[str]:
        if not self._with_tls:
            return []
        authority = self.root / "pki" / "ca.pem"
        stem = self.root / "pki" / name
        return [
            *("--tls-ca", str(authority)),
            *("--tls-cert", f"{stem}.pem", "--tls-key", f"{stem}.key"),
        ]

    def kill(self, name: str) -> None:
        """End a node with SIGKILL."""
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def stop(self, *names: str) -> None:
        """End nodes with SIGTERM."""
        stop([self._processes.pop(name) for name in names])

    def client(self) -> Client:
        """Return a new client of the cluster."""
        files = self._tls_flags("admin")[1::2]
        credentials = tls_credentials(*files) if files else None
        return Client(self.addresses().split(","), timeout_s=TIMEOUT_S, credentials=credentials)

    def call[Result](self, action: Callable[[Client], Awaitable[Result]]) -> Result:
        """Run an action with a new client."""

        async def call() -> Result:
            async with self.client() as client:
                return await action(client)

        return asyncio.run(call())

    async def settled(self, client: Client) -> str:
        """Wait until the running nodes agree on the leader and the entries; return the leader."""

        async def leader() -> str | None:
            statuses = [await client.node_status(self.address(name)) for name in self.pids]
            states = {(each.leader_id, each.term, each.applied_index) for each in statuses}
            return statuses[0].leader_id if len(states) == 1 else None

        return str(await until(leader, "the nodes agree"))

    def roles(self) -> dict[str, str]:
        """Return the names of the "leader" and of one "follower"."""
        leader = self.call(self.settled)
        return {"leader": leader, "follower": next(each for each in NAMES if each != leader)}

    def settle(self) -> None:
        """Wait until the nodes and the disk have finished earlier work."""
        self.call(self.settled)
        subprocess.run(["sync", "--file-system", self.root], check=True)

    @contextlib.contextmanager
    def topic(self, partition_count: int = 1) -> Iterator[str]:
        """Create a topic for one load, and delete it afterwards."""
        name = f"load-{next(self._topic_numbers)}"
        self.call(lambda client: client.create_topic(name, partition_count=partition_count))
        yield name
        self.call(lambda client: client.delete_topic(name))

    def load(self, *arguments: object, program: Sequence[str] = DISTLOG) -> dict[str, Any]:
        """Run `distlog bench` with these arguments in a process of its own; return its report."""
        action, *flags = map(str, arguments)
        command = [sys.executable, *program, "bench", action, "--json"]
        command += ["--server", self.addresses(), *self._tls_flags("admin"), *flags]
        done = subprocess.run(command, capture_output=True, text=True, env=self._load_environment)
        if done.returncode:
            raise SystemExit(f"distlog bench {action} {' '.join(flags)}: {done.stderr.strip()}")
        return dict(json.loads(done.stdout))


async def fill(client: Client, size: int, record_size: int = 1024) -> None:
    """Append `size` bytes of records to the default topic."""
    records = [os.urandom(record_size)] * ((1 << 20) // record_size)
    async with client.producer() as producer:
        for _ in range(size >> 20):
            await producer.produce_many(records)


def stop(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Stop processes, and kill those that do not end in time."""
    for process in processes:
        process.terminate()
    for process in processes:
        try:
            process.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


@contextlib.contextmanager
def running_cluster(
    directory: Path, *, is_started: bool = True, **options: Any
) -> Iterator[BenchCluster]:
    """Run three nodes on fresh directories, and remove these afterwards.

    options: those of `BenchCluster`.
    """
    cluster = BenchCluster(Path(tempfile.mkdtemp(dir=directory)), **options)
    try:
        if is_started:
            for name in NAMES:
                cluster.start(name)
            cluster.call(cluster.settled)
        yield cluster
    finally:
        cluster.stop(*cluster.pids)
        shutil.rmtree(cluster.root)
