"""Workers of a queue under crashes and failovers.

Every job ends accepted or as exactly one dead letter.
No job returns after a confirmed accept, arrives early, or has two locks in one term.
A dead letter that is sent back becomes exactly one new job.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest

from distlog.cluster.queues import dispatch, folding
from distlog.cluster.queues.dispatch import Dispatcher
from distlog.cluster.queues.outcomes import Action, Outcome, Outcomes
from distlog.cluster.queues.redrive import Rights
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.errors import DistlogError
from distlog.records.block import Block
from distlog.records.delays import DELIVER_AT
from distlog.records.kafka import records_of
from distlog.records.kafka.encoding import encode_batch, encode_record
from distlog.records.partitions import TopicPartition
from distlog.state.configs import TAKES_DEAD_LETTERS, TopicConfigs
from distlog.state.kinds import queues
from distlog.state.queues.table import Position, StoredQueue
from distlog.state.settings import TopicSettings
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.faults import Faults
from tests.simulation.queues import small_limits
from tests.simulation.queues.jobs import SteadyClockFaults
from tests.simulation.schedule import THREE, file_differences, settled
from tests.support.simulated_cluster import PowerCut, SimulatedCluster
from tests.support.stories import log_of, wait_for_leader
from tests.support.virtual_loop import VirtualLoop

PARTITION_COUNT = 2
JOB_COUNT = 150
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


class FaultsAfterFirstFold(SteadyClockFaults):
    """The faults begin when the leader has folded jobs.

    A leader folds only the surplus that it has found itself, so early failovers prevent all folds.
    """

    async def run(self, until):
        cluster = self._cluster
        began_at = cluster.loop.time()
        table = cluster.leader().replica.state_machine.queues
        await cluster.wait_until(lambda: table.usage.folded_count > 0, "jobs are folded", FAULTS_S)
        waited_s = cluster.loop.time() - began_at
        await super().run(until + waited_s)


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
        history.accept_sent |= {each[:2] for each in outcomes if each.action is Action.ACCEPT}
        counted, pending = log.queues.settle(member, outcomes, accepts_late=True)
        for each in outcomes:
            if history.locks.get((term, each[:2]), [None])[0] is member:
                del history.locks[term, each[:2]]
        await log.queues.stored(pending)
        self.held = []
        now = self.cluster.loop.time()
        for each, counts in zip(outcomes, counted, strict=True):
            if counts and each.action is Action.ACCEPT:
                history.accepted_at.setdefault(each[:2], now)
            elif counts and each.action is Action.RETRY:
                history.retried[each[:2]] = now, now_ms + each.delay_ms

    def _action(self, job):
        if job[1] % 20 == 7:
            return self.random.choices([Action.RETRY, Action.REJECT], [4, 1])[0]
        return self.random.choices([Action.ACCEPT, Action.RETRY, Action.RETURN], [8, 1, 1])[0]


async def send_back(cluster):
    """Take steps of sending dead letters back, at any node.

    They overlap with those of others, and are cut off.
    """

    async def step(log):
        ends = (await log.redrive.step("q", {}, ALLOWED)).ends
        await log.redrive.step("q", ends, ALLOWED)

    while True:
        await asyncio.sleep(cluster.random.choice([0.25, 0.5]))
        with suppress(*FAILURES):
            async with asyncio.timeout(cluster.random.choice([0.002, 0.5])):
                await cluster.random.choice(cluster.used()).ask(step)


async def fill(log, history, delayed_indexes):
    await log.admin.create_topic("jobs", SegmentLimits(4096, 16), partition_count=PARTITION_COUNT)
    takes_dead = TopicSettings(configs=TopicConfigs(((TAKES_DEAD_LETTERS, "true"),)))
    await log.admin.create_topic(DEAD.topic, SegmentLimits(4096, 16), settings=takes_dead)
    # A queue that was deleted leaves nothing behind.
    await log.queue_admin.configure("q", {})
    await log.queues.join("q", "early", ["jobs"], subject="", session_s=0)
    await asyncio.sleep(0.5)
    await log.queue_admin.delete("q")
    await log.queue_admin.configure(
        "q",
        CONFIGS
        | {"distlog.resume.enable": "true" if history.cluster.random.random() < 0.3 else ""},
    )
    for name in map(partial(TopicPartition, "jobs"), range(PARTITION_COUNT)):
        for first in range(0, JOB_COUNT, 10):
            records = b""
            for index in range(10):
                due_ms = (
                    log.clock.wall_ms() + history.cluster.random.randrange(9000)
                    if index in delayed_indexes
                    else 0
                )
                history.jobs[log.reads.extent(name).partition_id, first + index] = due_ms
                value = b"%d%02x" % (name.partition, first + index)
                records += encode_record(index, value, None, [(DELIVER_AT, b"%d" % due_ms)])
            await log.writes.propose_append(
                name, Block.from_kafka(encode_batch(records, 10, 0, 0, 1))
            )


async def records_in(log, name):
    found = []
    while len(found) < log.reads.extent(name).high_watermark:
        found += records_of((await log.reads.read(name, len(found), size_max=1))[0])
    return found


async def check_records(log, history):
    names = [TopicPartition("jobs", number) for number in range(PARTITION_COUNT)]
    ids = [log.reads.extent(name).partition_id for name in names]
    values = {
        (partition_id, each.offset): each.value
        for name, partition_id in zip(names, ids, strict=True)
        for each in await records_in(log, name)
    }
    letters = await records_in(log, DEAD)
    dead = Counter()
    for headers in (dict(each.headers) for each in letters):
        dead[ids[int(headers["__dlq.errors.partition"])], int(headers["__dlq.errors.offset"])] += 1
    if lost := values.keys() - history.accept_sent - dead.keys():
        history.fail(f"lost: {sorted(lost)}")
    if doubled := [job for job, count in dead.items() if count > 1]:
        history.fail(f"two dead letters: {doubled}")
    left = log.queues.queue("q").stored.dead_letters.get(log.reads.extent(DEAD).partition_id, ())
    passed = sorted(each.value for each in letters if each.offset not in left)
    back = sorted(value for job, value in values.items() if job not in history.jobs)
    if back != passed:
        history.fail(f"sent back: {back} instead of {passed}")
    history.cluster.counts.update({"dead letters": len(dead), "sent back": len(back)})


async def run_schedule(cluster, kind, delayed_indexes):
    await cluster.start()
    history = History(cluster)
    await fill(await wait_for_leader(cluster), history, delayed_indexes)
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
    if not await settled(cluster):
        return
    await check_records(await wait_for_leader(cluster), history)
    machines = list(cluster.machines.values())
    tables = [each.replica.state_machine.queues.capture() for each in machines if log_of(each)]
    if any(each != tables[0] for each in tables):
        history.fail("the nodes have different queues")
    for machine in machines:
        await machine.stop()
    cluster.failures += file_differences({each.name: each.disk for each in machines})


def simulate_queue(seed, names=THREE, kind=SteadyClockFaults, delayed_indexes=(3,)):
    """Run a schedule.  In each batch of ten jobs, those at `delayed_indexes` are delayed."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:

        async def run():
            loop = asyncio.get_running_loop()
            loop.set_exception_handler(lambda _loop, _context: None)
            cluster = SimulatedCluster(loop, seed, names=names, checkpoint_interval_s=1.0)
            await run_schedule(cluster, kind, delayed_indexes)
            return cluster

        return runner.run(run())


@pytest.mark.seeds(60, sample=2)
def test_each_job_is_accepted_or_one_dead_letter(seed):
    cluster = simulate_queue(seed, kind=StaleLeader if seed % 10 == 1 else SteadyClockFaults)
    assert not cluster.failures, "\n".join(cluster.failures)
    assert cluster.counts["dead letters"] >= PARTITION_COUNT * (JOB_COUNT // 20)


@pytest.mark.seeds(30, sample=1)
def test_folded_jobs_are_neither_lost_nor_repeated(seed, monkeypatch):
    small_limits.shrink(monkeypatch)
    monkeypatch.setattr(folding, "FOLDED_ROW_COUNT_MIN", 2)
    fold = Position.fold
    folded_counts = []

    def counted(position, row):
        fold(position, row)
        folded_counts.append(position.rows.usage.folded_count)

    monkeypatch.setattr(Position, "fold", counted)
    cluster = simulate_queue(
        seed, kind=FaultsAfterFirstFold, delayed_indexes=(0, 1, 3, 4, 5, 6, 8, 9)
    )
    assert not cluster.failures, "\n".join(cluster.failures)
    assert any(folded_counts)


# --- Planted faults -------------------------------------------------------------------------------


async def nothing(*_arguments):
    await asyncio.sleep(0)


def cursor_drops_locked_records(monkeypatch):
    change = Position.change

    def lax(position, row):
        position.cursor = max(position.cursor, row.first)
        change(position, row)

    monkeypatch.setattr(Position, "change", lax)


def dead_letter_is_written_again(monkeypatch):
    """As after a failover between a dead letter and a separate entry for its outcome."""
    append = queues.apply_append
    seen = []

    def lax(state, command):
        result = append(state, command)
        if not seen:
            seen.append(append(state, command))
        return result

    monkeypatch.setattr(queues, "apply_append", lax)


def letter_goes_back_twice(monkeypatch):
    """As if a separate entry shortened the range of dead letters, and a failover lost it."""
    drop = StoredQueue.drop_dead_letters
    seen = []

    def lax(queue, partition_ids):
        if seen:
            drop(queue, partition_ids)
        seen.append(partition_ids)

    monkeypatch.setattr(StoredQueue, "drop_dead_letters", lax)


def locks_expire_early(monkeypatch):
    lock = Dispatcher.lock

    def lax(dispatcher, member, *arguments):
        found = lock(dispatcher, member, *arguments)
        found.expires_s = member.next_expiry_s = 0
        return found

    monkeypatch.setattr(Dispatcher, "lock", lax)


# Each fault: how to plant it, the check that notices, the nodes, and what else fails.
FAULTS = {
    "cursor": (cursor_drops_locked_records, "lost", THREE[:1], None),
    "dead letter": (dead_letter_is_written_again, "two dead letters", THREE[:1], None),
    "redrive": (letter_goes_back_twice, "sent back", THREE[:1], None),
    "locks": (locks_expire_early, "two locks", THREE[:1], None),
    "delay": (
        lambda patch: patch.setattr(dispatch, "due_ms_of", lambda _: 0),
        "early",
        THREE[:1],
        None,
    ),
    "early confirmation": (
        lambda patch: patch.setattr(Outcomes, "stored", nothing),
        "repeated",
        THREE,
        SteadyClockFaults,
    ),
    "deposed leader": (
        lambda patch: patch.setattr(TopicReads, "confirm", nothing),
        "repeated",
        THREE,
        StaleLeader,
    ),
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_is_found(fault, monkeypatch):
    plant, violated, names, kind = FAULTS[fault]
    plant(monkeypatch)
    for seed in range(25):
        if any(each.startswith(violated) for each in simulate_queue(seed, names, kind).failures):
            print(f"found with seed {seed}")
            return
    pytest.fail("no schedule found a violation")
