"""Failing simulated disks: a failed fsync, a read-only disk, and exhausted file descriptors."""

import asyncio
from collections.abc import Callable

import pytest

from distlog.errors import DescriptorsExhausted, DiskFailed, DistlogError
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import (
    block,
    followers,
    log_of,
    records_of,
    settled,
    simulated,
    wait_for_leader,
)

# The operations that need a descriptor, and those that a read-only file system refuses.
OPENING = ("open", "map", "sync directory", "make directory")
WRITING = ("write", "reserve", "truncate", "rename", "remove", "make directory", "sync")


def fail_syncs(machine: Machine) -> None:
    machine.disk.fail_syncs = True


def turn_read_only(machine: Machine) -> None:
    def hook(operation: str, path: str) -> None:
        if operation in WRITING:
            raise DiskFailed(path=path, operation=operation, problem="Read-only file system")

    machine.disk.hook = hook


def take_descriptors(machine: Machine) -> None:
    def hook(operation: str, path: str) -> None:
        if operation in OPENING:
            raise DescriptorsExhausted(path=path)

    machine.disk.hook = hook


def mend(machine: Machine) -> None:
    machine.disk.fail_syncs = False
    machine.disk.hook = None


def victim_of(cluster: SimulatedCluster, role: str) -> Machine:
    leader = cluster.leader()
    assert leader is not None
    return leader if role == "leader" else followers(cluster)[0]


class Load:
    """A client that appends a few records at a time until it is stopped."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.acknowledged: list[bytes] = []
        # Records that may be in the log without an acknowledgement.
        self._doubtful: list[bytes] = []
        self._is_ending = False
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        number = 0
        while not self._is_ending:
            records = [b"%d-%d" % (number, part) + b"." * 500 for part in range(5)]
            await asyncio.gather(*(self._append(record) for record in records))
            number += 1

    async def _append(self, record: bytes) -> None:
        leader = self._cluster.leader()
        if leader is None:
            await asyncio.sleep(0.05)
            return
        try:
            async with asyncio.timeout(2):
                await log_of(leader).writes.propose_append(DEFAULT, block(record))
        except DistlogError, TimeoutError:
            self._doubtful.append(record)
            await asyncio.sleep(0.05)
        else:
            self.acknowledged.append(record)

    async def more(self, count: int = 30) -> None:
        """Wait for the given number of further acknowledgements."""
        wanted = len(self.acknowledged) + count
        assert await self._cluster.wait_until(
            lambda: len(self.acknowledged) >= wanted, "more is acknowledged"
        )

    async def finish(self) -> None:
        """Stop, and check that every log has each acknowledged record once.

        Any other record must have an unknown outcome.
        """
        self._is_ending = True
        await self._task
        await settled(
            self._cluster,
            (await wait_for_leader(self._cluster)).reads.extent(DEFAULT).high_watermark,
        )
        machines = self._cluster.machines.values()
        found, *others = [await records_of(log_of(machine)) for machine in machines]
        assert all(other == found for other in others)
        assert len(set(found)) == len(found)
        assert set(self.acknowledged) <= set(found) <= {*self.acknowledged, *self._doubtful}


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("power", ["kept", "cut"])
@pytest.mark.parametrize("breaks", [fail_syncs, turn_read_only])
@run_by(simulated)
async def test_disk_failure_stops_node_and_it_recovers(
    cluster: SimulatedCluster, *, breaks: Callable[[Machine], None], power: str, role: str
) -> None:
    await wait_for_leader(cluster)
    load = Load(cluster)
    await load.more()
    victim = victim_of(cluster, role)
    node = victim.node
    assert node is not None
    breaks(victim)
    assert await cluster.wait_until(node.failed.done, "it stops")
    error = node.failed.exception()
    assert isinstance(error, DiskFailed)
    # The node has stopped itself, as it must.  Its process ends, and perhaps its machine too.
    cluster.failures.remove(f"{victim.name} stopped itself: {error!r}")
    if power == "cut":
        victim.crash()
    else:
        victim.kill()
    await load.more()
    mend(victim)
    await victim.start()
    await load.more()
    await load.finish()


@pytest.mark.parametrize("role", ["leader", "follower", "all"])
@run_by(simulated)
async def test_node_survives_descriptor_shortage(
    cluster: SimulatedCluster, *, role: str, caplog: pytest.LogCaptureFixture
) -> None:
    await wait_for_leader(cluster)
    load = Load(cluster)
    await load.more()
    victims = list(cluster.machines.values()) if role == "all" else [victim_of(cluster, role)]
    for victim in victims:
        take_descriptors(victim)
    full = [log_of(victim) for victim in victims]
    assert await cluster.wait_until(
        lambda: all(log.status().is_storage_full for log in full), "they say so"
    )
    if role != "all":
        await load.more()
    for victim in victims:
        mend(victim)
    assert await cluster.wait_until(
        lambda: not any(log.status().is_storage_full for log in full), "they take writes again"
    )
    assert "cannot open files" in caplog.text
    assert "the disk is full" not in caplog.text
    await load.more()
    await load.finish()
