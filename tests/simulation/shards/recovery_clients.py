"""The programs that run during a schedule of recoveries.  Each starts again after any error."""

import asyncio
import itertools
import json
from collections import defaultdict
from contextlib import suppress

from distlog.errors import DistlogError, SchemaNotFound, TopicExists, TopicNotFound
from tests.simulation.shards.kafka_client import Kafka
from tests.simulation.shards.kafka_producer import Producer
from tests.simulation.shards.python_clients import records_in
from tests.simulation.shards.recovery_model import TOPIC, Written
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import PowerCut

FAILURES = (DistlogError, ConnectionError, TimeoutError, PowerCut)
TIMEOUT_S = 5.0
DRAIN_S = 200.0


class Programs:
    def __init__(self, shards, model, *, is_quiet):
        """is_quiet: no program causes metadata records, which would reveal a rollback too."""
        self._is_quiet = is_quiet
        self._shards = shards
        self._model = model
        self._random = shards.random
        self._kafka = Kafka(shards)
        self._numbers = itertools.count()
        # By the name of a short-lived topic: the values that were sent to it.
        self._sent = defaultdict(set)
        self._tasks = []
        self._has_new_nodes = False
        self._services = {}
        self.is_offline = False

    def client(self, timeout_s=TIMEOUT_S):
        return client_of(
            self._shards[0], lambda: self.is_offline, self._services, timeout_s=timeout_s
        )

    def start(self, *, has_new_nodes, with_readers=True):
        """has_new_nodes: all nodes run this version, so add transactions and schemas."""
        self._has_new_nodes = has_new_nodes
        programs = [self._read, self._work] if with_readers else []
        programs += [lambda shard=each: self._write(shard) for each in range(len(self._model.kept))]
        if not self._is_quiet:
            programs += [self._use_topics, self._transact] if has_new_nodes else [self._use_topics]
        self._tasks = [asyncio.create_task(self._keep_running(each)) for each in programs]

    async def stop(self):
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            with suppress(asyncio.CancelledError):
                await task

    async def _keep_running(self, program):
        # A client that closes after its cancellation may raise an error of its own.
        while not asyncio.current_task().cancelling():
            await asyncio.sleep(self._random.uniform(0.1, 1.0))
            with suppress(*FAILURES):
                await program()

    def _new_value(self):
        return b"%d" % next(self._numbers)

    # --- Writers ---

    async def _write(self, shard):
        async with self.client() as client:
            while True:
                await self._produce(client, TOPIC, shard, shard)
                await asyncio.sleep(self._random.uniform(0.1, 0.8))

    async def _produce(self, client, topic, partition, shard):
        value = self._new_value()
        self._sent[topic].add(value)
        loss_count = self._model.loss_counts[shard]
        offset = await client.produce(topic, value, partition=partition)
        record = Written(topic, partition, offset, value)
        self._model.acknowledged(shard, record, loss_count, self._shards.loop.time())
        return value

    async def _use_topics(self):
        """Create a topic and write to it, or delete one."""
        await asyncio.sleep(self._random.uniform(0, 5))
        name = self._random.choice("abcd")
        async with self.client() as client:
            if self._random.random() < 0.3:
                await self._delete(client, name)
                return
            with suppress(TopicExists):
                await client.create_topic(name, shards=self._random.randrange(len(self._shards)))
            losses = list(self._model.loss_counts)
            (shard,) = (await client.describe_topic(name)).shards
            schema = await self._register(client, name) if self._has_new_nodes else None
            if losses == self._model.loss_counts:
                value = await self._produce(client, name, 0, shard)
                if schema is not None:
                    self._model.schemas[value] = schema

    async def _register(self, client, topic):
        """Register a new version, which is compatible with all others."""
        field = {"name": f"f{next(self._numbers)}", "type": "long", "default": 0}
        text = json.dumps({"type": "record", "name": "Row", "fields": [field]})
        return await client.register_schema(f"{topic}-value", text)

    async def _check_schemas(self, client):
        for record in self._model.records():
            if registered := self._model.schemas.get(record.value):
                text = None
                with suppress(SchemaNotFound):
                    text = (await client.get_schema(schema_id=registered.schema_id)).text
                self._model.require(text == registered.text, f"a record keeps its schema: {record}")

    async def _delete(self, client, name):
        self.give_up([name])
        with suppress(TopicNotFound):
            await client.delete_topic(name)

    def give_up(self, topics):
        """Expect none of the records that were sent to these topics so far."""
        for name in topics:
            self._model.deleted |= self._sent[name]

    def give_up_lost(self):
        """Expect no destroyed record of a short-lived topic, even if an old disk brings it back."""
        kept = {each.value for each in self._model.records()}
        for name in self._sent.keys() - {TOPIC}:
            self._model.deleted |= self._sent[name] - kept

    async def _transact(self):
        producer = Producer(self._kafka, self._random.choice((1, 2)))
        if await self._request(producer.open(timeout_ms=20_000)):
            return
        may_go_on = True
        while may_go_on:
            may_go_on = await self._write_transaction(producer)
            await asyncio.sleep(self._random.uniform(0, 8) * may_go_on)

    async def _write_transaction(self, producer):
        """Write to all shards, commit or abort, and tell whether the producer can go on."""
        model = self._model
        loss_counts = list(model.loss_counts)
        owners = [each.shard for each in self._shards]
        if len(model.kept) > len(owners):
            async with self.client() as client:
                owners = (await client.describe_topic(TOPIC)).shards
        values = [self._new_value() for _ in owners]
        model.uncommitted.update(values)
        for shard, value in enumerate(values):
            if await self._request(producer.write(shard, value, owners[shard])):
                return False
        await asyncio.sleep(self._random.uniform(0, 2))
        commits = self._random.random() < 0.6
        if commits:
            model.uncommitted.difference_update(values)
        if await self._request(producer.end(commit=commits)):
            return False
        if commits and loss_counts == model.loss_counts:
            for shard, value in enumerate(values):
                record = Written(TOPIC, shard, None, value)
                model.acknowledged(shard, record, loss_counts[shard], self._shards.loop.time())
        return True

    async def _request(self, call):
        async with asyncio.timeout(TIMEOUT_S):
            return await call

    # --- Readers ---

    async def _read(self, **options):
        async with self.client() as client, client.consume(TOPIC, group="g", **options) as records:
            async for record in records:
                self._model.read("group", record)

    async def _work(self, **options):
        async with self.client() as client:
            worker = client.queue(TOPIC, group="q", **options)
            await worker.run(lambda job: self._model.read("queue", job))

    async def finish(self):
        """Let the readers reach the ends, and return the records of all topics."""
        await self.stop()
        async with asyncio.timeout(DRAIN_S):
            # A new instance ends the open transaction.
            error_code = -1
            while error_code:
                await asyncio.sleep(1)
                error_code = await Producer(self._kafka, 1).open()
            async with client_of(self._shards[0]) as client:
                await self._check_schemas(client)
                await self._pass_excused_offsets(client)
                await self._read(end="latest")
                await self._work(until_empty=True)
                return [
                    Written(topic.name, each.partition, each.offset, each.value)
                    for topic in await client.list_topics()
                    for each in await records_in(client, topic.name)
                ]

    async def _pass_excused_offsets(self, client):
        for shard, end in enumerate(self._model.reused_below):
            while await client.produce(TOPIC, self._new_value(), partition=shard) < end:
                pass
