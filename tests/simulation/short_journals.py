"""Simulated clusters with short journals, in which a lagging node needs a snapshot."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import Overloaded
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.schedule import file_differences, settled, whole_log
from tests.support.partitions import partition_named
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, followers, wait_for_leader
from tests.support.virtual_loop import VirtualLoop

SETTINGS = ReplicatedLogSettings(journal_size_max=256 << 10, retention_interval_s=0.5)
LIMITS = SegmentLimits(store_size_max=16 << 10, row_count_max=64)
Story = Callable[[SimulatedCluster], Awaitable[None]]


def simulated(story: Story, *, seed: int = 1, **options: Any) -> SimulatedCluster:
    """Run a scenario on a simulated cluster with small journals, and then compare all nodes."""
    clusters: list[SimulatedCluster] = []

    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = SimulatedCluster(loop, seed, **{"replicated_log": SETTINGS} | options)
        clusters.append(cluster)
        await cluster.start()
        await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
        await story(cluster)
        await compare(cluster)
        assert not cluster.failures, cluster.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())
    return clusters[0]


async def compare(cluster: SimulatedCluster) -> None:
    """Wait until all nodes have the same end, and compare their files."""
    await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
    assert await settled(cluster), cluster.failures
    logs = [await whole_log(machine) for machine in cluster.machines.values()]
    assert all(log == logs[0] for log in logs)
    for machine in cluster.machines.values():
        await machine.stop()
    cluster.failures += file_differences({m.name: m.disk for m in cluster.machines.values()})


async def append_many(log: ReplicatedLog, topic: str, count: int, size: int = 8000) -> None:
    for number in range(count):
        while True:
            try:
                await log.writes.propose_append(
                    partition_named(topic), block(b"%d " % number + bytes(size))
                )
                break
            except Overloaded:
                # Such a small journal fills before a slow disk finishes a checkpoint.
                # Real clients would wait too.
                await asyncio.sleep(0.05)


async def left_behind(cluster: SimulatedCluster, count: int = 120) -> tuple[ReplicatedLog, Machine]:
    """Stop one node, and let it miss more than the other journals keep.

    Return the leader's log and the stopped node.
    """
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("events", LIMITS)
    await append_many(log, "", 5)
    away = followers(cluster)[0]
    await away.stop()
    await append_many(log, "events", count)
    await append_many(log, "", count // 3)
    return log, away


def copies_of(machine: Machine) -> int:
    assert machine.node is not None
    files = machine.node.files
    assert files is not None
    return files.catch_up.counters["copies_finished"]
