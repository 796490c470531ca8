"""Sends requests to the Kafka listeners of a simulated cluster, and records the responses."""

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import PolicyEnforcer
from distlog.security.logins import Logins
from distlog.security.policy import Permission, Policy
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.common.quotas import Meters
from distlog.server.common.write_budget import WriteBudget
from distlog.server.kafka.listen import KafkaListener
from distlog.server.kafka.steps.topic_ids import find_uuid
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_protocol import SIZE, read_response, request
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_machine import SimulatedWorker
from tests.support.stories import log_of, simulated, wait_for_leader

PORT = 9092
# A client of the leader.
LEADER = "leader"
# A client of a follower.
FOLLOWER = "follower"
# A client to whom the leader's policy allows nothing.
DENIED = "denied"
# The random end of a member id.
MEMBER_SUFFIX = re.compile(rb"(?<=-)[0-9a-f]{32}")


class Connection(asyncio.Protocol):
    """A client's end of a connection."""

    def __init__(self) -> None:
        self._received = asyncio.StreamReader()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._received.feed_data(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._received.feed_eof()

    @property
    def is_closed(self) -> bool:
        return self._received.at_eof()

    def close(self) -> None:
        self._transport.close()

    async def call(self, data: bytes) -> bytes:
        """Send a request; return the response without its size, or b"" if the node closes."""
        self.send(data)
        return await self.receive()

    def send(self, data: bytes) -> None:
        self._transport.write(data)

    async def receive(self) -> bytes:
        try:
            (size,) = SIZE.unpack(await self._received.readexactly(SIZE.size))
        except asyncio.IncompleteReadError:
            return b""
        return await self._received.readexactly(size)


class Port:
    """A Kafka listener of one machine."""

    def __init__(
        self,
        machine: Machine,
        authorizer: Authorizer,
        port: int = PORT,
        meters: Meters | None = None,
        **login_settings: Any,
    ) -> None:
        self._network = machine.cluster.network
        self._address = (machine.name, port)
        self.log = log = log_of(machine)
        worker = SimulatedWorker(machine)
        log.peers.kafka_address_of = lambda node_id: f"{node_id}:{PORT}"
        logins = Logins(log.users, worker, bytes, allows_plaintext_passwords=True, **login_settings)
        self.listener = KafkaListener(
            log,
            node_id=machine.node_id,
            gate=Gate(authorizer, NoAudit(), bytes, logins=logins),
            budget=WriteBudget(16 << 20, 32 << 20),
            clock=machine.clock,
            worker=worker,
            random_bytes=bytes,
            meters=meters,
            directory="/data",
            disk_free_size=lambda: 1 << 40,
        )

    async def start(self) -> None:
        await self.listener.start(self._network.host(self._address[0]), *self._address)

    async def connect(self) -> Connection:
        connection = Connection()
        await self._network.host("client").connect(lambda: connection, *self._address)
        return connection

    def error_counts(self) -> Counter[int]:
        """Return how many responses the metrics have counted for each error."""
        stats = self.listener.stats.by_api.values()
        return sum((each.errors for each in stats), Counter())


class Recorder:
    """Records the responses of one API.

    Each response gets a line: the version, the client, the error in the metrics, and the bytes.
    """

    def __init__(self, cluster: SimulatedCluster, key: int) -> None:
        self.key = key
        self.version = 0
        self.lines: list[str] = []
        # Random values that every response may have.
        self.masked: list[bytes] = []
        self.log = log_of(cluster.machines["n1"])
        denying = Authorizer(PolicyEnforcer(Policy((Permission("root", "*", "*"),))))
        self.ports = {
            LEADER: Port(cluster.machines["n1"], Authorizer.open_to_all()),
            FOLLOWER: Port(cluster.machines["n2"], Authorizer.open_to_all()),
            DENIED: Port(cluster.machines["n1"], denying, PORT + 1),
        }
        self._cluster_id = self.log.status().cluster_id.encode()
        self._topic_id = re.compile(re.escape(self.uuid_of("default")[:8]) + b".{8}", re.DOTALL)

    def uuid_of(self, name: str) -> bytes:
        return find_uuid(self.log, name)

    async def prepare(self, key: int, version: int, **values: Any) -> Any:
        """Send a request to the leader without recording; return the response as kio reads it."""
        connection = await self.ports[LEADER].connect()
        data = await connection.call(request(key, version, values))
        return read_response(key, version, data)

    async def record(self, client: str = LEADER, **values: Any) -> None:
        """Record the response to a request with these fields, by kio's names."""
        await self.record_bytes(request(self.key, self.version, values, 1, self.uuid_of), client)

    async def record_all(self, **values: Any) -> None:
        """Record the responses to all three clients."""
        for client in (DENIED, FOLLOWER, LEADER):
            await self.record(client, **values)

    async def record_bytes(
        self,
        data: bytes,
        client: str = LEADER,
        connection: Connection | None = None,
        mask: Callable[[bytes], bytes] | None = None,
    ) -> None:
        """Record the response to an encoded request.

        Question marks replace the values that depend on the seed or on Raft's entries.

        mask(response): returns one more such value.
        """
        port = self.ports[client]
        before = port.error_counts()
        response = await (connection or await port.connect()).call(data)
        errors = [Code(code).name for code in port.error_counts() - before]
        masked = MEMBER_SUFFIX.sub(b"?" * 32, response)
        masked = self._topic_id.sub(b"?" * 16, masked)
        for value in (self._cluster_id, *self.masked, mask(response) if mask else b""):
            masked = masked.replace(value, b"?" * len(value))
        self.lines.append(f"v{self.version} {client} {'+'.join(errors) or '-'} {_text(masked)}")


def _text(data: bytes) -> str:
    """Return bytes as hexadecimal digits, and words of four or more characters in quotes."""
    parts = re.split(rb"([ !#-~]{4,})", data)
    texts = (f'"{each.decode()}"' if n % 2 else each.hex() for n, each in enumerate(parts))
    return " ".join(filter(None, texts)) or "closed"


def recorded(key: int, versions: range, scenario: Callable[[Recorder], Awaitable[None]]) -> str:
    """Run a scenario for each version on one new cluster, and return the recording.

    n1 leads the cluster in term 1.
    """
    lines: list[str] = []

    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        await cluster.wait_until(
            lambda: sum(each.is_voter for each in log.status().members) == 3, "three voters"
        )
        recorder = Recorder(cluster, key)
        for port in recorder.ports.values():
            await port.start()
        for recorder.version in versions:
            await scenario(recorder)
        for port in recorder.ports.values():
            await port.listener.stop(0)
        lines.extend(recorder.lines)

    simulated(story, is_fixed=False)
    return "".join(f"{line}\n" for line in _merged(lines))


def _merged(lines: list[str]) -> list[str]:
    """Replace a response that was recorded before by the number of its line."""
    first: dict[str, int] = {}
    merged = []
    for number, line in enumerate(lines, 1):
        *head, response = line.split(" ", 3)
        seen = first.setdefault(response, number)
        merged.append(line if seen == number else " ".join((*head, f"as line {seen}")))
    return merged
