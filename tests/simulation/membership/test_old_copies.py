"""A voter that starts on an old copy of its disk takes part in no election once it is refused."""

import asyncio
from random import Random

import pytest

from distlog.cluster.snapshot.offline import force_new_cluster, rejoin
from distlog.errors import DataDirectoryUnusable
from distlog.node.membership.formation import OLD_COPY
from distlog.offline.stopped_node import survey_directory
from distlog.storage.invariants import Invariant
from distlog.storage.journal.durability import Durability
from tests.simulation.member_changes import join, remove, upgrade
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stored_clusters import resumed_from
from tests.support.stories import (
    THREE,
    block,
    followers,
    records_of,
    settled,
    simulated,
    wait_for_leader,
)

MARK = "data/groups/0/old-copy"
NOW = "20260131T120000Z"
# The leader appends no entries of its own meanwhile.
RARELY_S = 600.0


async def append(cluster: SimulatedCluster, count: int) -> None:
    log = await wait_for_leader(cluster)
    for _ in range(count):
        await log.writes.propose_append(DEFAULT, block(b"payment"))
    await asyncio.sleep(1.0)


async def roll_back(
    cluster: SimulatedCluster, machines: list[Machine], lost_count: int = 5
) -> None:
    """Stop machines, and give them disks that have one record, and lack the later ones."""
    await append(cluster, 1)
    snapshots = [machine.disk.kill() for machine in machines]
    await append(cluster, lost_count)
    for machine, snapshot in zip(machines, snapshots, strict=True):
        machine.crash()
        machine.disk = snapshot


async def stops_itself(cluster: SimulatedCluster, machine: Machine) -> None:
    """Wait until a node has stopped as an old copy, and cut its power."""
    words = f"{machine.name} stopped itself: DataDirectoryUnusable"
    assert await cluster.wait_until(lambda: words in str(cluster.failures), words)
    cluster.failures[:] = [each for each in cluster.failures if words not in each]
    machine.crash()


async def does_not_start(machine: Machine) -> None:
    with pytest.raises(DataDirectoryUnusable, match=r"old copy.*rejoin.*distlog recover"):
        await machine.start()
    machine.kill()


async def refused_follower(cluster: SimulatedCluster) -> Machine:
    await wait_for_leader(cluster)
    machine = followers(cluster)[0]
    await roll_back(cluster, [machine])
    await machine.start()
    await stops_itself(cluster, machine)
    return machine


@pytest.mark.seeds(20, sample=3)
@pytest.mark.parametrize("lost_count", [1, 20])
def test_two_copies_elect_nobody(lost_count: int, seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await wait_for_leader(cluster)
        witness = cluster.leader()
        assert witness is not None
        copies = followers(cluster)
        await roll_back(cluster, copies, lost_count)
        terms = set(cluster.watch.leaders)
        for machine in copies:
            await machine.start()
            await asyncio.sleep(cluster.random.random() ** 3)
        for machine in copies:
            await stops_itself(cluster, machine)
        # The witness forgets what it knew.
        witness.crash()
        for machine in copies:
            await does_not_start(machine)
        assert set(cluster.watch.leaders) == terms
        force_new_cluster(witness.disk, "data", random=Random(1), now=NOW)
        witness.way = "bootstrap"
        await witness.start()
        assert len(await records_of(await wait_for_leader(cluster))) == 1 + lost_count

    simulated(story, THREE, seed, checkpoint_interval_s=RARELY_S)


@run_by(simulated, released=THREE)
async def test_refusal_of_the_last_release_counts(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    await upgrade(cluster, followers(cluster)[0].name)
    await does_not_start(await refused_follower(cluster))


@run_by(simulated)
async def test_copy_is_marked_on_a_full_disk(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    machine = followers(cluster)[0]
    await roll_back(cluster, [machine])
    await machine.start()
    machine.fill_disk(0)
    await stops_itself(cluster, machine)
    await does_not_start(machine)


@run_by(simulated)
async def test_copy_rejoins(cluster: SimulatedCluster) -> None:
    machine = await refused_follower(cluster)
    faults = survey_directory(machine.disk, "data", deep=True).faults
    assert [fault.invariant for fault in faults] == [Invariant.JOURNAL_LATEST]
    rejoin(machine.disk, "data", random=Random(1), now=NOW, progress=lambda _size: None)
    assert not machine.disk.exists(MARK)
    cluster.watch.add(machine.name)
    await remove(cluster, machine.name)
    await join(cluster, machine.name)
    await settled(cluster, 6)


@run_by(simulated)
async def test_copy_is_recovered(cluster: SimulatedCluster) -> None:
    machine = await refused_follower(cluster)
    cluster.kill_all()
    force_new_cluster(machine.disk, "data", random=Random(1), now=NOW)
    assert not machine.disk.exists(MARK)
    machine.way = "bootstrap"
    await machine.start()
    assert await records_of(await wait_for_leader(cluster)) == [b"payment"]


@run_by(resumed_from, "0.10.0", "marked", checkpoint_interval_s=RARELY_S)
async def test_mark_ends_when_an_old_release_has_caught_up(cluster: SimulatedCluster) -> None:
    """0.11.0 has written the mark, and 0.10.0 has ignored it."""
    assert any(machine.disk.exists(MARK) for machine in cluster.machines.values())
    await cluster.start()
    await append(cluster, 1)
    await settled(cluster, 7)


@run_by(simulated, durabilities=(Durability.OS,))
async def test_durability_os_only_warns(
    cluster: SimulatedCluster, *, caplog: pytest.LogCaptureFixture
) -> None:
    await wait_for_leader(cluster)
    machine = followers(cluster)[0]
    await roll_back(cluster, [machine])
    await machine.start()
    await asyncio.sleep(5.0)
    assert OLD_COPY in caplog.text
    assert not machine.disk.exists(MARK)


@run_by(simulated, durabilities=(Durability.OS,), checkpoint_interval_s=RARELY_S)
async def test_durability_os_may_lose_the_last_entry(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    machine = followers(cluster)[0]
    await roll_back(cluster, [machine], lost_count=1)
    await machine.start()
    await settled(cluster, 2)


@run_by(simulated)
async def test_overtaken_greeting_proves_nothing(
    cluster: SimulatedCluster, *, caplog: pytest.LogCaptureFixture
) -> None:
    """A follower's greeting to the other follower is slower than its acknowledgements."""
    await wait_for_leader(cluster)
    slow, judge = followers(cluster)
    cluster.network.set_delay(slow.name, judge.name, 0.4, 0.4)
    cluster.network.break_connections(slow.name, judge.name)
    log = await wait_for_leader(cluster)
    for _ in range(100):
        await log.writes.propose_append(DEFAULT, block(b"payment"))
        await asyncio.sleep(0.03)
    assert "this node was refused by a peer" in caplog.text
    assert OLD_COPY in caplog.text
    await settled(cluster, 100)
    assert not slow.disk.exists(MARK)


@pytest.mark.seeds(10, sample=1)
def test_members_of_a_healthy_cluster_are_not_marked(seed: int) -> None:
    """Followers restart between bursts of writes, and greet over slow links."""

    async def story(cluster: SimulatedCluster) -> None:
        random = cluster.random
        for _ in range(8):
            await wait_for_leader(cluster)
            machine, other = random.sample(followers(cluster), 2)
            cluster.network.set_delay(machine.name, other.name, 0.0, 0.6)
            machine.crash()
            await append(cluster, random.randrange(3))
            await machine.start()
            await asyncio.sleep(random.random())
            await append(cluster, random.randrange(3))
            await asyncio.sleep(3.0)
        assert not any(each.disk.exists(MARK) for each in cluster.machines.values())

    simulated(story, THREE, seed)
