"""Compaction on whole clusters: when passes run, what readers get, and passes under faults."""

import asyncio
from collections.abc import Callable
from functools import partial
from string import ascii_lowercase

import pytest

from distlog.cluster.compaction import compaction
from distlog.cluster.compaction.cleaner import CleaningJob
from distlog.cluster.reads.status import Consistency
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import OffsetOutOfRange, Overloaded
from distlog.offline.stopped_node import survey_directory
from distlog.records.kafka import KafkaRecord
from distlog.records.partitions import TopicPartition
from distlog.state.checkpoint import Role
from distlog.state.commands import ProducerStamp
from distlog.state.configs import MIRROR_PROMOTED
from distlog.state.settings import SettingsChange, TopicSettings
from distlog.state.tombstones import Tombstones
from distlog.state.topics import Partition
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    SpillAborted,
    TransactionalProducer,
)
from distlog.storage.retention import KEEP_ALL, Retention
from distlog.storage.segment_files import SegmentLimits
from tests.simulation import short_journals
from tests.simulation.schedule import TOPICS_PATH, Shape, simulate
from tests.simulation.short_journals import append_many, copies_of
from tests.support.compacted import compacted, kafka_block, keyed, native_block, records_in
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.simulated_machine import SimulatedWorker
from tests.support.stories import followers, log_of, wait_for_leader

USERS = TopicPartition("users", 0)
LIMITS = SegmentLimits(store_size_max=16 << 10, row_count_max=64)
EAGER = compacted(max_compaction_lag_ms=1)
# Only one such value fits into a batch of the cleaner.
LARGE = bytes(70_000)
# Time for several surveys.
SURVEYS_S = 2.0


async def created(
    cluster: SimulatedCluster, settings: TopicSettings = EAGER, retention: Retention = KEEP_ALL
) -> ReplicatedLog:
    # Ages count only as far as the other clocks confirm them.
    for machine in cluster.machines.values():
        machine.clock.wall_start_ms = cluster["n1"].clock.wall_start_ms
    log = await wait_for_leader(cluster)
    await log.admin.create_topic(USERS.topic, LIMITS, retention, settings=settings)
    return log


async def put(log: ReplicatedLog, keys: str, value: bytes | None = b"v", time_ms: int = 1) -> None:
    """Append one record for each letter."""
    await log.writes.propose_append(
        USERS, kafka_block([keyed(k.encode(), value, time_ms) for k in keys])
    )


def simulated(story: short_journals.Story, seed: int = 1) -> None:
    settings = ReplicatedLogSettings(retention_interval_s=0.5)
    short_journals.simulated(story, seed=seed, replicated_log=settings)


async def read(log: ReplicatedLog) -> list[KafkaRecord]:
    records: list[KafkaRecord] = []
    extent = log.reads.extent(USERS)
    offset = extent.start_offset
    while offset < extent.stable_offset:
        batches = await log.reads.read(
            USERS, offset, size_max=1 << 20, consistency=Consistency.LOCAL
        )
        records += records_in(batches, offset)
        offset = batches[-1].next_offset
    return records


async def offsets_after(log: ReplicatedLog, seconds: float = SURVEYS_S) -> list[int]:
    await asyncio.sleep(seconds)
    return [record.offset for record in await read(log)]


def partition_of(log: ReplicatedLog) -> Partition:
    return log._attachment.partition(USERS)


def policy(text: str) -> SettingsChange:
    return SettingsChange(configs=(("cleanup.policy", text),))


# --- When a pass is due ---


@run_by(simulated)
async def test_dirty_ratio_decides(cluster: SimulatedCluster) -> None:
    log = await created(cluster, compacted())
    await put(log, "aa")
    assert await offsets_after(log) == [0, 1], "too little is dirty"
    await put(log, "abcd", bytes(10_000))
    assert await offsets_after(log) == [2, 3, 4, 5]
    await put(log, "abc", bytes(10_000))
    assert await offsets_after(log) == [2, 3, 4, 5, 6, 7, 8]
    await put(log, "ab", bytes(10_000))
    assert await offsets_after(log) == [5, 8, 9, 10]
    assert log.compactor.pass_counts == {"finished": 2, "failed": 0}


@pytest.mark.parametrize("name", ["segment_ms", "max_compaction_lag_ms"])
@run_by(simulated)
async def test_quiet_topic_is_compacted_and_frees_its_bytes(
    cluster: SimulatedCluster, *, name: str
) -> None:
    log = await created(cluster, compacted(**{name: 5000}))
    await put(log, "aaaaaaab", bytes(1000))
    assert len(await offsets_after(log, 4)) == 8
    assert await offsets_after(log, 6) == [6, 7]
    assert 2000 < log.reads.topic("users").partitions[0].size < 2200
    for machine in cluster.machines.values():
        own = partition_of(log_of(machine)).log
        assert not machine.disk.exists(f"{own.path}/{0:020d}.log")


@run_by(simulated)
async def test_pass_waits_for_a_thread(
    cluster: SimulatedCluster, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise Overloaded("the number of threads", 1)

    log = await created(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(SimulatedWorker, "__init__", refuse)
        await put(log, "aab")
        assert await offsets_after(log) == [0, 1, 2]
    assert log.compactor.pass_counts["failed"] > 0
    assert await offsets_after(log, 5) == [1, 2]


@run_by(simulated)
async def test_young_records_wait_for_the_minimum_lag(cluster: SimulatedCluster) -> None:
    log = await created(cluster, compacted(min_compaction_lag_ms=6000, segment_ms=1))
    await put(log, "aab")
    assert await offsets_after(log, 4) == [0, 1, 2]
    await put(log, "aab")
    assert await offsets_after(log, 4) == [1, 2, 3, 4, 5]
    assert await offsets_after(log, 4) == [4, 5]


@run_by(simulated)
async def test_tombstone_counts_from_the_pass_that_kept_it(cluster: SimulatedCluster) -> None:
    log = await created(cluster, compacted(delete_retention_ms=4000, segment_ms=6000))
    await put(log, "abc")
    await put(log, "ab", None)
    assert await offsets_after(log, 9) == [2, 3, 4]
    assert await offsets_after(log, 3) == [2, 4], "the last record stays"
    await asyncio.sleep(10)
    assert log.compactor.pass_counts["finished"] == 2
    await put(log, "d")
    assert await offsets_after(log, 8) == [2, 5]


@run_by(simulated)
async def test_tombstone_counts_from_a_restore_or_failover(cluster: SimulatedCluster) -> None:
    log = await created(cluster, compacted(delete_retention_ms=10_000, max_compaction_lag_ms=1))
    await put(log, "a", None)
    await put(log, "b")
    await asyncio.sleep(8)
    change = SettingsChange(configs=((MIRROR_PROMOTED, str(log.clock.wall_ms())),))
    await log.admin.change_settings("users", change)
    assert await offsets_after(log, 9) == [0, 1]
    assert await offsets_after(log, 8) == [1]


def test_full_map_leads_to_further_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "CleaningJob", partial(CleaningJob, key_count_max=2))

    async def story(cluster: SimulatedCluster) -> None:
        log = await created(cluster, compacted("delete", max_compaction_lag_ms=1))
        for keys in ("ab", "cd", "ae", "cf"):
            await put(log, keys)
        await log.admin.change_settings("users", policy("compact"))
        assert await offsets_after(log, 1) == [1, 3, 4, 5, 6, 7]
        assert log.compactor.pass_counts["finished"] == 4

    simulated(story)


@pytest.mark.parametrize(("written_size", "rests"), [(0, False), (100, True), (600_000, False)])
def test_pass_rests_only_while_it_is_ahead_of_writers(
    written_size: int, rests: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "REST_FACTOR", 10_000)

    async def story(cluster: SimulatedCluster) -> None:
        log, survivors = await in_a_pass(cluster, ascii_lowercase)
        first_index = log.status().applied_index
        if written_size:
            block = native_block([keyed(b"k", bytes(written_size))])
            await log.writes.propose_append(TopicPartition("default", 0), block)
        assert len(await offsets_after(log)) == len(survivors) + (2 if rests else 0)
        assert log.compactor.pass_counts == {"finished": not rests, "failed": 0}
        assert log.status().applied_index - first_index < 16, "batches share entries"

    simulated(story)


# --- Reading, trimming and retention ---


@run_by(simulated)
async def test_searches_by_time_cover_both_logs(cluster: SimulatedCluster) -> None:
    log = await created(cluster)
    for key, time_ms in zip("abac", (100, 900, 300, 400), strict=True):
        await put(log, key, time_ms=time_ms)
    assert await offsets_after(log) == [1, 2, 3]
    await log.admin.change_settings("users", policy("delete"))
    await put(log, "d", time_ms=500)
    assert (await log.reads.latest_record(USERS)).offset == 1
    assert (await log.reads.offset_for_time(USERS, 50)).offset == 1
    assert (await log.admin.trim_topic(USERS, 2)).start_offset == 2
    found = [await log.reads.offset_for_time(USERS, time_ms) for time_ms in (50, 350, 450, 501)]
    assert [each.offset for each in found] == [2, 3, 4, 5]
    assert (await log.reads.latest_record(USERS)).offset == 4
    with pytest.raises(OffsetOutOfRange) as refused:
        await log.reads.read(USERS, 1, size_max=1)
    assert refused.value.start_offset == 2


@run_by(simulated)
async def test_retention_follows_the_policy(cluster: SimulatedCluster) -> None:
    log = await created(cluster, retention=Retention(size=1, age_ms=1000))
    await put(log, "aabc", bytes(9000))
    assert await offsets_after(log, 5) == [1, 2, 3]
    await log.admin.change_settings("users", policy("delete"))
    assert await offsets_after(log) == []
    assert log.reads.extent(USERS).start_offset == 4
    assert not partition_of(log).hidden


@run_by(simulated)
async def test_old_records_expire_although_passes_go_on(cluster: SimulatedCluster) -> None:
    settings = compacted("compact,delete", max_compaction_lag_ms=1)
    log = await created(cluster, settings, Retention(age_ms=10_000))
    await put(log, "o")
    for second in range(14):
        await put(log, "n")
        assert (0 in await offsets_after(log, 1)) == (second < 9) or 9 <= second < 13


@run_by(simulated)
async def test_size_limit_counts_both_logs(cluster: SimulatedCluster) -> None:
    log = await created(cluster, retention=Retention(size=200_000))
    for key in "abcd":
        await put(log, key, LARGE)
    assert await offsets_after(log) == [0, 1, 2, 3]
    await log.admin.change_settings("users", policy("delete"))
    assert await offsets_after(log) == [1, 2, 3]
    await put(log, "e", LARGE)
    assert await offsets_after(log) == [2, 3, 4]


@run_by(simulated)
async def test_existing_topic_keeps_its_records_without_a_key(cluster: SimulatedCluster) -> None:
    log = await created(cluster, compacted("delete", segment_ms=1))
    await log.writes.propose_append(
        USERS, native_block([keyed(k, b"") for k in (None, b"", b"", None)])
    )
    before = await read(log)
    await log.admin.change_settings("users", policy("compact"))
    await asyncio.sleep(SURVEYS_S)
    assert await read(log) == [before[0], *before[2:]]


@pytest.mark.parametrize("is_spilled", [False, True])
@run_by(simulated)
async def test_aborted_records_replace_nothing(
    cluster: SimulatedCluster, *, is_spilled: bool
) -> None:
    log = await created(cluster)
    producer = TransactionalProducer("writer", 7, 0)
    ranges = log._attachment.state.transactions.partitions
    partition_id = partition_of(log).partition_id
    await log.writes.propose(OpenTransactionalProducer(TransactionalProducer("writer"), 60_000, 7))
    await put(log, "aab")
    await log.writes.propose(BeginTransaction(producer))
    block = kafka_block([keyed(b"a", b"aborted"), keyed(b"b", None)], producer=(7, 0, 0))
    await log.writes.propose_append(USERS, block, ProducerStamp(7, 0, 0, True, True))
    await put(log, "cc")
    assert await offsets_after(log) == [1, 2]
    assert partition_of(log).log.start_offset == 3, "a pass ends at the open transaction"
    await log.writes.propose(EndTransaction(producer, is_commit=False))
    if is_spilled:
        rows = ranges.aborted(partition_id).rows()
        await log.writes.propose(SpillAborted(partition_id, b"".join(rows)))
    assert await offsets_after(log) == [1, 2, 6]
    assert ranges.aborted_count == 0
    batches = await log.reads.read(USERS, 0, size_max=1 << 20, uncommitted=True)
    assert [each.offset for each in records_in(batches, 0)] == [1, 2, 6]
    assert log.compactor.backlog_size == 0


async def with_nested_spills(cluster: SimulatedCluster) -> ReplicatedLog:
    """Write six offsets with nested spills.

    0 is aborted, and 1 is its spill.  2 is committed.  3 is aborted, and 4 is its spill.  5 is a
    spill of the pointers to both spills.
    """
    log = await created(cluster, TopicSettings())
    producer = TransactionalProducer("writer", 7, 0)
    partition_id = partition_of(log).partition_id
    aborted = partial(log._attachment.state.transactions.partitions.aborted, partition_id)
    await log.writes.propose(OpenTransactionalProducer(TransactionalProducer("writer"), 60_000, 7))
    for sequence in range(2):
        await log.writes.propose(BeginTransaction(producer))
        block = kafka_block([keyed(b"a", b"aborted")], producer=(7, 0, sequence))
        await log.writes.propose_append(USERS, block, ProducerStamp(7, 0, sequence, True, True))
        await log.writes.propose(EndTransaction(producer, is_commit=False))
        await log.writes.propose(SpillAborted(partition_id, b"".join(aborted().ranges)))
        if not sequence:
            await put(log, "a")
    await log.writes.propose(SpillAborted(partition_id, b"".join(aborted().pointers)))
    return log


@run_by(simulated)
async def test_clean_log_needs_no_spill_that_a_pass_has_removed(cluster: SimulatedCluster) -> None:
    log = await with_nested_spills(cluster)
    await log.admin.change_settings("users", SettingsChange(configs=EAGER.configs.pairs))
    await cluster.wait_until(is_compacted(cluster), "all nodes have the clean log")
    for machine in cluster.machines.values():
        assert [each.offset for each in await read(log_of(machine))] == [2]


@run_by(simulated)
async def test_pass_needs_no_spill_that_a_trim_has_removed(cluster: SimulatedCluster) -> None:
    log = await with_nested_spills(cluster)
    # The pass has chosen its range before the trim.
    await log.admin.trim_topic(USERS, 2)
    aborted = await log.reads.aborted(partition_of(log), 0, 6)
    assert aborted.covers(7, 3)


@run_by(simulated)
async def test_search_by_time_holds_no_files_afterwards(cluster: SimulatedCluster) -> None:
    log = await created(cluster)
    await put(log, "aa", time_ms=100)
    assert await offsets_after(log) == [1]
    await put(log, "b", time_ms=200)
    assert (await log.reads.offset_for_time(USERS, 50)).offset == 1
    assert not any(each.readers for each in partition_of(log).log.frozen_segments())


# --- Faults ---


async def in_a_pass(
    cluster: SimulatedCluster, keys: str = "abcdef"
) -> tuple[ReplicatedLog, list[KafkaRecord]]:
    """Wait for a pass with several batches; return the leader's log and the pass's kept records."""
    log = await created(cluster, compacted("delete", max_compaction_lag_ms=1))
    for key in f"{keys}ab":
        await put(log, key, LARGE)
    survivors = (await read(log))[2:]
    await log.admin.change_settings("users", policy("compact"))
    # The whole pass may take less than the usual step.
    await cluster.wait_until(
        lambda: Role.CLEANING in partition_of(log).hidden, "a pass", step_s=0.001
    )
    return log, survivors


def is_compacted(cluster: SimulatedCluster) -> Callable[[], bool]:
    logs = [log_of(machine) for machine in cluster.machines.values()]

    def is_clean(log: ReplicatedLog) -> bool:
        # A restarted node may not have applied the creation yet.
        partition = log._attachment.state.partition_by_name(USERS)
        return partition is not None and partition.hidden.keys() == {Role.CLEAN}

    return lambda: all(map(is_clean, logs))


def leader_of(cluster: SimulatedCluster) -> Machine:
    leader = cluster.leader()
    assert leader is not None
    return leader


@pytest.mark.seeds(16)
def test_pass_survives_a_power_cut_at_any_step(seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        _, survivors = await in_a_pass(cluster)
        leader = leader_of(cluster)
        leader.crash_within(cluster.random.randint(1, 150))
        await cluster.wait_until(lambda: leader.node is None, "a crash")
        assert not survey_directory(leader.disk, "data", deep=True).all_faults()
        await cluster.restart_all()
        await cluster.wait_until(is_compacted(cluster), "another pass")
        for machine in cluster.machines.values():
            assert await read(log_of(machine)) == survivors

    simulated(story, seed=seed)


@pytest.mark.parametrize("event", ["policy", "trim", "deletion"])
@run_by(simulated)
async def test_interrupted_pass_leaves_no_files(cluster: SimulatedCluster, *, event: str) -> None:
    log, _ = await in_a_pass(cluster)
    if event == "policy":
        await log.admin.change_settings("users", policy("delete"))
    elif event == "trim":
        await log.admin.trim_topic(USERS, 8)
    else:
        await log.admin.delete_topic("users")
    await asyncio.sleep(8)
    for machine in cluster.machines.values():
        assert len(machine.disk.list_directory(TOPICS_PATH)) == (1 if event == "deletion" else 2)
    assert log.compactor.pass_counts["finished"] == log.compactor.backlog_size == 0


@pytest.mark.parametrize("is_leader", [False, True])
@run_by(simulated)
async def test_pass_waits_while_a_disk_is_full(
    cluster: SimulatedCluster, *, is_leader: bool
) -> None:
    # The reserve cannot pay for so many records.
    log, survivors = await in_a_pass(cluster, ascii_lowercase)
    victim = leader_of(cluster) if is_leader else followers(cluster)[0]
    victim.fill_disk(1000)
    await asyncio.sleep(5)
    log = await wait_for_leader(cluster)
    assert len(await read(log)) == 28
    assert log.compactor.pass_counts["failed"]
    assert log.compactor.backlog_size > 500_000
    assert log.compactor.backlog_age_s > 1
    victim.free_disk()
    await cluster.wait_until(is_compacted(cluster), "a pass")
    assert await read(log_of(victim)) == survivors


@run_by(short_journals.simulated)
async def test_absent_node_copies_the_clean_log(cluster: SimulatedCluster) -> None:
    log = await created(cluster)
    await put(log, "aab")
    assert await offsets_after(log) == [1, 2]
    await put(log, "c")
    away = followers(cluster)[0]
    await away.stop()
    await put(log, "ac")
    await append_many(log, "", 150)
    await asyncio.sleep(SURVEYS_S)
    await away.start()
    await cluster.wait_until(lambda: copies_of(away) == 1, "a copy")
    assert await offsets_after(log_of(away)) == [2, 4, 5]
    await put(log, "b")
    assert await offsets_after(log_of(away)) == [4, 5, 6]


@run_by(simulated)
async def test_damage_that_the_cleaner_finds_is_repaired(cluster: SimulatedCluster) -> None:
    log = await created(cluster)
    await put(log, "aab")
    assert await offsets_after(log, 4) == [1, 2]
    file = leader_of(cluster).disk.open(f"{partition_of(log).logs[0].path}/{0:020d}.log")
    file.write_at(75, [b"\xff"])
    file.close()
    await put(log, "b")
    assert await offsets_after(log, 10) == [1, 3]
    assert log.compactor.pass_counts["failed"]
    assert log.status().scrub.repaired_count == 1


@pytest.mark.full
def test_schedules_find_tombstones_that_go_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Tombstones, "horizon", lambda self, _: max(self.passes, default=(0,))[0])
    # About every second schedule that compacts finds it.
    runs = (simulate(seed) for seed in range(11, 60) if Shape.of(seed).compacts)
    assert any("has a wrong table" in failure for run in runs for failure in run.failures)
