"""A due job reaches a free worker within a bound, beside delayed, failing and crashing jobs.

Three queues run beside each other, with small limits.  `reminders` gets far more delayed jobs than
its limit, `mail` fails until it is at its limit of retries, and `billing` has a bit of
everything.  In the end all jobs have run, none early, and none after its accept.
"""

import asyncio
from contextlib import suppress
from itertools import count

import pytest

from distlog.cluster.queues.outcomes import Action, Outcome
from distlog.errors import DistlogError
from distlog.records.delays import DELIVER_AT
from distlog.records.partitions import TopicPartition
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.queues import small_limits
from tests.simulation.queues.small_limits import DELAYED_COUNT_MAX
from tests.support.compacted import kafka_block, keyed, native_block
from tests.support.stories import simulated, wait_for_leader

QUEUES = ("reminders", "mail", "billing")
PARTITION_COUNT = 3
WORKER_COUNT = 3
# Below a second, because the leader's look in each second would hide a missing wake-up.
BOUND_S = 0.5
# A job that was in a crash may wait for a worker's turn.
CRASHED_BOUND_S = 15.0
WRITING_S = 6.0
# The far reminders and the retries of `mail` come after the writing.
FAR_S = 12.0
CONFIGS = {
    "share.auto.offset.reset": "earliest",
    "share.delivery.count.limit": "9",
    "distlog.delays.enable": "true",
}


class Story:
    """A job is its value: its kind, and a number."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.random = cluster.random
        # The leader, and its log.
        self.machine = None
        self.log = None
        self.numbers = count()
        self.due_ms = {}
        # When each job must have reached a worker.
        self.deadlines = {}
        self.accepted = set()
        self.finished = set()
        self.crashed = set()
        self.is_mail_down = True
        # After a failover, no deadline is earlier than this.
        self.excused_until = 0.0

    @property
    def now(self):
        """The leader's time in seconds.  Due times follow it, and the nodes' clocks differ."""
        return self.log.clock.wall_ms() / 1000

    async def write(self, topic, jobs):
        """Write jobs, each as its kind and its delay."""
        records = []
        for kind, delay_s in jobs:
            value = b"%s %d" % (kind, next(self.numbers))
            self.due_ms[value] = int(1000 * (self.now + delay_s)) if delay_s else 0
            headers = ((DELIVER_AT, b"%d" % self.due_ms[value]),) if delay_s else ()
            records.append(keyed(b"", value)._replace(headers=headers))
            if kind not in (b"surplus", b"mail"):
                self.deadlines[value] = self.now + delay_s + BOUND_S
        block = self.random.choice([kafka_block, native_block])(records)
        partition = TopicPartition(topic, self.random.randrange(PARTITION_COUNT))
        await self.log.writes.propose_append(partition, block)

    def far_s(self):
        return FAR_S + 4 * self.random.random()

    async def write_for(self, seconds):
        ends_at = self.now + seconds
        while self.now < ends_at:
            kinds = self.random.choices([b"surplus", b"good"], [3, 1], k=self.random.randint(1, 16))
            drawn = [(kind, self.far_s()) for kind in kinds]
            jobs = [(kind, delay_s if kind == b"surplus" else 0.0) for kind, delay_s in drawn]
            await self.write("reminders", jobs)
            await self.write("mail", [(b"mail", self.random.choice([0, 0, 1])) for _ in range(3)])
            kind = self.random.choices([b"good", b"failing", b"crashing"], [10, 2, 1])[0]
            await self.write("billing", [(kind, self.random.choice([0, self.random.random()]))])
            await asyncio.sleep(self.random.choice([0.01, 0.05, 0.6]))

    async def work(self, queue):
        while True:
            with suppress(DistlogError, OSError):
                # A direct call would wait forever if the node's process ended during a read.
                await self.machine.ask(lambda log: self.work_until_crash(log, queue))
            await asyncio.sleep(0.02)

    async def work_until_crash(self, log, queue):
        name = f"w{next(self.numbers)}"
        member = await log.queues.join(queue, name, [queue], subject="", session_s=99)
        while await self.step(log, member):
            pass
        log.queues.leave(member, is_lost=True)

    async def step(self, log, member):
        """Take jobs and settle them.  Return False to crash."""
        count_max = self.random.randint(1, 5)
        taken = await log.queues.take(member, count_max=count_max, size_max=9999, wait_s=10)
        values = [each.record.value for each in taken]
        for value in values:
            self.check_delivery(log, value)
        if any(
            each.record.value.startswith(b"crash") and each.delivery_count < 4 for each in taken
        ):
            self.deadlines.update(dict.fromkeys(values, self.now + CRASHED_BOUND_S))
            self.crashed.update(values)
            return False
        outcomes = [self.outcome(each) for each in taken]
        await log.queues.stored(log.queues.settle(member, outcomes)[1])
        for value, outcome in zip(values, outcomes, strict=True):
            if outcome.action is Action.ACCEPT:
                self.finished.add(value)
        return True

    def outcome(self, delivery):
        value = delivery.record.value
        job = delivery.partition_id, delivery.record.offset
        if value.startswith(b"mail") and self.is_mail_down:
            return Outcome(*job, Action.RETRY, int(1000 * self.far_s()))
        may_fail = delivery.delivery_count < 3 and value not in self.accepted | self.crashed
        if value.startswith(b"failing") and may_fail:
            self.deadlines[value] = self.now + 0.7 + BOUND_S
            return Outcome(*job, Action.RETRY, 700)
        self.accepted.add(value)
        return Outcome(*job, Action.ACCEPT)

    def check_delivery(self, log, value):
        self.deadlines.pop(value, None)
        if value in self.finished:
            self.cluster.watch.fail(f"repeated: {value}")
        if log.clock.wall_ms() < self.due_ms[value]:
            self.cluster.watch.fail(f"early: {value}")
        # A later leader, whose clock is behind, may deliver it again at once.
        self.due_ms[value] = 0

    async def watch_deadlines(self):
        while not self.cluster.failures:
            await asyncio.sleep(0.1)
            late = [value for value, at in self.deadlines.items() if at < self.now]
            if late and self.now > self.excused_until:
                self.cluster.watch.fail(f"no progress: {late[:5]} and {len(late[5:])} more")

    async def find_leader(self):
        self.log = await wait_for_leader(self.cluster)
        self.machine = self.cluster.leader()

    async def change_leader(self):
        self.excused_until = float("inf")
        await self.cluster.leader().stop()
        await self.find_leader()
        self.excused_until = self.now + BOUND_S

    async def run(self):
        await self.find_leader()
        for name in QUEUES:
            limits = SegmentLimits(4096, 16)
            await self.log.admin.create_topic(name, limits, partition_count=PARTITION_COUNT)
            await self.log.queue_admin.configure(name, CONFIGS)
        tasks = [asyncio.ensure_future(self.work(each)) for each in QUEUES * WORKER_COUNT]
        tasks.append(asyncio.ensure_future(self.watch_deadlines()))
        await self.write("reminders", [(b"good", self.far_s()) for _ in range(DELAYED_COUNT_MAX)])
        await self.write_for(WRITING_S / 2)
        if len(self.cluster.names) > 1:
            await self.change_leader()
        await self.write_for(WRITING_S / 2)
        self.is_mail_down = False
        await self.cluster.wait_until(
            lambda: self.cluster.failures or self.accepted == self.due_ms.keys(), "all have run", 60
        )
        for each in tasks:
            each.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


def simulate_progress(seed):
    names = ("n1", "n2", "n3") if seed % 2 else ("n1",)
    simulated(lambda cluster: Story(cluster).run(), names, seed)


@pytest.mark.seeds(40, sample=2)
def test_due_job_reaches_a_free_worker(seed, monkeypatch):
    small_limits.shrink(monkeypatch)
    simulate_progress(seed)


@pytest.mark.sampled
@pytest.mark.parametrize("fault", small_limits.FAULTS)
def test_planted_fault_is_found(fault, monkeypatch):
    plant, violated = small_limits.FAULTS[fault]
    small_limits.shrink(monkeypatch)
    plant(monkeypatch)

    def search():
        for seed in range(0, 12, 2):
            simulate_progress(seed)

    with pytest.raises(AssertionError, match=violated):
        search()


def test_shared_limit_of_delays_and_retries_is_found(monkeypatch):
    def row_count(_, queues):
        return queues.usage.delayed_count + queues.usage.retry_row_count

    small_limits.shrink(monkeypatch)
    small_limits.stopped_by(row_count)(monkeypatch)
    with pytest.raises(AssertionError, match="no progress"):
        simulate_progress(0)
