"""DescribeTopicPartitions: the topics in the order of their names, in pages."""

from msgspec.structs import replace

from distlog.records.kafka.header import leader_epoch
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.describe_topic_partitions import (
    DESCRIBE_TOPIC_PARTITIONS,
    Cursor,
    DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponsePartition,
    DescribeTopicPartitionsResponseTopic,
    RequestCursor,
)
from distlog.server.kafka.steps.authorized_operations import OMITTED, topic_operations
from distlog.server.kafka.steps.brokers import Brokers, all_brokers
from distlog.server.kafka.steps.known_topics import all_topics, named_topics
from distlog.server.kafka.steps.leadership import refresh_metadata

# The most partitions in one response, whatever the client asks for.
PARTITION_COUNT_MAX = 2000


async def describe_topic_partitions(
    context: KafkaContext, request: Request, body: DescribeTopicPartitionsRequest
) -> DescribeTopicPartitionsResponse:
    start = body.cursor or RequestCursor("", 0)
    await refresh_metadata(context)
    if body.topics:
        names = sorted({each.name for each in body.topics})
        topics = await named_topics(context, request, names, may_create=False)
    else:
        topics = sorted(await all_topics(context, request), key=lambda each: each.name or "")
    topics = [each for each in topics if (each.name or "") >= start.topic_name]
    for topic in topics:
        request.note(topic.code)
    shards = all_brokers(context, request.caller.listener)
    count_left = max(1, min(body.response_partition_limit, PARTITION_COUNT_MAX))
    page = []
    cursor = None
    for topic in topics:
        if not count_left:
            cursor = Cursor(topic_name=topic.name or "", partition_index=0)
            break
        first = max(start.partition_index, 0) if topic.name == start.topic_name else 0
        end = min(topic.partition_count, first + count_left)
        placement = topic.placement[first:end]
        replica_count = shards.replica_count(topic.placement, topic.replication_factor)
        rows = {each: _partition(shards[each], replica_count) for each in set(placement)}
        shown = [
            replace(
                rows[shard],
                partition_index=number,
                leader_epoch=leader_epoch(shards[shard].term, topic.epoch_offsets[number]),
            )
            for number, shard in enumerate(placement, first)
        ]
        page.append(
            DescribeTopicPartitionsResponseTopic(
                error_code=topic.code, name=topic.name, topic_id=topic.uuid, partitions=shown
            )
        )
        count_left -= len(shown)
        if end < topic.partition_count:
            cursor = Cursor(topic_name=topic.name or "", partition_index=end)
            break
    names_shown = [each.name for each in page if each.name and not each.error_code]
    operations = await topic_operations(context, request, names_shown)
    page = [
        replace(each, topic_authorized_operations=operations.get(each.name or "", OMITTED))
        for each in page
    ]
    return DescribeTopicPartitionsResponse(topics=page, next_cursor=cursor)


def _partition(
    brokers: Brokers, replication_factor: int
) -> DescribeTopicPartitionsResponsePartition:
    """Return a partition of a topic on one shard, without its number and its leader epoch."""
    replicas = brokers.replicas(replication_factor)
    return DescribeTopicPartitionsResponsePartition(
        error_code=brokers.partition_code,
        partition_index=0,
        leader_id=brokers.leader_id,
        replica_nodes=replicas.ids,
        isr_nodes=replicas.in_sync_ids,
        # These two lists are empty and not null, because Kafka's own tools fail on null.
        eligible_leader_replicas=(),
        last_known_elr=(),
        offline_replicas=replicas.offline_ids,
    )


APIS = (Api(DESCRIBE_TOPIC_PARTITIONS, 0, 0, Operation.FIND_TOPICS, describe_topic_partitions),)
