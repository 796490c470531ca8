"""Topics move while real nodes are killed, frozen and lost.  Only `make torture` runs these."""

import asyncio
import hashlib
import itertools
import threading
import time
from collections import Counter
from random import Random

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from distlog import Client
from tests.support.process_cluster import until
from tests.system.kafka_tools import needs_java
from tests.system.member_changes import all_vote
from tests.system.shards.counting_writers import PARTITION_COUNT, TOPIC, CountingWriters
from tests.system.shards.drill_clients import running_clients
from tests.system.shards.drills import Runbook, lose, started, values_of

RESULTS = "results"
RECORD_SIZE = 16 << 10
OLD_COUNT = (2 << 30) // RECORD_SIZE // PARTITION_COUNT
CUTOVER = ("sealed", "committed")


class Readers:
    """A Python group, and a transactional pipeline that aborts every fifth transaction."""

    def __init__(self, kafka_addresses):
        self._settings = {"bootstrap.servers": kafka_addresses, "log_level": 0}
        self.ended = threading.Event()
        self.seen = []
        self.outcomes = Counter()

    async def group(self, client):
        async with client.consume(TOPIC, group="readers") as records:
            async for record in records:
                self.seen.append(record.value)

    def pipeline(self):
        consumer = Consumer(self._settings | {"group.id": "pipeline", "enable.auto.commit": False})
        producer = Producer(self._settings | {"transactional.id": "pipeline"})
        consumer.subscribe([TOPIC])
        producer.init_transactions(60)
        numbers = itertools.count(1)
        while not self.ended.is_set():
            if messages := [each for each in consumer.consume(500, 0.1) if not each.error()]:
                outcome = transact(consumer, producer, messages, commits=next(numbers) % 5 > 0)
                self.outcomes[outcome] += 1
        consumer.close()


def transact(consumer, producer, messages, commits):
    producer.begin_transaction()
    for each in messages:
        producer.produce(RESULTS, each.value(), partition=each.partition())
    ends = {each.partition(): each.offset() + 1 for each in messages}
    offsets = [TopicPartition(TOPIC, *each) for each in ends.items()]
    outcome = "aborted"
    try:
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), 60)
        producer.flush(60)
        if commits:
            producer.commit_transaction(60)
            return "committed"
    except KafkaException as error:
        if not error.args[0].txn_requires_abort():
            raise
        outcome = f"aborted after {error.args[0].name()}"
    producer.abort_transaction(60)
    firsts = {each.partition(): each.offset() for each in reversed(messages)}
    for first in firsts.items():
        consumer.seek(TopicPartition(TOPIC, *first))
    return outcome


async def fill(client):
    random = Random(1)
    for partition in range(PARTITION_COUNT):
        async with client.producer(TOPIC, partition=partition) as producer:
            await producer.produce_many(random.randbytes(RECORD_SIZE) for _ in range(OLD_COUNT))


async def read_all(client):
    """Return a digest of the old records with their offsets and times, and the later records."""
    digest = hashlib.sha256()
    later = []
    for partition in range(PARTITION_COUNT):
        async with client.consume(TOPIC, partition=partition, end="latest") as records:
            async for each in records:
                if each.offset < OLD_COUNT:
                    digest.update(b"%d %d " % (each.offset, each.timestamp_ms) + each.value)
                else:
                    later.append(each)
    return digest.digest(), later


async def move_under_kills(cluster, client, target, kills):
    """Kill the leaders of both shards during the copy, and again during the cutover."""
    source = 1 - target
    await client.move_topics([TOPIC, RESULTS], to=target, allow_leaving_first_shard=True)
    for number, share in (source, 0.7), (target, 0.4), (source, 0), (target, 0):
        shard = cluster.shards[number]
        leader = shard[await shard.leader()]
        async with asyncio.timeout(600):
            while (move := await client.describe_move()).phase != "done":
                if move.phase in CUTOVER or move.remaining_size < share * move.size:
                    break
                # Only the cutover is worth asking without a pause.
                is_far = move.phase == "copying" and move.remaining_size > 50 << 20
                await client.wait_for_move(move.move_id, timeout_s=0.2 if is_far else 0)
        leader.kill()
        kills[move.phase] += 1
        leader.start()
    assert (await client.wait_for_move(move.move_id, timeout_s=120)).phase == "done"

    async def is_freed():
        logs = [(node.data_dir / "groups/0/topics").iterdir() for node in cluster.shards[source]]
        # Shard 0 keeps the default topic.
        return all(len(list(each)) == (0 if source else 1) for each in logs)

    await until(is_freed, "the source frees its space", timeout_s=90)


@needs_java
def test_topic_moves_there_and_back(make_cluster, figure):
    asyncio.run(drill(make_cluster, figure))


async def drill(make_cluster, figure):
    cluster = await started(make_cluster)
    addresses = ",".join(node.kafka_address for node in cluster)
    writers = CountingWriters(cluster, addresses, ("confluent", "java", "python"))
    readers = Readers(addresses)
    kills = Counter()
    async with Client(cluster.addresses) as client, asyncio.TaskGroup() as tasks:
        for name in TOPIC, RESULTS:
            await client.create_topic(name, partition_count=PARTITION_COUNT, shards=0)
        await fill(client)
        digest, _ = await read_all(client)
        for name in "readers", "pipeline":
            await client.reset_group(name, topic=TOPIC, to="latest")
        writing = tasks.create_task(writers.run())
        reading = tasks.create_task(readers.group(client))
        tasks.create_task(asyncio.to_thread(readers.pipeline))
        try:
            await writers.go_on()
            for target in 1, 0:
                began_at = time.monotonic()
                await move_under_kills(cluster, client, target, kills)
                figure(f"moved to shard {target} in {time.monotonic() - began_at:.0f} s")
                await writers.go_on()
            writers.ended.set()
            await writing
            found_digest, later = await read_all(client)
            values = [each.value for each in later]

            async def have_read():
                counts = len(readers.seen), len(await values_of(cluster, RESULTS))
                return min(counts) >= len(values)

            await until(have_read, "the group and the pipeline reach the end", timeout_s=90)
        finally:
            readers.ended.set()
            reading.cancel()
        assert found_digest == digest
        writers.check(later)
        assert in_partitions(readers.seen) == values
        assert in_partitions(await values_of(cluster, RESULTS)) == values
    figure(f"{len(values)} records meanwhile, kills {dict(kills)}, {dict(readers.outcomes)}")


def in_partitions(values):
    """Sort values by their partitions, and keep the order within each."""
    return sorted(values, key=lambda each: int(each.split()[1]) % PARTITION_COUNT)


@needs_java
def test_leaders_freeze_in_the_cutover(make_cluster, figure):
    asyncio.run(freezing_drill(make_cluster, figure))


async def freezing_drill(make_cluster, figure):
    """Let a leader wake after the move, with the requests that it has accepted before."""
    cluster = await started(make_cluster)
    addresses = ",".join(node.kafka_address for node in cluster)
    writers = CountingWriters(cluster, addresses, ("confluent", "java", "python"))
    freezes = Counter()
    async with Client(cluster.addresses) as client, asyncio.TaskGroup() as tasks:
        await client.create_topic(TOPIC, partition_count=PARTITION_COUNT, shards=0)
        writing = tasks.create_task(writers.run())
        phases = ("quiescing", *CUTOVER, "done")
        for first, shard, target in itertools.product(range(3), cluster.shards, (1, 0)):
            await writers.go_on()
            leader = shard[await shard.leader()]
            await client.move_topics(TOPIC, to=target, allow_leaving_first_shard=True)
            async with asyncio.timeout(60):
                while (move := await client.describe_move()).phase not in phases[first:]:
                    pass
            leader.pause()
            freezes[move.phase] += 1
            assert (await client.wait_for_move(move.move_id, timeout_s=120)).phase == "done"
            leader.resume()
        await writers.go_on()
        writers.ended.set()
        await writing
        async with client.consume(TOPIC, end="latest") as records:
            stored = [each async for each in records]
    writers.check(stored)
    figure(f"{len(stored)} records, freezes {dict(freezes)}")


@pytest.mark.parametrize(
    ("number", "section"),
    [(0, "Shard 0 is lost"), (1, "A shard is lost")],
    ids=["source", "target"],
)
async def test_recovery_cancels_the_copy(make_cluster, number, section):
    cluster = await started(make_cluster)
    shard = cluster.shards[number]
    values = [Random(each).randbytes(RECORD_SIZE) for each in range(500)]
    request = {"topics": ["large", TOPIC, f"{TOPIC}.dead"], "allow_leaving_first_shard": True}
    async with running_clients(cluster) as clients:
        async with Client(cluster.addresses) as client:
            await client.create_topic("large", shards=0)
            async with client.producer("large") as producer:
                await producer.produce_many(values)
            await client.move_topics(**request, to=1, rate_max=4 * RECORD_SIZE)
        await clients.go_on()
        # The leader has all acknowledged records, so this recovery must lose none.
        survivor = shard[await shard.leader()]
        others = [node for node in shard if node is not survivor]
        lose(*others)
        survivor.kill()
        book = Runbook(cluster, number, section)
        await book.run(survivor, typed=survivor.node_id)
        book.serve(survivor)
        await shard.all_answer()
        assert "Cancels the move" in await book.run(survivor, typed=str(number))
        book.serve(*others, address=survivor.address)
        await all_vote(shard, *shard.nodes)
        await clients.go_on()
        async with Client(cluster.addresses) as client:
            plan = await client.move_topics(**request, to=1)
            assert (await client.wait_for_move(plan.move_id, timeout_s=60)).phase == "done"
        assert await clients.check() == 0
    assert await values_of(cluster, "large") == values
