"""Transfers that take much longer than retention, compaction and checkpoints."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.snapshot import catch_up
from distlog.cluster.snapshot.file_channel import FileChannel
from distlog.errors import CorruptBatch, Overloaded
from distlog.storage.retention import Retention
from distlog.storage.segment_files import STORE, TABLE, segment_path
from tests.simulation.member_changes import join
from tests.simulation.schedule import TOPICS_PATH, settled
from tests.simulation.short_journals import LIMITS, append_many, copies_of, left_behind, simulated
from tests.support.compacted import compacted, kafka_block, keyed
from tests.support.partitions import partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_machine import RESERVE_SIZE
from tests.support.stories import followers, log_of, wait_for_leader

HISTORY = partition_named("history")


def files_of(machine: Machine) -> FileChannel:
    assert machine.node is not None
    assert machine.node.files is not None
    return machine.node.files


async def with_history(cluster: SimulatedCluster, count: int) -> tuple[ReplicatedLog, str]:
    """Write records whose times are their offsets, two in a segment.  Return their path too."""
    log = await wait_for_leader(cluster)
    created = await log.admin.create_topic("history", LIMITS)
    for time_ms in range(count):
        await log.writes.propose_append(HISTORY, kafka_block([keyed(b"k", bytes(8000), time_ms)]))
        await asyncio.sleep(0.02)
    return log, f"{TOPICS_PATH}/{created.topic_id:020d}"


@contextlib.asynccontextmanager
async def fast_turnover(log: ReplicatedLog) -> AsyncIterator[None]:
    """Keep writing to two topics whose segments last about a second."""
    await log.admin.create_topic("recent", LIMITS, Retention(size=16 << 10))
    await log.admin.create_topic("users", LIMITS, settings=compacted(max_compaction_lag_ms=1))

    async def write() -> None:
        while True:
            await append_many(log, "recent", 1, 6000)
            with contextlib.suppress(Overloaded):
                update = kafka_block([keyed(b"ann", bytes(1000), 1)])
                await log.writes.propose_append(partition_named("users"), update)
            await asyncio.sleep(0.2)

    async with asyncio.TaskGroup() as tasks:
        writer = tasks.create_task(write())
        await asyncio.sleep(1.5)
        yield
        writer.cancel()


def stores_read(machine: Machine, directory: str) -> set[int]:
    """Return a set that collects the base offsets of the stores that a machine reads."""
    bases: set[int] = set()

    def note(operation: str, path: str) -> None:
        if operation == "read" and path.startswith(directory) and path.endswith(STORE):
            bases.add(int(path.removesuffix(STORE)[-20:]))

    machine.disk.hook = note
    return bases


def flip(machine: Machine, path: str, position: int) -> None:
    with contextlib.closing(machine.disk.open(path)) as file:
        file.write_at(position, [bytes([file.read_at(position, 1)[0] ^ 4])])
        file.sync()


@pytest.mark.parametrize("has_room", [True, False])
@pytest.mark.seeds(8, sample=1)
def test_new_node_votes_under_retention_and_compaction(seed: int, has_room: bool) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log, _ = await with_history(cluster, 80)
        sources = [cluster.machines[name] for name in cluster.names]
        if not has_room:
            for machine in sources:
                machine.fill_disk(3 * RESERVE_SIZE)
        async with fast_turnover(log):
            joined = await join(cluster, "n4")
        assert log.compactor.pass_counts["finished"] > 3
        assert log.reads.extent(partition_named("recent")).start_offset > 10
        counters = [files_of(each).source.counters for each in sources]
        assert sum(each["bytes_sent"] for each in counters) < 2 * 80 * 8000
        if has_room:
            assert sum(each["refusals"] for each in counters) <= 1, "only an old checkpoint"
        else:
            assert files_of(joined).catch_up.counters["rounds_failed"] > 0
        await asyncio.sleep(2)

    simulated(story, seed=seed, spares=("n4",), copy_rate_max=200 << 10, checkpoint_interval_s=0.5)


@run_by(simulated, spares=("n4",))
async def test_new_node_seeks_without_a_scan(cluster: SimulatedCluster) -> None:
    _, directory = await with_history(cluster, 50)
    joined = await join(cluster, "n4")
    assert copies_of(joined) == 1
    await joined.stop()
    await joined.start()
    read = stores_read(joined, directory)
    assert (await log_of(joined).reads.offset_for_time(HISTORY, 41)).offset == 41
    assert read == {40}


@run_by(simulated, copy_rate_max=1 << 20)
async def test_returning_node_reads_only_doubtful_segments(cluster: SimulatedCluster) -> None:
    log, directory = await with_history(cluster, 20)
    await settled(cluster)
    away = followers(cluster)[0]
    await away.stop()
    await append_many(log, "history", 60)
    # A read finds the first damage, the start the second, and the comparison of tables the third.
    away.is_disk_damaged = True
    flip(away, segment_path(directory, 2, STORE), 100)
    away.disk.remove(segment_path(directory, 6, TABLE))
    flip(away, segment_path(directory, 10, TABLE), 30)
    await away.start()
    assert away.node is not None
    with pytest.raises(CorruptBatch):
        away.node.replica.state_machine.logs()[int(directory[-20:])].read(2, 1)
    read = stores_read(away, directory)
    staged = segment_path(directory.replace("topics", "incoming/topics"), 40, TABLE)
    assert await cluster.wait_until(lambda: away.disk.exists(staged), "the copy is half done")
    assert read == {2, 6, 10, 18}
    assert await cluster.wait_until(lambda: copies_of(away) == 1, "a copy is finished")


def test_stalled_transfer_warns_and_tells_its_peers(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catch_up, "WATCH_INTERVAL_S", 1.5)
    monkeypatch.setattr(catch_up, "STALL_S", 4.5)

    async def story(cluster: SimulatedCluster) -> None:
        log, away = await left_behind(cluster, 45)
        directory = f"{TOPICS_PATH}/{log.reads.topic('events').topic_id:020d}"
        sources = [each for each in cluster.machines.values() if each is not away]

        def stalls() -> list[str]:
            views = [log_of(each).status().members for each in cluster.machines.values()]
            return [each.copy_stall for view in views for each in view if each.copy_stall]

        for machine in sources:
            flip(machine, segment_path(directory, 2, STORE), 100)
        # The new records that each round fetches must not hide the stall.
        async with fast_turnover(log):
            await away.start()
            assert await cluster.wait_until(lambda: len(stalls()) == 3, "all know", step_s=0.5)
        assert all("is not whole" in each for each in stalls())
        copy = log_of(away).status().copy
        assert copy.done_size > 0.8 * copy.size, "everything else is copied"
        for machine in sources:
            flip(machine, segment_path(directory, 2, STORE), 100)
        assert await cluster.wait_until(lambda: copies_of(away) == 1, "a copy is finished")
        await asyncio.sleep(2)
        assert stalls() == []

    simulated(story)
    assert caplog.text.count("the snapshot transfer makes no progress") == 1
