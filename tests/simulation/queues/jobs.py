"""A queue with jobs on a simulated cluster, the calls of its members, and its faults."""

from collections import Counter

from distlog.cluster.queues.outcomes import Action, Outcome
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.records.delays import DELIVER_AT
from distlog.records.kafka import records_of
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from distlog.state.configs import TAKES_DEAD_LETTERS, TopicConfigs
from distlog.state.queues.settings import ORDERED
from distlog.state.settings import TopicSettings
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    TransactionalProducer,
)
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.faults import Faults
from tests.simulation.short_journals import LIMITS
from tests.support.compacted import kafka_block, keyed
from tests.support.stories import block, wait_for_leader

ONE = ("n1",)
EAGER = ReplicatedLogSettings(retention_interval_s=0.2)
JOBS = TopicPartition("jobs", 0)
DEAD = TopicPartition("dead", 0)
TAKES_DEAD = TopicSettings(configs=TopicConfigs(((TAKES_DEAD_LETTERS, "true"),)))
CONFIGS = {
    "share.auto.offset.reset": "earliest",
    "share.delivery.count.limit": "4",
    "errors.deadletterqueue.topic.name": "dead",
    "errors.deadletterqueue.copy.record.enable": "true",
    "distlog.delays.enable": "true",
    "distlog.resume.enable": "true",
}
ORDER = {ORDERED: "true"}
HOUR_MS = 3_600_000


class SteadyClockFaults(Faults):
    """Due times and locks follow the leader's clock, so their checks need clocks that agree."""

    def _turn_the_clock(self, machine):
        pass


class Transactions:
    """A Kafka producer that writes jobs in transactions."""

    def __init__(self, producer):
        self._producer = producer
        self._sequences = Counter()

    @classmethod
    async def open(cls, log, producer_id=7, timeout_ms=60_000):
        name = f"writer {producer_id}"
        command = OpenTransactionalProducer(TransactionalProducer(name), timeout_ms, producer_id)
        await log.writes.propose(command)
        return cls(TransactionalProducer(name, producer_id, 0))

    async def write(self, log, name, keys):
        """Begin a transaction with one batch."""
        await log.writes.propose(BeginTransaction(self._producer))
        stamp = self._producer.producer_id, self._producer.epoch, self._sequences[name]
        self._sequences[name] += len(keys)
        records = kafka_block([keyed(key, b"") for key in keys], producer=stamp)
        await log.writes.propose_append(name, records, ProducerStamp(*stamp, True, True))

    async def end(self, log, *, is_commit):
        await log.writes.propose(EndTransaction(self._producer, is_commit=is_commit))


async def with_jobs(cluster, count, topics=("jobs", "dead")):
    log = await wait_for_leader(cluster)
    for topic in topics:
        await log.admin.create_topic(topic, SegmentLimits(), settings=TAKES_DEAD)
    await log.queue_admin.configure("q", CONFIGS)
    await log.writes.propose_append(JOBS, block(*(b"%d" % each for each in range(count))))
    return log


async def with_topic(cluster, **options):
    log = await wait_for_leader(cluster)
    await log.admin.create_topic("jobs", LIMITS, **options)
    await log.queue_admin.configure("q", CONFIGS)
    return log


async def with_order(cluster, keys="", configs=(), **options):
    log = await with_topic(cluster, **options)
    await log.queue_admin.configure("q", ORDER | dict(configs))
    if keys:
        await put(log, keys)
    return log


def delayed(log, delays_ms, encode=kafka_block):
    """Return a block of jobs.  Those with a delay of 0 have no header."""
    now_ms = log.clock.wall_ms()
    headers = [((DELIVER_AT, b"%d" % (now_ms + each)),) if each else () for each in delays_ms]
    return encode([keyed(b"k", b"")._replace(headers=each) for each in headers])


async def put(log, keys, value=b""):
    await log.writes.propose_append(JOBS, kafka_block([keyed(k.encode(), value) for k in keys]))


def table_of(log):
    return log.queues._attachment.state.queues


async def join(log, name="a"):
    return await log.queues.join("q", name, ["jobs"], subject="", session_s=1000)


async def take(log, member, count=10, wait_s=0.5):
    taken = await log.queues.take(member, count_max=count, size_max=1 << 20, wait_s=wait_s)
    return {each.record.offset: each.delivery_count for each in taken}


async def settle(log, member, offsets, action=Action.ACCEPT, **fields):
    partition_id = log.reads.extent(JOBS).partition_id
    outcomes = [Outcome(partition_id, each, action, **fields) for each in offsets]
    counted, pending = log.queues.settle(member, outcomes, accepts_late=True)
    await log.queues.stored(pending)
    return counted


async def dead_letters(log):
    if not log.reads.extent(DEAD).high_watermark:
        return []
    batches = await log.reads.read(DEAD, 0, size_max=1 << 20)
    records = [record for batch in batches for record in records_of(batch)]
    return [(each.value, dict(each.headers)["__dlq.errors.message"]) for each in records]


def calls_of(monkeypatch, owner, name):
    calls = []
    function = getattr(owner, name)

    def counted(*arguments, **options):
        calls.append(arguments)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, counted)
    return calls
