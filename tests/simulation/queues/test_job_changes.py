"""Retrying and cancelling single jobs, and their races with workers and elections."""

import asyncio
import logging

import pytest

from distlog import JobRef
from distlog.celery.envelope import Envelope
from distlog.client import queue_admin
from distlog.cluster.queues import capacity, dispatch
from distlog.cluster.queues.outcomes import Action
from distlog.cluster.queues.record_cache import RecordCache
from distlog.errors import (
    CorruptBatch,
    GroupNotFound,
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    PartitionNotFound,
    TopicNotFound,
)
from distlog.state.queues.settings import DEAD_LETTER_TOPIC, ORDERED
from tests.simulation.queues import small_limits
from tests.simulation.queues.jobs import (
    HOUR_MS,
    JOBS,
    ONE,
    Transactions,
    dead_letters,
    delayed,
    join,
    put,
    settle,
    table_of,
    take,
    with_jobs,
    with_order,
    with_topic,
)
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated, wait_for_leader


def refs(offsets, **fields):
    return [JobRef("jobs", 0, offset, **fields) for offset in offsets]


async def cancel(cluster, *offsets, dead_letter=False, **fields):
    async with client_of(cluster, timeout_s=10) as client:
        changed = await client.cancel_jobs("q", refs(offsets, **fields), dead_letter=dead_letter)
    return [job.result for job in changed]


async def retry(cluster, *offsets, **fields):
    async with client_of(cluster, timeout_s=10) as client:
        return [job.result for job in await client.retry_jobs("q", refs(offsets, **fields))]


async def fail(log, member, count=10):
    """Take jobs, and retry them in an hour."""
    taken = await take(log, member, count)
    await settle(log, member, taken, Action.RETRY, delay_ms=HOUR_MS, reason="no such product")
    return taken


# --- Cancelling -----------------------------------------------------------------------------------


@run_by(simulated, ONE)
async def test_key_goes_on_after_a_cancel(cluster, *, caplog):
    caplog.set_level(logging.INFO)
    log = await with_order(cluster, "aaaab")
    member = await join(log)
    await fail(log, member, 1)
    assert await take(log, member) == {4: 1}
    assert await cancel(cluster, 1, 4) == ["done", "running"]
    assert await take(log, member) == {}
    waiting = asyncio.create_task(take(log, member, wait_s=60))
    assert await cancel(cluster, 0, 1) == ["done", "finished"]
    assert await asyncio.wait_for(waiting, 0.1) == {2: 1}
    assert "change=cancel subject='' jobs=jobs:0:0\n" in caplog.text


@run_by(simulated, ONE)
async def test_letter_is_written_only_on_request(cluster):
    log = await with_jobs(cluster, 3)
    await fail(log, await join(log))
    assert await cancel(cluster, 0) == ["done"]
    assert await cancel(cluster, 0, 1, dead_letter=True) == ["finished", "done"]
    assert await dead_letters(log) == [(b"1", b"The job was cancelled. no such product")]
    await log.queue_admin.configure("q", {DEAD_LETTER_TOPIC: ""})
    with pytest.raises(InvalidRequest, match="no dead-letter topic"):
        await cancel(cluster, 2, dead_letter=True)


@run_by(simulated, ONE)
async def test_job_stays_if_its_letter_fails(cluster, *, monkeypatch):
    log = await with_jobs(cluster, 1)
    member = await join(log)

    async def fail_after_a_take(*_arguments):
        assert await take(log, member) == {}
        assert await cancel(cluster, 0) == ["running"]
        raise TopicNotFound("dead")

    monkeypatch.setattr(log.queues.settling, "_write_dead_letter", fail_after_a_take)
    with pytest.raises(TopicNotFound):
        await cancel(cluster, 0, dead_letter=True)
    assert await take(log, member) == {0: 1}


@run_by(simulated)
async def test_new_leader_waits_for_the_claim_of_a_running_job(cluster):
    log = await with_order(cluster, "aa")
    assert await take(log, await join(log)) == {0: 1}
    cluster.leader().crash()
    log = await wait_for_leader(cluster)
    cancelling = asyncio.create_task(cancel(cluster, 0))
    await asyncio.sleep(2)
    assert log.queues.resume(await join(log), [(log.reads.extent(JOBS).partition_id, 0)]) == [True]
    assert await cancelling == ["running"]


@run_by(simulated, ONE)
async def test_job_that_is_taken_during_its_read_is_running(cluster, *, monkeypatch):
    log = await with_jobs(cluster, 1)
    member = await join(log)
    read = RecordCache._batches

    async def take_first(*arguments, **options):
        monkeypatch.undo()
        assert await take(log, member) == {0: 1}
        return await read(*arguments, **options)

    monkeypatch.setattr(RecordCache, "_batches", take_first)
    assert await cancel(cluster, 0) == ["running"]


@run_by(simulated, ONE)
async def test_unreadable_job_is_cancelled_only_without_a_key(cluster, *, monkeypatch):
    log = await with_order(cluster, "aa")
    member = await join(log)

    async def damaged(*_arguments, **_options):
        raise CorruptBatch("a segment", 0, "a wrong checksum")

    monkeypatch.setattr(RecordCache, "_batches", damaged)
    with pytest.raises(NoLeader, match="cannot read the job jobs:0:0"):
        await cancel(cluster, 0, key=b"a")
    assert await cancel(cluster, 0) == ["done"]
    monkeypatch.undo()
    assert await take(log, member) == {1: 1}


@run_by(simulated, ONE)
async def test_cancel_waits_for_an_open_transaction(cluster):
    log = await with_order(cluster, configs={"share.isolation.level": "read_committed"})
    await join(log)
    writer = await Transactions.open(log)
    await writer.write(log, JOBS, [b"a"])
    await put(log, "b")
    cancelling = asyncio.create_task(cancel(cluster, 0, 1))
    await asyncio.sleep(3)
    await writer.end(log, is_commit=False)
    assert await cancelling == ["finished", "done"]


# --- Retrying -------------------------------------------------------------------------------------


@run_by(simulated, ONE)
async def test_retry_keeps_the_attempts_and_the_place(cluster):
    log = await with_order(cluster, "k")
    await log.writes.propose_append(JOBS, delayed(log, [HOUR_MS]))
    member = await join(log)
    await fail(log, member, 1)
    assert await retry(cluster, 1) == ["done"]
    assert await take(log, member) == {}
    assert await retry(cluster, 0) == ["done"]
    assert await take(log, member) == {0: 2}
    await settle(log, member, [0])
    assert await take(log, member) == {1: 1}
    assert await retry(cluster, 0, 1) == ["finished", "running"]


@run_by(simulated, ONE)
async def test_lost_answer_spends_no_second_attempt(cluster, *, monkeypatch):
    log = await with_jobs(cluster, 1)
    await fail(log, member := await join(log))
    change = log.job_changes.change
    runs = []

    async def lose_the_answer(request):
        answers = await change(request)
        if request.is_dry_run or runs:
            return answers
        runs.append(await fail(log, member))
        raise OutcomeUnknown("the answer was lost")

    monkeypatch.setattr(log.job_changes, "change", lose_the_answer)
    assert await retry(cluster, 0) == ["done"]
    assert (runs, await take(log, member)) == ([{0: 2}], {})


@run_by(simulated, ONE)
async def test_retry_of_all_spares_delayed_jobs(cluster, *, monkeypatch):
    monkeypatch.setattr(queue_admin, "JOB_COUNT_MAX", 2)
    log = await with_topic(cluster)
    await log.writes.propose_append(JOBS, delayed(log, [HOUR_MS] * 3 + [0] * 5))
    await fail(log, member := await join(log))
    # It works in a full queue, too.
    monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", 1)
    async with client_of(cluster) as client:
        assert await client.retry_all_jobs("q") == 5
    assert await take(log, member) == dict.fromkeys(range(3, 8), 2)


@run_by(simulated, ONE)
async def test_celery_task_keeps_its_eta_and_warns_of_its_result(cluster, *, caplog):
    log = await with_topic(cluster)
    await join(log)
    task = Envelope("[]", headers={"task": "shop.mail", "id": "7f"}).encode()
    async with client_of(cluster) as client:
        await client.produce("jobs", task, deliver_at_ms=log.clock.wall_ms() + HOUR_MS)
        with pytest.raises(InvalidRequest, match="eta"):
            await retry(cluster, 0)
        (changed,) = await client.cancel_jobs("q", (await client.list_jobs("q")).jobs)
    assert "revoke" in changed.warning
    assert changed.warning in caplog.text


# --- Jobs that no worker has reached --------------------------------------------------------------


@pytest.mark.seeds(20, sample=2)
@pytest.mark.parametrize("with_queue", [with_topic, with_order])
def test_list_and_counts_stay_true_around_changed_jobs(with_queue, seed):
    async def story(cluster):
        random = cluster.random
        log = await with_queue(cluster)
        member = await join(log)
        delays_ms = dict(enumerate(random.choices([0, HOUR_MS, HOUR_MS, HOUR_MS], k=12)))
        await log.writes.propose_append(JOBS, delayed(log, delays_ms.values()))
        async with client_of(cluster) as client:
            for _ in range(12):
                offset = random.choice(list(delays_ms))
                if delays_ms[offset] and random.random() < 0.3:
                    await client.retry_jobs("q", refs([offset]))
                    delays_ms[offset] = 0
                else:
                    await client.cancel_jobs("q", refs([offset]))
                    del delays_ms[offset]
                if random.random() < 0.15:
                    await settle(log, member, await take(log, member, 1), Action.RETURN)
                elif random.random() < 0.3:
                    # A new leader has no findings either.
                    log.queues.unread_delays.keep_only([])
                await asyncio.sleep(random.choice([0.01, 1.5]))
                pending = [offset for offset, delay_ms in delays_ms.items() if delay_ms]
                jobs = (await client.list_jobs("q")).jobs
                assert [job.offset for job in jobs if job.state == "delayed"] == pending
                queue = await client.describe_queue("q")
                due_count = len(delays_ms) - len(pending)
                assert (queue.delayed_count, queue.waiting_count) == (len(pending), due_count)
                assert bool(queue.oldest_age_ms) == bool(due_count)

    simulated(story, ONE, seed=seed)


@run_by(simulated, ONE)
async def test_scattered_cancels_cannot_stop_the_queue(cluster, *, monkeypatch):
    monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", 4)
    log = await with_jobs(cluster, 11)
    member = await join(log)
    await cancel(cluster, 3, 7)
    for offset in (1, 9):
        with pytest.raises(InvalidRequest, match="half of its limit"):
            await cancel(cluster, offset)
    assert await cancel(cluster, 0, 6, 8) == ["done"] * 3
    assert sorted(await take(log, member)) == [1, 2, 4, 5, 9, 10]


@run_by(simulated)
async def test_backlog_before_a_cancel_stays_behind_retries_and_their_limit(
    cluster, *, monkeypatch
):
    monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", 8)
    monkeypatch.setattr(dispatch, "BACKLOG_COUNT_MIN", 100)
    log = await with_jobs(cluster, 1000)
    await fail(log, await join(log), 1)
    assert await cancel(cluster, 900) == ["done"]
    assert await retry(cluster, 0) == ["done"]
    cluster.leader().crash()
    log = await wait_for_leader(cluster)
    member = await join(log)
    assert await take(log, member, 1, wait_s=10) == {0: 2}
    failed = []
    while len(failed) < 20 and (taken := await fail(log, member, 1)):
        failed += taken
    assert failed == [1, 2, 3, 4, 5, 6]
    await cancel(cluster, *failed)
    assert list(await take(log, member, 1000, wait_s=10)) == [*range(7, 900), *range(901, 1000)]


@pytest.mark.parametrize("row_count_max", [100, 4], ids=["room", "full"])
@run_by(simulated, ONE)
async def test_many_cancels_in_a_backlog_stall_no_job(cluster, *, monkeypatch, row_count_max):
    monkeypatch.setattr(dispatch, "BACKLOG_COUNT_MIN", 2)
    log = await with_order(cluster, "abcdefghijklmnopqrstuvwxyz")
    member = await join(log)
    await fail(log, member, 1)
    cancelled = [5, 10, 15, 20, 25]
    await cancel(cluster, *cancelled)
    await retry(cluster, 0)
    monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", row_count_max)
    await log.queue_admin.configure("q", {ORDERED: "false"})
    taken = list(await take(log, member, 26))
    assert sorted(taken + cancelled) == list(range(26))
    assert taken[0] == 0 or row_count_max == 4


@run_by(simulated, ONE)
async def test_folded_job_is_refused(cluster, *, monkeypatch):
    small_limits.shrink(monkeypatch)
    log = await with_topic(cluster)
    member = await join(log)
    for _ in range(2):
        await log.writes.propose_append(JOBS, delayed(log, range(HOUR_MS, HOUR_MS + 50)))
        await take(log, member)
    await asyncio.sleep(2)
    assert table_of(log).usage.folded_count == 50
    with pytest.raises(InvalidRequest, match="beyond the limit"):
        await retry(cluster, 60)


@run_by(simulated, ONE)
async def test_one_bad_job_refuses_the_whole_request(cluster):
    log = await with_order(cluster, "ab")
    member = await join(log)
    async with client_of(cluster) as client:
        for job, error, words in (
            (JobRef("jobs", 0, 1, key=b"a"), InvalidRequest, "jobs:0:1 has another key"),
            (JobRef("jobs", 0, 1, key=b""), InvalidRequest, "another key"),
            (JobRef("jobs", 0, 2), InvalidRequest, "beyond the end"),
            (JobRef("jobs", 0, 0), InvalidRequest, "only once"),
            (JobRef("default", 0, 0), InvalidRequest, "has not begun"),
            (JobRef("jobs", 1, 0), PartitionNotFound, "jobs"),
            (JobRef("other", 0, 0), TopicNotFound, "other"),
            ("jobs:0:1", TypeError, "list of JobRef"),
        ):
            with pytest.raises(error, match=words):
                await client.cancel_jobs("q", [*refs([0], key=b"a"), job])
        with pytest.raises(GroupNotFound):
            await client.cancel_jobs("other", refs([0]))
    assert await take(log, member) == {0: 1, 1: 1}
