"""The state of queues across a move, the wait for running jobs, and the rules for dead letters."""

import asyncio

import pytest

from distlog.cluster.moves import plans
from distlog.cluster.queues.redrive import Correction, LetterRequest, Rights
from distlog.errors import InvalidRequest, JobLockLost, ShardUnavailable
from distlog.state.commands import SettleRecords
from distlog.state.configs import TAKES_DEAD_LETTERS, TRIMS_FINISHED
from distlog.state.moves import queue_refusals
from distlog.state.shards.records import MovePhase
from tests.simulation.moves import moving
from tests.simulation.queues.jobs import CONFIGS, EAGER, JOBS
from tests.simulation.shards.queue_jobs import (
    LATEST,
    create,
    drain,
    put,
    set_clocks,
    state_of,
    stored,
)
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded

BOTH = ("jobs", "jobs.dead")
TAKES_DEAD = [(TAKES_DEAD_LETTERS, "true")]
ALL_RIGHTS = Rights(consume=lambda _: None, produce=lambda _: None)
both_ways = pytest.mark.parametrize(("source", "target"), [(0, 1), (1, 0)])


async def counts(client):
    queue = await client.describe_queue("q")
    return queue.waiting_count, queue.delayed_count, queue.dead_count


@both_ways
@run_by(sharded, 2, node_count=1, replicated_log=EAGER)
async def test_letter_that_went_back_singly_stays_sent(shards, *, source, target):
    first = await create(shards, (source,))
    await put(shards[source], b"a", b"b", b"c")
    async with client_of(shards[0]) as client, asyncio.timeout(60):
        await client.queue("jobs", group="q", until_empty=True).run(lambda job: job.reject("no"))
        _, second, _ = await stored(shards[source], "jobs.dead")
        request = LetterRequest("q", "jobs.dead", 0, 1, "jobs", Correction(None, b"repaired", ()))
        await first.redrive.send_letter(request)
        await moving.move(shards, *BOTH, to=target)
        with pytest.raises(InvalidRequest, match="already"):
            await first.redrive.send_letter(request)
        assert (await client.redrive_queue("q")).sent_count == 2
        assert await drain(client) == sorted({b"a", b"b", b"c", b"repaired"} - {second})


@both_ways
@run_by(sharded, 2, node_count=1, replicated_log=EAGER)
async def test_jobs_keep_their_state(shards, *, source, target):
    clock = set_clocks(shards)
    await create(shards, (source,), configs=[(TRIMS_FINISHED, "true")])
    async with client_of(shards[0]) as client, asyncio.timeout(60):
        began_s = shards.loop.time()
        await client.produce("jobs", b"delayed", deliver_at_ms=clock.wall_ms() + 20_000)
        await put(shards[source], b"done", b"retried", b"dead", b"waiting")
        async with client.queue("jobs", group="q", prefetch=0) as jobs:
            await (await anext(jobs)).accept()
            await (await anext(jobs)).retry(10)
            await (await anext(jobs)).reject("no")
        assert await counts(client) == (1, 2, 1)
        await moving.move(shards, *BOTH, to=target)
        assert await counts(client) == (1, 2, 1)
        old = state_of(shards[source]).queues
        assert (old.position_count, old.usage.delayed_count) == (0, 0)
        assert state_of(shards[target]).queues.usage.delayed_count == 1
        assert (await client.redrive_queue("q")).sent_count == 1
        runs = []
        async with client.queue("jobs", group="q", until_empty=True) as jobs:
            async for job in jobs:
                runs.append((job.value, job.attempt, (shards.loop.time() - began_s) // 10))
                job.accept()
    assert runs == [(b"waiting", 1, 0), (b"dead", 1, 0), (b"retried", 2, 1), (b"delayed", 1, 2)]
    await asyncio.sleep(1)
    assert await stored(shards[target], "jobs") == [], "the target trims finished jobs"


@run_by(sharded, 2, node_count=1)
async def test_running_job_stops_the_move(shards):
    await create(shards, (0,))
    await put(shards[0], b"long")
    async with client_of(shards[0]) as client, client.queue("jobs", group="q") as jobs:
        long = await anext(jobs)
        await moving.start(shards, *BOTH, to=1)
        await moving.pause_jobs(shards)
        await put(shards[0], b"short")
        assert await jobs.take(1, timeout_s=29) == []
        (short,) = await jobs.take(1, timeout_s=2.5)
        await short.accept()
        await moving.reach(shards, MovePhase.WAITING)
        problem = moving.status(shards).problem
        assert "the queue 'q' has 1 running or reserved job: pass a longer --wait" in problem
        await moving.resume(shards, rate_max=None, reruns_jobs=True)
        await moving.finish(shards)
        with pytest.raises(JobLockLost):
            await long.reject("too late")
        (again,) = await jobs.take(1, timeout_s=1)
        assert (again.value, again.attempt) == (b"long", 1)
        await again.accept()
        assert await counts(client) == (0, 0, 0)


@run_by(sharded, 2, node_count=1)
async def test_outcome_from_before_a_failed_cutover_is_retried(shards):
    first = await create(shards, (0,))
    await first.queues.join("q", "m", ["jobs"], subject="")
    ((partition_id, position),) = first.queues.queue("q").stored.positions.items()
    with moving.held(MovePhase.SEALED):
        await moving.start(shards, "jobs", to=1)
        await moving.reach(shards, MovePhase.SEALED)
        await moving.cancel(shards)
    with pytest.raises(ShardUnavailable):
        await first.writes.propose_as_leader(SettleRecords("q", partition_id, position.version, ()))


@run_by(sharded, 2)
async def test_new_leader_waits_for_resumed_jobs(shards):
    await create(shards, (1,))
    await put(shards[1], b"a")
    is_offline = False
    async with client_of(shards[0], lambda: is_offline) as client:
        async with client.queue("jobs", group="q") as jobs:
            job = await anext(jobs)
            await moving.start(shards, *BOTH, to=0)
            await moving.reach(shards, MovePhase.QUIESCING)
            is_offline = True
            shards[1].leader().crash()
            await moving.reach(shards, MovePhase.QUIESCING)
            await asyncio.sleep(1)
            is_offline = False
            await asyncio.sleep(4)
            assert moving.last_move(shards[0]).phase is MovePhase.QUIESCING
            await job.accept()
        await moving.finish(shards)
        assert await drain(client) == []


@both_ways
@run_by(sharded, 2, node_count=1)
async def test_administration_retries_during_the_cutover(shards, *, source, target):
    first = await create(shards, (source,))
    await create(shards, (source,), "other.dead", TAKES_DEAD)
    await put(shards[source], b"a", b"b")
    admin = first.queue_admin
    async with client_of(shards[0]) as client:
        async with client.queue("jobs", group="q") as jobs:
            await (await anext(jobs)).reject("no")
        ends = (await first.redrive.step("q", {}, ALL_RIGHTS)).ends
        await asyncio.sleep(10)
        with moving.held(MovePhase.SEALED):
            await moving.start(shards, *BOTH, to=target)
            await moving.reach(shards, MovePhase.SEALED)
            for call in (
                lambda: admin.reset("q", {JOBS: 0}),
                lambda: admin.delete("q"),
                lambda: admin.delete("q", "jobs"),
                lambda: admin.configure("q", {"errors.deadletterqueue.topic.name": "other.dead"}),
                lambda: first.queues.join("new", "m", ["jobs"], subject=""),
                lambda: first.queues_across_shards.describe("q"),
                lambda: first.redrive.step("q", {}, ALL_RIGHTS),
                lambda: first.redrive.step("q", ends, ALL_RIGHTS, skips=True),
            ):
                with pytest.raises(ShardUnavailable, match="is moving"):
                    await call()
            resetting = asyncio.create_task(client.reset_queue("q", "earliest"))
            starting = asyncio.create_task(drain(client, group="new", configs=LATEST))
            await asyncio.sleep(1)
        await resetting
        assert await starting == []
        assert (await first.redrive.step("q", ends, ALL_RIGHTS)).sent_count == 1
        assert await drain(client) == [b"a", b"a", b"b"]


@both_ways
@run_by(sharded, 2, node_count=1)
async def test_changes_before_the_seal_travel(shards, *, source, target):
    await create(shards, (source,))
    await put(shards[source], b"old")
    async with client_of(shards[0]) as client:
        for group in ("reset", "deleted"):
            await drain(client, group=group)
        await asyncio.sleep(10)
        with moving.held(MovePhase.QUIESCING):
            await moving.start(shards, *BOTH, to=target)
            await moving.reach(shards, MovePhase.QUIESCING)
            await client.reset_queue("reset", "earliest")
            await client.delete_queue("deleted")
            await drain(client, group="new", configs=LATEST)
            await put(shards[source], b"new")
        await moving.finish(shards)
        assert list(state_of(shards[target]).queues.by_name) == ["reset", "new"]
        assert await drain(client, group="reset") == [b"new", b"old"]
        assert await drain(client, group="new", configs=LATEST) == [b"new"]


@both_ways
@run_by(sharded, 2, node_count=1)
async def test_jobs_keep_a_dead_letter_partition(shards, *, source, target):
    await create(shards, (source,))
    async with client_of(shards[0]) as client:
        await drain(client)
    with pytest.raises(InvalidRequest, match=f"on shard {target}: also move jobs.dead, or first"):
        await moving.start(shards, "jobs", to=target)
    with pytest.raises(InvalidRequest, match="beside its jobs: also move all of jobs"):
        await moving.start(shards, "jobs.dead", to=target)


@run_by(sharded, 2, node_count=1)
async def test_new_dead_letter_stops_the_seal_until_its_redrive(shards):
    await create(shards, (0,))
    await create(shards, (0, 1), "jobs.dead", TAKES_DEAD)
    await put(shards[0], b"a")
    async with client_of(shards[0]) as client:
        async with client.queue("jobs", group="q") as jobs:
            job = await anext(jobs)
            await moving.start(shards, "jobs", to=1)
            await job.reject("no")
        await moving.reach(shards, MovePhase.WAITING)
        assert "`distlog queue redrive q`" in moving.status(shards).problem
        await client.redrive_queue("q")
        await moving.resume(shards, rate_max=None, reruns_jobs=None)
        await moving.finish(shards)
        assert await drain(client) == [b"a"]


@run_by(sharded, 2, node_count=1)
async def test_dead_letter_of_a_staying_job_stays(shards):
    first = await create(shards, (0,))
    await create(shards, (0, 0), "dead", TAKES_DEAD)
    await first.queue_admin.configure("q", CONFIGS)
    await put(shards[0], b"a")
    async with client_of(shards[0]) as client:
        with moving.held(MovePhase.COPYING):
            await moving.start(shards, "dead", to=1, partitions=(0,))
            async with client.queue("jobs", group="q", dead_letters="dead") as jobs:
                await (await anext(jobs)).reject("no")
        await moving.finish(shards)
    assert [await stored(each, "dead") for each in shards] == [[b"a"], []]


@run_by(sharded, 2, node_count=1)
async def test_drain_divides_too_many_retries(shards, *, monkeypatch):
    monkeypatch.setattr(queue_refusals, "CARRIED_ROW_COUNT_MAX", 1)
    async with client_of(shards[0]) as client:
        for topic in "ab":
            await create(shards, (1,), topic)
            await put(shards[1], b"a", topic=topic)
            async with client.queue(topic, group=topic) as jobs:
                await (await anext(jobs)).retry(60)
    with pytest.raises(InvalidRequest, match="'b' cannot move, because one move carries at most"):
        await moving.start(shards, "a", "a.dead", "b", "b.dead", to=0)
    for topic in "ab":
        plan = await moving.move(shards, to=0, drained_shard=1)
        assert [each.name for each in plan.topics] == [topic, f"{topic}.dead"]


@run_by(sharded, 2, node_count=1)
async def test_target_needs_room_for_delayed_jobs(shards, *, monkeypatch):
    clock = set_clocks(shards)
    async with client_of(shards[0]) as client:
        for topic, shard, delayed_count in ("resident", 0, 2), ("one", 1, 1), ("two", 1, 2):
            await create(shards, (shard,), topic)
            for _ in range(delayed_count):
                await client.produce(topic, b"later", deliver_at_ms=clock.wall_ms() + 600_000)
            await client.produce(topic, b"now")
            async with client.queue(topic, group=topic) as jobs:
                await (await anext(jobs)).accept()
    monkeypatch.setattr(plans, "ALL_DELAYED_COUNT_MAX", 3)
    with pytest.raises(InvalidRequest, match="shard 0 would have 4 delayed jobs"):
        await moving.start(shards, "two", "two.dead", to=0)
    await moving.move(shards, "one", "one.dead", to=0)
    assert state_of(shards[0]).queues.usage.delayed_count == 3
