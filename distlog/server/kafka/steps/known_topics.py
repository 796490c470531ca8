"""Looks up topics for Metadata, DescribeTopicPartitions and ListConfigResources.

If a client asks for a topic that does not exist, and may create it, the node creates the topic, as
Kafka does by default.  A follower asks the leader to create the topic.
"""

import asyncio
from collections.abc import Iterable, Sequence

from distlog.errors import DistlogError, NoLeader, TopicExists
from distlog.security.operations import Operation
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import CHECKS_PER_STEP, DONE
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.steps.leadership import confirm_metadata
from distlog.server.kafka.steps.permission import refusal_of
from distlog.server.kafka.steps.topic_ids import name_of, uuid_of
from distlog.server.kafka.wire.error_codes import Code, metadata_code_of
from distlog.server.kafka.wire.schema import ZERO_UUID

# How many topics one request creates.  A client that wants more asks again.
CREATED_COUNT_MAX = 100
# Kafka fills these topics itself, so the node never creates them on demand.  A tool such as Burrow
# would take an empty topic for an idle cluster.
INTERNAL_TOPICS = frozenset(
    ("__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata")
)


class KnownTopic:
    """One topic of a response."""

    __slots__ = (
        "code",
        "epoch_offsets",
        "name",
        "partition_count",
        "placement",
        "replication_factor",
        "uuid",
    )

    def __init__(self, name: str | None, uuid: bytes = ZERO_UUID) -> None:
        # None: the client has asked by a UUID, and gets an error.
        self.name = name
        self.uuid = uuid
        self.partition_count = 0
        # The shard of each partition.
        self.placement: tuple[int, ...] = ()
        # The leader epoch offset of each partition.
        self.epoch_offsets: tuple[int, ...] = ()
        self.code = 0
        # 0: the topic has no stored replication factor.
        self.replication_factor = 0


async def all_topics(context: KafkaContext, request: Request) -> list[KnownTopic]:
    """Return the topics that the client may describe."""
    access = request.access()
    found = []
    try:
        for count, name in enumerate(context.log.reads.partition_counts()):
            if access is not None and count % CHECKS_PER_STEP == 0:
                await asyncio.sleep(0)
            if access is None or access.allows(name):
                found.append(KnownTopic(name))
                _refresh(context, found[-1])
    except NoLeader:
        # This node has no state yet, or does not know the policy.
        # The client sees no leader, and asks again.
        return []
    return [each for each in found if not each.code]


async def identified_topics(
    context: KafkaContext, request: Request, uuids: Iterable[bytes]
) -> list[KnownTopic]:
    """Return the topics with these UUIDs.  A topic that is unknown or refused has no name."""
    topics = [KnownTopic(None, uuid) for uuid in uuids]
    try:
        if any(name_of(context.log, each.uuid) is None for each in topics):
            await request.caller.catch_up(confirm_metadata(context))
        access = request.access()
        async for topic in paced(topics):
            name = name_of(context.log, topic.uuid)
            if name is None:
                topic.code = Code.UNKNOWN_TOPIC_ID
            elif refusal := refusal_of(name, access, metadata_code_of):
                topic.code = refusal.code
            else:
                topic.name = name
                _refresh(context, topic)
    except DistlogError as error:
        for topic in topics:
            if topic.name is None:
                topic.code = metadata_code_of(error)
    return topics


async def named_topics(
    context: KafkaContext, request: Request, names: Iterable[str], *, may_create: bool
) -> list[KnownTopic]:
    """Return the topics with these names, each with its partition count or its error."""
    access = request.access()
    topics = []
    async for name in paced(names):
        topic = KnownTopic(name)
        if refusal := refusal_of(name, access, metadata_code_of):
            topic.code = refusal.code
        else:
            _refresh(context, topic)
        topics.append(topic)
    if missing := [each for each in topics if each.code == Code.UNKNOWN_TOPIC_OR_PARTITION]:
        await _find_or_create(context, request, missing, may_create=may_create)
    return topics


def _refresh(context: KafkaContext, topic: KnownTopic) -> None:
    assert topic.name is not None, "a topic is looked up by its name"
    try:
        topic.placement = context.log.reads.placement(topic.name)
        topic.epoch_offsets = context.log.reads.epoch_offsets(topic.name)
        topic.partition_count = len(topic.placement)
        topic.code = 0
        topic.uuid = uuid_of(context.log, topic.name)
        topic.replication_factor = context.log.reads.settings(topic.name).configs.replication_factor
    except DistlogError as error:
        topic.code = metadata_code_of(error)


async def _find_or_create(
    context: KafkaContext, request: Request, missing: Sequence[KnownTopic], *, may_create: bool
) -> None:
    """Create missing topics if the client wants that.

    Confirm first that the cluster does not have these topics.
    """
    try:
        await request.caller.catch_up(confirm_metadata(context))
        # Catching up may have changed the policy, too.
        access = request.access()
        async for topic in paced(missing):
            if access is None or access.allows(topic.name or ""):
                _refresh(context, topic)
            else:
                topic.code = Code.TOPIC_AUTHORIZATION_FAILED
        if not may_create:
            return
        absent = [
            each
            for each in missing
            if each.code == Code.UNKNOWN_TOPIC_OR_PARTITION and each.name not in INTERNAL_TOPICS
        ]
        for topic in absent[:CREATED_COUNT_MAX]:
            await _create(context, request, topic)
        for topic in absent[CREATED_COUNT_MAX:]:
            topic.code = Code.LEADER_NOT_AVAILABLE
    except DistlogError as error:
        for topic in missing:
            if topic.code:
                topic.code = metadata_code_of(error)


async def _create(context: KafkaContext, request: Request, topic: KnownTopic) -> None:
    assert topic.name is not None, "a topic is created by its name"
    access = request.access(Operation.CREATE_TOPIC)
    if access is not None and (refusal := refusal_of(topic.name, access, metadata_code_of)):
        topic.code = refusal.code
        return
    outcome = DONE
    try:
        async with write_deadline(context.limits.write_timeout_s):
            await context.log.admin.create_topic_by_leader(topic.name)
        # The leader has the topic, and this node will have it soon.
        await confirm_metadata(context)
    except TopicExists:
        # Another client was faster.
        pass
    except DistlogError as error:
        topic.code = metadata_code_of(error)
        outcome = error.reason
        return
    finally:
        if access is not None:
            access.ended(outcome)
    _refresh(context, topic)
