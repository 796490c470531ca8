"""Each kind of reader on an archived topic of a simulated node, with a store that takes time."""

import asyncio
import math
from collections import OrderedDict
from random import Random
from typing import NamedTuple

from distlog.base.object_store.interface import ObjectInfo, missing_object
from distlog.cluster.queues.outcomes import Action, Outcome
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import Overloaded
from distlog.records.delays import DELIVER_AT
from distlog.records.partitions import TopicPartition
from distlog.storage.segment_files import SegmentLimits
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.wire import decoded, encoded
from tests.simulation.transactions.transactional_workers import Ports
from tests.support import stories
from tests.support.compacted import kafka_block, keyed
from tests.support.faulty_store import TIERED, FaultyStore
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import IDLE_HEARTBEAT_S

TOPIC = "history"
# The settings of a queue that runs the delayed records of a history at once.
AT_ONCE = {"share.auto.offset.reset": "earliest", "distlog.delays.enable": "false"}
# The delayed jobs are due in random order within DUE_SPAN_MS, from this long after the first write.
DELAY_MS = 900_000
DUE_SPAN_MS = 20_000
# A slow reader takes this many bytes a second.
SLOW_RATE = 2e6
SAMPLE_COUNT = 50
# A reader is stopped when it has downloaded this many times the topic.
RATIO_MAX = 10
PAUSE_S = 3


class Pace(NamedTuple):
    """The time of a request, and the bytes a second of each connection."""

    latency_s: float
    rate: float


FAST = Pace(0.001, 1e9)
SLOW = Pace(0.05, 80e6)


class Shape(NamedTuple):
    """The archived part of a topic.  One more batch of each partition stays on the node."""

    partition_count: int
    batch_count: int
    record_count: int = 20
    record_size: int = 10_000

    @property
    def batch_size(self):
        return self.record_count * self.record_size

    @property
    def size(self):
        return self.partition_count * self.batch_count * self.batch_size

    @property
    def end_offset(self):
        return (self.batch_count + 1) * self.record_count


class Cost(NamedTuple):
    downloaded_size: int
    time_s: float


class MemoryStore:
    """An object store in a dict, which is cheaper than a simulated disk."""

    url = "memory://history"
    endpoint_advice = ""

    def __init__(self):
        self._objects = {}

    def put(self, key, chunks):
        self._objects[key] = b"".join(chunks)

    def get(self, key, position, size):
        if key not in self._objects:
            raise missing_object(self.url, key)
        return self._objects[key][position : position + size]

    def list(self, prefix):
        found = self._objects.items()
        return (ObjectInfo(key, len(data)) for key, data in found if key.startswith(prefix))

    def delete(self, key):
        self._objects.pop(key, None)


class PacedWorker:
    """A worker whose calls take as long as their requests to the store."""

    def __init__(self, store, pace):
        self._counts = store.counts
        self._pace = pace
        self._free_at = 0.0

    def submit(self, function, *args):
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        count = self._counts["get"]
        size = self._counts["get_size"]
        try:
            outcome = future.set_result, function(*args)
        except Exception as error:
            outcome = future.set_exception, error
        time_s = (self._counts["get"] - count) * self._pace.latency_s
        time_s += (self._counts["get_size"] - size) / self._pace.rate
        self._free_at = max(self._free_at, loop.time()) + time_s
        loop.call_at(self._free_at, *outcome)
        return future

    def close(self):
        return


class History:
    """A node with an archived topic, and the readers of that topic."""

    def __init__(self, cluster, store, shape):
        self.cluster = cluster
        self.store = store
        self.shape = shape
        self.log = cluster.leader().log
        self.ports = Ports(cluster)
        # The time of each batch's records, by partition and first offset.
        self.times_ms = {}
        self._random = Random(1)
        self._due_ms = self.log.clock.wall_ms() + DELAY_MS
        self._reader_count = 0

    async def write(self):
        """Fill the topic, one batch for each partition in turn."""
        shape = self.shape
        # The last batch does not fit, so it seals the others.
        size_max = (shape.batch_count + 0.5) * (shape.batch_size + 60 * shape.record_count)
        limits = SegmentLimits(min(int(size_max), SegmentLimits().store_size_max))
        await self.log.admin.create_topic(
            TOPIC, limits, partition_count=shape.partition_count, settings=TIERED
        )
        for first in range(0, shape.end_offset, shape.record_count):
            await asyncio.sleep(0.002)
            for number in range(shape.partition_count):
                time_ms = self.log.clock.wall_ms()
                self.times_ms[number, first] = time_ms
                records = [self._record(time_ms) for _ in range(shape.record_count)]
                await self._append(number, kafka_block(records))

        def is_archived():
            return not self.log.archiver.stalled_s and all(
                self.log.reads.extent(TopicPartition(TOPIC, number)).remote_end
                for number in range(shape.partition_count)
            )

        await asyncio.sleep(2)
        assert await self.cluster.wait_until(is_archived, "the topic is archived", 300, 1.0)

    def _record(self, time_ms):
        due_ms = self._due_ms + self._random.randrange(DUE_SPAN_MS)
        record = keyed(b"key", bytes(self.shape.record_size), time_ms)
        return record._replace(headers=((DELIVER_AT, b"%d" % due_ms),))

    async def _append(self, number, block):
        while True:
            try:
                return await self.log.writes.propose_append(TopicPartition(TOPIC, number), block)
            except Overloaded:
                await asyncio.sleep(0.05)

    def use_store(self, pace):
        """Empty the cache, and give the store a pace."""
        remote = self.log.reads.remote
        remote.__init__(self.store, lambda: PacedWorker(self.store, pace), self.log.clock)

    async def measure(self, reader, pace):
        """Run a reader on an empty cache.  Its time is infinite if it downloads far too much."""
        self._reader_count += 1
        if reader is History.due_jobs:
            cost = await self._cost_of(History._find_delays, pace)
            if cost.time_s == math.inf:
                return cost
        return await self._cost_of(reader, pace)

    async def _cost_of(self, reader, pace):
        self.use_store(pace)
        loop = self.cluster.loop
        size_before = self.store.counts["get_size"]
        began_at = loop.time()
        time_s = math.inf
        task = asyncio.ensure_future(reader(self))
        while self.store.counts["get_size"] - size_before < RATIO_MAX * self.shape.size:
            await asyncio.wait([task], timeout=0.1)
            if task.done():
                task.result()
                time_s = loop.time() - began_at
                break
        size = self.store.counts["get_size"] - size_before
        task.cancel()
        await asyncio.wait([task])
        # The downloads that are still running must not reach the next reader's cache.
        await asyncio.sleep(PAUSE_S)
        return Cost(size, time_s)

    @property
    def _name(self):
        return f"reader-{self._reader_count}"

    @property
    def _total_count(self):
        return self.shape.partition_count * self.shape.end_offset

    async def _work(self, count, rate):
        if rate:
            await asyncio.sleep(count * self.shape.record_size / rate)

    # --- Readers ---------------------------------------------------------------------------------

    async def queue(self, rate=0):
        await self.log.queue_admin.configure(self._name, AT_ONCE)
        await self._take_all(rate)

    async def slow_queue(self):
        await self.queue(SLOW_RATE)

    async def _find_delays(self):
        configs = {"share.auto.offset.reset": "earliest", "distlog.delays.enable": "true"}
        await self.log.queue_admin.configure(self._name, configs)
        member = await self._join()
        wait_s = (self._due_ms - self.log.clock.wall_ms()) / 1000 - PAUSE_S - 1
        assert not await self.log.queues.take(member, count_max=1, size_max=1, wait_s=wait_s)

    async def due_jobs(self):
        """Take the jobs as they become due.  It must be the last reader of a history."""
        await self._take_all(0)

    async def _join(self):
        return await self.log.queues.join(self._name, "worker", [TOPIC], subject="", session_s=3600)

    async def _take_all(self, rate):
        queues = self.log.queues
        member = await self._join()
        taken = set()
        while len(taken) < self._total_count:
            jobs = await queues.take(
                member, count_max=10 if rate else 200, size_max=4 << 20, wait_s=5
            )
            await self._work(len(jobs), rate)
            places = [(each.partition_id, each.record.offset) for each in jobs]
            assert taken.isdisjoint(places)
            taken.update(places)
            _, pending = queues.settle(member, [Outcome(*each, Action.ACCEPT) for each in places])
            await queues.stored(pending)

    async def group(self, rate=0):
        count = 0
        async with (
            client_of(self.cluster) as client,
            client.consume(TOPIC, group=self._name, end="latest") as consumer,
        ):
            async for _ in consumer:
                count += 1
                if count % 10 == 0:
                    await self._work(10, rate)
        assert count == self._total_count

    async def slow_group(self):
        await self.group(SLOW_RATE)

    async def table(self):
        async with client_of(self.cluster, timeout_s=300) as client, client.table(TOPIC) as table:
            assert list(table) == [b"key"]

    async def kafka(self, rate=0):
        """Fetch with Kafka's default limits.  Partitions that had records go to the end."""
        connection = await self.ports.connect(self.cluster.leader())
        offsets = OrderedDict.fromkeys(range(self.shape.partition_count), 0)
        while offsets:
            wanted = [
                {"partition": number, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
                for number, offset in offsets.items()
            ]
            values = {"replica_id": -1, "max_bytes": 50 << 20, "min_bytes": 1, "max_wait_ms": 500}
            values |= {"session_epoch": -1, "topics": [{"topic": TOPIC, "partitions": wanted}]}
            for each in (await call(connection, "Fetch", 12, values))["responses"][0]["partitions"]:
                assert each["error_code"] == 0
                if count := _count_records(each["records"]):
                    offset = offsets.pop(each["partition_index"]) + count
                    if offset < self.shape.end_offset:
                        offsets[each["partition_index"]] = offset
                    await self._work(count, rate)

    async def slow_kafka(self):
        await self.kafka(SLOW_RATE)

    def _samples(self):
        """Return partitions and offsets, all over the topic."""
        random = Random(2)
        shape = self.shape
        end_offset = shape.batch_count * shape.record_count
        return [
            (random.randrange(shape.partition_count), random.randrange(end_offset))
            for _ in range(SAMPLE_COUNT)
        ]

    async def reads_by_offset(self):
        async with client_of(self.cluster) as client:
            for number, offset in self._samples():
                record = await client.read(TOPIC, offset, partition=number)
                assert record.offset == offset

    async def searches_by_time(self):
        async with client_of(self.cluster) as client:
            for number, offset in self._samples():
                first = offset - offset % self.shape.record_count
                time_ms = self.times_ms[number, first]
                found = await client.offset_for_time(TOPIC, time_ms, partition=number)
                assert found.offset == first


async def call(connection, api, version, values):
    frame = await connection.call(encoded(SCHEMAS[api], version, values))
    return decoded(SCHEMAS[api], version, frame)


def _count_records(batches):
    count = 0
    position = 0
    while position < len(batches or b""):
        count += int.from_bytes(batches[position + 57 : position + 61])
        position += 12 + int.from_bytes(batches[position + 8 : position + 12])
    return count


def with_history(shape, story):
    """Run `story(history)` on a new node."""
    store = FaultyStore(MemoryStore())

    async def run(cluster):
        await stories.wait_for_leader(cluster)
        history = History(cluster, store, shape)
        await history.write()
        await story(history)

    stories.simulated(
        run,
        ("n1",),
        replicated_log=ReplicatedLogSettings(retention_interval_s=1.0),
        stores={"n1": store},
        heartbeat_interval_s=IDLE_HEARTBEAT_S,
        checkpoint_interval_s=60.0,
    )
