"""Clients that write and read one topic on all shards while a drill runs."""

import asyncio
import itertools
from collections import defaultdict
from contextlib import asynccontextmanager, suppress

from confluent_kafka import Consumer, Producer

from distlog import Client
from distlog.errors import DistlogError
from tests.support.process_cluster import until

TOPIC = "events"
PAUSE_S = 0.03
READERS = ("classic", "consumer", "python", "queue")


class DrillClients:
    """Kafka's clients keep running.  Python's start again after an error, as a service would."""

    def __init__(self, cluster, partitions):
        self._cluster = cluster
        # The partition on each shard.
        self._partitions = partitions
        self._kafka = {
            "bootstrap.servers": ",".join(node.kafka_address for node in cluster),
            "reconnect.backoff.max.ms": 500,
            "log_level": 0,
        }
        self._values = (b"%d" % each for each in itertools.count())
        self._is_writing = True
        self.ended = asyncio.Event()
        # (writer, shard) -> the values, in the order of their acknowledgements.
        self.acknowledged = defaultdict(list)
        self.seen = {name: set() for name in READERS}

    def tasks(self):
        yield self._kafka_writes()
        for protocol in READERS[:2]:
            yield self._kafka_reads(protocol)
        for shard in self._partitions:
            yield self._restarting(self._python_writes, shard)
        yield self._restarting(self._python_reads)
        yield self._restarting(self._works)

    async def _pause(self, pause_s):
        """Limit the rate of a client."""
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self.ended.wait()

    async def _restarting(self, program, *arguments):
        while not self.ended.is_set():
            with suppress(DistlogError):
                async with Client(self._cluster.addresses, timeout_s=5) as client:
                    await program(client, *arguments)
            await self._pause(0.5)

    async def _python_writes(self, client, shard):
        while self._is_writing:
            value = next(self._values)
            await client.produce(TOPIC, value, partition=self._partitions[shard])
            self.acknowledged["python", shard].append(value)
            await self._pause(PAUSE_S)

    async def _python_reads(self, client):
        async with client.consume(TOPIC, group="python") as records:
            async for record in records:
                self.seen["python"].add(record.value)

    async def _works(self, client):
        async with client.queue(TOPIC, group="queue") as jobs:
            async for job in jobs:
                self.seen["queue"].add(job.value)
                job.accept()

    async def _kafka_writes(self):
        producer = Producer(self._kafka)
        shards = {partition: shard for shard, partition in self._partitions.items()}

        def delivered(error, message):
            if error is None:
                self.acknowledged["kafka", shards[message.partition()]].append(message.value())

        while self._is_writing:
            for each in shards:
                producer.produce(TOPIC, next(self._values), partition=each, on_delivery=delivered)
            producer.poll(0)
            await self._pause(PAUSE_S)

    async def _kafka_reads(self, protocol):
        settings = {
            "group.id": protocol,
            "group.protocol": protocol,
            "auto.offset.reset": "earliest",
            "auto.commit.interval.ms": 100,
        }
        consumer = Consumer(self._kafka | settings)
        consumer.subscribe([TOPIC])
        try:
            while not self.ended.is_set():
                messages = consumer.consume(1000, 0)
                self.seen[protocol].update(each.value() for each in messages if not each.error())
                await self._pause(PAUSE_S)
        finally:
            await asyncio.to_thread(consumer.close)

    async def write_to(self, *shards):
        """Wait until both writers have had 30 more records acknowledged by each of these shards."""
        for key in itertools.product(("kafka", "python"), shards):
            wanted = len(self.acknowledged[key]) + 30

            async def has_written(key=key, wanted=wanted):
                return len(self.acknowledged[key]) >= wanted

            await until(has_written, f"{key} writes")

    def values(self, *shards):
        found = (each for (_, shard), each in self.acknowledged.items() if shard in shards)
        return set(itertools.chain.from_iterable(found))

    async def read(self, values):
        """Wait until every group and the queue have had these values."""

        async def has_all():
            return all(values <= each for each in self.seen.values())

        async def missing():
            return str({name: len(values - each) for name, each in self.seen.items()})

        await until(has_all, "no reader skips a record", timeout_s=60, describe=missing)

    async def go_on(self):
        """Wait until all clients have made progress on all shards."""
        before = self.values(*self._partitions)
        await self.write_to(*self._partitions)
        await self.read(self.values(*self._partitions) - before)

    async def check(self, may_be_lost=frozenset()):
        """Check the topic against the acknowledgements; return how many records are lost."""
        await self.go_on()
        self._is_writing = False
        acknowledged = self.values(*self._partitions)
        async with (
            Client(self._cluster.addresses) as client,
            client.consume(TOPIC, end="latest") as records,
        ):
            stored = [each.value async for each in records]
        lost = acknowledged - set(stored)
        assert lost <= may_be_lost
        for shard in self._partitions:
            own = set(self.acknowledged["python", shard]) & set(stored)
            assert [each for each in stored if each in own] == sorted(own, key=int)
        await self.read(set(stored))
        return len(lost)


@asynccontextmanager
async def running_clients(cluster):
    async with Client(cluster.addresses) as client:
        await client.create_topic(TOPIC, partition_count=len(cluster.shards), shards="all")
        topic = await client.describe_topic(TOPIC)
    clients = DrillClients(cluster, {each.shard: each.partition for each in topic.partitions})
    async with asyncio.TaskGroup() as group:
        tasks = list(map(group.create_task, clients.tasks()))
        try:
            await clients.go_on()
            yield clients
        finally:
            clients.ended.set()
            for task in tasks:
                task.cancel()
