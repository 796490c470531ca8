"""Three nodes and a network on virtual time.  The test sets each disk's speed.

The nodes run the real code below gRPC.  Only the test injects faults.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from distlog.base.runtime import Network
from distlog.base.tracing.spans import NO_TRACER, Tracer
from distlog.cluster.raft.pysyncobj_adapter import RaftSettings
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replica.replica import ReplicaSettings
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.node.node import Node
from distlog.node.settings import NodeInterfaces, NodeSettings
from distlog.records.block import Block
from tests.support.partitions import DEFAULT
from tests.support.simulated_disk import SimulatedDisk
from tests.support.simulated_network import SimulatedNetwork
from tests.support.virtual_loop import VirtualClock, VirtualLoop

NAMES = ("n1", "n2", "n3")
PEER_PORT = 8401
RESERVE_SIZE = 4 << 20
DISK_DELAY_S = 0.0005


class SteadyWorker:
    """A worker that runs jobs in turn, each taking the latency of its node's disk."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._loop = asyncio.get_running_loop()
        self._free_at = 0.0

    def submit(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = self._loop.create_future()
        self._free_at = max(self._free_at, self._loop.time()) + self._place.disk_delay_s
        self._loop.call_at(self._free_at, self._run, future, function, args)
        return future

    def submit_all(self, actions: list[Any], thread_count: int) -> asyncio.Future[Any]:
        return self.submit(lambda: [action() for action in actions])

    def sync(self, file: Any) -> asyncio.Future[Any]:
        return self.submit(file.sync)

    def _run(self, future: asyncio.Future[Any], function: Callable[..., Any], args: Any) -> None:
        if future.cancelled():
            return
        try:
            future.set_result(function(*args))
        except Exception as error:
            future.set_exception(error)

    def close(self) -> None:
        return


class Place:
    """A node and its machine."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.disk = SimulatedDisk()
        self.disk_delay_s = DISK_DELAY_S
        self.node: Node

    @property
    def log(self) -> ReplicatedLog:
        return self.node.replicated_log

    @property
    def replica(self) -> Any:
        return self.node.replica

    @property
    def counters(self) -> Any:
        """The counters of the node's connections."""
        return self.node.peers.counters


class NodeCluster:
    """A cluster of three nodes."""

    def __init__(
        self,
        *,
        seed: int = 1,
        in_flight_size_max: int = 256 << 10,
        reserve_size: int = RESERVE_SIZE,
        replicated_log: ReplicatedLogSettings = ReplicatedLogSettings(),  # noqa: B008 (frozen)
        host: Callable[[SimulatedNetwork, str], Network] = SimulatedNetwork.host,
        tracer: Tracer = NO_TRACER,
    ) -> None:
        """Create the nodes, which all share `tracer`.

        `host(network, name)` returns a node's view of the network.
        """
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        self.loop = loop
        self.random = Random(seed)
        self.network = SimulatedNetwork(loop, Random(seed))
        self._in_flight_size_max = in_flight_size_max
        self._reserve_size = reserve_size
        self._replicated_log = replicated_log
        self._host = host
        self._tracer = tracer
        self.places = {name: Place(name) for name in NAMES}

    def __getitem__(self, name: str) -> Place:
        return self.places[name]

    async def start(self) -> None:
        """Start all nodes, and return when one of them leads."""
        for place in self.places.values():
            await self.start_one(place)
        await self.loop.until(lambda: any(each.log.is_leader for each in self.places.values()))
        await self.loop.until(lambda: all(each.log.has_leader for each in self.places.values()))

    async def start_one(self, place: Place) -> None:
        """Start a node on its existing disk."""
        settings = NodeSettings(
            node_id=place.name,
            data_dir="data",
            peer_listen=(place.name, PEER_PORT),
            peers={name: (name, PEER_PORT) for name in NAMES},
            reserve_size=self._reserve_size,
            replica=ReplicaSettings(
                raft=RaftSettings(
                    in_flight_size_max=self._in_flight_size_max, entry_size_max=2 << 20
                )
            ),
            replicated_log=self._replicated_log,
        )
        place.node = Node(settings, self._ports(place))
        await place.node.start(f"{place.name}:8400", f"{place.name}:9092")

    def _ports(self, place: Place) -> NodeInterfaces:
        return NodeInterfaces(
            disk=place.disk,
            clock=VirtualClock(self.loop),
            random=Random(self.random.getrandbits(64)),
            network=self._host(self.network, place.name),
            make_worker=lambda _name: SteadyWorker(place),
            tracer=self._tracer,
        )

    @property
    def leader(self) -> Place:
        (leader,) = [each for each in self.places.values() if each.log.is_leader]
        return leader

    @property
    def followers(self) -> list[Place]:
        return [each for each in self.places.values() if not each.log.is_leader]

    async def append(self, *sizes: int) -> None:
        """Append records of these sizes, all at the same moment."""
        log = self.leader.log
        blocks = [Block.from_records([bytes([65 + size % 26]) * size]) for size in sizes]
        await asyncio.gather(*[log.writes.propose_append(DEFAULT, block) for block in blocks])

    async def stop(self) -> None:
        for place in self.places.values():
            await place.node.stop()


def on_virtual_time(main: Callable[[], Awaitable[Any]]) -> Any:
    """Run `main`.  An exception in any callback fails the test."""
    raised: list[Any] = []

    async def run() -> Any:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: raised.append(context))
        return await main()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        result = runner.run(run())
    assert not raised, raised
    return result
