"""The calls DescribeTopic and ListTopics.

A description has all partitions of its topic.  If a shard does not describe its own, the call fails
and names that shard.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence

from distlog.api.log.v1 import log_pb2
from distlog.cluster.reads.status import ForeignDescription, PartitionDescription, TopicDescription
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.server.common.deadlines import read_deadline
from distlog.server.common.gate import CHECKS_PER_STEP, Access
from distlog.server.common.limits import ServerLimits
from distlog.server.common.topic_configs import further_configs
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.requests import check_topic, record_size_max_of
from distlog.server.grpc.handling.shard_routes import ShardRoutes

# Topics that are described in one step of the event loop.
TOPICS_PER_STEP = 200


class TopicDescriptions:
    """One method for each rpc."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits
        self._routes = ShardRoutes(log, limits.read_timeout_s)

    async def describe(
        self, request: log_pb2.DescribeTopicRequest, call: Call
    ) -> log_pb2.DescribeTopicResponse:
        """Describe a topic with everything that was acknowledged before the call."""
        check_topic(request.topic)
        shards = self._log.shards
        if shards.is_data_shard:
            await self._routes.confirm_topic(request.topic)
            topic = self._log.reads.topic(request.topic)
        else:
            async with read_deadline(self._limits.read_timeout_s):
                topic = await self._log.reads.confirmed_topic(request.topic)
        if request.only_placement:
            placement = log_pb2.TopicPlacement(
                topic_id=topic.topic_id,
                shards=[each.shard for each in topic.partitions],
                own=map(partition_message, topic.described),
                record_size_max=record_size_max_of(self._log, self._limits, request.topic),
                configs=further_configs(topic.settings),
            )
            return log_pb2.DescribeTopicResponse(placement=placement)
        (topic,) = await shards.owners.complete([topic])
        if missing := missing_shards(topic):
            raise shards.owners.unavailable(missing[0])
        return log_pb2.DescribeTopicResponse(
            topic=topic_message(topic),
            has_ordered_queue=self._log.queue_admin.has_ordered_queue(topic.name),
        )

    async def list(
        self, request: log_pb2.ListTopicsRequest, call: Call
    ) -> log_pb2.ListTopicsResponse:
        """Describe the topics that were created before the call, and that the caller may see."""
        shards = self._log.shards
        async with read_deadline(self._limits.read_timeout_s):
            await self._log.reads.confirm()
        response = log_pb2.ListTopicsResponse()
        async for page in visible_topics(self._log, call.access):
            for topic in await shards.owners.complete(page):
                missing = missing_shards(topic)
                if not missing:
                    response.topics.append(topic_message(topic))
                elif request.partial:
                    response.unavailable.add(name=topic.name, shards=missing)
                else:
                    raise shards.owners.unavailable(missing[0])
        return response


def missing_shards(topic: TopicDescription) -> list[int]:
    """Return the shards whose partitions a description lacks."""
    return sorted({each.shard for each in topic.partitions if isinstance(each, ForeignDescription)})


def partition_message(partition: PartitionDescription) -> log_pb2.PartitionStatus:
    return log_pb2.PartitionStatus(
        partition=partition.partition,
        start_offset=partition.start_offset,
        high_watermark=partition.high_watermark,
        unstable_count=partition.unstable_count,
        last_timestamp_ms=partition.last_timestamp_ms,
        size=partition.size,
        shard=partition.shard,
    )


def topic_message(topic: TopicDescription) -> log_pb2.TopicStatus:
    """Return the topic as a message.

    The message has partition 0 in its own fields, and lists only the other partitions.
    """
    first, *others = topic.described
    assert len(others) + 1 == len(topic.partitions), "a part must not pass for the whole"
    return log_pb2.TopicStatus(
        name=topic.name,
        topic_id=topic.topic_id,
        start_offset=first.start_offset,
        high_watermark=first.high_watermark,
        unstable_count=first.unstable_count,
        last_timestamp_ms=first.last_timestamp_ms,
        size=topic.size,
        segment_size_max=topic.limits.store_size_max,
        segment_record_count_max=topic.limits.row_count_max,
        retention_size=topic.retention.size,
        retention_age_ms=topic.retention.age_ms,
        record_size_max=topic.settings.record_size_max,
        configs=further_configs(topic.settings),
        shard=first.shard,
        partitions=map(partition_message, others),
    )


async def visible_topics(
    log: ReplicatedLog, access: Access | None, *, sees_cluster: bool = False
) -> AsyncIterator[Sequence[TopicDescription]]:
    """Yield the topics that a caller may list, one page in each step of the event loop.

    Args:
        access: None yields all topics.
        sees_cluster: The caller has been allowed to describe the cluster already.
    """
    sees_cluster = sees_cluster or access is None or access.allows_cluster()
    for page in log.reads.topic_pages(TOPICS_PER_STEP if sees_cluster else CHECKS_PER_STEP):
        if access is None:
            yield page
        elif sees_cluster:
            yield [each for each in page if not access.hides(each.name)]
        else:
            yield [each for each in page if access.allows(each.name)]
        await asyncio.sleep(0)
