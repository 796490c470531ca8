"""The topic `jobs` and the queue `q` on simulated shards.  Partition n is on `places[n]`."""

import asyncio

from distlog.records.kafka import records_of
from distlog.state.configs import TopicConfigs
from distlog.state.settings import TopicSettings
from distlog.storage.segment_files import SegmentLimits
from tests.support.compacted import kafka_block, keyed
from tests.support.stories import led

LATEST = {"share.auto.offset.reset": "latest"}


async def create(shards, places, name="jobs", configs=()):
    """Create a topic, and return the leader of shard 0."""
    first = await led(shards[0])
    settings = TopicSettings(configs=TopicConfigs(tuple(configs)))
    await first.admin.create_topic(
        name, SegmentLimits(), partition_count=len(places), settings=settings, shards=places
    )
    return first


def state_of(cluster):
    return cluster.leader().replica.state_machine


async def put(cluster, *values, topic="jobs"):
    """Append jobs, with timestamps of 1970, to the first partition that a shard has."""
    log = await led(cluster)
    name = state_of(cluster).topic_by_name(topic).own_partitions[0].name
    await log.writes.propose_append(name, kafka_block([keyed(None, each) for each in values]))


async def stored(cluster, topic):
    """Return the values that a shard has of a topic."""
    log = await led(cluster)
    values = []
    for partition in state_of(cluster).topic_by_name(topic).own_partitions:
        offset = partition.start_offset
        while offset < partition.log.next_offset:
            batches = await log.reads.read(partition.name, offset, size_max=1 << 20)
            records = [each for batch in batches for each in records_of(batch)]
            values += [each.value for each in records if each.offset >= offset]
            offset = records[-1].offset + 1
    return values


async def drain(client, topic="jobs", group="q", **options):
    """Accept all jobs, and return their values, sorted."""
    values = []
    async with asyncio.timeout(120):
        worker = client.queue(topic, group=group, until_empty=True, **options)
        await worker.run(lambda job: values.append(job.value))
    return sorted(values)
