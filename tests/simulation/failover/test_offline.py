"""Offline recovery of data directories whose nodes cannot continue as the same members."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from distlog.cluster.replica.checkpoints import recover
from distlog.cluster.snapshot.offline import force_new_cluster, rejoin
from distlog.errors import (
    CorruptBatch,
    CorruptCheckpoint,
    CorruptJournal,
    DataDirectoryInUse,
    DataDirectoryUnusable,
)
from distlog.state.checkpoint import read_checkpoint
from distlog.storage.data_directory import DataDirectory
from tests.simulation.member_changes import join, remove
from tests.simulation.short_journals import LIMITS, SETTINGS, append_many, copies_of, simulated
from tests.support.crash_tally import CrashTally
from tests.support.damage import READING, files_of
from tests.support.partitions import partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_disk import SimulatedDisk
from tests.support.single_reads import read_record
from tests.support.stories import followers, log_of, records_of, wait_for_leader
from tests.support.stories import simulated as simulated_plainly

NOW = "20260131T120000Z"
PATH = "data"


def again(
    disk: SimulatedDisk, now: str = NOW, node_id: str = ""
) -> tuple[str, int, tuple[str, ...]]:
    done = rejoin(
        disk, PATH, random=Random(now), now=now, node_id=node_id, progress=lambda size: None
    )
    return done.node_id, done.kept_count, done.damaged


def store_of_events(disk, base_offset: int) -> str:
    """Return the path of a store file of the newest topic."""
    topics = f"{PATH}/groups/0/topics"
    return f"{topics}/{max(disk.list_directory(topics))}/{base_offset:020d}.log"


async def with_a_lost_journal(cluster: SimulatedCluster) -> Machine:
    """Prepare a stopped node whose journal has lost durable entries."""
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("events", LIMITS)
    await append_many(log, "events", 30)
    victim = followers(cluster)[0]
    assert victim.log is not None
    await victim.log.reads.confirm()
    await victim.stop()
    journal = f"{PATH}/groups/0/journal"
    for name in victim.disk.list_directory(journal):
        victim.disk.open(f"{journal}/{name}").truncate(100)
    return victim


@run_by(simulated_plainly, names=("n1",), checkpoint_interval_s=3600.0)
async def test_new_node_that_lost_its_journal_keeps_its_records(cluster: SimulatedCluster) -> None:
    """No checkpoint is due by time yet.

    Without one, the node would take its journal for new, and empty its logs.
    """
    node = cluster.machines["n1"]
    await append_many(await wait_for_leader(cluster), "", 3)
    await asyncio.sleep(0.2)
    node.kill()
    journal = f"{PATH}/groups/0/journal"
    for name in node.disk.list_directory(journal):
        node.disk.remove(f"{journal}/{name}")
    before = files_of(node.disk, f"{PATH}/groups")
    with pytest.raises(CorruptJournal, match="distlog cluster rejoin"):
        await node.start()
    assert files_of(node.disk, f"{PATH}/groups") == before


@run_by(simulated)
async def test_lost_journal_names_command_and_node_rejoins(cluster: SimulatedCluster) -> None:
    victim = await with_a_lost_journal(cluster)
    with pytest.raises(CorruptJournal, match="distlog cluster rejoin"):
        await victim.start()
    victim._end(victim.disk.kill())
    before = DataDirectory.open_offline(victim.disk, PATH)
    old_id = before.directory_id
    before.close()
    node_id, kept_count, damaged = again(victim.disk)
    assert (node_id, damaged) == (victim.name, ())
    assert kept_count >= 15
    after = DataDirectory.open_offline(victim.disk, PATH)
    assert after.cluster_id is None
    assert after.directory_id != old_id
    after.close()
    await remove(cluster, victim.name)
    cluster.watch.add(victim.name)
    # Make the other nodes compact the entries that it would need.
    await append_many(await wait_for_leader(cluster), "", 60)
    await join(cluster, victim.name)
    assert copies_of(victim) == 1
    assert victim.node is not None
    assert victim.node.files is not None
    sent = sum(
        machine.node.files.source.counters["bytes_sent"]
        for machine in cluster.machines.values()
        if machine.node is not None and machine.node.files is not None
    )
    assert victim.log is not None
    assert (
        sent < victim.log.reads.topic("events").size // 2 + victim.log.reads.topic("").size + 50_000
    )


@run_by(simulated)
async def test_rejoin_leaves_the_last_inodes_alone(cluster: SimulatedCluster) -> None:
    victim = await with_a_lost_journal(cluster)
    disk = victim.disk
    disk.inode_count = len(files_of(disk, PATH)) + 10
    done = rejoin(disk, PATH, random=Random(0), now=NOW, progress=lambda size: None)
    assert (done.kept_count, done.skipped_count, done.damaged) == (0, 15, ())
    disk.inode_count = None
    await remove(cluster, victim.name)
    cluster.watch.add(victim.name)
    await join(cluster, victim.name)
    assert len(await records_of(log_of(victim), "events")) == 30


@run_by(simulated, checkpoint_interval_s=1000.0)
async def test_unneeded_staged_segments_are_removed(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("events", LIMITS)
    await append_many(log, "events", 8, size=5000)
    victim = followers(cluster)[0]
    await log_of(victim).reads.confirm()
    await victim.stop()
    journal = f"{PATH}/groups/0/journal"
    for name in victim.disk.list_directory(journal):
        victim.disk.open(f"{journal}/{name}").truncate(100)
    _, kept_count, _ = again(victim.disk)
    assert kept_count == 3
    await remove(cluster, victim.name)
    cluster.watch.add(victim.name)
    # The other nodes' journals are complete from the first entry.
    await join(cluster, victim.name)
    assert copies_of(victim) == 0
    assert victim.node is not None
    files = victim.node.files
    assert files is not None
    assert not files.incoming.is_empty()
    assert await cluster.wait_until(files.incoming.is_empty, "it is removed", 100.0)
    assert files.leftovers.counters["cleared"] == 1


@run_by(simulated)
async def test_lost_active_segment_needs_only_rejoin(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    created = await log.admin.create_topic("events", LIMITS)
    await append_many(log, "events", 31)
    victim = followers(cluster)[0]
    await log_of(victim).reads.confirm()
    await victim.stop()
    written = f"{PATH}/groups/0/topics/{created.topic_id:020d}/{30:020d}.batch"
    victim.disk.remove(written)
    before = files_of(victim.disk, PATH)
    with pytest.raises(CorruptCheckpoint, match=r"(?s)\.batch.*missing.*distlog cluster rejoin"):
        await victim.start()
    victim._end(victim.disk.kill())
    after = files_of(victim.disk, PATH)
    assert {path: after[path] for path in before} == before
    _, kept_count, damaged = again(victim.disk)
    assert (kept_count, damaged) == (15, (written.replace(".batch", ".log"),))
    await remove(cluster, victim.name)
    cluster.watch.add(victim.name)
    await join(cluster, victim.name)


@run_by(simulated_plainly, replicated_log=SETTINGS)
async def test_damaged_segment_is_set_aside_not_deleted(cluster: SimulatedCluster) -> None:
    victim = await with_a_lost_journal(cluster)
    disk = victim.disk
    store = store_of_events(disk, 2)
    file = disk.open(store)
    file.write_at(40, [b"\xff" * 8])
    before = files_of(disk, PATH)
    _, _, damaged = again(disk)
    assert damaged == (store,)
    after = set(files_of(disk, PATH).values())
    kept = {path: data for path, data in before.items() if not path.endswith(("LOCK", "reserve"))}
    assert all(data in after for data in kept.values() if len(data) > 0)
    # Repeat the command.  The directory no longer belongs to a member, and stays that way.
    node_id, _, damaged = again(disk, now="20260131T120001Z")
    assert (node_id, damaged) == (victim.name, ())
    await cluster.machines[victim.name].start()
    assert cluster.machines[victim.name].log is not None


def is_start_blocked(disk: SimulatedDisk, node_id: str, old_id: str) -> bool:
    """Tell whether a node refuses the directory of a rejoin.

    If it does not, the rejoin must have done nothing or everything.
    """
    try:
        directory = DataDirectory.open(disk, PATH, node_id, Random(1))
    except DataDirectoryUnusable:
        return True
    has_state = disk.exists(directory.checkpoint_path)
    has_topics = disk.exists(directory.topics_path) and bool(files_of(disk, directory.topics_path))
    assert has_state == has_topics == (directory.directory_id == old_id)
    return False


@run_by(simulated_plainly, replicated_log=SETTINGS)
async def test_interrupted_rejoin_blocks_start_and_resumes(
    cluster: SimulatedCluster, *, tally: CrashTally
) -> None:
    victim = await with_a_lost_journal(cluster)
    old_id = DataDirectory.open_offline(victim.disk.kill(), PATH).directory_id
    _, kept_count, _ = again(victim.disk.kill())
    blocked: list[bool] = []
    interrupted = victim.disk.kill()
    numbers = itertools.count()

    def check(operation: str, path: str) -> None:
        if operation in READING or next(numbers) % tally.step:
            return
        for survivor in (interrupted.kill(), interrupted.crash(Random(len(blocked)))):
            blocked.append(is_start_blocked(survivor.kill(), victim.name, old_id))
            node_id, count, _ = again(survivor, now="20260131T130000Z")
            assert node_id == victim.name
            assert count <= kept_count
            DataDirectory.open(survivor, PATH, victim.name, Random(1)).close()

    interrupted.hook = check
    again(interrupted)
    assert sum(blocked) * tally.step > 300


def one_left(check: Callable[[SimulatedCluster, Machine, list[bytes]], Awaitable[None]]) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        await log.admin.create_topic("events", LIMITS)
        await append_many(log, "events", 30)
        await append_many(log, "", 3)
        machine = followers(cluster)[0]
        assert machine.log is not None
        await machine.log.reads.confirm()
        records = await records_of(machine.log, "events")
        await machine.stop()
        await check(cluster, machine, records)

    simulated_plainly(story, replicated_log=SETTINGS)


@run_by(one_left)
async def test_sole_survivor_recovers_with_all_its_data(
    cluster: SimulatedCluster, machine: Machine, records: list[bytes]
) -> None:
    disk = machine.disk
    before = files_of(disk, PATH)
    done = force_new_cluster(disk, PATH, random=Random(5), now=NOW)
    directory = DataDirectory.open_offline(disk, PATH)
    assert directory.voters == {machine.name: directory.directory_id}
    assert directory.cluster_id == done.cluster_id != done.old_cluster_id
    image = read_checkpoint(disk, directory.checkpoint_path)
    assert image is not None
    assert image.configuration.cluster_id == done.cluster_id
    assert image.raft_index > done.last_index
    recovered = recover(
        disk,
        journal_path=directory.journal_path,
        checkpoint_path=directory.checkpoint_path,
        topics_path=directory.topics_path,
    )
    topic = recovered.state_machine.partition_by_name(partition_named("events"))
    assert topic is not None
    found: list[bytes] = []
    while len(found) < len(records):
        for batch in topic.log.read(len(found), 1 << 20):
            found += list(batch.records())
    assert found == records
    recovered.state_machine.close()
    recovered.journal.close()
    directory.close()
    for name in ("node.json", "groups/0/checkpoint"):
        backup = files_of(disk, done.backup_path)[f"{done.backup_path}/{name.split('/')[-1]}"]
        assert backup == before[f"{PATH}/{name}"]


@run_by(one_left)
async def test_sole_survivor_reports_loss_and_keeps_rest(
    cluster: SimulatedCluster, machine: Machine, records: list[bytes]
) -> None:
    store = store_of_events(machine.disk, 4)
    machine.disk.remove(store)
    done = force_new_cluster(machine.disk, PATH, random=Random(5), now=NOW)
    assert done.damaged == (f"{store}: offsets 4 to 5",)
    directory = DataDirectory.open_offline(machine.disk, PATH)
    recovered = recover(
        machine.disk,
        journal_path=directory.journal_path,
        checkpoint_path=directory.checkpoint_path,
        topics_path=directory.topics_path,
    )
    topic = recovered.state_machine.partition_by_name(partition_named("events"))
    assert topic is not None
    for offset, record in enumerate(records):
        if offset in (4, 5):
            with pytest.raises(CorruptBatch):
                read_record(topic.log, offset)
        else:
            assert read_record(topic.log, offset) == record
    recovered.state_machine.close()
    recovered.journal.close()
    directory.close()


@run_by(one_left)
async def test_interrupted_recovery_is_atomic_and_resumes(
    cluster: SimulatedCluster, machine: Machine, records: list[bytes]
) -> None:
    interrupted = machine.disk.kill()
    old = DataDirectory.open_offline(machine.disk, PATH)
    old_id = old.directory_id
    old.close()
    cases = refused = 0

    def look(operation: str, path: str) -> None:
        nonlocal cases, refused
        if operation in READING:
            return
        cases += 1
        for survivor in (interrupted.kill(), interrupted.crash(Random(cases))):
            try:
                started = DataDirectory.open(survivor, PATH, machine.name, Random(1))
            except DataDirectoryUnusable:
                refused += 1
            else:
                image = read_checkpoint(survivor, started.checkpoint_path)
                assert image is not None
                # The node has its old or its new form, never one's identity with the other's
                # state.
                assert started.cluster_id == image.configuration.cluster_id
                is_old = started.directory_id == old_id
                started.close()
                if not is_old:
                    continue
            done = force_new_cluster(survivor, PATH, random=Random(6), now="20260131T130000Z")
            assert done.node_id == machine.name

    interrupted.hook = look
    force_new_cluster(interrupted, PATH, random=Random(5), now=NOW)
    interrupted.hook = None
    assert cases > 20
    assert refused > 5


def test_rejoin_backup_includes_kept_segments() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        victim = await with_a_lost_journal(cluster)
        before = {
            path: data
            for path, data in files_of(victim.disk, f"{PATH}/groups/0/topics").items()
            if data
        }
        again(victim.disk)
        backup = f"{PATH}/backup-{NOW}/topics"
        for path, data in before.items():
            kept = files_of(victim.disk, backup)[path.replace(f"{PATH}/groups/0/topics", backup)]
            # Compare without the preallocated space.
            assert data.startswith(kept)
            assert not any(data[len(kept) :])

    async def quiet(cluster: SimulatedCluster) -> None:
        await story(cluster)

    simulated_plainly(story, replicated_log=SETTINGS)


@run_by(one_left)
async def test_old_members_never_join_recovered_cluster(
    cluster: SimulatedCluster, machine: Machine, records: list[bytes]
) -> None:
    force_new_cluster(machine.disk, PATH, random=Random(5), now=NOW)
    with DataDirectory.hold(machine.disk, PATH) as directory:
        mine = directory.identity_of([])
    assert mine is not None
    other = next(m for m in cluster.machines.values() if m is not machine)
    assert other.node is not None
    hello = other.node._known_peers.hello()
    assert hello.cluster_id != mine.cluster_id
    assert hello.voters[machine.name] != mine.directory_id


def test_commands_refuse_running_or_invalid_directory() -> None:
    disk = SimulatedDisk()
    running = DataDirectory.open(disk, PATH, "n1", Random(1))
    for command in (
        lambda: again(disk),
        lambda: force_new_cluster(disk, PATH, random=Random(1), now=NOW),
    ):
        with pytest.raises(DataDirectoryInUse):
            command()
    running.close()
    with pytest.raises(DataDirectoryUnusable, match="belongs to no cluster"):
        force_new_cluster(disk, PATH, random=Random(1), now=NOW)
    disk.make_directory("other")
    with pytest.raises(DataDirectoryUnusable, match="no data directory"):
        rejoin(disk, "other", random=Random(1), now=NOW, progress=lambda size: None)


def test_directory_without_identity_needs_node_id() -> None:
    disk = SimulatedDisk()
    DataDirectory.open(disk, PATH, "n1", Random(1)).close()
    disk.open(f"{PATH}/node.json").truncate(5)
    with pytest.raises(DataDirectoryUnusable, match="--node-id"):
        again(disk)
    assert again(disk, node_id="n7")[0] == "n7"
