"""Steps and checks of the schedules in which empty machines form a cluster."""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Any

from distlog.cluster.discovery.backend import Backend
from distlog.cluster.discovery.serf.agent import SerfOptions
from distlog.node.membership.joining import SPARES_WAIT_S
from distlog.node.settings import DiscoverySettings
from tests.support.partitions import DEFAULT
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_machine import CLIENT_PORT
from tests.support.simulated_serf import GOSSIP_PORT, RPC_PORT, SimulatedSerf, ip_of
from tests.support.stories import block, records_of, wait_for_leader
from tests.support.virtual_loop import VirtualLoop

FIVE = ("n1", "n2", "n3", "n4", "n5")
SIX = (*FIVE, "n6")
BY_NAME = DiscoverySettings(Backend.DNS, "cluster", CLIENT_PORT)


def unstarted(story: Any, seed: int, names: tuple[str, ...], **options: Any) -> None:
    """Run a scenario on machines that have not started."""

    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = SimulatedCluster(loop, seed, names=(), spares=names, expect=3, **options)
        await story(cluster)
        assert not cluster.failures, cluster.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


def cluster_ids(cluster: SimulatedCluster) -> set[str]:
    replicas = (machine.replica for machine in cluster.machines.values())
    return {"" if each is None else each.configuration.cluster_id for each in replicas}


async def start(cluster: SimulatedCluster, machine: Machine) -> None:
    cluster.unused.discard(machine.name)
    if machine.node is None:
        await machine.start()


async def all_belong(cluster: SimulatedCluster) -> None:
    def belong() -> bool:
        ids = cluster_ids(cluster)
        configuration = cluster.configuration()
        if configuration is None or len(ids) != 1 or "" in ids:
            return False
        return configuration.members.keys() == cluster.machines.keys()

    assert await cluster.wait_until(belong, "all belong to one cluster")


async def found_alone(cluster: SimulatedCluster, name: str) -> str:
    """Give one machine a cluster with a record, as a restore does.  Return the cluster's id."""
    machine = cluster.machines[name]
    way = machine.way
    machine.way = "bootstrap"
    await start(cluster, machine)
    await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, block(b"restored"))
    machine.way = way
    (cluster_id,) = cluster_ids(cluster) - {""}
    return cluster_id


async def start_in_disorder(cluster: SimulatedCluster, names: list[str], random: Random) -> None:
    """Start these machines in a random order, with some power cuts."""
    for name in random.choices(names, k=8) + names:
        if cluster.machines[name].node is not None and random.random() < 0.3:
            cluster.machines[name].crash()
        await start(cluster, cluster.machines[name])
        await asyncio.sleep(random.random() ** 3)


async def only_restored_cluster(cluster: SimulatedCluster, cluster_id: str) -> None:
    """Check that the empty machines wait for the restored one, and join it when the faults end."""
    await asyncio.sleep(2 * SPARES_WAIT_S)
    assert cluster_ids(cluster) <= {"", cluster_id}, "a second cluster"
    await end_faults(cluster)
    await all_belong(cluster)
    assert cluster_ids(cluster) == {cluster_id}
    assert await records_of(await wait_for_leader(cluster)) == [b"restored"]


async def end_faults(cluster: SimulatedCluster) -> None:
    """Heal the network, and start all nodes and their external agents."""
    cluster.network.heal()
    # The connections that the partition has held must arrive before the run ends.
    await asyncio.sleep(0.1)
    if serf := cluster.serf:
        serf.apart = ()
        for name in cluster.machines:
            if cluster.discovery.host and not serf.agent_at(name):
                serf.start_agent(name, cluster.machines)
    for machine in cluster.machines.values():
        await start(cluster, machine)


def use_serf(cluster: SimulatedCluster, agents: str, seeds: Sequence[str] = ()) -> SimulatedSerf:
    """Let the cluster use Serf.

    If `agents` is "own", all nodes get `--discovery serf`.  Otherwise this starts external agents
    that have joined each other.

    seeds: the machines in --serf-join.  The run's seed decides whether it has their names or their
        addresses.
    """
    serf = cluster.serf = SimulatedSerf(cluster)
    written = cluster.random.choice((str, ip_of))
    options = SerfOptions(join=tuple(f"{written(each)}:{GOSSIP_PORT}" for each in seeds))
    rpc = ("", 0) if agents == "own" else ("127.0.0.1", RPC_PORT)
    cluster.discovery = DiscoverySettings(Backend.SERF, *rpc, options)
    for name, machine in cluster.machines.items():
        machine.way = "alone"
        if agents != "own":
            serf.start_agent(name, cluster.machines)
    return serf
