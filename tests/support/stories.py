"""Helpers for scenarios on a simulated cluster."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import NoLeader
from distlog.records.block import Block
from tests.support.partitions import DEFAULT, partition_named
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.virtual_loop import VirtualLoop

THREE = ("n1", "n2", "n3")


def simulated(
    story: Callable[[SimulatedCluster], Awaitable[None]],
    names: tuple[str, ...] = THREE,
    seed: int = 1,
    *,
    is_started: bool = True,
    **options: Any,
) -> None:
    """Run a scenario on a cluster in virtual time, by default after the start of its nodes.

    The cluster's own invariants must hold too.
    """

    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = SimulatedCluster(loop, seed, names=names, **options)
        if is_started:
            await cluster.start()
        await story(cluster)
        assert not cluster.failures, cluster.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


async def wait_for_leader(cluster: SimulatedCluster) -> ReplicatedLog:
    """Wait for a leader, and return its log."""
    assert await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
    machine = cluster.leader()
    assert machine is not None
    return log_of(machine)


def log_of(machine: Machine) -> ReplicatedLog:
    assert machine.log is not None
    return machine.log


def followers(cluster: SimulatedCluster) -> list[Machine]:
    leader = cluster.leader()
    return [machine for machine in cluster.machines.values() if machine is not leader]


def cut_off(cluster: SimulatedCluster, machine: Machine) -> None:
    cluster.network.partition([machine.name], set(cluster.machines) - {machine.name})


def block(*records: bytes) -> Block:
    return Block.from_records(records)


async def records_of(log: ReplicatedLog, topic: str = "", start: int = 0) -> list[bytes]:
    end = log.reads.extent(partition_named(topic)).high_watermark
    records: list[bytes] = []
    while start + len(records) < end:
        for batch in await log.reads.read(
            partition_named(topic), start + len(records), size_max=1 << 20
        ):
            skip = start + len(records) - batch.base_offset
            records += list(batch.records())[skip:]
    return records


async def settled(cluster: SimulatedCluster, end: int) -> None:
    """Wait until every machine that runs has applied up to `end`."""

    def applied() -> bool:
        logs = [machine.log for machine in cluster.machines.values() if machine.log is not None]
        try:
            return all(log.reads.extent(DEFAULT).high_watermark >= end for log in logs)
        except NoLeader:
            # A node is installing a copied checkpoint.
            return False

    assert await cluster.wait_until(applied, f"all have {end} records")
