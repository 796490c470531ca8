"""Asks Kafka's APIs for the leader epoch of partition 0 of the topic `t`."""

import asyncio

from distlog.records.kafka.header import PREFIX
from tests.compat.kafka_parity.scenarios import fetching, nested

# Longer than the controller takes to note a term.
UPKEEP_S = 3


async def epoch_of(kafka):
    """Return the leader epoch of partition 0 of `t`, on which all shards must agree."""
    found = set()
    await asyncio.sleep(UPKEEP_S)
    for shard in kafka.shards.by_number:
        for api, version in ("Metadata", 9), ("DescribeTopicPartitions", 0):
            answer = await kafka.ask(shard, api, version, topics=[{"name": "t"}])
            found.add(answer["topics"][0]["partitions"][0]["leader_epoch"])
    (epoch,) = found
    return epoch


async def created_on(kafka, shard):
    await asyncio.sleep(UPKEEP_S)
    await kafka.create("t", shard)
    return await epoch_of(kafka)


async def fetched_epoch(kafka, offset):
    answer = await kafka.ask(1, "Fetch", 11, **fetching({"t": [0]}, offset))
    _, _, epoch = PREFIX.unpack_from(answer["responses"][0]["partitions"][0]["records"])
    return epoch


async def end_of(kafka, epoch):
    topics = nested({"t": [0]}, "topic", "partition", leader_epoch=epoch)
    answer = await kafka.ask(1, "OffsetForLeaderEpoch", 3, replica_id=-1, topics=topics)
    (partition,) = answer["topics"][0]["partitions"]
    return partition["leader_epoch"], partition["end_offset"]
