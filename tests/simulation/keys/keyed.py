"""Indexed topics, and Kafka's batches and transactions, on a simulated cluster."""

import asyncio

from distlog import partition_of_key
from distlog.base.config_names import KEY_INDEX
from distlog.cluster.keys.indexes import KeyIndexes
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from distlog.state.transaction_commands import Participant, TransactionalProducer
from tests.support.kafka_batches import kafka_batch

INDEXED = {KEY_INDEX: "true"}
EAGER = ReplicatedLogSettings(retention_interval_s=0.5)
GZIP = 1


def key_in(partition, partition_count, prefix=b"k"):
    keys = (b"%s%d" % (prefix, number) for number in range(1000))
    return next(key for key in keys if partition_of_key(key, partition_count) == partition)


async def values(client, key, topic="t", **options):
    return [each.value for each in await client.history(topic, key, **options)]


def kafka_write(log, keys, *, topic="t", partition=0, value=b"kafka", stamp=None):
    """Propose a compressed batch as the Kafka port does, and return its future."""
    producer = (-1, -1, -1) if stamp is None else (stamp.producer_id, stamp.epoch, stamp.sequence)
    batch = kafka_batch(
        [value] * len(keys),
        keys=keys,
        codec=GZIP,
        producer=producer,
        is_transactional=stamp is not None and stamp.is_transactional,
    )
    future = asyncio.get_running_loop().create_future()
    name = TopicPartition(topic, partition)
    log.writes.propose_append_for(future, name, Block.from_kafka(batch), stamp, is_kafka=True)
    return future


async def restart_without_index(cluster, machine, monkeypatch):
    """Restart a node, and hold up the build of its indexes until the returned event is set."""
    may_index = asyncio.Event()
    step = KeyIndexes._step

    async def slow_step(indexes, *arguments):
        if indexes._attachment.node_id == machine.name:
            await may_index.wait()
        return await step(indexes, *arguments)

    monkeypatch.setattr(KeyIndexes, "_step", slow_step)
    machine.crash()
    await cluster.restart_all()
    await asyncio.sleep(3)
    return may_index


async def begin_transaction(log, name="id"):
    """Return the stamp for a transaction's first batch, and the function that ends it."""
    connection = log.transactions.connected()
    opened = await log.transactions.open_producer(TransactionalProducer(name), 60_000, connection)
    producer = TransactionalProducer(name, opened.producer_id, opened.epoch)
    await log.transactions.begin(producer, connection, [Participant("t", 0)])
    stamp = ProducerStamp(opened.producer_id, opened.epoch, 0, is_kafka=True, is_transactional=True)
    return stamp, lambda commit: log.transactions.end(producer, connection, commit=commit)


async def open_transaction(log, key, name="id"):
    """Write a key in a transaction, and return the function that ends it."""
    stamp, end = await begin_transaction(log, name)
    await kafka_write(log, [key], stamp=stamp)
    return end
