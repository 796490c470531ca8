"""The topics and the limits of transactional workers on several shards."""

import asyncio

from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.state.transactions.limits import TransactionLimits
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.transactions.transactional_workers import (
    INPUT,
    OUTPUT,
    PARTITIONS,
)
from tests.support.kafka_batches import kafka_batch
from tests.support.stories import wait_for_leader

INPUT_COUNT = 200
INPUT_SHARD = 1
# So small that the shards spill ranges, and that ids expire and are evicted.
SMALL = TransactionLimits(id_count_max=8, open_count_max=7, idle_ms_max=3000, spill_count=2)


async def create_topics(shards, placement):
    admin = (await wait_for_leader(shards[0])).admin
    await admin.create_topic(INPUT, SegmentLimits(), partition_count=2, shards=(INPUT_SHARD,))
    await admin.create_topic(OUTPUT, SegmentLimits(4096, 16), partition_count=2, shards=placement)
    writes = (await wait_for_leader(shards[INPUT_SHARD])).writes
    for partition in PARTITIONS:
        name = TopicPartition(INPUT, partition)
        batches = (kafka_batch([b"%d %d" % (partition, each)]) for each in range(INPUT_COUNT))
        await asyncio.gather(*(writes.propose_append(name, Block.from_kafka(b)) for b in batches))
