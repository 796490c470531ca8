"""The reserve of a full node takes the last free byte, so it must pay for the ways out."""

import asyncio
from random import Random

import pytest

from distlog.cluster.snapshot.offline import rejoin
from distlog.state.entry import ProducerStamp
from tests.simulation.member_changes import join, remove
from tests.simulation.short_journals import LIMITS, append_many, copies_of, simulated
from tests.support.damage import files_of
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_machine import RESERVE_SIZE
from tests.support.stories import followers, log_of, wait_for_leader
from tests.support.virtual_loop import VirtualLoop

NOW = "20260131T120000Z"


async def full_of_deleted_records(cluster: SimulatedCluster) -> Machine:
    """Return a stopped node with half a reserve and no free space, which has missed a deletion."""
    log = await wait_for_leader(cluster)
    await append_many(log, "", 1)
    await log.admin.create_topic("large", LIMITS)
    await append_many(log, "large", 200)
    full = followers(cluster)[0]
    await log_of(full).reads.confirm()
    await full.stop()
    full.disk.open("data/reserve").truncate(RESERVE_SIZE // 2)
    full.fill_disk(0)
    await append_many(log, "large", 60)
    await log.admin.delete_topic("large")
    await asyncio.sleep(2 * cluster.checkpoint_interval_s)
    return full


async def check_has_space(cluster: SimulatedCluster, machine: Machine) -> None:
    assert await cluster.wait_until(lambda: copies_of(machine) == 1, "a snapshot")
    assert await cluster.wait_until(lambda: not log_of(machine).status().is_storage_full, "space")


@run_by(simulated)
async def test_full_node_rejoins_as_the_runbook_says(cluster: SimulatedCluster) -> None:
    """The staged segments keep the deleted records until the node has joined."""
    full = await full_of_deleted_records(cluster)
    done = rejoin(full.disk, "data", random=Random(0), now=NOW, progress=lambda size: None)
    for path in files_of(full.disk, done.backup_path):
        full.disk.remove(path)
    await remove(cluster, full.name)
    cluster.watch.add(full.name)
    await join(cluster, full.name)
    await check_has_space(cluster, full)


@run_by(simulated)
async def test_full_node_installs_a_snapshot_without_new_records(cluster: SimulatedCluster) -> None:
    full = await full_of_deleted_records(cluster)
    await full.start()
    await check_has_space(cluster, full)


@run_by(simulated, names=("a",))
async def test_large_checkpoints_return_to_the_reserve(cluster, *, monkeypatch):
    """Another program takes each byte that the node leaves free for a moment."""
    log = await wait_for_leader(cluster)
    machine = cluster.leader()
    replica = machine.node.replica
    for name in "abcde":
        await log.admin.create_topic(name, LIMITS)
    for producer_id in range(3000):
        stamp = ProducerStamp(producer_id, 0, 0, is_kafka=True)
        replica.state_machine.kafka_producers.record(stamp, 1, 1, 0, now_ms=0)
    monkeypatch.setattr(replica.checkpoints, "write_if_due", lambda: None)
    await append_many(log, "", 1)
    await replica.checkpoints.write_last()
    machine.fill_disk(0)
    for name in "abcde":
        await log.admin.delete_topic(name)
        await replica.checkpoints.write_last()
        machine.fill_disk(0)
        assert replica.checkpoints.index == replica.raft.last_applied
    machine.disk.capacity = None


@pytest.mark.parametrize("expect", [0, 3], ids=["peers", "expect"])
def test_cluster_forms_on_disks_smaller_than_the_reserve(expect: int) -> None:
    async def story() -> None:
        cluster = SimulatedCluster(asyncio.get_running_loop(), 1, expect=expect)
        for machine in cluster.machines.values():
            machine.fill_disk(RESERVE_SIZE * 3 // 4)
        await cluster.start()
        assert (await wait_for_leader(cluster)).status().is_storage_full
        assert not cluster.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(story())
