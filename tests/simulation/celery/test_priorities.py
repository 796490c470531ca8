"""The extra topics of a queue, for priorities."""

import asyncio

import msgspec
import pytest

from distlog.celery.protocol import Action, DeleteQueue, Purge, Revoke
from tests.simulation.celery.programs import SETTINGS, Program
from tests.support.running import run_by
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated, wait_for_leader

ONE = ("n1",)
QUEUE = "app.queue.q"


def settings(**changes):
    return msgspec.structs.replace(SETTINGS, **changes)


async def send_each(connection, priorities):
    for priority in priorities:
        await connection.send("q", str(priority), priority=priority)


async def topics_of(program):
    return {each.name for each in await program.client.list_topics() if ".queue" in each.name}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, [200, 9, 6, 5, 3, 0, 2]),
        ({"reverse_priorities": True}, [0, 2, 5, 3, 6, 200, 9]),
        ({"priority_steps": (0, 2, 100)}, [200, 5, 2, 6, 3, 9, 0]),
        ({"extra_topics": False}, [0, 5, 200, 2, 6, 3, 9]),
    ],
)
@run_by(simulated, ONE)
async def test_order_of_priorities(cluster, *, changes, expected):
    async with Program(cluster) as program:
        sender = await program.connect("q", settings=settings(**changes))
        await send_each(sender, [0, 5, 200, 2, 6, 3, 9])
        worker = await program.worker("q", prefetch_count=1, settings=settings(**changes))
        assert list(map(int, await worker.work(7, task_s=1))) == expected


@run_by(simulated, ONE)
async def test_new_leader_begins_with_the_highest_priority(cluster):
    priorities = {QUEUE: 0, "app.queue-p9.q": 9}
    async with Program(cluster) as program:
        await send_each(await program.connect("q"), [0, 9])
    for step in range(5):
        cluster.kill_all()
        await cluster.restart_all()
        queues = (await wait_for_leader(cluster)).queues
        # On a real clock, too, the leader first looks at each partition at another moment.
        for topics in [QUEUE], list(priorities):
            member = await queues.join(QUEUE, "m", topics, subject="")
            assert not await queues.has_work(member, wait_s=0)
            await asyncio.sleep(0.0002 * step)
        member.priorities = priorities
        (first,) = await queues.take(member, count_max=1, size_max=1000, wait_s=5)
        assert first.record.value == b"9"


@pytest.mark.parametrize("shard", [0, 1])
@run_by(sharded, 2, node_count=1)
async def test_new_topic_does_not_overtake_after_an_election(cluster, *, shard):
    placed = settings(topic_configs=(("distlog.shards", str(shard)),))
    async with Program(cluster[0]) as program:
        await send_each(await program.connect("q", settings=placed), [0, 9])
        # A data shard stores its cursors only when it needs them.
        await program.client.describe_queue(QUEUE)
    cluster[shard].kill_all()
    await cluster[shard].restart_all()
    await wait_for_leader(cluster[shard])
    async with Program(cluster[0]) as program:
        await send_each(await program.connect("q", settings=placed), [3])
        worker = await program.worker("q", prefetch_count=1, settings=placed)
        assert await worker.work(3, task_s=1) == ["9", "3", "0"]


@pytest.mark.parametrize("shards", ["0", "1", "all"])
@run_by(sharded, 2, node_count=1)
async def test_running_worker_reads_a_new_topic(cluster, *, shards):
    placed = settings(partition_count=2, topic_configs=(("distlog.shards", shards),))
    async with Program(cluster[0]) as program, Program(cluster[0]) as other:
        worker = await program.worker("q", prefetch_count=2, settings=placed)
        sender = await other.connect("q", settings=settings(attempts=7))
        await sender.send("q", "long")
        await worker.next()
        for _ in range(2):
            await send_each(sender, [9])
            assert await worker.work(1) == ["9"]
            first = await other.client.describe_topic(QUEUE)
            assert (await other.client.describe_topic("app.queue-p9.q")).shards == first.shards
            await asyncio.sleep(1)
            await other.client.delete_topic("app.queue-p9.q")
        await asyncio.sleep(5)
        queue = await other.client.describe_queue(QUEUE)
        assert (worker.problem, worker.deliveries.qsize(), queue.locked_count) == (None, 0, 1)
        assert queue.configs["share.delivery.count.limit"] == "3"


@pytest.mark.parametrize("has_worker", [False, True])
@run_by(simulated, ONE)
async def test_counts_purge_and_deletion_cover_all_steps(cluster, *, has_worker):
    async with Program(cluster) as program:
        sender = await program.connect("q")
        if has_worker:
            worker = await program.worker("q", prefetch_count=1)
            await sender.send("q", "running")
            await worker.next()
        await send_each(sender, [0, 3, 6, 9, 9])
        assert (await sender.declare("q")).message_count == 5
        assert await sender.call(Purge("q")) == 5
        assert (await sender.declare("q")).message_count == 0
        await send_each(sender, [9])
        assert await sender.call(DeleteQueue("q", False, False)) == (2 if has_worker else 1)
        assert await topics_of(program) == set()


@run_by(simulated, ONE)
async def test_revocation_and_dead_letters_cover_all_steps(cluster):
    async with Program(cluster) as program:
        sender = await program.connect("q")
        await send_each(sender, [3, 9])
        await sender.call(Revoke(["9"], []))
        worker = await program.worker("q", prefetch_count=1)
        for is_revoked in True, False:
            delivery = await worker.next()
            assert delivery.is_revoked == is_revoked
            worker.settle(delivery, Action.REJECT)
        await asyncio.sleep(1)
        assert (await program.client.describe_topic("app.dead.q")).record_count == 2
        assert (await program.client.redrive_queue(QUEUE)).sent_count == 2
        assert sorted(await worker.work(2)) == ["3", "9"]


@run_by(simulated, ONE)
async def test_lost_bindings_strand_no_task(cluster):
    async with Program(cluster) as program:
        await send_each(await program.connect("q"), [9])
    async with Program(cluster) as program:
        await program.client.delete_topic("app.bindings")
        worker = await program.worker("q", prefetch_count=1)
        assert await worker.work(1) == ["9"]
