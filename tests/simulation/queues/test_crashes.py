"""How lost locks count, and how suspects share their workers, on a simulated cluster."""

import asyncio
import random
from collections import Counter

import pytest

from distlog.cluster.queues.outcomes import Action
from distlog.errors import GroupNotEmpty, NoLeader
from distlog.records.partitions import TopicPartition
from tests.simulation.queues.jobs import JOBS, dead_letters, join, settle, take, with_jobs
from tests.support.running import run_by
from tests.support.stories import block, simulated, wait_for_leader


async def with_attempts(cluster, job_count, attempts):
    log = await with_jobs(cluster, job_count)
    await log.queue_admin.configure("q", {"share.delivery.count.limit": str(attempts)})
    return log


async def join_reporting(log, name="a"):
    member = await join(log, name)
    member.reports_starts = True
    return member


async def begin(log, member, offsets):
    partition_id = log.reads.extent(JOBS).partition_id
    await log.queues.stored(log.queues.begin(member, [(partition_id, each) for each in offsets]))


class Worker:
    """A supervised process with concurrent jobs.  A job takes its time, and may then crash it."""

    def __init__(self, log, durations_s, crashing=(), concurrency=50):
        self.log = log
        self.durations_s = durations_s
        self.crashing = crashing
        self.concurrency = concurrency
        self.began = Counter()
        self.done = set()

    async def run(self, duration_s):
        now = asyncio.get_running_loop().time
        end_s = now() + duration_s
        while now() < end_s:
            member = await join_reporting(self.log)
            await self._live(member, now, end_s)
            self.log.queues.leave(member, is_lost=True)

    async def _live(self, member, now, end_s):
        running = {}
        while now() < end_s:
            room = self.concurrency - len(running)
            taken = await take(self.log, member, room, wait_s=0) if room else {}
            await begin(self.log, member, taken)
            self.began.update(list(taken))
            running |= {each: now() + self.durations_s(each) for each in taken}
            await asyncio.sleep(0.25)
            ended = [each for each, ends_s in running.items() if ends_s <= now()]
            if any(each in self.crashing for each in ended):
                return
            await settle(self.log, member, ended)
            self.log.queues.renew(member)
            self.done.update(ended)
            running = {each: ends_s for each, ends_s in running.items() if each not in self.done}


@run_by(simulated)
async def test_job_that_never_began_keeps_its_attempts(cluster):
    log = await with_attempts(cluster, 3, attempts=1)
    for count in (3, 3, 1, 1, 1, 1):
        member = await join_reporting(log)
        assert set((await take(log, member, count)).values()) == {1}
        log.queues.leave(member, is_lost=True)
        await asyncio.sleep(0.2)
    assert await dead_letters(log) == []


@run_by(simulated)
async def test_delivery_counts_for_a_member_that_reports_no_starts(cluster):
    log = await with_attempts(cluster, 2, attempts=1)
    member = await join(log)
    await take(log, member)
    log.queues.leave(member, is_lost=True)
    await asyncio.sleep(1)
    assert len(await dead_letters(log)) == 2


@pytest.mark.parametrize("attempts", [1, 3])
@run_by(simulated)
async def test_job_that_crashes_alone_gets_its_attempts(cluster, *, attempts):
    log = await with_attempts(cluster, 1, attempts)
    worker = Worker(log, lambda _: 0, crashing={0})
    await worker.run(5)
    assert (worker.began[0], len(await dead_letters(log))) == (attempts, 1)


@pytest.mark.seeds(40, sample=2)
def test_crashing_job_dies_and_takes_no_neighbour(seed):
    draw = random.Random(seed)
    attempts = draw.choice([1, 2, 3, 5])
    durations_s = [draw.choice([0, 0, 1, 6, 25]) for _ in range(12)]
    bad = draw.randrange(len(durations_s))

    async def story(cluster):
        log = await with_attempts(cluster, len(durations_s), attempts)
        worker = Worker(log, durations_s.__getitem__, {bad}, draw.choice([1, 3, 50]))
        working = asyncio.ensure_future(worker.run(600))
        while not working.done() and len(worker.done) + len(await dead_letters(log)) < 12:
            await asyncio.wait([working], timeout=1)
        working.cancel()
        assert [value for value, _ in await dead_letters(log)] == [b"%d" % bad]
        assert worker.began[bad] <= max(attempts, 3) + 2

    simulated(story)


@run_by(simulated)
async def test_long_suspects_hold_up_a_worker_only_briefly(cluster):
    log = await with_attempts(cluster, 10, attempts=10)
    worker = Worker(log, lambda offset: 1000 if offset < 10 else 0)
    for _ in range(2):
        await worker.run(1)
    working = asyncio.ensure_future(worker.run(90))
    for offset in range(10, 18):
        await log.writes.propose_append(JOBS, block(b"short"))
        await asyncio.sleep(10)
        assert offset in worker.done
    await working
    assert [worker.began[each] for each in range(10)] == [3] * 10


@pytest.mark.parametrize("other", [TopicPartition("jobs", 1), TopicPartition("urgent", 0)])
@run_by(simulated)
async def test_waiting_suspects_starve_no_other_partition(cluster, *, other):
    log = await with_jobs(cluster, 5, topics=("jobs", "urgent", "dead"))
    await log.admin.add_partitions("jobs", 2)
    for _ in range(2):
        await Worker(log, lambda _: 1000).run(1)
    await log.writes.propose_append(JOBS, block(*[b"backlog"] * 50))
    member = await log.queues.join("q", "b", ["jobs", "urgent"], subject="", session_s=1000)
    member.reports_starts = True

    async def next_partition():
        taken = await log.queues.take(member, count_max=1, size_max=1 << 20, wait_s=10)
        return taken[0].partition

    # Two suspects use up the member's turn, and three still wait.
    assert [await next_partition() for _ in range(2)] == [JOBS, JOBS]
    await log.writes.propose_append(other, block(b"urgent"))
    assert other in [await next_partition() for _ in range(4)]


@pytest.mark.parametrize(("reports_starts", "count"), [(True, 10), (False, 1)])
@run_by(simulated)
async def test_last_attempts_share_a_take_if_starts_are_reported(cluster, *, reports_starts, count):
    log = await with_attempts(cluster, 10, attempts=2)
    member = await join(log)
    member.reports_starts = reports_starts
    await settle(log, member, await take(log, member), Action.RETRY)
    assert len(await take(log, member)) == count


@run_by(simulated)
async def test_member_that_releases_whole_takes_loses_only_the_bad_job(cluster):
    log = await with_attempts(cluster, 10, attempts=5)
    member = await join(log)
    while taken := await take(log, member):
        await settle(log, member, taken, Action.RETRY if 3 in taken else Action.ACCEPT)
    assert [value for value, _ in await dead_letters(log)] == [b"3"]


@run_by(simulated)
async def test_last_retry_survives_a_crash_beside_a_later_take(cluster):
    log = await with_attempts(cluster, 2, attempts=2)
    member = await join(log)
    await settle(log, member, await take(log, member, 1), Action.RETRY)
    # Each take returns the attempt of each job, by offset.
    assert [await take(log, member) for _ in range(2)] == [{0: 2}, {1: 1}]
    log.queues.leave(member, is_lost=True)
    assert await take(log, await join(log)) == {0: 3}
    assert await dead_letters(log) == []


@run_by(simulated)
async def test_embedded_log_counts_a_crash_of_its_own(cluster):
    log = await with_attempts(cluster, 3, attempts=2)
    log.queues.running.is_embedded = True
    member = await join_reporting(log)
    await take(log, member)
    await begin(log, member, [0, 1])
    await settle(log, member, [1], Action.RETURN)
    cluster.leader().crash()
    log = await wait_for_leader(cluster)
    member = await join_reporting(log)
    taken = await take(log, member, wait_s=5)
    assert taken == {0: 2}
    await settle(log, member, taken)
    assert await take(log, member) == {1: 1, 2: 1}


@run_by(simulated)
async def test_reset_and_delete_wait_for_workers_after_a_failover(cluster):
    log = await with_jobs(cluster, 2)
    await join(log)
    cluster.leader().crash()
    log = await wait_for_leader(cluster)
    await asyncio.sleep(8)
    with pytest.raises(NoLeader, match="rejoin"):
        await log.queue_admin.reset("q", {JOBS: 1})
    with pytest.raises(NoLeader, match="rejoin"):
        await log.queue_admin.delete("q")
    member = await join(log)
    with pytest.raises(GroupNotEmpty):
        await log.queue_admin.delete("q")
    log.queues.leave(member)
    await asyncio.sleep(3)
    await log.queue_admin.delete("q")
