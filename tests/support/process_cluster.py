"""Real nodes: `distlog serve` processes on loopback, which tests start, kill, pause and observe.

Each cluster has its own random address in 127.0.0.0/8 with free ports, so concurrent runs do not
collide.  Every wait is a condition with a deadline, and a node that exits unexpectedly fails the
test at once.  Nodes are stopped by process handle, never by name.  Their output goes to a file.
"""

import asyncio
import copy
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.client.tls import tls_credentials
from distlog.node.config.variables import is_hidden
from distlog.records.block import split_frames
from tests.support.prepared import PreparedNode
from tests.support.prepared import start as start_prepared

NODE_IDS = ("n1", "n2", "n3")
DISTLOG = (sys.executable, "-m", "distlog")
# The default topic's log, relative to a node's data directory.
DEFAULT_TOPIC = Path("groups", "0", "topics", f"{1:020d}")
# The machine may be busy.  A healthy cluster needs a tenth of this time.
TIMEOUT_S = 30.0
EXIT_TIMEOUT_S = 15.0
CALL_TIMEOUT_S = 2.0
POLL_INTERVAL_S = 0.02
POLL_INTERVAL_MAX_S = 0.2
# A poll costs a connection to each node.  So the pause between two polls grows, to this part of the
# time waited so far.
POLL_PART = 1 / 5
# The ports already handed out, by host.  Without this record, one cluster in a thousand gives the
# same port to two nodes.
GIVEN_PORTS: dict[str, set[int]] = {}
CHANNEL_OPTIONS = (
    # Otherwise a channel inherits the back-off of another test's connection to a dead node.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.max_receive_message_length", -1),
)


def environment() -> dict[str, str]:
    """Return this process's environment without the variables that a node reads or reports."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not (name.startswith(("DISTLOG_", "GRPC_", "OTEL_")) or is_hidden(name))
    }
    # Concurrent nodes would compete for the default ports.  Tests read logs as text.
    ours = {
        "DISTLOG_HTTP_LISTEN": "none",
        "DISTLOG_CONSOLE_LISTEN": "none",
        "DISTLOG_KAFKA_LISTEN": "none",
        "DISTLOG_LOG_FORMAT": "text",
    }
    return {**kept, **ours, "PYTHONUNBUFFERED": "1"}


def tls_flags(certificates: Path, name: str) -> list[str]:
    """Return the TLS flags for one holder of a certificate from `distlog certs`."""
    stem = certificates / name
    ca = certificates / "ca.pem"
    return ["--tls-ca", str(ca), "--tls-cert", f"{stem}.pem", "--tls-key", f"{stem}.key"]


def random_host() -> str:
    """Return a loopback address that nothing else is likely to use."""
    octets = random.SystemRandom().choices(range(2, 255), k=3)
    return "127." + ".".join(str(octet) for octet in octets)


def free_ports(host: str, count: int) -> list[int]:
    """Return free ports of `host`.

    No port is returned twice, because its owner may not be listening yet.  Use a `random_host`: on
    a shared one, a concurrent test may get the port meanwhile.
    """
    given = GIVEN_PORTS.setdefault(host, set())
    sockets: list[socket.socket] = []
    ports: list[int] = []
    try:
        while len(ports) < count:
            sockets.append(socket.socket())
            sockets[-1].bind((host, 0))
            port = int(sockets[-1].getsockname()[1])
            if port not in given:
                ports.append(port)
    finally:
        for each in sockets:
            each.close()
    given.update(ports)
    return ports


async def until[Found](
    condition: Callable[[], Awaitable[Found | None]],
    what: str,
    *,
    timeout_s: float = TIMEOUT_S,
    describe: Callable[[], Awaitable[str]] | None = None,
    interval_s: float = POLL_INTERVAL_S,
) -> Found:
    """Return the first result of `condition` that is neither None nor False.

    Fails with a message after `timeout_s`.
    """
    loop = asyncio.get_running_loop()
    begin = loop.time()
    never = asyncio.Event()
    while True:
        found = await condition()
        if found is not None and found is not False:
            return found
        if (waited_s := loop.time() - begin) > timeout_s:
            state = f": {await describe()}" if describe else ""
            raise AssertionError(f"not within {timeout_s:g} s: {what}{state}")
        pause_s = max(interval_s, min(POLL_PART * waited_s, POLL_INTERVAL_MAX_S))
        try:
            async with asyncio.timeout(pause_s):
                await never.wait()
        except TimeoutError:
            continue


class NodeProcess:
    """One node: its directory, its addresses, and its process while it runs."""

    def __init__(self, node_id: str, directory: Path, host: str, output: Path) -> None:
        self.node_id = node_id
        self.data_dir = directory
        self.host = host
        self.client_port, self.peer_port, self.http_port, self.kafka_port = free_ports(host, 4)
        (self.console_port,) = free_ports(host, 1)
        # The output of all the node's processes, in order.
        self.output = output
        self.arguments: list[str] = []
        # A wrapper command such as prlimit(1), which forces a new interpreter.
        self.prefix: tuple[str, ...] = ()
        # Extra environment variables.  The value "" unsets a variable.
        self.variables: dict[str, str] = {}
        self._process: subprocess.Popen[bytes] | PreparedNode | None = None

    def place(self, directory: Path) -> None:
        """Use another data directory from the next start on."""
        assert self.arguments[0] == "--data-dir"
        self.data_dir = directory
        self.arguments[1] = str(directory)

    @property
    def address(self) -> str:
        """The address for clients."""
        return f"{self.host}:{self.client_port}"

    @property
    def peer_address(self) -> str:
        return f"{self.host}:{self.peer_port}"

    @property
    def http_address(self) -> str:
        """The monitoring address, if the node's arguments enable that port."""
        return f"{self.host}:{self.http_port}"

    @property
    def kafka_address(self) -> str:
        """The address for Kafka clients, if the node's arguments enable that port."""
        return f"{self.host}:{self.kafka_port}"

    @property
    def console_url(self) -> str:
        """The URL of the console, if the node's arguments enable that port."""
        scheme = "https" if "--tls-cert" in self.arguments else "http"
        return f"{scheme}://{self.host}:{self.console_port}"

    @property
    def log_directory(self) -> Path:
        return self.data_dir / DEFAULT_TOPIC

    @property
    def is_running(self) -> bool:
        """Tell whether the test has started the node and not stopped it.

        Fails if the node exited by itself.
        """
        if self._process is None:
            return False
        status = self._process.poll()
        if status is not None:
            raise AssertionError(f"{self.node_id} ended by itself with {status}: {self.says()}")
        return True

    def says(self) -> str:
        """Return the output of the node's processes so far."""
        return self.output.read_text("utf-8", "replace") if self.output.exists() else ""

    def start(self) -> None:
        """Start the node on its directory, whatever the directory contains."""
        assert self._process is None, f"{self.node_id} runs already"
        variables = {
            name: value for name, value in (environment() | self.variables).items() if value
        }
        with self.output.open("ab") as output:
            if not self.prefix:
                arguments = ["serve", *self.arguments]
                source = self.variables.get("PYTHONPATH", "")
                self._process = start_prepared(
                    self.node_id, arguments, output.fileno(), variables, source
                )
                return
            self._process = subprocess.Popen(
                [*self.prefix, *DISTLOG, "serve", *self.arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=variables,
            )

    def kill(self) -> None:
        """Send SIGKILL now."""
        process = self._taken()
        process.kill()
        process.wait(EXIT_TIMEOUT_S)

    async def terminate(self, timeout_s: float = EXIT_TIMEOUT_S) -> int:
        """Ask the node to stop; return its exit status."""
        return await self._exit(signal.SIGTERM, timeout_s)

    async def wait_for_exit(self, timeout_s: float = EXIT_TIMEOUT_S) -> int:
        """Return the exit status of a node that ends by itself."""
        return await self._exit(None, timeout_s)

    async def _exit(self, number: signal.Signals | None, timeout_s: float) -> int:
        assert self._process is not None, f"{self.node_id} does not run"
        process = self._process
        if number is not None:
            process.send_signal(number)

        async def ended() -> int | None:
            return process.poll()

        status = await until(ended, f"{self.node_id} ends", timeout_s=timeout_s)
        self._process = None
        return status

    def pause(self) -> None:
        """Freeze the process, like a virtual machine during a migration."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.signal(signal.SIGCONT)

    @property
    def process_id(self) -> int:
        assert self._process is not None, f"{self.node_id} does not run"
        return self._process.pid

    def wipe(self) -> None:
        """Delete the node's data directory."""
        assert self._process is None, f"{self.node_id} runs"
        shutil.rmtree(self.data_dir)

    def signal(self, number: signal.Signals) -> None:
        assert self.is_running
        assert self._process is not None
        self._process.send_signal(number)

    def _taken(self) -> subprocess.Popen[bytes] | PreparedNode:
        assert self._process is not None, f"{self.node_id} does not run"
        process = self._process
        self._process = None
        return process

    def end(self) -> None:
        """Kill the node's process, if any, without waiting."""
        if self._process is not None:
            self._process.kill()

    def close(self) -> None:
        """Leave no process behind, whatever its state."""
        if self._process is not None:
            self.kill()


class ProcessCluster:
    """Nodes that know each other.  They are created stopped and empty."""

    def __init__(
        self,
        directory: Path,
        node_ids: Sequence[str] = NODE_IDS,
        settings: Sequence[str] = (),
        shards: int = 1,
    ) -> None:
        """Create stopped nodes.  `settings` are extra arguments for every node.

        With several `shards`, the nodes of shard 1 are s1n1, s1n2 and so on.  The cluster then
        starts, stops and configures the nodes of all shards, but observes only shard 0.
        """
        self._directory = directory
        self._settings = settings
        directory.mkdir(parents=True, exist_ok=True)
        host = random_host()
        self.nodes = {
            node_id: NodeProcess(node_id, directory / node_id, host, directory / f"{node_id}.out")
            for node_id in node_ids
        }
        peers = ",".join(f"{node.node_id}={node.peer_address}" for node in self)
        for node in self:
            node.arguments = [
                *("--data-dir", str(node.data_dir)),
                *("--node-id", node.node_id),
                *("--listen", node.address),
                *("--peer-listen", node.peer_address),
                *("--peers", peers),
                *settings,
            ]
        # The test's credentials for connecting; None means no TLS.
        self.credentials: grpc.ChannelCredentials | None = None
        # Each shard as a cluster of its own; empty without data shards.
        self.shards: list[ProcessCluster] = []
        for _ in range(1, shards):
            self.add_shard()

    def add_shard(self) -> ProcessCluster:
        """Create the stopped nodes of the next shard, with the settings of the constructor."""
        if not self.shards:
            self.shards = [copy.copy(self)]
        first = self.shards[0]
        for node in first:
            if len(first.nodes) == 1 and "--peers" in node.arguments:
                # Otherwise a single node does not open its peer port.
                place = node.arguments.index("--peers")
                node.arguments[place : place + 2] = ["--bootstrap"]
        number = len(self.shards)
        addresses = ",".join(node.peer_address for node in first)
        shard = ProcessCluster(
            self._directory,
            [f"s{number}{node_id}" for node_id in first.nodes],
            [*self._settings, "--shard", str(number), "--first-shard", addresses],
        )
        shard.credentials = self.credentials
        self.shards.append(shard)
        self.nodes = self.nodes | shard.nodes
        return shard

    def secure(self, certificates: Path, client: str) -> None:
        """Give each node, and the test as `client`, its certificate from `distlog certs`."""
        for node in self:
            node.arguments += tls_flags(certificates, node.node_id)
        ca, cert, key = tls_flags(certificates, client)[1::2]
        self.credentials = tls_credentials(ca, cert, key)
        for shard in self.shards:
            shard.credentials = self.credentials

    def __iter__(self) -> Any:
        return iter(self.nodes.values())

    def __getitem__(self, node_id: str) -> NodeProcess:
        return self.nodes[node_id]

    def serve_kafka(self) -> str:
        """Enable the Kafka port on every node; return the bootstrap addresses."""
        for node in self:
            node.arguments += ["--kafka-listen", node.kafka_address]
        return ",".join(node.kafka_address for node in self)

    def serve_console(self) -> None:
        """Enable the console's port on every node."""
        for node in self:
            node.arguments += ["--console-listen", f"{node.host}:{node.console_port}"]

    @property
    def addresses(self) -> str:
        """The client addresses, in the format of `--server`."""
        return ",".join(node.address for node in self)

    def start(self, *node_ids: str) -> None:
        """Start these nodes, or all by default."""
        for node_id in node_ids or self.nodes:
            self.nodes[node_id].start()

    def start_missing(self) -> None:
        """Start the nodes that do not run."""
        for node in self:
            if not node.is_running:
                node.start()

    def kill(self, *node_ids: str) -> None:
        """Send SIGKILL to these nodes, or all by default, in quick succession."""
        for node_id in node_ids or self.nodes:
            self.nodes[node_id].kill()

    async def terminate(self, *node_ids: str) -> None:
        """Stop these nodes cleanly, or all by default.  Fails unless each exits with 0."""
        named = [self.nodes[node_id] for node_id in node_ids or self.nodes]
        statuses = await asyncio.gather(*(node.terminate() for node in named))
        assert statuses == [0] * len(named), statuses

    @property
    def running(self) -> list[NodeProcess]:
        """The running nodes of shard 0."""
        return [node for node in (self.shards or [self])[0] if node.is_running]

    def close(self) -> None:
        """Kill all processes before waiting for any, because the wait may be interrupted."""
        for node in self:
            node.end()
        for node in self:
            node.close()

    # --- Observing --------------------------------------------------------------------------------

    async def status(self, node_id: str) -> log_pb2.StatusResponse | None:
        """Return the node's status, or None while it does not answer."""
        answer: log_pb2.StatusResponse | None = await self._call(
            node_id, lambda _, cluster: cluster.Status(log_pb2.StatusRequest(), **CALL)
        )
        return answer

    async def servers(self, node_id: str) -> list[log_pb2.Server] | None:
        """Return the servers of the node's own shard; None while it does not answer."""
        answer = await self._call(
            node_id, lambda log, _: log.GetServers(log_pb2.GetServersRequest(), **CALL)
        )
        if answer is None:
            return None
        own = next((each for each in answer.shards if each.shard == answer.shard), answer)
        return list(own.servers)

    async def _call(self, node_id: str, call: Callable[[Any, Any], Awaitable[Any]]) -> Any:
        async with self.channel(node_id) as channel:
            try:
                return await call(log_pb2_grpc.LogStub(channel), log_pb2_grpc.ClusterStub(channel))
            except grpc.aio.AioRpcError:
                return None

    def channel(self, node_id: str) -> grpc.aio.Channel:
        """Return a new connection to the node's client port."""
        address = self.nodes[node_id].address
        if self.credentials is None:
            return grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
        return grpc.aio.secure_channel(address, self.credentials, options=CHANNEL_OPTIONS)

    async def statuses(self, node_ids: Collection[str]) -> dict[str, log_pb2.StatusResponse | None]:
        answers = await asyncio.gather(*(self.status(node_id) for node_id in node_ids))
        return dict(zip(node_ids, answers, strict=True))

    async def all_answer(self, *node_ids: str, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until these nodes, or all running ones, answer a client."""

        async def answered() -> bool:
            wanted = node_ids or [node.node_id for node in self.running]
            return all((await self.statuses(wanted)).values())

        await until(answered, "the nodes answer", timeout_s=timeout_s, describe=self.describe)

    async def leader(self, *node_ids: str, timeout_s: float = TIMEOUT_S) -> str:
        """Wait for an agreed leader that takes writes, and return its id.

        The leader is one of these nodes, or of all running nodes, and they all must agree.
        """

        async def agreed() -> str | None:
            names = node_ids or [node.node_id for node in self.running]
            statuses = await self.statuses(names)
            leaders = {status.leader_id if status else "" for status in statuses.values()}
            if len(leaders) != 1 or leaders.isdisjoint(names):
                return None
            leader = leaders.pop()
            servers = await self.servers(leader)
            is_ready = any(server.is_leader and server.id == leader for server in servers or ())
            return leader if is_ready else None

        return await until(agreed, "one leader", timeout_s=timeout_s, describe=self.describe)

    async def all_ready(self) -> None:
        """Wait until the running nodes of all shards are ready for clients."""

        async def is_ready(node_id: str) -> bool:
            async with self.channel(node_id) as channel:
                check = health_pb2_grpc.HealthStub(channel).Check
                try:
                    answer = await check(
                        health_pb2.HealthCheckRequest(service="log.v1.Log"), **CALL
                    )
                except grpc.aio.AioRpcError:
                    return False
            return answer.status == answer.SERVING

        for node in self:
            if node.is_running:
                condition = partial(is_ready, node.node_id)
                await until(condition, f"{node.node_id} is ready", describe=self.describe)

    async def leader_of_any(self) -> str:
        """Wait until any running node leads, whether or not the others agree; return its id."""

        async def found() -> str | None:
            statuses = await self.statuses([node.node_id for node in self.running])
            leading = [status for status in statuses.values() if status and status.role == "leader"]
            newest = max(leading, key=lambda status: status.term, default=None)
            return None if newest is None else newest.node_id

        return await until(found, "a leader", describe=self.describe)

    async def followers(self) -> list[str]:
        """Wait for a leader; return the other running nodes."""
        leader = await self.leader()
        return [node.node_id for node in self.running if node.node_id != leader]

    async def high_watermark(self, node_id: str) -> int | None:
        """Return the default topic's high watermark, or None while the node does not answer."""
        status = await self.status(node_id)
        marks = (
            [each.high_watermark for each in status.topics if each.name == "default"]
            if status
            else []
        )
        return marks[0] if marks else None

    async def reach(
        self, high_watermark: int, *node_ids: str, timeout_s: float = TIMEOUT_S
    ) -> None:
        """Wait until these nodes, or all that run, have everything below `high_watermark`."""

        async def reached() -> bool:
            wanted = node_ids or [node.node_id for node in self.running]
            marks = await asyncio.gather(*(self.high_watermark(node_id) for node_id in wanted))
            return all(mark is not None and mark >= high_watermark for mark in marks)

        await until(
            reached,
            f"a high watermark of {high_watermark}",
            timeout_s=timeout_s,
            describe=self.describe,
        )

    async def describe(self) -> str:
        """Describe each running node's view in one line."""
        parts = []
        for node in self:
            status = await self.status(node.node_id) if node.is_running else None
            marks = [topic.high_watermark for topic in status.topics] if status else []
            parts.append(
                f"{node.node_id} {status.role} term={status.term} leader={status.leader_id} {marks}"
                if status
                else f"{node.node_id} does not answer"
            )
        return "; ".join(parts)

    async def read_log(self, node_id: str, high_watermark: int) -> list[tuple[int, bytes]]:
        """Return (offset, value) of all records below `high_watermark`, from this node only."""
        records: list[tuple[int, bytes]] = []
        if not high_watermark:
            return records
        async with self.channel(node_id) as channel:
            call = log_pb2_grpc.LogStub(channel).ConsumeStream(
                log_pb2.ConsumeRequest(), timeout=TIMEOUT_S
            )
            async for answer in call:
                records.append((answer.offset, answer.record))
                if len(records) == high_watermark:
                    call.cancel()
                    break
        return records

    async def read_long_log(self, node_id: str, high_watermark: int) -> list[tuple[int, bytes]]:
        """Like `read_log`, but in whole batches, which is much faster for thousands of records."""
        records: list[tuple[int, bytes]] = []
        if not high_watermark:
            return records
        async with self.channel(node_id) as channel:
            call = log_pb2_grpc.LogStub(channel).ConsumeBatch(
                log_pb2.ConsumeBatchRequest(), timeout=TIMEOUT_S
            )
            async for batch in call:
                records += enumerate(split_frames(batch.frames), batch.base_offset)
                if len(records) >= high_watermark:
                    call.cancel()
                    break
        return records[:high_watermark]


CALL = {"timeout": CALL_TIMEOUT_S}
