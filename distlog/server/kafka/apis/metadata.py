"""Metadata: the brokers, the topics, and their leader."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.deadlines import catch_up
from distlog.server.kafka.brokers import Brokers, cluster_id_of, known_brokers
from distlog.server.kafka.codec import INT32, encode, encode_array
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.known_topics import all_topics, named_topics
from distlog.server.kafka.messages.metadata import (
    METADATA,
    MetadataRequest,
    MetadataResponse,
    MetadataResponseBroker,
    MetadataResponsePartition,
    MetadataResponseTopic,
)
from distlog.server.kafka.request import Api, Request

# In every version, the number of a partition follows its error code.
PARTITION_INDEX_POSITION = 2


async def metadata(
    context: KafkaContext, request: Request, body: MetadataRequest
) -> MetadataResponse:
    # Version 0 has no null: an empty list means all topics.
    if body.topics is None or (request.version == 0 and not body.topics):
        if request.caller.is_node_behind:
            # The response cannot say "try again", and clients would take an empty list for the truth.
            with suppress(DistlogError):
                await catch_up(context.log, context.limits.read_timeout_s)
        topics = await all_topics(context, request)
    else:
        names = dict.fromkeys(each.name for each in body.topics)
        may_create = context.creates_topics and body.allow_auto_topic_creation
        topics = await named_topics(context, request, names, may_create=may_create)
    brokers, cluster_id = known_brokers(context, request.caller.listener), cluster_id_of(context)
    counts = {each.partition_count for each in topics}
    rows = _partitions(request, brokers, max(counts, default=0))
    partitions = {count: encode_array(rows[:count], request.is_flexible) for count in counts}
    return MetadataResponse(
        brokers=[
            MetadataResponseBroker(node_id=each.broker_id, host=each.host, port=each.port)
            for each in brokers.reachable
        ],
        cluster_id=cluster_id,
        controller_id=brokers.leader_id,
        topics=[
            MetadataResponseTopic(
                error_code=request.note(each.code),
                name=each.name,
                partitions=partitions[each.partition_count],
            )
            for each in topics
        ],
    )


def _partitions(request: Request, brokers: Brokers, count: int) -> Sequence[bytes]:
    """Return the encoded partitions up to `count`.  They are the same for all topics: every member has a copy of each."""
    first = MetadataResponsePartition(
        error_code=brokers.partition_code,
        partition_index=0,
        leader_id=brokers.leader_id,
        leader_epoch=brokers.leader_epoch,
        replica_nodes=brokers.ids,
        isr_nodes=brokers.connected_ids,
        offline_replicas=brokers.offline_ids,
    )
    # The others differ only in their number.  A topic may have 10,000, and a copy is five times as fast as the codec.
    row = encode(first, request.version, request.is_flexible)
    head, tail = row[:PARTITION_INDEX_POSITION], row[PARTITION_INDEX_POSITION + INT32.size :]
    return [head + INT32.pack(number) + tail for number in range(count)]


APIS = (Api(METADATA, 0, 13, Operation.FIND_TOPICS, metadata),)
