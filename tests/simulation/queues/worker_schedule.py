"""Workers and redrives of the queue `q`, which run through a schedule of faults."""

import asyncio
from contextlib import suppress

from distlog.cluster.queues.outcomes import ACCEPTS, Action, Outcome
from distlog.cluster.queues.redrive import LetterRequest, Rights
from distlog.errors import DistlogError
from distlog.records.kafka import records_of
from distlog.records.partitions import TopicPartition
from tests.simulation.faults import Faults
from tests.simulation.schedule import settled
from tests.support.simulated_cluster import PowerCut, SimulatedCluster
from tests.support.virtual_loop import VirtualLoop

PARTITION_COUNT = 2
WORKER_COUNT = 5
LOCK_S = 1.0
FAULTS_S = 8.0
DEAD = TopicPartition("dead", 0)
CONFIGS = {
    "share.auto.offset.reset": "earliest",
    "share.delivery.count.limit": "4",
    "share.record.lock.duration.ms": str(int(1000 * LOCK_S)),
    "share.partition.max.record.locks": "12",
    "errors.deadletterqueue.topic.name": DEAD.topic,
    "errors.deadletterqueue.copy.record.enable": "true",
    "distlog.delays.enable": "true",
}
ALLOWED = Rights(lambda topic: None, lambda topic: None)
FAILURES = (DistlogError, OSError, PowerCut, TimeoutError)


class StaleLeader(Faults):
    """The leader is cut off, and its slow clock hides that.

    The others work on and then crash, so that the workers return to it.
    """

    async def run(self, until):
        await asyncio.sleep(0.3)
        leader = self._cluster.leader()
        others = [each for each in self._cluster.used() if each is not leader]
        leader.clock.set_rate(0.05)
        self._cluster.network.partition([leader.name], [each.name for each in others])
        await asyncio.sleep(FAULTS_S - 2)
        for each in others:
            each.crash()
        await asyncio.sleep(2)


class History:
    """What workers have said and heard.  A job is (partition id, offset)."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.fail = cluster.watch.fail
        # The due time of each job, except those that were sent back.
        self.jobs = {}
        self.keys = {}
        self.accept_sent = set()
        # When each job's accept was confirmed.
        self.accepted_at = {}
        # When each job's retry was confirmed, with its due time.
        self.retried = {}
        # (term, job) -> the member, and the earliest end of its lock.
        self.locks = {}

    def delivered(self, log, member, job, began_at):
        self.cluster.counts["deliveries"] += 1
        if self.accepted_at.get(job, began_at) < began_at:
            self.fail(f"repeated: {job} came after its confirmed accept")
        confirmed_at, due_ms = self.retried.get(job, (began_at, 0))
        if log.clock.wall_ms() < max(
            self.jobs.get(job, 0), due_ms if confirmed_at < began_at else 0
        ):
            self.fail(f"early: {job} came before it was due")
        # The job has been due now.
        # A later leader, whose clock is a second behind, may deliver it again at once.
        if job in self.jobs:
            self.jobs[job] = 0
        if confirmed_at < began_at:
            del self.retried[job]
        self.locked(log, member, job, began_at)

    def locked(self, log, member, job, began_at):
        key = log.nodes().term, job
        holder, ends_at = self.locks.get(key, (member, 0))
        if holder is not member and not holder.has_left and self.cluster.loop.time() < ends_at:
            self.fail(f"two locks: {job} in term {key[0]}")
        self.locks[key] = member, began_at + LOCK_S


class Worker:
    """Stays with one node until it fails, as a client does.

    Keeps its jobs through failovers, or crashes with them.
    """

    def __init__(self, history, name):
        self.history = history
        self.cluster = history.cluster
        self.name = name
        self.random = self.cluster.random
        self.held = []
        self.member = None

    async def run(self):
        while True:
            machine = self.random.choice(self.cluster.used())
            self.member = None
            with suppress(*FAILURES):
                while True:
                    async with asyncio.timeout(1.5):
                        await machine.ask(self.settle if self.member and self.held else self.take)
                    await asyncio.sleep(self.random.choices([0.05, 0.3, 1.3], [20, 4, 1])[0])
            await asyncio.sleep(0.05)

    async def take(self, log):
        began_at = self.cluster.loop.time()
        if self.member is None:
            member = await log.queues.join("q", self.name, ["jobs"], subject="", session_s=2)
            had = [job for job in self.held if (log.nodes().term, job) in self.history.locks]
            for job, is_held in zip(self.held, log.queues.resume(member, self.held), strict=True):
                if is_held and job not in had:
                    self.history.locked(log, member, job, began_at)
            self.member = member
            return
        member = self.member
        count = self.random.randint(1, 5)
        for each in await log.queues.take(member, count_max=count, size_max=999, wait_s=0.2):
            self.held.append((each.partition_id, each.record.offset))
            self.history.keys[self.held[-1]] = each.record.key
            self.history.delivered(log, member, self.held[-1], began_at)

    async def settle(self, log):
        history = self.history
        member = self.member
        term = log.nodes().term
        if self.random.random() < 0.05:
            self.cluster.counts["workers crashed"] += 1
            self.held = []
            self.member = None
            log.queues.leave(member, is_lost=True)
            return
        outcomes = [Outcome(*job, self._action(job), delay_ms=400) for job in self.held]
        now_ms = log.clock.wall_ms()
        history.accept_sent |= {each[:2] for each in outcomes if each.action in ACCEPTS}
        counted, pending = log.queues.settle(member, outcomes, accepts_late=True)
        for each in outcomes:
            if history.locks.get((term, each[:2]), [None])[0] is member:
                del history.locks[term, each[:2]]
        await log.queues.stored(pending)
        self.held = []
        now = self.cluster.loop.time()
        for each, counts in zip(outcomes, counted, strict=True):
            if counts and each.action in ACCEPTS:
                history.accepted_at.setdefault(each[:2], now)
            elif counts and each.action is Action.RETRY:
                history.retried[each[:2]] = now, now_ms + each.delay_ms

    def _action(self, job):
        if job[1] % 20 == 7:
            return self.random.choices([Action.RETRY, Action.REJECT], [4, 1])[0]
        accept = ACCEPTS[job[1] % 2]
        return self.random.choices([accept, Action.RETRY, Action.RETURN], [8, 1, 1])[0]


async def send_back(cluster):
    """Take steps of sending dead letters back, or send the newest one, at any node.

    They overlap with those of others, and are cut off.
    """

    async def step(log):
        ends = (await log.redrive.step("q", {}, ALLOWED)).ends
        if ends and cluster.random.random() < 0.5:
            newest = max(ends.values()) - 1
            await log.redrive.send_letter(LetterRequest("q", DEAD.topic, 0, newest, "jobs", None))
        else:
            await log.redrive.step("q", ends, ALLOWED)

    while True:
        await asyncio.sleep(cluster.random.choice([0.25, 0.5]))
        with suppress(*FAILURES):
            async with asyncio.timeout(cluster.random.choice([0.002, 0.5])):
                await cluster.random.choice(cluster.used()).ask(step)


async def records_in(log, name):
    found = []
    while len(found) < log.reads.extent(name).high_watermark:
        found += records_of((await log.reads.read(name, len(found), size_max=1))[0])
    return found


async def work_through_faults(history, kind):
    """Run workers until all jobs are finished.  Tell whether the nodes have settled then."""
    cluster = history.cluster
    workers = [asyncio.ensure_future(Worker(history, f"w{n}").run()) for n in range(WORKER_COUNT)]
    senders = [asyncio.ensure_future(send_back(cluster)) for _ in range(2)]
    if len(cluster.names) > 1:
        faults = kind(cluster)
        await faults.run(cluster.loop.time() + FAULTS_S)
        await faults.heal()
    await asyncio.sleep(3)
    for each in senders:
        each.cancel()
    await asyncio.sleep(1)

    def is_finished():
        if (leader := cluster.leader()) is None:
            return False
        state = leader.replica.state_machine
        positions = state.queues.by_name["q"].positions
        return len(positions) == PARTITION_COUNT and all(
            each.first_unfinished == state.partition_by_id(partition_id).log.next_offset
            for partition_id, each in positions.items()
        )

    await cluster.wait_until(
        lambda: cluster.failures or is_finished(), "all jobs are finished", 90.0
    )
    for each in workers:
        each.cancel()
    for result in await asyncio.gather(*workers, *senders, return_exceptions=True):
        if isinstance(result, Exception):
            raise result
    return await settled(cluster)


def run_in_simulation(schedule, seed, names):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:

        async def run():
            loop = asyncio.get_running_loop()
            loop.set_exception_handler(lambda _loop, _context: None)
            cluster = SimulatedCluster(loop, seed, names=names, checkpoint_interval_s=1.0)
            await cluster.start()
            await schedule(cluster)
            return cluster

        return runner.run(run())
