"""A seeded schedule: an operator moves partitions all the time, under faults and running clients.

Idempotent writers of both protocols lose responses, and repeat their appends wherever the
partition is by then.  Transactional workers copy one moving topic to another.  A queue's worker
runs slow jobs, and a user deletes moving topics, and creates them again.  The schedule requires:

- each acknowledged record is stored once, at its offset, and on every node of its owner;
- each input of the workers has one result, and no aborted record is read;
- each job is finished in the end, and without faults it runs once;
- a deletion cancels no move that has other topics, and a new topic has no record of its namesake;
- the last move has ended, and no shard keeps a parked log or a deleted topic.

tests/simulation/shards/recovery_schedule.py adds the faults that lose history.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count

from distlog.cluster.moves.plans import topics_in
from distlog.cluster.moves.values import MoveRequest
from distlog.errors import (
    DistlogError,
    JobLockLost,
    OutOfSequence,
    ProducerUnknown,
    StorageFull,
    WrongShard,
)
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from distlog.state.moves.refusals import is_moving
from distlog.state.shards.records import MovePhase
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.moves.moving import CONSENTS, last_move, status
from tests.simulation.schedule import settled
from tests.simulation.shards.queue_jobs import drain, state_of
from tests.simulation.shards.worker_topics import create_topics
from tests.simulation.transactions.transaction_checks import Reader, check_results
from tests.simulation.transactions.transactional_workers import (
    INPUT,
    OUTPUT,
    PARTITIONS,
    Outcomes,
    Ports,
    Worker,
)
from tests.support.kafka_batches import kafka_batch
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import PowerCut
from tests.support.simulated_machine import RESERVE_SIZE
from tests.support.simulated_shards import SimulatedShards
from tests.support.stories import wait_for_leader
from tests.support.virtual_loop import VirtualLoop

PLAIN = "plain"
SCRATCH = ("scratch-a", "scratch-b")
JOBS = "jobs"
JOB_DURATIONS_S = (0.1, 0.1, 1.0, 1.0, 4.0, 4.0, 12.0)
FAULT_COUNT = 8
CALM_S = 4.0
AIMED_PHASES = (MovePhase.COPYING, MovePhase.QUIESCING, MovePhase.SEALED, MovePhase.COMMITTED)
PASSING = (DistlogError, OSError, PowerCut)


async def ask(group, question):
    machine = group.leader() or group.random.choice(group.used())
    async with asyncio.timeout(2):
        return await machine.ask(question)


def owner_of(shards, name):
    """Return the shard that some running node takes for the owner."""
    logs = [each.log for each in shards.machines.values() if each.log and each.log.attached]
    return shards[shards.random.choice(logs).reads.shard_of(name) if logs else 0]


class MovingPorts(Ports):
    def __init__(self, shards):
        super().__init__(shards[0])
        self._shards = shards

    def destination(self, api, values):
        if api == "Produce":
            number = values["topic_data"][0]["partition_data"][0]["index"]
            return owner_of(self._shards, TopicPartition(OUTPUT, number))
        if api == "Fetch":
            number = values["topics"][0]["partitions"][0]["partition"]
            return owner_of(self._shards, TopicPartition(INPUT, number))
        return self._shards[0]


class Writer:
    """Stays with a shard until that names another.  Each producer writes a few records."""

    def __init__(self, shards, partition, is_kafka, ids):
        self._shards = shards
        self._is_kafka = is_kafka
        self._ids = ids
        self._group = shards[0]
        self.name = TopicPartition(PLAIN, partition)
        # The offset and the value of each acknowledgement, also of a lost one.
        self.acknowledged = []

    async def run(self):
        for producer_id in self._ids:
            for sequence in range(self._shards.random.choice((1, 1, 20))):
                await self._write(ProducerStamp(producer_id, 0, sequence, self._is_kafka))

    async def _write(self, stamp):
        random = self._shards.random
        value = b"%d %d" % (stamp.producer_id, stamp.sequence)
        block = Block.from_records([value])
        if self._is_kafka:
            header = stamp.producer_id, 0, stamp.sequence
            block = Block.from_kafka(kafka_batch([value], producer=header))
        first_group = None
        while True:
            await asyncio.sleep(0.05 * random.random())
            try:
                result = await ask(self._group, lambda log: self._append(log, block, stamp))
            except WrongShard as error:
                self._group = self._shards[error.shard]
            except (OutOfSequence, ProducerUnknown) as error:
                self._group.watch.fail(f"forgotten: {error}")
                return
            except PASSING:
                continue
            else:
                self.acknowledged.append((result.base_offset, value))
                if first_group not in (None, self._group):
                    self._group.counts["repeats on a new owner"] += 1
                first_group = first_group or self._group
                if random.random() > 0.3:
                    return

    async def _append(self, log, block, stamp):
        if not (stamp.is_kafka or stamp.sequence):
            await log.writes.open_producer(stamp.producer_id, epoch=0)
        try:
            proposed = log.writes.propose_append(self.name, block, stamp)
        except DistlogError as error:
            raise await log.writes.confirmed_refusal(error) from None
        return await proposed


class SlowJobs:
    """A worker that always has a job."""

    def __init__(self, shards):
        self._shards = shards
        self._sent = set()
        self._runs = Counter()
        self._is_over = False

    async def run(self):
        async with (
            client_of(self._shards[0], timeout_s=300) as client,
            client.queue(JOBS, group="q", dead_letters=None) as jobs,
        ):
            while not self._is_over:
                value = b"%d" % len(self._sent)
                with suppress(StorageFull):
                    await client.produce(JOBS, value)
                    self._sent.add(value)
                for job in await jobs.take(1, timeout_s=1):
                    await self._handle(job)

    async def _handle(self, job):
        self._runs[job.value] += 1
        await asyncio.sleep(self._shards.random.choice(JOB_DURATIONS_S))
        move = last_move(self._shards[0])
        if move and "the queue" in status(self._shards).problem:
            self._shards[0].counts["jobs that a cutover waited for"] += 1
        with suppress(JobLockLost):
            await job.accept()

    def stop(self):
        self._is_over = True

    async def check(self, *, is_calm):
        fail = self._shards[0].watch.fail
        async with client_of(self._shards[0]) as client:
            self._runs.update(await drain(client, dead_letters=None))
        if lost := self._sent - self._runs.keys():
            fail(f"jobs never ran: {sorted(lost)}")
        if is_calm and max(self._runs.values()) > 1:
            fail(f"a job ran twice: {self._runs}")


async def delete_topics(shards):
    """Keep the scratch topics filled, and delete one now and then, in a random phase."""
    random = shards.random

    async def fill_topic(log, name):
        topic = state_in(log).topic_by_name(name.topic)
        if topic is not None:
            await log.writes.propose_append(name, Block.from_records([b"%d" % topic.topic_id]))

    async def delete(log):
        state = state_in(log)
        moving = [each.name for each in state.topics() if is_moving(state, each)]
        names = [each for each in moving if each in SCRATCH]
        if not names:
            return
        move = state.moves.running
        await log.admin.delete_topic(random.choice(names))
        shards[0].counts[f"deletions while {move.phase.name}"] += 1
        last = state.moves.last
        if "was deleted" in last.problem and not last.is_running and topics_in(state, last):
            shards[0].watch.fail(f"a deletion has cancelled a move with other topics: {last}")

    while True:
        for topic in SCRATCH:
            name = TopicPartition(topic, 0)
            with suppress(*PASSING):
                await ask(shards[0], partial(create_scratch, topic=topic, shards=shards))
            with suppress(*PASSING):
                await ask(owner_of(shards, name), partial(fill_topic, name=name))
        await asyncio.sleep(random.random())
        await await_phase(shards, random.choice(AIMED_PHASES))
        with suppress(*PASSING):
            await ask(shards[0], delete)


async def create_scratch(log, topic, shards):
    everywhere = tuple(range(len(shards)))
    await log.admin.create_topic(
        topic, SegmentLimits(4096, 64), partition_count=len(shards), shards=everywhere
    )


def state_in(log):
    if log.attached is None:
        raise ConnectionError("the node is starting")
    return log.attached.state_machine


def choose_topics(random):
    topics = random.sample((INPUT, OUTPUT, PLAIN, *SCRATCH), random.randint(1, 5))
    # A cutover waits for the running job, so most moves leave the queue out.
    return (*topics, JOBS) if random.random() < 0.35 else tuple(topics)


async def operate(shards):
    random = shards.random

    async def act(log):
        move = log.attached and log.attached.state_machine.moves.running
        if not move:
            request = MoveRequest(
                topics=choose_topics(random),
                partitions=random.choice(((), (), (0,), (1,))),
                target=random.randrange(len(shards)),
                rate_max=random.choice((0, 0, 200_000)),
                wait_ms=random.choice((0, 0, 60_000)),
                **CONSENTS,
            )
            if (await log.moves.start(request)).move_id:
                shards[0].counts["moves"] += 1
        elif random.random() < 0.03:
            await log.moves.cancel(move.move_id)
            shards[0].counts[f"cancelled while {move.phase.name}"] += 1

    while True:
        await asyncio.sleep(0.3 * random.random())
        with suppress(*PASSING):
            await ask(shards[0], act)


async def await_phase(shards, phase):
    """Wait up to 3 s for a phase, and tell whether it has come."""
    for _ in range(1000):
        move = last_move(shards[0])
        if move and move.phase is phase:
            return True
        await asyncio.sleep(0.003)
    return False


async def disturb(shards):
    """Wait for a phase, and hit one of the three shards that take part in it."""
    random = shards.random
    phase = random.choice(AIMED_PHASES)
    if await await_phase(shards, phase):
        shards[0].counts[f"faults while {phase.name}"] += 1
    move = last_move(shards[0])
    await asyncio.sleep(0.05 * random.random() ** 2)
    group = shards[random.choice((0, move.source, move.target)) if move else 0]
    other = random.choice([each for each in shards if each is not group])
    leader = group.leader() or random.choice(group.used())
    followers = [name for name in group.machines if name != leader.name]
    faults = (
        leader.crash,
        leader.kill,
        leader.pause,
        lambda: leader.crash_within(random.randint(1, 30)),
        lambda: [each.crash() for each in group.used()],
        lambda: [fill(each) for each in group.used() if each.node],
        lambda: shards.cut(group.shard, other.shard),
        lambda: shards.network.partition([leader.name], followers),
    )
    random.choice(faults)()
    await asyncio.sleep(12 if random.random() < 0.05 else 2 * random.random())
    shards.heal()
    for machine in shards.machines.values():
        machine.resume()
        machine.free_disk()
        machine.disk.hook = None
    await shards.restart_all()


def fill(machine):
    machine.node.reserve.give_up(RESERVE_SIZE // 16)
    machine.fill_disk(0)


async def load(shards, writers, outcomes, fault_count):
    ports = MovingPorts(shards)
    tasks = []

    async def start_workers(partition):
        while True:
            tasks.append(asyncio.ensure_future(Worker(ports, outcomes, partition).run()))
            await asyncio.wait([tasks[-1]], timeout=0.5 + 3 * shards.random.random())

    programs = [operate(shards), *map(start_workers, PARTITIONS), *(each.run() for each in writers)]
    programs.append(delete_topics(shards))
    tasks += map(asyncio.ensure_future, programs)
    for _ in range(fault_count):
        await disturb(shards)
    await asyncio.sleep(CALM_S)
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result


async def await_quiet(shards):
    def is_quiet():
        move = last_move(shards[0])
        states = [each.replica and each.replica.state_machine for each in shards.machines.values()]
        return all(
            each and each.moves.last == move and not each.transactions.open_count for each in states
        ) and not (move and move.is_running)

    await asyncio.sleep(1.0)
    await shards.ready()
    move = last_move(shards[0])
    if move and move.phase is MovePhase.WAITING:
        await ask(shards[0], lambda log: log.moves.resume(move.move_id))
    return await shards.wait_until(is_quiet, "the last move ends")


def stored_in(machine, name):
    log = machine.replica.state_machine.partition_by_name(name).log
    values = []
    while len(values) < log.next_offset:
        batches = log.read(len(values), 1 << 20)
        values += [each.value for batch in batches for each in batch.decoded(batch.base_offset)]
    return values


def check_scratch(shards, machine):
    fail = shards[0].watch.fail
    state = machine.replica.state_machine
    if state.topic_table.by_id.keys() != state_of(shards[0]).topic_table.by_id.keys():
        fail(f"{machine.name} has other topics than the controller")
    for each in state.partitions():
        own_value = b"%d" % each.topic.topic_id
        if each.topic.name in SCRATCH and set(stored_in(machine, each.name)) - {own_value}:
            fail(f"{machine.name} has records of a deleted topic in {each.name}")


async def check(shards, writers, outcomes):
    fail = shards[0].watch.fail
    for group in shards:
        await settled(group)
    for machine in shards.machines.values():
        if machine.replica.state_machine.topic_table.parked:
            fail(f"{machine.name} keeps parked logs")
        check_scratch(shards, machine)
    for writer in writers:
        for machine in owner_of(shards, writer.name).used():
            values = stored_in(machine, writer.name)
            if len(set(values)) < len(values):
                fail(f"doubled: {machine.name} has a record twice")
            if lost := set(writer.acknowledged) - set(enumerate(values)):
                fail(f"lost: {machine.name} lacks {sorted(lost)}")
    readers = map(Reader, PARTITIONS)
    outputs = [await each.read_all(owner_of(shards, each.name).leader()) for each in readers]
    await check_results(shards[0], outcomes, outputs)


def run_schedule(seed, *, is_calm=False):
    """Return the shards.  `is_calm`: single nodes, and no faults but late and repeated calls."""

    async def run():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _loop, _context: None)
        shards = SimulatedShards(loop, seed, 1 if is_calm else 3, checkpoint_interval_s=0.5)
        await shards.start(2 + seed % 2)
        await shards.ready()
        await create_topics(shards, (0, 1))
        admin = (await wait_for_leader(shards[0])).admin
        await admin.create_topic(PLAIN, SegmentLimits(4096, 64), partition_count=2)
        await admin.create_topic(JOBS, SegmentLimits(4096, 64), partition_count=2)
        shards.call_delay_s = shards.random.choice((0.002, 0.01, 0.03))
        shards.repeat_share = 0.2
        ids = count(1)
        writers = [Writer(shards, each, kind, ids) for each in PARTITIONS for kind in (False, True)]
        outcomes = Outcomes()
        jobs = SlowJobs(shards)
        working = asyncio.create_task(jobs.run())
        await load(shards, writers, outcomes, 0 if is_calm else FAULT_COUNT)
        jobs.stop()
        await asyncio.wait_for(working, 60)
        if await await_quiet(shards):
            await check(shards, writers, outcomes)
            await jobs.check(is_calm=is_calm)
        return shards

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())
