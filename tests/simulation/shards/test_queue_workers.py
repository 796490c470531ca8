"""The Python worker on several shards, by example and in seeded schedules with faults."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import permutations

import pytest

from distlog.errors import DistlogError, ShardUnavailable
from distlog.state.configs import TRIMS_FINISHED
from distlog.state.metadata.queue_metadata import image_of_queues
from tests.simulation.queues.jobs import EAGER
from tests.simulation.shards.queue_jobs import LATEST, create, drain, put, state_of, stored
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded


@run_by(sharded, 3, node_count=1)
async def test_shards_share_one_place_fairly(shards):
    await create(shards, (0, 1, 2))
    for each in shards:
        await put(each, *[b""] * 20)
    reads = shards[2].leader().log.reads
    confirm = reads.confirm

    async def confirm_slowly():
        await asyncio.sleep(0.2)
        await confirm()

    reads.confirm = confirm_slowly
    counts = Counter()
    async with client_of(shards[0]) as client, client.queue("jobs", group="q") as jobs:
        await asyncio.sleep(1)
        for _ in range(12):
            (job,) = await jobs.take(1, timeout_s=1)
            assert job.attempt == 1
            counts[job.partition] += 1
            await asyncio.sleep(0.5)
            assert (await client.describe_queue("q")).locked_count == 1
            job.accept()
    assert counts[2] >= 3
    assert max(counts.values()) <= 5


@pytest.mark.parametrize("places", [(0,), (0, 1)])
@run_by(sharded, 2)
async def test_prefetch_outlasts_slow_round_trips(shards, *, places):
    await create(shards, places)
    for each in places:
        await put(shards[each], *[b""] * 500)
        for source, destination in permutations(shards[each].machines, 2):
            shards[each].network.set_delay(source, destination, 0.15, 0.2)
    async with client_of(shards[0]) as client, client.queue("jobs", group="q") as jobs:
        # One job for each round trip would take 150 s.
        async with asyncio.timeout(20):
            for _ in range(500):
                (await anext(jobs)).accept()


@run_by(sharded, 1, node_count=1)
async def test_idle_worker_stops_prefetching(shards):
    await create(shards, (0,))
    await put(shards[0], *[b"quick"] * 100)
    async with client_of(shards[0]) as client, client.queue("jobs", group="q") as jobs:
        while taken := await jobs.take(1, timeout_s=1):
            taken[0].accept()
        await put(shards[0], *[b"slow"] * 10)
        assert (await anext(jobs)).value == b"slow"
        assert (await client.describe_queue("q")).locked_count == 1


@run_by(sharded, 3, node_count=1)
async def test_shard_that_is_down_holds_up_only_its_jobs(shards):
    await create(shards, (1, 2))
    await put(shards[1], b"1", b"1")
    await put(shards[2], b"2")
    shards[2].kill_all()
    async with client_of(shards[0]) as client, asyncio.timeout(120):
        async with client.queue("jobs", group="q", outage_timeout_s=8, prefetch=0) as jobs:
            await (await anext(jobs)).reject("no")
            shards[0].kill_all()
            await asyncio.sleep(10)
            await (await anext(jobs)).accept()
            await shards.restart_all()
            assert (await anext(jobs)).value == b"2"
            await asyncio.sleep(10)
            assert await stored(shards[1], "jobs.dead") == [b"1"]
        shards[2].kill_all()
        with pytest.raises(ShardUnavailable, match="shard 2"):
            await drain(client, outage_timeout_s=5)


@run_by(sharded, 1, node_count=1)
async def test_running_worker_follows_a_new_shard(shards):
    first = await create(shards, (0,))
    async with client_of(shards[0]) as client, client.queue("jobs", group="q") as jobs:
        await shards.add()
        await first.admin.add_partitions("jobs", 2, "1", allow_split=True)
        await put(shards[1], b"new")
        assert [each.value for each in await jobs.take(5, timeout_s=10)] == [b"new"]


@run_by(sharded, 3, node_count=1)
async def test_until_empty_awaits_delayed_jobs_that_jobs_write(shards):
    first = await create(shards, (1, 2))
    await put(shards[1], b"0")
    shards.call_delay_s = 0.3
    times_s = []

    async def handle(job):
        times_s.append(shards.loop.time())
        if len(times_s) < 30:
            at_ms = first.clock.wall_ms() + 5000 if len(times_s) == 29 else None
            await client.produce("jobs", b"", partition=1 - job.partition, deliver_at_ms=at_ms)

    async with client_of(shards[0]) as client, asyncio.timeout(60):
        await client.queue("jobs", group="q", until_empty=True).run(handle)
    assert len(times_s) == 30
    assert times_s[-1] - times_s[-2] >= 4.99


@run_by(sharded, 2, node_count=1)
async def test_crashing_job_takes_no_job_of_another_shard_along(shards):
    await create(shards, (0, 1))
    await put(shards[0], b"slow")
    await put(shards[1], b"crash")
    async with client_of(shards[0]) as client, asyncio.timeout(300):

        async def live():
            """Run a worker, and tell whether it has emptied the queue."""
            async with client.queue("jobs", group="q", attempts=1, until_empty=True) as jobs:
                ends_s = {}
                while not jobs.is_stopped:
                    for job in await jobs.take(2, timeout_s=0.5):
                        ends_s[job] = shards.loop.time() + (8 if job.value == b"slow" else 5)
                    for job in [job for job in ends_s if ends_s[job] <= shards.loop.time()]:
                        if job.value == b"crash":
                            await jobs.abort()
                            return False
                        job.accept()
            return True

        while not await live():
            pass
    assert [await stored(each, "jobs.dead") for each in shards] == [[], [b"crash"]]


class Schedule:
    """Producers and workers of one queue that begins at the latest records, during faults."""

    def __init__(self, shards):
        self.shards = shards
        self.random = shards.random
        # The jobs that were acknowledged after the queue's start.
        self.owed = set()
        self.has_started = False
        self.runs = Counter()
        # When the accept of each job was confirmed, and when the job last began.
        self.confirmed_s = {}
        self.began_s = {}

    async def produce(self, partition):
        async with client_of(self.shards[0], timeout_s=5) as client:
            for number in range(60):
                kind = self.random.choice((b"good", b"good", b"flaky", b"bad"))
                value = b"%s %d %d" % (kind, partition, number)
                is_owed = self.has_started
                with suppress(DistlogError):
                    await client.produce("jobs", value, partition=partition)
                    if is_owed:
                        self.owed.add(value)
                await asyncio.sleep(self.random.uniform(0, 0.5))

    async def handle(self, job):
        self.began_s[job.value] = self.shards.loop.time()
        await asyncio.sleep(self.random.uniform(0, 0.3))
        if job.value.startswith(b"bad"):
            job.reject("bad")
        elif job.value.startswith(b"flaky") and job.attempt == 1:
            job.retry(1.0)
        else:
            self.runs[job.value] += 1
            await job.accept()
            self.confirmed_s.setdefault(job.value, self.shards.loop.time())

    async def work(self, **options):
        await asyncio.sleep(self.random.uniform(0, 5))
        async with (
            client_of(self.shards[0], timeout_s=120) as client,
            client.queue("jobs", group="q", configs=LATEST, attempts=100, **options) as jobs,
        ):
            self.has_started = True
            await jobs.run(self.handle, concurrency=4)

    async def disturb(self):
        shards = self.shards
        shards.call_delay_s = 0.2
        shards.repeat_share = 0.2
        for _ in range(6):
            cluster = shards[self.random.randrange(3)]
            leader = cluster.leader() or cluster.used()[0]
            self.random.choice(
                (
                    leader.crash,
                    leader.pause,
                    cluster.kill_all,
                    lambda: shards.cut(0, self.random.choice((1, 2))),
                )
            )()
            await asyncio.sleep(self.random.uniform(0.5, 5))
            leader.resume()
            shards.heal()
            await shards.restart_all()
            await asyncio.sleep(self.random.uniform(0, 2))
        shards.call_delay_s = 0.0

    async def run(self):
        shards = self.shards
        await create(shards, (0, 1, 2), configs=[(TRIMS_FINISHED, "true")])
        async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
            workers = [tasks.create_task(self.work(prefetch=each)) for each in (0, None)]
            await asyncio.gather(self.disturb(), *map(self.produce, range(3)))
            await self.work(until_empty=True)
            for each in workers:
                each.cancel()
        await asyncio.sleep(2)
        letters = []
        for each in shards:
            own = await stored(each, "jobs.dead")
            assert {int(value.split()[1]) for value in own} <= {each.shard}
            letters += own
            assert await stored(each, "jobs") == [], "finished jobs are trimmed"
            copy = list(image_of_queues(state_of(each)))
            assert copy == list(image_of_queues(state_of(shards[0])))
        assert len(letters) == len(set(letters))
        assert self.owed
        assert self.owed <= {*letters, *self.runs}
        # Another worker may have fetched the job ahead.
        assert all(self.began_s[job] < at_s + 2 for job, at_s in self.confirmed_s.items())


@pytest.mark.seeds(30, sample=1)
def test_each_job_is_accepted_or_one_dead_letter(seed):
    sharded(lambda shards: Schedule(shards).run(), 3, seed, replicated_log=EAGER)
