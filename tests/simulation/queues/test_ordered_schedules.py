"""An ordered queue under crashes, elections, trims, transactions and its limits.

A job is delivered only after the end of each earlier job of its key is stored, and while no member
has locked such a job.  No job comes after a later job of its key, and no aborted record comes.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import pytest

from distlog.cluster.queues import capacity
from distlog.cluster.queues.capacity import Capacity
from distlog.cluster.queues.dispatch import Dispatcher
from distlog.cluster.queues.outcomes import Outcomes
from distlog.cluster.queues.settling import Settling
from distlog.records.delays import DELIVER_AT
from distlog.records.partitions import TopicPartition
from distlog.state.queues.settings import ORDERED
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.queues import small_limits
from tests.simulation.queues.jobs import TAKES_DEAD, SteadyClockFaults, Transactions
from tests.simulation.queues.worker_schedule import (
    CONFIGS,
    DEAD,
    FAILURES,
    FAULTS_S,
    PARTITION_COUNT,
    History,
    StaleLeader,
    Worker,
    records_in,
    run_in_simulation,
    work_through_faults,
)
from tests.simulation.schedule import THREE
from tests.support.compacted import kafka_block, keyed
from tests.support.stories import wait_for_leader

NAMES = [TopicPartition("jobs", number) for number in range(PARTITION_COUNT)]
BATCH_COUNT = 8
BATCH_SIZE = 10


class Delivery(NamedTuple):
    """A job that a worker has got, and what was true at that moment."""

    job: tuple[int, int]
    began_at: float
    ended_at: float
    # The jobs whose accept was sent, and those that a member has locked.
    accepted: set
    locked: set
    # The offsets of the job's partition.
    unfinished: set
    start_offset: int


class OrderHistory(History):
    def __init__(self, cluster):
        super().__init__(cluster)
        self.aborted = set()
        # Order is promised from this offset on, in each partition.
        self.ordered_from = 0
        self.deliveries = []

    def delivered(self, log, member, job, began_at):
        now = self.cluster.loop.time()
        partition_id, offset = job
        locked = {
            other
            for (term, other), (holder, ends_at) in self.locks.items()
            if term == log.nodes().term and now < ends_at and not holder.has_left
        }
        position = log.queues.queue("q").stored.positions[partition_id]
        unfinished = {each for each in range(offset) if position.row_at(each)}
        start_offset = log.reads.extent(log.reads.partition_name(partition_id)).start_offset
        accepted = set(self.accept_sent)
        self.deliveries.append(
            Delivery(job, began_at, now, accepted, locked, unfinished, start_offset)
        )
        super().delivered(log, member, job, began_at)


async def write_batches(log, history, count, writer):
    """Write batches with a hot key.  Some are delayed in part, committed, or aborted."""
    random = history.cluster.random
    keys = [None, b"", b"hot", b"hot", *(b"%d" % each for each in range(random.choice([3, 30])))]
    for name in NAMES * count:
        extent = log.reads.extent(name)
        jobs = [(extent.partition_id, extent.high_watermark + each) for each in range(BATCH_SIZE)]
        chosen = random.choices(keys, k=BATCH_SIZE)
        history.keys.update(zip(jobs, chosen, strict=True))
        if random.random() < 0.3:
            is_commit = random.random() < 0.5
            await writer.write(log, name, chosen)
            await writer.end(log, is_commit=is_commit)
            history.aborted.update(() if is_commit else jobs)
        else:
            records = [keyed(key, b"") for key in chosen]
            due_ms = log.clock.wall_ms() + random.randrange(9000)
            history.jobs[jobs[3]] = due_ms
            records[3] = records[3]._replace(headers=((DELIVER_AT, b"%d" % due_ms),))
            await log.writes.propose_append(name, kafka_block(records))


async def fill(log, history):
    """Write the jobs.  A third of the queues has first worked without order."""
    random = history.cluster.random
    limits = SegmentLimits(4096, 16)
    await log.admin.create_topic("jobs", limits, partition_count=PARTITION_COUNT)
    await log.admin.create_topic(DEAD.topic, limits, settings=TAKES_DEAD)
    own = {
        "distlog.resume.enable": random.choice(["true", ""]),
        "share.isolation.level": "read_committed",
    }
    await log.queue_admin.configure("q", CONFIGS | own)
    writer = await Transactions.open(log)
    early_count = random.choice([0, 0, BATCH_COUNT // 2])
    await write_batches(log, history, early_count, writer)
    worker = asyncio.ensure_future(Worker(history, "early").run())
    await asyncio.sleep(random.uniform(0.5, 2.5))
    await log.queue_admin.configure("q", {ORDERED: "true"})
    worker.cancel()
    history.ordered_from = early_count * BATCH_SIZE
    await write_batches(log, history, BATCH_COUNT - early_count, writer)
    # This transaction is open during the faults, until the cluster aborts it.
    timeout_ms = round(1000 * random.uniform(1, FAULTS_S))
    writer = await Transactions.open(log, producer_id=8, timeout_ms=timeout_ms)
    extent = log.reads.extent(NAMES[0])
    history.aborted.add((extent.partition_id, extent.high_watermark))
    await writer.write(log, NAMES[0], [b"hot"])


async def trim(cluster):
    """Trim the second partition twice, at any moment."""
    for offset in sorted(cluster.random.sample(range(BATCH_COUNT * BATCH_SIZE // 2), 2)):
        await asyncio.sleep(cluster.random.uniform(0, FAULTS_S / 2))
        with suppress(*FAILURES):
            async with asyncio.timeout(1):
                machine = cluster.leader() or cluster.used()[0]
                await machine.ask(lambda log, offset=offset: log.admin.trim_topic(NAMES[1], offset))


async def check_order(log, history):
    ids = [log.reads.extent(name).partition_id for name in NAMES]
    dead = set()
    for letter in await records_in(log, DEAD):
        headers = dict(letter.headers)
        dead.add((ids[int(headers["__dlq.errors.partition"])], int(headers["__dlq.errors.offset"])))
    keys = {job: key for job, key in history.keys.items() if job not in history.aborted}
    trimmed = {(ids[1], each) for each in range(log.reads.extent(NAMES[1]).start_offset)}
    if lost := keys.keys() - history.accept_sent - dead - trimmed:
        history.fail(f"lost: {sorted(lost)}")
    last_began_at = {each.job: each.began_at for each in history.deliveries}
    for each in history.deliveries:
        job = each.job
        partition_id, offset = job
        if job in history.aborted:
            history.fail(f"aborted: {job} came")
        elif keys[job] is not None and offset >= history.ordered_from:
            history.cluster.counts["checked deliveries"] += 1
            before = [(partition_id, other) for other in range(each.start_offset, offset)]
            for earlier in [other for other in before if keys.get(other) == keys[job]]:
                if earlier not in each.accepted and earlier not in dead:
                    history.fail(f"overtaken: {job} came before {earlier} had ended")
                if earlier[1] in each.unfinished:
                    history.fail(f"not stored: {job} came before the end of {earlier} was stored")
                if last_began_at.get(earlier, 0) > each.ended_at:
                    history.fail(f"went back: {earlier} came after {job}")
                if earlier in each.locked:
                    history.fail(f"overlap: {job} came while {earlier} was locked")


def simulate(seed, monkeypatch, names=THREE):
    if seed % 2:
        small_limits.shrink(monkeypatch)
        monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", 5)
        if seed % 4 == 1:
            monkeypatch.setattr(capacity, "LOOK_AHEAD_MAX", 130)
        else:
            monkeypatch.setattr(capacity, "ALL_LOOK_AHEAD_MAX", 200)
            monkeypatch.setattr(capacity, "SPARED_LOOK_AHEAD", 60)

    async def run(cluster):
        history = OrderHistory(cluster)
        await fill(await wait_for_leader(cluster), history)
        trimming = asyncio.ensure_future(trim(cluster))
        kind = StaleLeader if seed % 10 == 4 else SteadyClockFaults
        has_settled = await work_through_faults(history, kind)
        await trimming
        if has_settled:
            await check_order(await wait_for_leader(cluster), history)

    return run_in_simulation(run, seed, names)


@pytest.mark.seeds(40, sample=2)
def test_each_key_keeps_its_order(seed, monkeypatch):
    cluster = simulate(seed, monkeypatch)
    assert not cluster.failures, "\n".join(cluster.failures)
    assert cluster.counts["checked deliveries"] > BATCH_SIZE


# --- Planted faults -------------------------------------------------------------------------------


def new_leader_begins_at_the_cursor(monkeypatch):
    start_over = Dispatcher.start_over

    def lax(dispatcher, *, is_ordered, is_full):
        start_over(dispatcher, is_ordered=is_ordered, is_full=is_full)
        position = dispatcher.position
        dispatcher.scanned = position.cursor
        for row in position.unfinished(0, position.cursor) if is_ordered else ():
            for offset in range(row.first, row.end):
                dispatcher.lines.add(offset, None)
            dispatcher.schedule(row.due_ms, row.first, row.end)

    monkeypatch.setattr(Dispatcher, "start_over", lax)


def key_is_free_before_the_commit(monkeypatch):
    accept = Settling.accept

    def lax(settling, dispatcher, offsets):
        lines = dispatcher.lines
        for head in [each for each in offsets if lines and each in lines.heads]:
            if (successor := lines.pop(head)) is not None:
                dispatcher.schedule(0, successor, successor + 1)
        return accept(settling, dispatcher, offsets)

    monkeypatch.setattr(Settling, "accept", lax)


def late_accept_ends_another_lock(monkeypatch):
    settle = Outcomes.settle

    def lax(outcomes, member, given, **options):
        queue = outcomes._running.queue_of(member)
        settings = queue.settings
        queue.settings = replace(settings, is_ordered=False)
        try:
            return settle(outcomes, member, given, **options)
        finally:
            queue.settings = settings

    monkeypatch.setattr(Outcomes, "settle", lax)


def limit_of_retries_applies(monkeypatch):
    monkeypatch.setattr(Capacity, "room_of", lambda self, queue, _lines: self.room(queue))


def trim_frees_no_key(monkeypatch):
    unblock = Dispatcher.unblock

    def lax(dispatcher, first, end, now_ms):
        unblock(dispatcher, max(first, dispatcher.partition.start_offset), end, now_ms)

    monkeypatch.setattr(Dispatcher, "unblock", lax)


# Each fault: how to plant it, the check that notices, and the nodes.
FAULTS = {
    "cursor": (new_leader_begins_at_the_cursor, "overtaken", THREE),
    "early successor": (key_is_free_before_the_commit, "not stored", THREE),
    "late accept": (late_accept_ends_another_lock, "overlap", THREE[:1]),
    "limit of retries": (limit_of_retries_applies, "all jobs are finished", THREE[:1]),
    "trim": (trim_frees_no_key, "all jobs are finished", THREE[:1]),
}


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_is_found(fault):
    plant, violated, names = FAULTS[fault]
    for seed in range(40):
        with pytest.MonkeyPatch.context() as monkeypatch:
            plant(monkeypatch)
            try:
                failures = simulate(seed, monkeypatch, names).failures
            except AssertionError as error:
                failures = [str(error)]
        if any(violated in each for each in failures):
            print(f"found with seed {seed}")
            return
    pytest.fail("no schedule found a violation")
