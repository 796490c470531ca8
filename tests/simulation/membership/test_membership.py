"""Members join and leave a simulated cluster, and identities are never confused."""

import asyncio

import pytest

from distlog.errors import MemberNotFound, MembershipChangeRefused
from tests.simulation.load import Load
from tests.simulation.member_changes import GROWING, SPARES, join, remove, voters
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, log_of, records_of, simulated, wait_for_leader


@run_by(simulated, **GROWING)
async def test_grows_to_five_and_shrinks_under_load(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    load = Load(cluster, pause_s=0.005)
    working = asyncio.ensure_future(load.run())
    for name in ("n2", "n3", "n4", "n5"):
        await join(cluster, name)
    assert voters(cluster) == ["n1", "n2", "n3", "n4", "n5"]
    # The leader is among them, and transfers leadership first.
    for name in ("n1", "n2", "n3", "n4"):
        await remove(cluster, name)
        await asyncio.sleep(0.5)
        cluster.machines[name].crash()
    await load.stop(working)
    assert voters(cluster) == ["n5"]
    assert len(load.acknowledged) > 100
    log = log_of(cluster.machines["n5"])
    kept = await records_of(log)
    assert [record for record in kept if record not in load.unknown] == load.acknowledged


@run_by(simulated, spares=SPARES)
async def test_fixed_set_gains_and_loses_a_node(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.writes.propose_append(DEFAULT, block(b"before"))
    await join(cluster, "n4")
    gone = next(name for name in cluster.names if cluster.machines[name] is not cluster.leader())
    cluster.machines[gone].crash()
    await remove(cluster, gone)
    assert gone not in voters(cluster)
    await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, block(b"after"))
    for machine in cluster.members():
        machine.crash()
    for machine in cluster.members():
        await machine.start()
    again = await wait_for_leader(cluster)
    assert len(voters(cluster)) == 3
    await again.reads.confirm()
    assert await records_of(again) == [b"before", b"after"]


def test_removed_node_is_told_and_harmless(caplog: pytest.LogCaptureFixture) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        leader = cluster.leader()
        gone = next(name for name in cluster.names if cluster.machines[name] is not leader)
        await remove(cluster, gone)
        term = log.status().term
        await asyncio.sleep(10.0)
        assert cluster.leader() is leader
        assert log.status().term == term, "it has not made anybody campaign"
        machine = cluster.machines[gone]
        machine.crash()
        await machine.start()
        await asyncio.sleep(5.0)
        assert (log.status().term, log_of(machine).has_leader) == (term, False)
        assert not log_of(machine).status().leader_id

    simulated(story)
    told = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    assert any("was removed from the cluster" in each and "--join" in each for each in told)
    assert not [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


@run_by(simulated, spares=SPARES)
async def test_removed_identity_rejoins_only_when_wiped(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    machine = await join(cluster, "n4")
    await remove(cluster, "n4")
    machine.crash()
    await machine.start()
    await asyncio.sleep(5.0)
    assert "n4" not in voters(cluster)
    machine.crash()
    machine.wipe()
    await join(cluster, "n4")


@run_by(simulated, spares=SPARES)
async def test_wiped_voter_is_refused_until_removed(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    name = next(each for each in cluster.names if cluster.machines[each] is not cluster.leader())
    configuration = cluster.configuration()
    assert configuration is not None
    before = configuration.voters[name]
    machine = cluster.machines[name]
    machine.crash()
    machine.wipe()
    machine.way = "join"
    await machine.start()
    await asyncio.sleep(5.0)
    assert log_of(machine).status().role == "forming"
    await remove(cluster, name)
    assert await cluster.wait_until(lambda: name in voters(cluster), "it has come back")
    configuration = cluster.configuration()
    assert configuration is not None
    assert configuration.voters[name] != before


def test_restored_old_backup_does_not_vote(caplog: pytest.LogCaptureFixture) -> None:
    """A restored node's vote could discard the records acknowledged since the backup.

    Only one other disk has those records.
    """

    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        leader = cluster.leader()
        others = [machine for machine in cluster.machines.values() if machine is not leader]
        victim, other = others
        await log.writes.propose_append(DEFAULT, block(b"old"))
        backup = victim.disk.kill()
        for number in range(50):
            await log.writes.propose_append(DEFAULT, block(b"new-%d" % number))
        await asyncio.sleep(1.0)
        victim.crash()
        victim.disk = backup
        await victim.start()
        await asyncio.sleep(3.0)
        assert not log_of(victim).has_leader, "the leader does not take it for the voter"
        assert "it is an old copy" in cluster.failures.pop()
        assert leader is not None
        leader.crash()
        await asyncio.sleep(5.0)
        assert cluster.leader() is None, f"{other.name} has nobody whose vote counts"

    simulated(story)
    assert any(
        "an older copy, was put in its place" in each.getMessage() for each in caplog.records
    )


def test_cloned_directory_is_detected(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        original = next(each for each in cluster.machines.values() if each is not cluster.leader())
        copy = Machine(cluster, "copy", node_id=original.name)
        copy.disk = original.disk.kill()
        cluster.watch.copies.add("copy")
        # The clone is not one of the cluster's machines: it only listens and dials.
        await copy.start()
        await asyncio.sleep(5.0)
        term = log.status().term
        await log.writes.propose_append(DEFAULT, block(b"x"))
        await asyncio.sleep(5.0)
        assert log.status().term == term

    simulated(story)
    told = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert any("one of the two directories is a copy" in each for each in told)


@run_by(simulated)
async def test_removal_that_loses_quorum_is_refused(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    first, second = [m for m in cluster.machines.values() if m is not cluster.leader()]
    first.crash()
    await asyncio.sleep(3.0)
    with pytest.raises(MembershipChangeRefused, match="only 1 of the 2"):
        await log.admin.remove_member(second.name)
    await log.admin.remove_member(first.name)


@run_by(simulated)
async def test_removal_targets_exact_identity(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    second = next(m for m in cluster.machines.values() if m is not cluster.leader())
    with pytest.raises(MembershipChangeRefused, match="and not another"):
        await log.admin.remove_member(second.name, cluster_id="another")
    with pytest.raises(MemberNotFound):
        await log.admin.remove_member(second.name, directory_id="another")
    assert second.name in voters(cluster)
