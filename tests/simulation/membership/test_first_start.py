"""An empty node forms no cluster while the members of another one dial it under its id."""

import asyncio
from random import Random

import pytest

from distlog.cluster.snapshot.offline import force_new_cluster, rejoin
from distlog.errors import AddressUnavailable, ConfigurationInvalid
from tests.simulation.member_changes import join, remove, voters
from tests.simulation.membership.formation import unstarted
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_machine import PEER_PORT
from tests.support.simulated_shards import SimulatedShards, sharded
from tests.support.stories import THREE, block, records_of, settled, simulated, wait_for_leader
from tests.support.watch import Watch


async def grown(cluster: SimulatedCluster) -> Machine:
    """Wait for three voters and a record, and return the first node."""
    assert await cluster.wait_until(lambda: len(voters(cluster)) == 3, "three voters")
    await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, block(b"order"))
    await settled(cluster, 1)
    return cluster["n1"]


async def without_disk(cluster: SimulatedCluster) -> Machine:
    """Reboot the first machine without its disk, and without starting its node."""
    first = await grown(cluster)
    first.crash()
    first.wipe()
    await asyncio.sleep(10 * cluster.random.random())
    cluster.network.host_up(first.name)
    await asyncio.sleep(2 + cluster.random.random())
    return first


async def is_refused(machine: Machine) -> None:
    advice = r"second cluster.*`distlog cluster remove n1`.*--join n[23]:8400"
    with pytest.raises(ConfigurationInvalid, match=advice):
        await machine.start()
    assert machine.replica is None
    machine.crash()


@pytest.mark.seeds(20, sample=2)
@pytest.mark.parametrize("way", ["bootstrap", "none"])
def test_empty_member_forms_nothing_and_can_join(way: str, seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        first = await without_disk(cluster)
        first.way = way
        # A service manager tries again.
        for _ in range(2):
            await is_refused(first)
            cluster.network.host_up(first.name)
            await asyncio.sleep(2 + cluster.random.random())
        await remove(cluster, "n1")
        await join(cluster, "n1")
        await settled(cluster, 1)

    simulated(story, THREE, seed, is_fixed=False)


@run_by(simulated, is_fixed=False, released=THREE)
async def test_members_of_the_last_release_are_heard(cluster: SimulatedCluster) -> None:
    first = await without_disk(cluster)
    first.release = None
    await is_refused(first)


@run_by(simulated, is_fixed=False)
async def test_one_member_without_a_majority_is_heard(cluster: SimulatedCluster) -> None:
    first = await without_disk(cluster)
    cluster["n2"].crash()
    await is_refused(first)


@run_by(simulated, is_fixed=False)
async def test_removed_member_may_begin_anew(cluster: SimulatedCluster) -> None:
    first = await without_disk(cluster)
    await remove(cluster, "n1")
    await asyncio.sleep(1.0)
    await first.start()
    assert list(first.replica.configuration.voters) == ["n1"]
    cluster.kill_all()
    # The invariants hold for one cluster only.
    cluster.failures.clear()


@pytest.mark.parametrize("keeps_backup", [True, False])
@run_by(simulated, is_fixed=False)
async def test_rejoining_node_forms_nothing_with_its_old_flags(
    cluster: SimulatedCluster, *, keeps_backup: bool
) -> None:
    first = await grown(cluster)
    first.crash()
    rejoin(first.disk, "data", random=Random(1), now="20260131T120000Z", progress=lambda _: None)
    if not keeps_backup:
        # The runbook for a full disk deletes the backup before the start.
        first.disk.remove("data/backup-20260131T120000Z/node.json")
    cluster.watch.add(first.name)
    await remove(cluster, "n1")
    with pytest.raises(ConfigurationInvalid, match=r"second cluster.*--join"):
        await first.start()
    first.crash()
    await join(cluster, "n1")
    await settled(cluster, 1)


@run_by(simulated, is_fixed=False)
async def test_recovered_node_starts_at_once_among_old_nodes(cluster: SimulatedCluster) -> None:
    first = await grown(cluster)
    first.crash()
    force_new_cluster(first.disk, "data", random=Random(1), now="20260131T120000Z")
    began_at = cluster.loop.time()
    await first.start()
    assert cluster.loop.time() - began_at < 0.5
    await asyncio.sleep(5.0)
    assert first.log is not None
    assert first.log.is_leader
    assert await records_of(first.log) == [b"order"]


@run_by(unstarted, 1, THREE)
async def test_waiting_joiners_do_not_stop_the_first_node(cluster: SimulatedCluster) -> None:
    cluster.expect = 0
    cluster["n1"].way = "bootstrap"
    for name in reversed(THREE):
        await cluster[name].start()
    await grown(cluster)


@run_by(sharded, 1, node_count=1)
async def test_waiting_shard_does_not_stop_the_controller(
    shards: SimulatedShards, *, caplog: pytest.LogCaptureFixture
) -> None:
    controller = shards[0]["n1"]
    controller.kill()
    controller.wipe()
    shards[0].watch = Watch(shards[0].counts, shards[0].failures)
    await shards.create().start()
    await controller.start()
    await shards.ready()
    assert "version" not in caplog.text


async def occupy_peer_port(cluster: SimulatedCluster) -> None:
    await cluster.network.host("n1").listen(asyncio.Protocol, "n1", PEER_PORT)


@run_by(unstarted, 1, ("n1",))
async def test_single_node_closes_the_port_again(cluster: SimulatedCluster) -> None:
    cluster["n1"].way = "none"
    await cluster["n1"].start()
    await wait_for_leader(cluster)
    await occupy_peer_port(cluster)


@run_by(unstarted, 1, ("n1",))
async def test_only_bootstrap_needs_the_port(cluster: SimulatedCluster) -> None:
    machine = cluster["n1"]
    machine.way = "none"
    await occupy_peer_port(cluster)
    await machine.start()
    await wait_for_leader(cluster)
    machine.crash()
    machine.wipe()
    machine.way = "bootstrap"
    cluster.network.host_up("n1")
    await occupy_peer_port(cluster)
    with pytest.raises(AddressUnavailable):
        await machine.start()
