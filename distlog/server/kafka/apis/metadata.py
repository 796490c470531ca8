"""Metadata: the brokers, the topics, and their leader."""

import asyncio
from contextlib import suppress
from functools import cache, partial

from distlog.base.shard_roles import CONTROLLER
from distlog.errors import DistlogError
from distlog.records.kafka.header import leader_epoch
from distlog.security.operations import Operation
from distlog.server.common.deadlines import catch_up
from distlog.server.kafka.handling.caller import AIOKAFKA_METADATA_VERSION
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Parts, Request
from distlog.server.kafka.messages.metadata import (
    METADATA,
    MetadataRequest,
    MetadataResponse,
    MetadataResponseBroker,
    MetadataResponsePartition,
    MetadataResponseTopic,
)
from distlog.server.kafka.steps.authorized_operations import (
    OMITTED,
    cluster_operations,
    topic_operations,
)
from distlog.server.kafka.steps.brokers import (
    NO_BROKER_ID,
    NO_STATE,
    NO_WAY_OUT,
    Broker,
    ShardBrokers,
    all_brokers,
    cluster_id_of,
    hang_up,
    is_dead_end,
)
from distlog.server.kafka.steps.known_topics import all_topics, identified_topics, named_topics
from distlog.server.kafka.steps.missing_leaders import missing_leader_id
from distlog.server.kafka.wire.codec import INT32, encode, encode_array
from distlog.server.kafka.wire.error_codes import Code
from distlog.server.kafka.wire.schema import ZERO_UUID, Array

# In every version, the number of a partition follows its error code.
PARTITION_INDEX_POSITION = 2
TOPIC_ID_VERSION = 12


async def metadata(
    context: KafkaContext, request: Request, body: MetadataRequest
) -> MetadataResponse | Parts:
    request.caller.metadata_version = request.version
    if not context.log.shards.own.serves_clients:
        # This node would name the wrong cluster and brokers.
        return hang_up(context, request, context.log.shards.own.message)
    await _meet_peers(context)
    may_lack_topics = _may_lack_topics(context, request)
    # Version 0 has no null: an empty list means all topics.
    if body.topics is None or (request.version == 0 and not body.topics):
        if request.caller.is_node_stale:
            # Any list would be wrong.
            return hang_up(context, request, context.gate.authorizer.staleness)
        if may_lack_topics:
            # Most clients take any list for the truth.
            with suppress(DistlogError):
                await catch_up(context.log, context.limits.read_timeout_s)
        is_incomplete = _may_lack_topics(context, request)
        topics = await all_topics(context, request)
    elif request.version >= TOPIC_ID_VERSION and (
        uuids := dict.fromkeys(each.topic_id for each in body.topics if each.topic_id != ZERO_UUID)
    ):
        # As in Kafka, one UUID makes the node ignore all names.
        topics = await identified_topics(context, request, uuids)
        is_incomplete = False
    else:
        names = dict.fromkeys(each.name or "" for each in body.topics)
        may_create = context.creates_topics and body.allow_auto_topic_creation
        topics = await named_topics(context, request, names, may_create=may_create)
        codes = {each.code for each in topics}
        is_incomplete = may_lack_topics and Code.LEADER_NOT_AVAILABLE in codes
    described = topics if body.include_topic_authorized_operations else ()
    names_shown = [each.name for each in described if each.name and not each.code]
    operations = await topic_operations(context, request, names_shown)
    brokers = all_brokers(context, request.caller.listener)
    may_be_aiokafka = not request.caller.software and request.version <= AIOKAFKA_METADATA_VERSION
    # A member of kafka-python ends if it gets no list while it searches for its coordinator.
    needs_list = request.caller.needs_live_broker and request.caller.awaits_coordinator
    if is_dead_end(context, brokers) and not needs_list:
        # A running aiokafka names its topics, and its FindCoordinator may follow on this
        # connection.  At its start it names none, and must try its next address.
        if not (may_be_aiokafka and body.topics):
            return hang_up(context, request, NO_WAY_OUT)
        is_incomplete = True
    cluster_id = cluster_id_of(context)
    # Thousands of topics share a few lists of partitions.
    partitions_of = cache(
        partial(_partitions, request, brokers, missing_leader_id(context, request, brokers))
    )
    # A transactional producer or an admin client of librdkafka 2.10 or later hangs if a group's
    # coordinator vanishes from this list before the client has found the next one.  So the list
    # includes recently lost brokers if the request names topics, or is the one that librdkafka
    # sends on each new connection.  The others come from tools, which would wait for a lost broker.
    lists_lost = body.topics or (request.caller.is_librdkafka and body.topics is not None)
    listed: list[Broker] = []
    for shard in brokers.values():
        listed += shard.reachable + (shard.lost if lists_lost else ())
    if is_incomplete and may_be_aiokafka:
        # aiokafka forgets a topic that is missing or has an error, and its group then idles for
        # five minutes.  It ignores a response without brokers.  Other clients need the list:
        # librdkafka and kafka-go would drop their brokers, and kafka-python would raise.
        listed = []
    elif not listed and not may_be_aiokafka:
        # librdkafka would drop all its brokers, and might never connect again.
        return hang_up(context, request, NO_STATE)
    operations_on_cluster = OMITTED
    if body.include_cluster_authorized_operations:
        operations_on_cluster = cluster_operations(context, request)
    return MetadataResponse(
        brokers=[
            MetadataResponseBroker(
                node_id=each.broker_id, host=each.host, port=each.port, rack=each.rack
            )
            for each in listed
        ],
        cluster_id=cluster_id,
        controller_id=brokers[CONTROLLER].controller_id,
        cluster_authorized_operations=operations_on_cluster,
        topics=[
            MetadataResponseTopic(
                error_code=request.note(each.code),
                name=each.name,
                topic_id=each.uuid,
                partitions=partitions_of(
                    each.placement, each.epoch_offsets, each.replication_factor
                ),
                topic_authorized_operations=operations.get(each.name or "", OMITTED),
            )
            for each in topics
        ],
    )


def _may_lack_topics(context: KafkaContext, request: Request) -> bool:
    """Tell whether this node may be unable to show topics that clients have used for a while.

    A restarted node has only the topics of its checkpoint, until a leader has confirmed a read.
    Hearing a leader is not enough, because a new one begins with an old commit index.
    """
    log = context.log
    return log.attached is None or not log.policy.has_caught_up or request.caller.is_node_stale


async def _meet_peers(context: KafkaContext) -> None:
    """Wait until a restarted node can list the other voters, and those of other shards.

    One of those voters may be a group's coordinator, and librdkafka hangs if it is missing.
    """
    voters_seen = context.log.peers.voters_seen
    if not voters_seen.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(context.limits.read_timeout_s):
                await voters_seen.wait()
    await context.log.links.wait_for_views()


def _partitions(
    request: Request,
    shards: ShardBrokers,
    missing_id: int,
    placement: tuple[int, ...],
    epoch_offsets: tuple[int, ...],
    replication_factor: int,
) -> Array[MetadataResponsePartition]:
    """Return the encoded array of a topic's partitions.  `missing_id` stands for no leader."""
    # The partitions with one shard and one offset differ only in their number.  A topic may have
    # 10,000 partitions, and copying a row is five times as fast as the codec.
    kinds = list(zip(placement, epoch_offsets, strict=True))
    heads = {}
    tails = {}
    replica_count = shards.replica_count(placement, replication_factor)
    for shard, offset in set(kinds):
        brokers = shards[shard]
        replicas = brokers.replicas(replica_count)
        first = MetadataResponsePartition(
            error_code=brokers.partition_code,
            partition_index=0,
            leader_id=missing_id if brokers.leader_id == NO_BROKER_ID else brokers.leader_id,
            leader_epoch=leader_epoch(brokers.term, offset),
            replica_nodes=replicas.ids,
            isr_nodes=replicas.in_sync_ids,
            offline_replicas=replicas.offline_ids,
        )
        row = encode(first, request.version, request.is_flexible)
        heads[shard, offset] = row[:PARTITION_INDEX_POSITION]
        tails[shard, offset] = row[PARTITION_INDEX_POSITION + INT32.size :]
    rows = [heads[each] + INT32.pack(number) + tails[each] for number, each in enumerate(kinds)]
    return encode_array(rows, request.is_flexible)


APIS = (Api(METADATA, 0, 13, Operation.FIND_TOPICS, metadata),)
