"""Queues with the other features of topics, with large records, and at their limits."""

import asyncio
from contextlib import suppress

import pytest

from distlog.cluster.queues import capacity, redrive
from distlog.cluster.queues.outcomes import BEYOND_RETENTION, Action, Outcome
from distlog.cluster.queues.upkeep import SWEEP_INTERVAL_S
from distlog.cluster.reads.remote_reads import Downloading
from distlog.errors import DistlogError, StorageFull
from distlog.records.delays import DELIVER_AT
from distlog.records.kafka import records_of
from distlog.records.partitions import TopicPartition
from distlog.storage.retention import Retention
from tests.simulation import short_journals
from tests.simulation.queues.jobs import (
    DEAD,
    EAGER,
    JOBS,
    ONE,
    TAKES_DEAD,
    Transactions,
    dead_letters,
    join,
    put,
    settle,
    table_of,
    take,
    with_jobs,
    with_topic,
)
from tests.simulation.short_journals import LIMITS, append_many, copies_of
from tests.support.compacted import compacted, kafka_block, keyed
from tests.support.faulty_store import TIERED, FaultyStore
from tests.support.running import run_by
from tests.support.stories import block, followers, log_of, simulated, wait_for_leader

ALLOWED = redrive.Rights(lambda topic: None, lambda topic: None)


async def put_delayed(log, delays_ms):
    now_ms = log.clock.wall_ms()
    headers = [((DELIVER_AT, b"%d" % (now_ms + each)),) for each in delays_ms]
    await log.writes.propose_append(
        JOBS, kafka_block([keyed(b"k", b"")._replace(headers=each) for each in headers])
    )


@run_by(simulated, ONE)
async def test_only_committed_jobs_are_delivered(cluster):
    log = await with_topic(cluster)
    await log.queue_admin.configure("q", {"share.isolation.level": "read_committed"})
    member = await join(log)
    writer = await Transactions.open(log)
    for sequence, expected in enumerate([{1: 1}, {2: 1, 3: 1}]):
        await writer.write(log, JOBS, [b"t"])
        await put(log, "a")
        assert await take(log, member) == {}
        await writer.end(log, is_commit=bool(sequence))
        assert await take(log, member) == expected
        await settle(log, member, expected)
    assert (log.queues.is_empty(member), table_of(log).usage.retry_row_count) == (True, 0)


@run_by(simulated, ONE, replicated_log=EAGER)
async def test_compacted_jobs_end(cluster):
    log = await with_topic(cluster, settings=compacted(max_compaction_lag_ms=1))
    await put(log, "ab")
    member = await join(log)
    await settle(log, member, await take(log, member), Action.RETRY, delay_ms=3000)
    await put(log, "ccac")
    await asyncio.sleep(4)
    log.queues.records.clear()
    assert await take(log, member) == {1: 2, 4: 1, 5: 1}
    await settle(log, member, [1, 4, 5])
    assert (log.queues.is_empty(member), log.queues.settling.counts["lost"]) == (True, 1)


@run_by(simulated, ONE)
async def test_retry_beyond_the_retention_makes_a_dead_letter(cluster):
    log = await with_topic(cluster, retention=Retention(age_ms=60_000))
    await log.admin.create_topic("dead", LIMITS, settings=TAKES_DEAD)
    await log.writes.propose_append(JOBS, block(b"soon", b"late"))
    member = await join(log)
    await asyncio.sleep(5)
    await take(log, member)
    await settle(log, member, [0], Action.RETRY, delay_ms=54_000)
    await settle(log, member, [1], Action.RETRY, delay_ms=56_000)
    assert await dead_letters(log) == [(b"late", BEYOND_RETENTION.encode())]


@run_by(simulated, ONE, replicated_log=EAGER)
async def test_retry_beyond_the_retention_comes_early_without_dead_letters(cluster, *, caplog):
    log = await with_topic(cluster, retention=Retention(age_ms=10_000))
    await log.queue_admin.configure("q", {"errors.deadletterqueue.topic.name": ""})
    await put(log, "a")
    member = await join(log)
    await settle(log, member, await take(log, member), Action.RETRY, delay_ms=60_000)
    assert [await take(log, member, wait_s=4), await take(log, member, wait_s=2)] == [
        {},
        {0: 2},
    ]
    assert "retried early" in caplog.text


def test_archived_jobs_wait_for_the_store():
    store = FaultyStore()

    async def story(cluster):
        log = await with_topic(cluster, settings=TIERED)
        await put(log, "a", bytes(20_000))
        member = await join(log)
        await settle(log, member, await take(log, member), Action.RETRY)
        log.queues.records.clear()
        await put(log, "b")
        await cluster.wait_until(lambda: log.reads.extent(JOBS).remote_end == 1, "it is archived")
        store.fault = "fail"
        assert [await take(log, member), await take(log, member, wait_s=7)] == [{1: 1}, {}]
        store.fault = None
        assert await take(log, member, wait_s=7) == {0: 2}

    simulated(story, ONE, replicated_log=EAGER, stores={"n1": store})


@run_by(simulated, ONE)
async def test_many_downloading_jobs_hold_up_no_other(cluster, *, monkeypatch):
    log = await with_topic(cluster)
    await put_delayed(log, range(1000, 1100))
    member = await join(log)
    read = log.queues.records._batches
    await take(log, member)
    log.queues.records.clear()

    async def read_slowly(partition, offset, *arguments, **options):
        if offset >= 100:
            return await read(partition, offset, *arguments, **options)
        await asyncio.sleep(0.001)
        raise Downloading(asyncio.Future())

    monkeypatch.setattr(log.queues.records, "_batches", read_slowly)
    await asyncio.sleep(1)
    await put(log, "a")
    async with asyncio.timeout(1):
        assert await take(log, member) == {100: 1}
    monkeypatch.undo()
    await asyncio.sleep(0.1)
    assert len(await take(log, member, 200)) == 100


@run_by(simulated, ONE)
async def test_queue_reads_new_partitions_and_a_new_topic(cluster):
    log = await with_topic(cluster)
    member = await join(log)
    await log.admin.add_partitions("jobs", 2)
    await log.writes.propose_append(TopicPartition("jobs", 1), block(b"added"))
    assert await take(log, member) == {0: 1}
    await log.admin.delete_topic("jobs")
    assert await take(log, member, wait_s=6) == {}
    await log.admin.create_topic("jobs", LIMITS)
    await put(log, "ab")
    assert await take(log, member) == {0: 1, 1: 1}
    assert (len(member.locks), table_of(log).position_count) == (2, 1)


@run_by(simulated, ONE)
async def test_queue_without_workers_counts_a_new_partition(cluster):
    log = await with_topic(cluster)
    log.queues.leave(await join(log))
    await log.admin.add_partitions("jobs", 2)
    await log.writes.propose_append(TopicPartition("jobs", 1), block(b"added"))
    await asyncio.sleep(SWEEP_INTERVAL_S + 1)
    assert [each.waiting_count for each in log.queue_admin.describe("q").partitions] == [0, 1]


@run_by(simulated, ONE)
async def test_reset_of_the_last_partition_leaves_out_no_other(cluster):
    log = await with_topic(cluster, partition_count=2)
    await put(log, "a")
    await log.queue_admin.reset("q", {TopicPartition("jobs", 1): 0})
    assert await take(log, await join(log)) == {0: 1}


@run_by(short_journals.simulated)
async def test_snapshot_has_the_queues(cluster):
    log = await with_jobs(cluster, 4)
    away = followers(cluster)[0]
    await away.stop()
    member = await join(log)
    await take(log, member)
    await settle(log, member, [1], Action.RETRY, delay_ms=60_000)
    await settle(log, member, [2], Action.REJECT)
    await append_many(log, "", 80)
    await away.start()
    assert await cluster.wait_until(lambda: copies_of(away) == 1, "a copy is finished")
    assert table_of(log_of(away)).capture() == table_of(log).capture()


@run_by(simulated, ONE)
async def test_full_disk_takes_accepts_and_postpones_dead_letters(cluster):
    log = await with_jobs(cluster, 2)
    member = await join(log)
    disk = cluster.leader().disk
    disk.capacity = disk.used + 100_000
    with pytest.raises(StorageFull):
        await append_many(log, "", 2000, 20_000)
    assert await take(log, member) == {0: 1, 1: 1}
    await settle(log, member, [0])
    await settle(log, member, [1], Action.REJECT, reason="bad")
    assert (await take(log, member, wait_s=6), await dead_letters(log)) == ({}, [])
    disk.capacity = None
    assert await take(log, member, wait_s=12) == {}
    assert await dead_letters(log) == [(b"1", b"bad")]


@run_by(simulated)
async def test_all_jobs_fail_while_disks_fill_and_the_leader_dies(cluster):
    log = await with_jobs(cluster, 90)
    await log.queue_admin.configure("q", {"share.partition.max.record.locks": "40"})
    member = await join(log)
    partition_id = log.reads.extent(JOBS).partition_id
    failed = [Outcome(partition_id, each, Action.REJECT) for each in await take(log, member, 99)]
    pending = log.queues.settle(member, failed)[1]
    # Workers wait for the dead letters.
    assert len(await take(log, member, 99, wait_s=0)) < len(failed)
    await log.queues.stored(pending)
    log.queues.leave(member)
    for machine in cluster.used():
        machine.disk.capacity = machine.disk.used + 100_000
    with pytest.raises(DistlogError):
        await append_many(log, "", 2000, 20_000)
    log = await wait_for_leader(cluster)
    member = await join(log)
    with suppress(DistlogError):
        await settle(log, member, await take(log, member, 30, wait_s=4), Action.REJECT)
    assert len(await dead_letters(log)) == 40
    for machine in cluster.used():
        machine.disk.capacity = None
    cluster.leader().crash()
    log = await wait_for_leader(cluster)
    member = await join(log)
    while taken := await take(log, member, 99, wait_s=9):
        await settle(log, member, taken, Action.REJECT)
    assert sorted(int(value) for value, _ in await dead_letters(log)) == list(range(90))


@run_by(simulated, ONE)
async def test_job_that_fills_an_entry_gets_its_dead_letter_and_comes_back(cluster):
    log = await with_jobs(cluster, 1)
    value = bytes(log.writes.proposals._command_size_max - 100)
    await log.writes.propose_append(JOBS, block(value))
    member = await join(log)
    assert await take(log, member) == {0: 1}
    assert await take(log, member) == {1: 1}
    await settle(log, member, [1], Action.REJECT, reason="bad")
    assert log.queue_admin.describe("q").problem == ""
    ends = (await log.redrive.step("q", {}, ALLOWED)).ends
    assert (await log.redrive.step("q", ends, ALLOWED)).sent_count == 1
    (job,) = await log.queues.take(member, count_max=9, size_max=1, wait_s=1)
    # With the mark of the redrive, other queues would pass over a record to which a worker
    # copies these headers.
    assert (job.record.value == value, job.record.headers) == (True, ())
    await settle(log, member, [job.record.offset], Action.REJECT)
    (letter,) = records_of((await log.reads.read(DEAD, 1, size_max=1))[0])
    assert redrive.ONLY_FOR not in dict(letter.headers)


@run_by(simulated, ONE)
async def test_jobs_with_one_due_time_cost_one_range(cluster):
    log = await with_topic(cluster)
    await put_delayed(log, [5000] * 50)
    member = await join(log)
    assert await take(log, member) == {}
    (dispatcher,) = log.queues.queue("q").dispatchers.values()
    assert len(dispatcher.position.rows.array()) == 1
    taken = await take(log, member, 50, wait_s=5)
    await settle(log, member, taken, Action.RETRY, delay_ms=1000)
    assert (len(taken), len(dispatcher._retries)) == (50, 1)


@pytest.fixture
def ten_rows(monkeypatch):
    monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", 10)


@run_by(simulated, ONE)
async def test_full_table_of_overtaken_jobs_drains(cluster, *, ten_rows):
    log = await with_jobs(cluster, 21)
    member = await join(log)
    await take(log, member, 20)
    await settle(log, member, range(1, 20, 2))
    await settle(log, member, range(0, 20, 2), Action.RETURN)
    assert await take(log, member, 20) == dict.fromkeys(range(0, 20, 2), 1)
    await settle(log, member, [0])
    assert await take(log, member, wait_s=2) == {20: 1}


@run_by(simulated, ONE)
async def test_failing_jobs_of_one_row_do_not_overrun_the_table(cluster, *, ten_rows):
    log = await with_topic(cluster)
    await put_delayed(log, [1000] * 40)
    member = await join(log)
    while taken := await take(log, member, 1, wait_s=2):
        await settle(log, member, taken, Action.RETRY, delay_ms=9000)
    assert table_of(log).usage.retry_row_count == 10
    accepted = set()
    while taken := await take(log, member, wait_s=10):
        await settle(log, member, taken)
        accepted.update(taken)
    assert len(accepted) == 40
