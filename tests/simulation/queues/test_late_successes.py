"""In an ordered queue, a delivery succeeds while a later delivery has the job's lock."""

import asyncio

import pytest

from distlog.cluster.queues import capacity
from distlog.cluster.queues.outcomes import Action
from tests.simulation.queues.jobs import HOUR_MS, ONE, join, settle, take, with_order
from tests.support.running import run_by
from tests.support.stories import simulated


async def with_second_attempt(cluster):
    """Return the log, the member of a job's first attempt, and the member of its second."""
    log = await with_order(cluster, "aa", {"share.record.lock.duration.ms": "5000"})
    late = await join(log)
    other = await join(log, "b")
    await settle(log, late, await take(log, late), Action.RETRY)
    assert await take(log, other) == {0: 2}
    return log, late, other


@pytest.mark.parametrize("end", ["ACCEPT", "RETRY", "REJECT", "RETURN", "leave", "crash", "expiry"])
@run_by(simulated, ONE)
async def test_job_is_finished_at_any_end_of_the_other_lock(cluster, *, end):
    log, late, other = await with_second_attempt(cluster)
    assert await settle(log, late, [0], Action.LASTING_ACCEPT) == [False]
    assert await settle(log, late, [0], Action.RETRY) == [False]
    assert await settle(log, other, [0], Action.RENEW) == [True]
    assert await take(log, late) == {}
    if end == "expiry":
        await asyncio.sleep(5)
    elif end in ("leave", "crash"):
        log.queues.leave(other, is_lost=end == "crash")
    else:
        assert await settle(log, other, [0], Action[end]) == [True]
    assert await take(log, late) == {1: 1}
    assert log.queues.settling.counts["accepted"] == 1


@pytest.mark.parametrize("end", ["ACCEPT", "RETRY", "RETURN"])
@run_by(simulated, ONE)
async def test_stale_accept_waits_for_the_members_own_lock(cluster, *, end):
    log, other, holder = await with_second_attempt(cluster)
    # A worker repeats its outcomes after a lost confirmation.
    for _ in range(2):
        assert await settle(log, holder, [0], Action.STALE_ACCEPT) == [True]
    assert await take(log, other) == {}
    assert await settle(log, holder, [0], Action[end]) == [True]
    assert await take(log, other) == {1: 1}


@run_by(simulated, ONE)
async def test_unmarked_accept_has_no_effect(cluster):
    log, late, other = await with_second_attempt(cluster)
    assert await settle(log, late, [0]) == [False]
    await settle(log, other, [0], Action.RETRY)
    assert await take(log, late) == {0: 3}


@run_by(simulated, ONE)
async def test_member_of_another_topic_finishes_nothing(cluster):
    log, late, other = await with_second_attempt(cluster)
    stranger = await log.queues.join("q", "c", ["other"], subject="")
    await settle(log, stranger, [0], Action.LASTING_ACCEPT)
    await settle(log, other, [0], Action.RETRY)
    assert await take(log, late) == {0: 3}


@run_by(simulated, ONE)
async def test_limit_of_retries_refuses_no_late_success(cluster, *, monkeypatch):
    monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", 1)
    log, late, other = await with_second_attempt(cluster)
    await settle(log, other, [0], Action.RETRY, delay_ms=HOUR_MS)
    assert await settle(log, late, [0], Action.LASTING_ACCEPT) == [True]
    assert await take(log, late) == {1: 1}
