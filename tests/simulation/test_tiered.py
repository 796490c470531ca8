"""Tiered storage on whole clusters, with an object store that fails, stalls and loses answers."""

from __future__ import annotations

import asyncio
import contextlib
from random import Random

import pytest

from distlog.cluster.replica import archiver
from distlog.cluster.replica.remote_reads import Downloading
from distlog.cluster.replica.replicated_log import ReplicatedLog, ReplicatedLogSettings
from distlog.cluster.replica.status import Consistency
from distlog.errors import DistlogError, InvalidRequest, ObjectStoreFailed
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from distlog.state.configs import NO_CONFIGS
from distlog.state.settings import SettingsChange, TopicSettings
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    SpillAborted,
    TransactionalProducer,
)
from distlog.storage.segment_object import object_key
from tests.simulation import short_journals
from tests.simulation.short_journals import LIMITS, copies_of
from tests.support.compacted import kafka_block, keyed, records_in
from tests.support.faulty_store import FaultyStore
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import followers, led, log_of

EVENTS = TopicPartition("events", 0)
CONFIGS = {"remote.storage.enable": "true", "local.retention.bytes": "0"}
TIERED = TopicSettings(configs=NO_CONFIGS.changed(CONFIGS.items()))
SETTINGS = ReplicatedLogSettings(
    journal_size_max=256 << 10, retention_interval_s=0.2, sweep_interval_s=1.0
)
# Three such values fill a segment.
VALUE = bytes(5000)
SETTLE_S = 4.0


def simulated(
    story: short_journals.Story, store: FaultyStore, seed: int = 1, **own: FaultyStore
) -> None:
    stores = dict.fromkeys(("n1", "n2", "n3"), store) | own
    short_journals.simulated(story, seed=seed, replicated_log=SETTINGS, stores=stores)


async def created(cluster: SimulatedCluster, count: int = 0) -> ReplicatedLog:
    log = await led(cluster)
    await log.create_topic(EVENTS.topic, LIMITS, settings=TIERED)
    await put(log, *range(count))
    return log


async def put(log: ReplicatedLog, *times_ms: int) -> None:
    for time_ms in times_ms:
        await log.propose_append(EVENTS, kafka_block([keyed(b"k", VALUE, time_ms)]))
        await asyncio.sleep(0.05)


async def times(log: ReplicatedLog) -> dict[int, int]:
    """Return the time of each committed record, by its offset."""
    found, extent = {}, log.extent(EVENTS)
    offset = extent.start_offset
    while offset < extent.stable_offset:
        batches = await log.read(EVENTS, offset, size_max=1 << 20, consistency=Consistency.LOCAL)
        found |= {each.offset: each.timestamp_ms for each in records_in(batches, offset)}
        offset = batches[-1].next_offset
    return found


def keys(store: FaultyStore) -> list[str]:
    return sorted(each.key for each in store.inner.list(""))


def lost_objects(cluster: SimulatedCluster, store: FaultyStore) -> set[str]:
    """Return the objects that the most advanced node has archived and the store lacks."""
    states = [each.replica.state_machine for each in cluster.machines.values() if each.replica]
    state = max(states, key=lambda each: each.last_applied_index)
    return {
        object_key(segment.cluster_id, partition.partition_id, segment.listing)
        for partition in state.partitions()
        for segment in (partition.archive.segments if partition.archive else ())
    } - set(keys(store))


def run_schedule(seed: int) -> None:
    """Write and trim under faults of the nodes and of the store.  No needed object may ever be missing, and none may be left over."""
    store, written = FaultyStore(random=Random(seed)), {}

    async def story(cluster: SimulatedCluster) -> None:
        await created(cluster)
        random, store.fault_rate = cluster.random, 0.25
        for step in range(100):
            assert not lost_objects(cluster, store), "a needed object is missing"
            if step % 25 == 20:
                store.release()
                random.choice(
                    [cluster.leader() or cluster.machines["n1"], cluster.machines["n2"]]
                ).crash()
                await asyncio.sleep(random.random())
                await cluster.restart_all()
            await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
            log = await led(cluster)
            with contextlib.suppress(DistlogError):
                result = await log.propose_append(EVENTS, kafka_block([keyed(b"k", VALUE, step)]))
                written[result.base_offset] = step
                if step % 30 == 29:
                    await log.trim_topic(EVENTS, result.base_offset // 2)
            await asyncio.sleep(0.1)
        store.fault_rate = 0.0
        store.release()
        await asyncio.sleep(SETTLE_S)
        assert not lost_objects(cluster, store), "a needed object is missing"
        for log in map(log_of, cluster.machines.values()):
            extent = log.extent(EVENTS)
            assert 0 < extent.start_offset < extent.high_watermark - 4 < extent.remote_end
            kept = {
                offset: step for offset, step in written.items() if offset >= extent.start_offset
            }
            assert kept.items() <= (await times(log)).items()
            assert len(keys(store)) == log._state.archived_count
        assert all(store.counts[each] for each in ("fail", "lose", "stall", "delete"))

    simulated(story, store, seed)


@pytest.mark.seeds(4)
def test_no_record_is_lost_under_faults(seed: int) -> None:
    run_schedule(seed)


def test_schedule_finds_a_segment_archived_without_its_object(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    upload = archiver.upload

    def careless(*args: object) -> int:
        with contextlib.suppress(ObjectStoreFailed):
            upload(*args)
        return 0

    monkeypatch.setattr(archiver, "upload", careless)
    with pytest.raises(AssertionError, match="a needed object is missing"):
        run_schedule(1)


def test_schedule_finds_a_sweep_that_deletes_too_much(monkeypatch: pytest.MonkeyPatch) -> None:
    is_garbage = archiver.Horizon.is_garbage
    monkeypatch.setattr(
        archiver.Horizon, "is_garbage", lambda self, log_id, end: is_garbage(self, log_id, end - 3)
    )
    with pytest.raises(AssertionError, match="a needed object is missing"):
        run_schedule(1)


def test_searches_retention_and_deletion_reach_the_archive() -> None:
    store = FaultyStore()

    async def story(cluster: SimulatedCluster) -> None:
        log = await created(cluster)
        await put(log, 900, 800, 10, 20, 30, 40, 50, 60, 70, 80)
        await asyncio.sleep(SETTLE_S)
        assert log.extent(EVENTS).remote_end == 9
        assert (await log.latest_record(EVENTS)).offset == 0
        await log.trim_topic(EVENTS, 1)
        assert (await log.latest_record(EVENTS)).offset == 1
        await log.trim_topic(EVENTS, 2)
        assert [(await log.offset_for_time(EVENTS, each)).offset for each in (0, 25, 75)] == [
            2,
            4,
            9,
        ]
        with pytest.raises(InvalidRequest, match="records in the object store"):
            await log.change_settings(
                "events", SettingsChange(configs=(("cleanup.policy", "compact"),))
            )
        await log.change_settings("events", SettingsChange(retention_size=18_000))
        await asyncio.sleep(SETTLE_S)
        assert (list(await times(log)), len(keys(store))) == ([6, 7, 8, 9], 1)
        await log.delete_topic("events")
        await asyncio.sleep(SETTLE_S)
        assert not keys(store)

    simulated(story, store)


@pytest.mark.parametrize("is_spilled", [False, True])
def test_aborted_records_stay_hidden(is_spilled: bool) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log, producer = await created(cluster, 1), TransactionalProducer("writer", 7, 0)
        await log._propose(OpenTransactionalProducer(TransactionalProducer("writer"), 60_000, 7))
        await log._propose(BeginTransaction(producer))
        block = kafka_block([keyed(b"a", b"aborted")], producer=(7, 0, 0))
        await log.propose_append(EVENTS, block, ProducerStamp(7, 0, 0, True, True))
        await put(log, *range(1, 6))
        await asyncio.sleep(SETTLE_S)
        partition = log._partition(EVENTS)
        assert log._state.stable_offset(partition) == 1 < log.extent(EVENTS).remote_end
        await log._propose(EndTransaction(producer, is_commit=False))
        if is_spilled:
            rows = log._state.transactions.partitions.aborted(partition.partition_id).rows()
            await log._propose(SpillAborted(partition.partition_id, b"".join(rows)))
        await put(log, *range(6, 14))
        await asyncio.sleep(SETTLE_S)
        await log.trim_topic(EVENTS, 1)
        assert log.extent(EVENTS).remote_end > 8
        assert list((await times(log)).values()) == list(range(1, 14))

    simulated(story, FaultyStore())


def test_records_stay_local_while_a_node_has_another_store() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log = await created(cluster, 10)
        await asyncio.sleep(SETTLE_S)
        assert log.extent(EVENTS).remote_end == 0
        assert "all nodes need the same store" in log.archiver.problem
        assert log.archiver.stalled_s > 1

    simulated(story, FaultyStore(), n3=FaultyStore())


def test_failures_of_reads_name_their_cause() -> None:
    store = FaultyStore()

    async def story(cluster: SimulatedCluster) -> None:
        log = await created(cluster, 10)
        await asyncio.sleep(SETTLE_S)
        store.fault = "fail"
        with pytest.raises(Downloading):
            await log.read(EVENTS, 0, size_max=1, waits=False)
        with pytest.raises(ObjectStoreFailed, match="503"):
            await times(log)
        await put(log, 10)
        store.fault = None
        first = min(store.list(""))
        data = store.get(first.key, 0, first.size)
        for damaged in (b"\xff" + data[1:], data[:-1] + b"\xff", data[:-1]):
            store.put(first.key, [damaged])
            await asyncio.sleep(2)
            with pytest.raises(ObjectStoreFailed, match="is damaged"):
                await times(log)
        store.put(first.key, [data])
        await asyncio.sleep(2)
        assert len(await times(log)) == 11

    simulated(story, store)


def test_node_that_is_behind_copies_only_the_local_part() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log, away = await created(cluster), followers(cluster)[0]
        await away.stop()
        await put(log, *range(100))
        await asyncio.sleep(SETTLE_S)
        await away.start()
        await cluster.wait_until(lambda: copies_of(away) == 1, "a copy")
        await asyncio.sleep(1)
        assert len(log_of(away)._partition(EVENTS).log.describe()) == 1
        assert list(await times(log_of(away))) == list(range(100))

    simulated(story, FaultyStore())
