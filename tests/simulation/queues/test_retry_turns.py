"""Retries and new jobs share a partition's deliveries."""

import asyncio
from itertools import groupby

import pytest

from distlog.cluster.queues import capacity
from distlog.cluster.queues.outcomes import Action
from tests.simulation.queues.jobs import (
    JOBS,
    ONE,
    delayed,
    join,
    put,
    settle,
    take,
    with_order,
    with_topic,
)
from tests.support.running import run_by
from tests.support.stories import simulated, wait_for_leader


async def put_distinct(log, count):
    first = log.reads.extent(JOBS).high_watermark
    await put(log, map(str, range(first, first + count)))


async def with_failed_jobs(log, count, action=Action.RETRY, delay_ms=100):
    """Return a member whose first `count` jobs are due again."""
    await put_distinct(log, count)
    member = await join(log)
    await settle(log, member, await take(log, member, count), action, delay_ms=delay_ms)
    await asyncio.sleep(0.2)
    return member


async def turns(log, member, take_count=1000):
    """Take all jobs, and return each series of one attempt as (attempt, count)."""
    attempts = []
    while taken := await take(log, member, take_count):
        attempts += taken.values()
    return [(attempt, len(list(series))) for attempt, series in groupby(attempts)]


@pytest.mark.parametrize("take_count", [7, 1000])
@pytest.mark.parametrize("with_queue", [with_topic, with_order])
@run_by(simulated, ONE)
async def test_new_jobs_get_equal_turns(cluster, *, with_queue, take_count):
    log = await with_queue(cluster)
    member = await with_failed_jobs(log, 350)
    await put_distinct(log, 150)
    assert await turns(log, member, take_count) == [(2, 100), (1, 100), (2, 100), (1, 50), (2, 150)]


@run_by(simulated)
async def test_new_leader_takes_turns(cluster):
    log = await with_topic(cluster)
    await with_failed_jobs(log, 150)
    await put_distinct(log, 5)
    cluster.leader().crash()
    log = await wait_for_leader(cluster)
    await asyncio.sleep(4)
    assert await turns(log, await join(log)) == [(2, 100), (1, 5), (2, 50)]


@run_by(simulated, ONE)
async def test_short_series_do_not_add_up(cluster):
    log = await with_topic(cluster)
    for _ in range(3):
        member = await with_failed_jobs(log, 99)
        await put_distinct(log, 1)
        assert await turns(log, member) == [(2, 99), (1, 1)]


@pytest.mark.parametrize("action", [Action.RETRY, Action.RETURN])
@run_by(simulated, ONE)
async def test_released_and_returned_jobs_precede_new_ones(cluster, *, action):
    log = await with_topic(cluster)
    member = await with_failed_jobs(log, 250)
    await settle(log, member, await take(log, member, 250), action)
    await put_distinct(log, 5)
    assert list(await take(log, member, 1000)) == list(range(255))


@run_by(simulated, ONE)
async def test_due_delayed_jobs_precede_new_ones(cluster):
    log = await with_topic(cluster)
    await log.writes.propose_append(JOBS, delayed(log, [2000] * 250))
    member = await with_failed_jobs(log, 150)
    await put_distinct(log, 5)
    await asyncio.sleep(2)
    assert list(await take(log, member, 1000))[400:] == list(range(400, 405))


@run_by(simulated, ONE)
async def test_limit_of_retries_holds_in_the_turn_of_new_jobs(cluster, *, monkeypatch):
    log = await with_topic(cluster)
    member = await with_failed_jobs(log, 150)
    monkeypatch.setattr(capacity, "RETRY_ROW_COUNT_MAX", 1)
    await put_distinct(log, 5)
    assert await turns(log, member) == [(2, 150)]


@run_by(simulated, ONE)
async def test_blocked_jobs_do_not_use_up_the_turn(cluster):
    log = await with_order(cluster)
    member = await with_failed_jobs(log, 150)
    await put(log, ["0"] * 500 + ["healthy"])
    assert await turns(log, member, 10) == [(2, 100), (1, 1), (2, 50)]
