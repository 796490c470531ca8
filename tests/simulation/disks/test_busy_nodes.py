"""Nodes that buffer small batches lose none, back them up, and scrub without false alarms."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

import distlog
from distlog.backup.repository import Repository
from distlog.backup.restore import Target, restore
from distlog.base.disk import RealDisk
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.snapshot.scrub import ScrubSettings
from distlog.records.partitions import TopicPartition
from tests.simulation.backups.instants import Instant, take
from tests.simulation.short_journals import LIMITS, simulated
from tests.support.faulty_store import FaultyStore
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, log_of, wait_for_leader

PARTITIONS = [TopicPartition("busy", number) for number in range(40)]


async def write_until(log: ReplicatedLog, is_done: Callable[[], bool]) -> list[bytes]:
    """Write to all partitions at once until `is_done`; return the records of each partition."""
    records: list[bytes] = []
    while not is_done():
        assert len(records) < 200
        records.append(b"%d" % len(records))
        await asyncio.gather(
            *[log.writes.propose_append(each, block(records[-1])) for each in PARTITIONS]
        )
        await asyncio.sleep(0.05)
    return records


def is_buffering(machine: Machine) -> bool:
    return machine.replica.state_machine.write_buffers.size > 0


@pytest.mark.parametrize("fault", [Machine.crash, Machine.kill])
@run_by(simulated)
async def test_buffered_records_survive_loss_of_all_nodes(
    cluster: SimulatedCluster, *, fault: Callable[[Machine], None]
) -> None:
    log = await wait_for_leader(cluster)
    machines = list(cluster.machines.values())
    await log.admin.create_topic("busy", LIMITS, partition_count=len(PARTITIONS))
    records = await write_until(
        log,
        lambda: all(is_buffering(each) and each.replica.checkpoints.index > 5 for each in machines),
    )
    for machine in machines:
        fault(machine)
    for machine in machines:
        await machine.start()
    await wait_for_leader(cluster)
    for machine in machines:
        await log_of(machine).reads.confirm()
        for name in PARTITIONS:
            batches = machine.replica.state_machine.partition_by_name(name).log.read(0, 1 << 20)
            assert [each for batch in batches for each in batch.records()] == records


@run_by(simulated, scrub=ScrubSettings(interval_s=0.5, rate_max=64 << 20))
async def test_scrub_finds_no_damage_on_busy_node(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    leader = cluster.leader()
    assert leader is not None
    scrub = leader.node.files.scrub
    await log.admin.create_topic("busy", LIMITS, partition_count=len(PARTITIONS))
    await write_until(log, lambda: is_buffering(leader))
    passes = scrub.counters["passes"]
    await write_until(log, lambda: scrub.counters["passes"] > passes)
    assert scrub.counters["faults_found"] == 0


def test_backup_has_buffered_records_and_no_later_ones(tmp_path: Path) -> None:
    repository = Repository(FaultyStore())
    records = []

    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        leader = cluster.leader()
        assert leader is not None
        await log.admin.create_topic("busy", LIMITS, partition_count=len(PARTITIONS))
        records.extend(await write_until(log, lambda: is_buffering(leader)))
        async with log.backups.open(log.clock.wall_ms()) as state:
            segments = await state.next_segments()
            await asyncio.gather(
                *[log.writes.propose_append(each, block(b"late")) for each in PARTITIONS]
            )
            objects = [await state.read(number, 0) for number in range(len(segments))]
        head = state.cluster_id, state.raft_index, state.time_ms, state.checkpoint
        take(repository.store, Instant(*head, dict(zip(segments, objects, strict=True))))

    simulated(story)
    contents = repository.contents(repository.choose(None), 0)
    target = tmp_path / "restored"
    restore(repository, contents, Target(RealDisk(), str(target), "n1"), Random(0), lambda *_: None)
    with distlog.open(target) as client:
        for name, number in PARTITIONS:
            with client.consume(name, partition=number, end="latest") as restored:
                assert [each.value for each in restored] == records
