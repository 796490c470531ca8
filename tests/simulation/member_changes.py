"""Adds, removes and upgrades members of a simulated cluster."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from distlog.errors import LeadershipNotTransferred, NotLeader
from distlog.state.commands import Command, decode_entry
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import (
    wait_for_leader,
)

SPARES = ("n4", "n5", "n6")
GROWING: dict[str, Any] = {"names": ("n1",), "spares": ("n2", "n3", "n4", "n5"), "is_fixed": False}


def voters(cluster: SimulatedCluster) -> list[str]:
    configuration = cluster.configuration()
    return list(configuration.voters) if configuration is not None else []


def commands_of(machine: Machine) -> Iterator[Command]:
    journal = machine.replica.journal
    for raft_index in range(journal.first_index, journal.last_index + 1):
        payload = journal.entry(raft_index).payload
        if payload[:3] == b"\x64\x01\x01":
            yield from decode_entry(payload).commands


async def add_spare(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    cluster.unused.discard("n4")
    await cluster["n4"].start()
    assert await cluster.wait_until(lambda: "n4" in cluster.configuration().members, "n4 joins")


async def join(cluster: SimulatedCluster, name: str) -> Machine:
    """Start a node that joins, and wait until it votes."""
    machine = cluster.machines[name]
    machine.way = "join"
    cluster.unused.discard(name)
    await machine.start()
    assert await cluster.wait_until(lambda: name in voters(cluster), f"{name} votes")
    return machine


async def remove(cluster: SimulatedCluster, name: str) -> None:
    """Remove a member as an operator does: at the leader, or at a removed leader's successor."""
    log = await wait_for_leader(cluster)
    try:
        await log.admin.remove_member(name)
    except NotLeader:
        assert await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
        await (await wait_for_leader(cluster)).admin.remove_member(name)


async def lead(cluster: SimulatedCluster, name: str) -> None:
    while cluster.leader() is not cluster[name]:
        with suppress(LeadershipNotTransferred):
            await (await wait_for_leader(cluster)).admin.transfer_leadership(name)
        await asyncio.sleep(0.5)


async def upgrade(cluster: SimulatedCluster, name: str) -> None:
    """Upgrade a node as an operator does: stop it, start this version, and let it catch up."""
    machine = cluster.machines[name]
    await machine.stop()
    machine.release = None
    await machine.start()
    assert await cluster.wait_until(
        lambda: machine.log is not None and machine.log.has_leader, f"{name} is back"
    )
