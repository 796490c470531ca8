"""A simulated cluster for tests that measure or count: each job of a disk takes the same time.

Its nodes also have exact clocks, do not gossip, and write checkpoints as rarely as real ones.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from distlog.cluster.replica.replica import ReplicaSettings
from distlog.node.settings import DiscoverySettings
from tests.support.partitions import DEFAULT
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, log_of
from tests.support.virtual_loop import VirtualLoop

DISK_DELAY_S = 0.0005
OPTIONS = {
    "checkpoint_interval_s": ReplicaSettings().checkpoint_interval_s,
    "checkpoint_journal_size": ReplicaSettings().checkpoint_journal_size,
    "reserve_size": 4 << 20,
    "clock_error_max_ms": 0,
    "discovery": DiscoverySettings(),
}


def steady_cluster(seed: int = 1, **options: Any) -> SimulatedCluster:
    """Return three stopped nodes.  `options` are those of `SimulatedCluster`."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    cluster = SimulatedCluster(loop, seed, **OPTIONS | options)
    # So `on_virtual_time` fails if a node stops itself, or breaks an invariant of Raft.
    cluster.watch.fail = lambda problem: loop.call_exception_handler({"message": problem})
    for machine in cluster.machines.values():
        machine.steady_delay_s = DISK_DELAY_S
    return cluster


async def started_cluster(seed: int = 1, **options: Any) -> SimulatedCluster:
    """Start a `steady_cluster`, and return it when all nodes know the leader."""
    cluster = steady_cluster(seed, **options)
    await cluster.start()
    machines = cluster.machines.values()
    await cluster.loop.until(lambda: cluster.leader() is not None)
    await cluster.loop.until(lambda: all(log_of(each).has_leader for each in machines))
    return cluster


async def append(cluster: SimulatedCluster, *sizes: int) -> None:
    """Append records of these sizes, all at the same moment."""
    log = log_of(cluster.leader())
    blocks = [block(bytes([65 + size % 26]) * size) for size in sizes]
    await asyncio.gather(*[log.writes.propose_append(DEFAULT, each) for each in blocks])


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
