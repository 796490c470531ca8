"""Several simulated clusters as the shards of one, on one loop and one network.

    @run_by(sharded, 2)
    async def test_something(shards):
        first = await wait_for_leader(shards[0])
        client = client_of(shards[1])

Shard 0 has the machines n1, n2 and n3, shard 1 has s1n1, s1n2 and s1n3, and so on.  Each shard is
a `SimulatedCluster` with its own `Watch`.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any

from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import DistlogError
from tests.support.simulated_cluster import Machine, PowerCut, SimulatedCluster
from tests.support.simulated_network import SimulatedNetwork
from tests.support.virtual_loop import VirtualLoop

KAFKA_PORT = 9092
CONSOLE_PORT = 8405


class SimulatedShards:
    """The shards by number, and the faults between them."""

    def __init__(self, loop: VirtualLoop, seed: int, node_count: int = 3, **options: Any) -> None:
        """Begin without shards.  `options` are those of `SimulatedCluster`, for every shard."""
        self.loop = loop
        self.random = Random(seed)
        self.network = SimulatedNetwork(loop, Random(self.random.getrandbits(64)))
        self._node_count = node_count
        self._options = options
        # The newest group with each number.
        self.by_number: dict[int, SimulatedCluster] = {}
        # All groups, including those whose number a later group has taken.
        self.groups: list[SimulatedCluster] = []
        # Called with each machine whose node has started, in the node's process.
        self.started: list[Callable[[Machine], None]] = [self._prepare]
        # A call between shards runs up to this much later, even if its caller has given up.  Its
        # response is late by up to the same time.
        self.call_delay_s = 0.0
        # The share of the calls that run a second time, up to `repeat_delay_s` later.
        self.repeat_share = 0.0
        self.repeat_delay_s = 2.0
        # Tells by a method's name whether these two faults apply to it.
        self.is_disturbed: Callable[[str], bool] = lambda method: True
        self._late_calls: set[asyncio.Task[Any]] = set()

    def __getitem__(self, number: int) -> SimulatedCluster:
        return self.by_number[number]

    def __iter__(self) -> Iterator[SimulatedCluster]:
        return iter(self.by_number.values())

    def __len__(self) -> int:
        return len(self.by_number)

    @property
    def machines(self) -> dict[str, Machine]:
        return self[0].all_machines()

    @property
    def failures(self) -> list[str]:
        return [f"shard {group.shard}: {each}" for group in self.groups for each in group.failures]

    @property
    def counts(self) -> Counter[str]:
        return sum((group.counts for group in self.groups), Counter())

    # --- Life -------------------------------------------------------------------------------------

    def create(self, number: int | None = None, **options: Any) -> SimulatedCluster:
        """Create a stopped group, by default with the next number.

        A second group with the same number needs other `names`.
        """
        number = len(self) if number is None else number
        prefix = f"s{number}" if number else ""
        names = tuple(f"{prefix}n{each + 1}" for each in range(self._node_count))
        spares = tuple(prefix + name for name in self._options.get("spares", ()))
        options = {**self._options, "names": names, "spares": spares, **options}
        settings = options.get("replicated_log", ReplicatedLogSettings())
        options["replicated_log"] = replace(settings, shard=number)
        # A single node opens its peer port only with --bootstrap.
        options.setdefault("is_fixed", len(options["names"]) > 1)
        seed = self.random.getrandbits(64)
        group = SimulatedCluster(self.loop, seed, network=self.network, **options)
        assert not any(group.machines.keys() & each.machines.keys() for each in self.groups)
        group.neighbours = self.groups
        group.started = self.started
        group.first_shard = self[0].names if number else ()
        self.groups.append(group)
        self.by_number[number] = group
        return group

    async def add(self, **options: Any) -> SimulatedCluster:
        """Start the next shard, and wait until the whole cluster knows it."""
        group = self.create(**options)
        await group.start()
        await self.ready()
        return group

    async def start(self, shard_count: int) -> None:
        """Start the first shards, without waiting for them."""
        for _ in range(shard_count):
            await self.create().start()

    async def ready(self) -> None:
        """Wait until every running node is ready, and knows the leaders of all running shards."""
        assert await self.wait_until(self._is_ready, "all shards are ready"), self.describe()

    def _is_ready(self) -> bool:
        running = [each for group in self for each in group.used() if each.log is not None]
        leaders = {each.cluster.shard: each.cluster.leader() for each in running}
        if None in leaders.values() or not all(each.log.readiness().is_ready for each in running):
            return False
        return len(self) == 1 or all(
            number in each.replica.state_machine.shards.by_number
            and each.log.links.view(number).leader_id == leader.node_id
            for each in running
            for number, leader in leaders.items()
        )

    def describe(self) -> dict[str, str]:
        """Return the readiness of each running node."""
        return {name: each.log.readiness().text for name, each in self.machines.items() if each.log}

    async def wait_until(self, condition: Callable[[], bool], what: str, **options: Any) -> bool:
        """As `SimulatedCluster.wait_until`."""
        return await self[0].wait_until(condition, what, **options)

    async def restart_all(self) -> None:
        for group in self:
            await group.restart_all()

    # --- Faults -----------------------------------------------------------------------------------

    def cut(self, one: int, other: int) -> None:
        """Hold all traffic between two shards.  Clients still reach both."""
        self.network.partition(self[one].machines, self[other].machines)

    def heal(self) -> None:
        """End all cuts, also those within a shard."""
        self.network.heal()

    def _prepare(self, machine: Machine) -> None:
        if machine.release is not None:
            return
        log = machine.log
        log.peers.kafka_address = f"{machine.name}:{KAFKA_PORT}"
        log.peers.console_url = f"http://{machine.name}:{CONSOLE_PORT}"
        run = log.links.run

        def run_later(delay_max_s: float, origin: Any, request: Any) -> asyncio.Task[bytes]:
            async def late() -> bytes:
                await asyncio.sleep(self.random.uniform(0, delay_max_s))
                return await run(origin, request)

            task = machine.process.create_task(late())
            self._late_calls.add(task)
            task.add_done_callback(self._late_call_ended)
            return task

        async def disturbed(origin: Any, request: Any) -> bytes:
            if origin.shard == machine.cluster.shard or not self.is_disturbed(request.method):
                return await run(origin, request)
            if self.repeat_share and self.random.random() < self.repeat_share:
                machine.cluster.counts["repeated calls"] += 1
                run_later(self.repeat_delay_s, origin, request)
            if not self.call_delay_s:
                return await run(origin, request)
            machine.cluster.counts["late calls"] += 1
            response = await asyncio.shield(run_later(self.call_delay_s, origin, request))
            await asyncio.sleep(self.random.uniform(0, self.call_delay_s))
            return response

        log.links.run = disturbed

    def _late_call_ended(self, task: asyncio.Task[bytes]) -> None:
        self._late_calls.remove(task)
        try:
            with suppress(DistlogError, PowerCut, asyncio.CancelledError):
                task.result()
        except Exception as error:
            self[0].watch.fail(f"a late call failed: {error!r}")


def sharded(
    story: Callable[[SimulatedShards], Awaitable[None]],
    shard_count: int = 2,
    seed: int = 1,
    **options: Any,
) -> None:
    """Run a scenario on ready shards in virtual time.  Each shard's own invariants must hold too.

    options: `node_count` for each shard, and the options of `SimulatedCluster`.
    """

    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        shards = SimulatedShards(loop, seed, **options)
        await shards.start(shard_count)
        if shard_count:
            await shards.ready()
        await story(shards)
        assert not shards.failures, shards.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())
