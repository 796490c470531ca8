"""Delayed jobs do not count as waiting, even before a worker has reached them."""

import asyncio

from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated, wait_for_leader


async def with_jobs(cluster, delays_s, **options):
    """Return a client of a queue without workers, which has a job for each delay."""
    log = await wait_for_leader(cluster)
    client = client_of(cluster)
    await client.create_topic("jobs", **options)
    async with client.queue("jobs", group="q", prefetch=0):
        pass
    for number, delay_s in enumerate(delays_s):
        due_ms = log.clock.wall_ms() + 1000 * delay_s if delay_s else None
        await client.produce("jobs", b"job", key=b"%d" % number, deliver_at_ms=due_ms)
    return client


def counts_of(queue):
    return queue.waiting_count, queue.delayed_count, round(queue.oldest_age_ms / 1000)


@run_by(simulated)
async def test_jobs_begin_to_wait_at_their_times(cluster):
    async with await with_jobs(cluster, [1000, 20, 1000]) as client:
        assert counts_of(await client.describe_queue("q")) == (0, 3, 0)
        await asyncio.sleep(30)
        assert counts_of(await client.describe_queue("q")) == (1, 2, 10)
        async with client.queue("jobs", group="q") as worker:
            (job,) = await worker.take(1)
            job.accept()
        assert counts_of(await client.describe_queue("q")) == (0, 2, 0)


@run_by(simulated)
async def test_new_leader_finds_them_in_the_background(cluster):
    async with await with_jobs(cluster, [1000, 0, 1000, 0]) as client:
        cluster.leader().kill()
        await client.list_queues()
        await asyncio.sleep(2)
        (queue,) = await client.list_queues()
        assert (queue.waiting_count, queue.delayed_count) == (2, 2)


@run_by(simulated)
async def test_age_is_that_of_the_first_job_without_delay(cluster):
    async with await with_jobs(cluster, [1000]) as client:
        await asyncio.sleep(30)
        await client.produce("jobs", b"job")
        await asyncio.sleep(5)
        assert counts_of(await client.describe_queue("q")) == (1, 1, 5)


@run_by(sharded, 2, node_count=1)
async def test_each_shard_finds_its_own(shards):
    async with await with_jobs(shards[0], [1000] * 8, partition_count=2, shards="all") as client:
        queue = await client.describe_queue("q")
        assert counts_of(queue) == (0, 8, 0)
        assert all(each.delayed_count for each in queue.partitions)
