"""A Kafka listener on a free port over a real log, and a raw client for it."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from distlog.base.runtime import Network, SystemClock, TcpNetwork, ThreadWorker
from distlog.errors import DistlogError
from distlog.security.authorizer import Authorizer
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.common.write_budget import WriteBudget
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.listen import KafkaListener
from distlog.server.kafka.steps.topic_ids import find_uuid
from tests.support.kafka_protocol import SIZE, Key, UuidOf, produce_values, read_response, request
from tests.support.one_node import OneNode, one_node

INCIDENT_BYTES = bytes.fromhex("00112233445566778899")
TIMEOUT_S = 20
TICK_INTERVAL_S = 0.005


class Client:
    """A raw connection to the listener."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        uuid_of: UuidOf = lambda _name: bytes(16),
    ) -> None:
        self.uuid_of = uuid_of
        self.reader = reader
        self.writer = writer
        self._correlation_id = 0

    def send(self, key: int, version: int, values: dict[str, Any]) -> int:
        """Send a request; return its correlation id."""
        self._correlation_id += 1
        self.writer.write(request(key, version, values, self._correlation_id, self.uuid_of))
        return self._correlation_id

    async def receive(self, key: int, version: int, correlation_id: int | None = None) -> Any:
        """Return the next response, which must have `correlation_id`."""
        async with asyncio.timeout(TIMEOUT_S):
            (size,) = SIZE.unpack(await self.reader.readexactly(4))
            frame = await self.reader.readexactly(size)
        assert correlation_id in (None, SIZE.unpack_from(frame)[0])
        return read_response(key, version, frame)

    async def call(self, key: int, version: int, values: dict[str, Any]) -> Any:
        """Send a request and return its response."""
        return await self.receive(key, version, self.send(key, version, values))

    async def is_closed(self) -> bool:
        """Tell whether the node closes the connection without sending anything more."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self.reader.read(1) == b""
        except ConnectionError:
            return True

    # --- Common requests --------------------------------------------------------------------------

    async def produce(self, topic: str, batch: bytes | None, **values: Any) -> Any:
        """Produce one batch to partition 0; return its result."""
        answer = await self.call(Key.PRODUCE, 9, produce_values({topic: {0: batch}}, **values))
        return answer.responses[0].partition_responses[0]


async def until(condition: Callable[[], object]) -> None:
    """Poll until `condition` holds."""
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 (the listener only counts)
            await asyncio.sleep(0)


@dataclass
class Serving:
    node: OneNode
    listener: KafkaListener
    port: int
    clients: list[Client] = field(default_factory=list)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def uuid_of(self, name: str) -> bytes:
        return find_uuid(self.node.log, name)

    async def connect(self) -> Client:
        streams = await asyncio.open_connection("127.0.0.1", self.port)
        self.clients.append(Client(*streams, self.uuid_of))
        return self.clients[-1]


@asynccontextmanager
async def serving(
    node: OneNode,
    limits: KafkaLimits | None = None,
    gate: Gate | None = None,
    network: Network | None = None,
    budget: WriteBudget | None = None,
    **settings: Any,
) -> AsyncIterator[Serving]:
    """Serve `node`; all connections are closed at the end."""
    worker = ThreadWorker("kafka")
    listener = KafkaListener(
        node.log,
        node_id="n1",
        gate=gate or Gate(Authorizer.open_to_all(), NoAudit(), lambda size: INCIDENT_BYTES[:size]),
        budget=budget or WriteBudget(16 << 20, 32 << 20),
        clock=SystemClock(),
        worker=worker,
        random_bytes=lambda size: INCIDENT_BYTES[:size],
        # No election ends while a test waits.
        limits=limits or KafkaLimits(leader_wait_max_s=0),
        **settings,
    )
    ticking = _Ticking(node)
    port = await listener.start(network or TcpNetwork(), "127.0.0.1", 0)
    node.log.peers.kafka_address = f"127.0.0.1:{port}"
    served = Serving(node, listener, port)
    try:
        yield served
    finally:
        ticking.stop()
        await listener.stop(0)
        for client in served.clients:
            client.writer.close()
        worker.close()


class _Ticking:
    """Speeds up time for consumer groups, whose members wait for each other."""

    def __init__(self, node: OneNode) -> None:
        self._node = node
        self._tick()

    def _tick(self) -> None:
        with suppress(DistlogError):
            self._node.pass_group_time(20 * TICK_INTERVAL_S)
        self._timer = asyncio.get_running_loop().call_later(TICK_INTERVAL_S, self._tick)

    def stop(self) -> None:
        self._timer.cancel()


def serve(body: Callable[[Serving], Awaitable[None]], **settings: Any) -> None:
    """Run `body` with a listener of its own."""

    async def run() -> None:
        async with asyncio.timeout(60), one_node() as node, serving(node, **settings) as served:
            await body(served)

    asyncio.run(run())
