"""A node that falls behind the others' journals copies a snapshot, under any faults."""

import asyncio
from typing import Any

import pytest

from distlog.cluster.reads.status import Consistency
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.snapshot.transfer import Progress, TransferredSnapshot
from distlog.errors import DiskFailed, NoLeader
from distlog.state.checkpoint import read_checkpoint
from tests.simulation.member_changes import join
from tests.simulation.schedule import settled
from tests.simulation.short_journals import (
    LIMITS,
    SETTINGS,
    append_many,
    copies_of,
    left_behind,
    simulated,
)
from tests.support.partitions import DEFAULT, partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, followers, wait_for_leader


@run_by(simulated)
async def test_far_behind_node_installs_snapshot(cluster: SimulatedCluster) -> None:
    log, away = await left_behind(cluster)
    assert log.status().journal_size < SETTINGS.journal_size_max
    await away.start()
    assert await cluster.wait_until(lambda: copies_of(away) == 1, "a copy is finished")
    await append_many(log, "", 5)


@run_by(simulated)
async def test_snapshot_has_all_partitions_no_empty_files(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    away = followers(cluster)[0]
    # Every member must support partitions before any are created.
    await log.admin.create_topic("orders", LIMITS, partition_count=2)
    await log.writes.propose_append(partition_named("orders:1"), block(b"known before"))
    await settled(cluster)
    await away.stop()
    await log.admin.add_partitions("orders", 50)
    for name in ("orders", "orders:1", "orders:49"):
        await append_many(log, name, 50)
    await away.start()
    assert await cluster.wait_until(lambda: copies_of(away) == 1, "a copy is finished")
    assert await settled(cluster)
    assert away.log is not None
    assert away.log.reads.topic("orders") == log.reads.topic("orders")
    # `default`, and the three partitions that have records.
    assert len(away.disk.list_directory("data/groups/0/topics")) == 4
    await append_many(log, "orders:20", 1)


async def wait_for_copy(cluster: SimulatedCluster, away: Machine) -> None:
    """Wait until a node's transfer has made some progress."""

    def has_begun() -> bool:
        progress = progress_of(away)
        return progress is not None and progress.fetched_size > 0

    assert await cluster.wait_until(has_begun, "a copy begins"), cluster.failures


def progress_of(machine: Machine) -> Progress | None:
    files = machine.node.files if machine.node is not None else None
    return files.catch_up.progress if files is not None else None


async def caught_up(cluster: SimulatedCluster, log: ReplicatedLog, away: Machine) -> None:
    end = log.reads.extent(partition_named("events")).high_watermark

    def is_level() -> bool:
        if away.log is None or not away.log.status().topics:
            return False
        marks = {
            topic.name: topic.partitions[0].high_watermark for topic in away.log.reads.topics()
        }
        return marks.get("events", 0) >= end

    assert await cluster.wait_until(is_level, "it has caught up"), cluster.failures


@run_by(simulated, copy_rate_max=2 << 20)
async def test_writes_continue_during_transfer(cluster: SimulatedCluster) -> None:
    log, away = await left_behind(cluster)
    await away.start()
    await append_many(log, "events", 300)
    await caught_up(cluster, log, away)
    assert copies_of(away) >= 1


@run_by(simulated, copy_rate_max=1 << 20)
async def test_transfer_fails_over_when_source_crashes(cluster: SimulatedCluster) -> None:
    _, away = await left_behind(cluster)
    await away.start()
    await wait_for_copy(cluster, away)
    progress = progress_of(away)
    assert progress is not None
    leader = cluster.leader()
    assert leader is not None
    assert progress.source != leader.name, "a leader has enough to do"
    cluster.machines[progress.source].crash()
    # One complete node and one that is still copying elect no leader, but serving files needs
    # none.
    await asyncio.sleep(3.0)
    await cluster.restart_all()
    await caught_up(cluster, await wait_for_leader(cluster), away)


@run_by(simulated, copy_rate_max=1 << 20)
async def test_transfer_survives_leader_change(cluster: SimulatedCluster) -> None:
    log, away = await left_behind(cluster)
    await away.start()
    await wait_for_copy(cluster, away)
    await log.admin.transfer_leadership()
    log = await wait_for_leader(cluster)
    await append_many(log, "events", 5)
    await caught_up(cluster, log, away)


@run_by(simulated, copy_rate_max=1 << 20)
async def test_staged_data_survives_receiver_crash(cluster: SimulatedCluster) -> None:
    log, away = await left_behind(cluster)
    await away.start()
    fetched = 0
    for _ in range(5):
        await wait_for_copy(cluster, away)
        before = progress_of(away)
        assert before is not None
        target = min(before.done_size + (150 << 10), before.size)

        def is_further(target: int = target) -> bool:
            progress = progress_of(away)
            return progress is None or progress.done_size >= target

        await cluster.wait_until(is_further, "the copy goes on")
        progress = progress_of(away)
        fetched += progress.fetched_size if progress is not None else 0
        away.crash()
        await away.start()
    await caught_up(cluster, log, away)
    size = sum(topic.size for topic in log.reads.topics())
    assert fetched < 2 * size


@run_by(simulated, copy_rate_max=1 << 20)
async def test_receiver_serves_reads_and_shows_progress(cluster: SimulatedCluster) -> None:
    log, away = await left_behind(cluster)
    await away.start()
    await wait_for_copy(cluster, away)
    assert away.log is not None
    batches = await away.log.reads.read(DEFAULT, 0, size_max=100)
    assert batches[0].base_offset == 0
    copy = away.log.status().copy
    assert copy is not None
    assert 0 < copy.done_size <= copy.size
    await caught_up(cluster, log, away)
    assert away.log.status().copy is None


@run_by(simulated)
async def test_missed_topic_changes_are_transferred(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("gone", LIMITS)
    await log.admin.create_topic("trimmed", LIMITS)
    await append_many(log, "gone", 3)
    await append_many(log, "trimmed", 5)
    log, away = await left_behind(cluster)
    await wait_for_room(cluster)
    await log.admin.delete_topic("gone")
    await append_many(log, "trimmed", 20)
    await wait_for_room(cluster)
    await log.admin.trim_topic(partition_named("trimmed"), 15)
    await log.admin.create_topic("new", LIMITS)
    await append_many(log, "new", 40)
    await away.start()
    await caught_up(cluster, log, away)
    assert copies_of(away) == 1


async def wait_for_room(cluster: SimulatedCluster) -> None:
    """A flood can leave the small journal full, and the leader then refuses other commands."""
    checkpoints = cluster.leader().replica.checkpoints
    assert await cluster.wait_until(lambda: not checkpoints.is_awaited, "the journal has room")


@run_by(simulated, copy_rate_max=1 << 20)
async def test_transfer_waits_for_space(cluster: SimulatedCluster) -> None:
    log, away = await left_behind(cluster)
    await away.start()
    await wait_for_copy(cluster, away)
    away.fill_disk(300 << 10)

    def is_waiting() -> bool:
        progress = progress_of(away)
        return progress is not None and "no room" in progress.problem

    assert await cluster.wait_until(is_waiting, "it says that it waits for space")
    assert away.log is not None
    assert not away.log.status().is_storage_full, "what is promised has its reserve"
    away.free_disk()
    await caught_up(cluster, log, away)


@pytest.mark.seeds(6)
def test_nodes_converge_despite_transfer_crashes(seed: int) -> None:
    """The receiver and both sources crash repeatedly, usually within a disk operation."""

    async def story(cluster: SimulatedCluster) -> None:
        _, away = await left_behind(cluster)
        random = cluster.random
        await away.start()
        for _ in range(25):
            await asyncio.sleep(random.random() * 0.4)
            victim = away if random.random() < 0.6 else random.choice([*cluster.machines.values()])
            if victim.node is not None:
                random.choice(
                    (
                        victim.crash,
                        victim.kill,
                        lambda victim=victim: victim.crash_within(random.randint(1, 60)),
                        lambda victim=victim: victim.crash_within(random.randint(1, 15)),
                        lambda victim=victim: victim.crash_at_callback(random.randint(1, 200)),
                    )
                )()
            await asyncio.sleep(random.random() * 0.3)
            await cluster.restart_all()
        for machine in cluster.machines.values():
            machine.disk.hook = None
            if machine.process is not None:
                machine.process.cancel_interruption()
        await cluster.restart_all()
        await caught_up(cluster, await wait_for_leader(cluster), away)

    simulated(story, seed=seed, copy_rate_max=4 << 20)


@run_by(simulated)
async def test_unneeded_checkpoint_changes_nothing(cluster: SimulatedCluster) -> None:
    """The journal's entries after such a checkpoint may be acknowledged, so they must stay."""
    log = await wait_for_leader(cluster)
    await append_many(log, "", 5)
    leader = cluster.leader()
    follower = followers(cluster)[0]
    assert leader is not None
    assert leader.node is not None
    assert follower.node is not None
    assert follower.process is not None
    assert await cluster.wait_until(
        lambda: log.status().checkpoint_index > 2, "a checkpoint is written"
    )
    image = read_checkpoint(leader.disk, "data/groups/0/checkpoint")
    assert image is not None
    await settled(cluster)
    node = follower.node
    group = follower.node.replica
    assert group is not None
    assert group.raft.last_applied >= image.raft_index

    async def switch() -> None:
        assert not await node._install(TransferredSnapshot(image))

    await follower.process.run(switch())
    assert node.replica is group, "it goes on as it was"


@run_by(simulated, copy_rate_max=1 << 20)
async def test_clean_stop_during_transfer_and_install(cluster: SimulatedCluster) -> None:
    log, away = await left_behind(cluster)
    for _ in range(2):
        await away.start()
        await wait_for_copy(cluster, away)
        await away.stop()
    await away.start()
    assert away.node is not None
    goes_over = asyncio.Event()
    detach = away.node.replicated_log.detach

    def watched_detach(why: str) -> None:
        detach(why)
        goes_over.set()

    away.node.replicated_log.detach = watched_detach  # type: ignore[method-assign]
    await goes_over.wait()
    await away.stop()
    await away.start()
    await caught_up(cluster, log, away)


@run_by(simulated)
async def test_events_of_replaced_state_are_ignored(cluster: SimulatedCluster) -> None:
    """While the old state waits for its last syncs, it may lose its leader and apply entries."""
    log, away = await left_behind(cluster)
    await away.start()
    assert away.node is not None
    left: list[Any] = []
    detach = away.node.replicated_log.detach

    def watched_detach(why: str) -> None:
        group = away.replica
        detach(why)
        left.append(group.service)
        assert away.log is not None
        with pytest.raises(NoLeader, match="replaces its state by a copied checkpoint"):
            away.log.reads.topic_pages(10)
        assert away.log.status().role == "copying"

    away.node.replicated_log.detach = watched_detach  # type: ignore[method-assign]
    await caught_up(cluster, log, away)
    assert left == [None]


@pytest.mark.parametrize("is_search", [False, True])
@run_by(simulated)
async def test_slow_read_of_replaced_state_is_refused(cluster, *, is_search):
    """The snapshot lacks the files that the read needs."""
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("deleted", LIMITS)
    await append_many(log, "deleted", 10)
    await settled(cluster)
    away = followers(cluster)[0]
    await away.stop()
    await log.admin.delete_topic("deleted")
    await log.admin.create_topic("events", LIMITS)
    await append_many(log, "events", 160)
    await away.start()
    reads = away.log.reads
    deleted = partition_named("deleted")
    install = away.node._install_snapshot
    running = []

    async def install_during_read(copied):
        away.node._read_worker._free_at = cluster.loop.time() + 5
        if is_search:
            read = reads.latest_record(deleted)
        else:
            read = reads.read(deleted, 0, size_max=1, consistency=Consistency.LOCAL)
        running.append(asyncio.create_task(read))
        await asyncio.sleep(0)
        return await install(copied)

    away.node._install_snapshot = install_during_read
    await caught_up(cluster, log, away)
    with pytest.raises(NoLeader, match="copied checkpoint"):
        await running[0]


@run_by(simulated, copy_rate_max=100 << 10)
async def test_segment_copy_survives_lost_connection(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await append_many(log, "", 5)
    away = followers(cluster)[0]
    await away.stop()
    await append_many(log, "", 80)
    await away.start()
    for _ in range(3):
        await wait_for_copy(cluster, away)
        progress = progress_of(away)
        assert progress is not None
        cluster.network.break_connections(progress.source, away.name)
        cluster.network.break_connections(away.name, progress.source)
        await asyncio.sleep(1.0)
    assert await cluster.wait_until(lambda: copies_of(away) == 1, "a copy is finished")
    assert away.node is not None
    assert away.node.files is not None
    assert away.node.files.catch_up.counters["copies_begun"] == 1, "it is one and the same"


@run_by(simulated)
async def test_segment_copy_keeps_reporting_full_disk(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await append_many(log, "", 5)
    away = followers(cluster)[0]
    await away.stop()
    await append_many(log, "", 80)
    away.fill_disk(300 << 10)
    await away.start()
    for _ in range(20):
        assert await cluster.wait_until(
            lambda: "no room" in getattr(progress_of(away), "problem", ""), "it waits", 5.0
        )
        await asyncio.sleep(0.2)
    assert away.node is not None
    assert away.node.files is not None
    assert away.node.files.catch_up.counters["copies_begun"] == 1, "it is one and the same"
    away.free_disk()
    assert await cluster.wait_until(lambda: copies_of(away) == 1, "a copy is finished")


@run_by(simulated, spares=("n4",))
async def test_late_joiner_installs_snapshot_and_votes(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("events", LIMITS)
    await append_many(log, "", 20)
    await append_many(log, "events", 120)
    await append_many(log, "", 40)
    assert log.status().journal_size < SETTINGS.journal_size_max
    joined = await join(cluster, "n4")
    assert copies_of(joined) == 1
    assert joined.node is not None
    assert joined.node.files is not None
    failed = joined.node.files.catch_up.counters["rounds_failed"]
    assert failed <= 1, "who has no checkpoint that is new enough writes one at once"
    await append_many(log, "events", 5)


@run_by(simulated, spares=("n4",), checkpoint_interval_s=3600.0)
async def test_failed_install_keeps_known_members(cluster: SimulatedCluster) -> None:
    """The members are in its journal and in no checkpoint.

    They take effect again when the journal is reopened.
    """
    joined = await join(cluster, "n4")
    joined.kill()
    joined.disk.remove("data/groups/0/checkpoint")
    await append_many(await wait_for_leader(cluster), "", 120)
    refusals: list[str] = []

    def hook(operation: str, path: str) -> None:
        if operation == "link":
            refusals.append(path)
            raise DiskFailed(path=path, operation=operation, problem="Operation not permitted")

    joined.disk.hook = hook
    await joined.start()
    assert await cluster.wait_until(lambda: len(refusals) > 1, "it tries again and again")
    assert "n4" in joined.replica.configuration.members
    joined.disk.hook = None
    assert await cluster.wait_until(lambda: copies_of(joined) == 1, "a copy is finished")
