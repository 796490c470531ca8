"""One prefetch count for all queues of a worker, and the cost of idle queues."""

import asyncio
from collections import Counter

import pytest

from distlog.celery.protocol import Action, Cancel, SetPrefetch
from distlog.server.grpc.queues.work_call import WorkCall
from tests.simulation.celery.programs import BUDGET_ID, Program
from tests.support.running import run_by
from tests.support.stories import simulated

ONE = ("n1",)


@pytest.fixture
def requests(monkeypatch):
    """The requests that the leader gets from all workers."""
    seen = []
    settle = WorkCall._settle

    def note(call, request):
        seen.append(request)
        return settle(call, request)

    monkeypatch.setattr(WorkCall, "_settle", note)
    return seen


@run_by(simulated, ONE)
async def test_queues_share_the_count(cluster):
    async with Program(cluster) as program:
        worker = await program.worker(*"abc", prefetch_count=4)
        for queue in "abc":
            await worker.send(queue, *"12345")
        await asyncio.sleep(2)
        assert worker.deliveries.qsize() == 4
        queues = await program.client.list_queues()
        assert sum(each.locked_count for each in queues) == 4
        worker.notify(SetPrefetch(BUDGET_ID, 9))
        await asyncio.sleep(2)
        assert worker.deliveries.qsize() == 9
        worker.notify(Cancel(1, last_tag=0))
        await asyncio.sleep(2)
        queues = await program.client.list_queues()
        assert [each.locked_count for each in queues] in ([0, 4, 5], [0, 5, 4])


@run_by(simulated, ONE)
async def test_busy_worker_delays_no_task(cluster):
    async with Program(cluster) as first, Program(cluster) as second:
        busy = await first.worker("reports", "mail", prefetch_count=1)
        await busy.send("reports", "long")
        await busy.next()
        await asyncio.sleep(1)
        idle = await second.worker("reports", "mail", prefetch_count=1)
        for name in "123":
            await busy.send("mail", name)
            delivery = await idle.next(timeout_s=0.09)
            assert delivery.attempt == 1
            idle.settle(delivery)
            await asyncio.sleep(1)
        assert busy.deliveries.empty()


@pytest.mark.sampled
@pytest.mark.parametrize("prefetch_count", [1, 4])
@pytest.mark.parametrize("task_s", [0.001, 0.07, 2.0])
@run_by(simulated, ONE)
async def test_queues_take_turns(cluster, *, prefetch_count, task_s):
    async with Program(cluster) as program:
        sender = await program.connect(*"abc")
        for queue in "abc":
            await sender.send(queue, *queue * 60)
        worker = await program.worker(*"abc", "empty", prefetch_count=prefetch_count)
        await worker.work(prefetch_count, task_s)
        counts = Counter(await worker.work(60, task_s))
        # With quick tasks, the queue that has joined first also reads further ahead.
        assert min(counts[queue] for queue in "abc") >= (12 if task_s < 0.01 else 18), counts


@run_by(simulated, ONE)
async def test_quiet_queues_cost_a_task_nothing(cluster, *, requests):
    queues = [f"customer{number}" for number in range(40)]
    async with Program(cluster) as program:
        worker = await program.worker(*queues, prefetch_count=1)
        await asyncio.sleep(20)
        requests.clear()
        await asyncio.sleep(15)
        # Ten queues renew three times, and the others once.
        assert len(requests) == 60
        requests.clear()
        await worker.send(queues[-1], *"x" * 20)
        await worker.work(20, task_s=0.2)
        assert len(requests) < 60 + 20 * 4


@pytest.mark.parametrize(
    ("action", "wait_max_s"), [(Action.ACCEPT, 0), (Action.ACCEPT_LATE, 0.021)]
)
@run_by(simulated, ONE)
async def test_only_late_acknowledgements_collect(cluster, *, requests, action, wait_max_s):
    async with Program(cluster) as program:
        worker = await program.worker("q", prefetch_count=16)
        await worker.send("q", *"1234")
        deliveries = [await worker.next() for _ in range(4)]
        await asyncio.sleep(0.5)
        requests.clear()
        for each in deliveries:
            worker.settle(each, action)
            await asyncio.sleep(0.002)
        await asyncio.sleep(wait_max_s)
        sizes = [len(each.jobs.offsets) for request in requests for each in request.outcomes]
        assert sizes == ([4] if wait_max_s else [1, 1, 1, 1])
