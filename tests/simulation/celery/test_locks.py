"""What a worker learns when its locks are in doubt, or lost."""

import asyncio

import pytest

from distlog.celery.bridge.session import DOUBT_MAX_S, IN_DOUBT, LOCK_LOST
from distlog.celery.protocol import Action, Cancel, ConfirmLocks
from tests.simulation.celery.programs import Program, Refused
from tests.support.running import run_by
from tests.support.simulated_cluster import IDLE_HEARTBEAT_S
from tests.support.stories import simulated

CONFIRM = ConfirmLocks({1})


async def with_tasks(program, *names):
    worker = await program.worker("q", prefetch_count=len(names))
    await worker.send("q", *names)
    deliveries = [await worker.next() for _ in names]
    await asyncio.sleep(1)
    return worker, deliveries


async def unfinished_count(program):
    queue = await program.client.describe_queue("app.queue.q")
    return queue.waiting_count + queue.locked_count


@pytest.mark.parametrize("fault", ["kill", "pause"])
@run_by(simulated)
async def test_new_leader_ends_no_connection(cluster, *, fault):
    async with Program(cluster) as program, Program(cluster) as other:
        worker, _ = await with_tasks(program, "a", "b")
        rival = await other.worker("q", prefetch_count=1)
        leader = cluster.leader()
        getattr(leader, fault)()
        for _ in range(200):
            await worker.call(CONFIRM)
            await asyncio.sleep(0.1)
        assert (worker.doubt_count > 0, worker.problem) == (True, None)
        assert rival.deliveries.empty()
        if fault == "pause":
            leader.resume()


@run_by(simulated)
async def test_lasting_doubt_ends_the_connection(cluster):
    async with Program(cluster) as program:
        worker, _ = await with_tasks(program, "a")
        program.is_offline = True
        await asyncio.sleep(1.5)
        assert worker.doubt_count == 1
        async with asyncio.timeout(DOUBT_MAX_S + 0.1):
            with pytest.raises(Refused, match=IN_DOUBT):
                await worker.call(CONFIRM)
        assert worker.problem == IN_DOUBT


@run_by(simulated)
async def test_late_tasks_outlast_a_cut(cluster):
    async with Program(cluster) as program:
        worker, (delivery,) = await with_tasks(program, "a")
        program.is_offline = True
        await asyncio.sleep(60)
        program.is_offline = False
        await asyncio.sleep(5)
        assert (worker.problem, worker.deliveries.qsize()) == (None, 0)
        worker.settle(delivery, Action.ACCEPT_LATE)
        await asyncio.sleep(1)
        assert await unfinished_count(program) == 0


@run_by(simulated)
async def test_lost_lock_spares_the_running_task(cluster):
    async with Program(cluster) as program, Program(cluster) as other:
        worker, (_, running, _) = await with_tasks(program, "lost", "running", "reserved")
        rival = await other.worker("q", prefetch_count=1)
        program.is_offline = True
        taken = await rival.next()
        program.is_offline = False
        await asyncio.sleep(3)
        assert (taken.value, worker.problem) == (b"lost", LOCK_LOST)
        worker.notify(Cancel(1, last_tag=0, running_tags=frozenset([running.tag])))
        rival.settle(taken)
        assert await rival.work(1) == ["reserved"]
        assert await rival.next(timeout_s=60) is None
        worker.settle(running, Action.ACCEPT_LATE)
        worker.close()
        await worker.serving
        assert await unfinished_count(program) == 0


@run_by(simulated, heartbeat_interval_s=IDLE_HEARTBEAT_S)
async def test_acknowledgement_outlives_its_connection(cluster):
    async with Program(cluster) as program:
        worker, (begun, _) = await with_tasks(program, "begun", "reserved")
        program.is_offline = True
        await asyncio.sleep(1.5)
        worker.settle(begun)
        with pytest.raises(Refused):
            await worker.call(CONFIRM)
        worker.notify(Cancel(1, last_tag=0))
        worker.close()
        await asyncio.sleep(120)
        program.is_offline = False
        await worker.serving
        again = await program.worker("q", prefetch_count=2)
        assert await again.work(1) == ["reserved"]
        assert await again.next() is None
