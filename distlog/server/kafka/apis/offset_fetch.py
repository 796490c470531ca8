"""OffsetFetch: the committed offsets of one group, or of several groups from version 8 on.

With `require_stable`, a partition has an error while an open transaction may still change its
offset.  The client then asks again.

Followers answer librdkafka too, because it cannot recover from NOT_COORDINATOR: its admin client
crashes the process (its issue 5040), and its consumer stalls (5586).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, TypeVar

from distlog.errors import DistlogError
from distlog.records.kafka.header import leader_epoch
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import read_deadline
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import merged, paced, together
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.offset_fetch import (
    OFFSET_FETCH,
    OffsetFetchRequest,
    OffsetFetchRequestTopic,
    OffsetFetchRequestTopics,
    OffsetFetchResponse,
    OffsetFetchResponseGroup,
    OffsetFetchResponsePartition,
    OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
)
from distlog.server.kafka.steps.brokers import all_brokers
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.steps.topic_ids import OFFSETS_BY_ID, find_uuid, resolve
from distlog.server.kafka.wire.error_codes import Code, group_code_of
from distlog.state.groups.stored import CommittedOffset
from distlog.state.tables import is_of_earlier_history

Topic = TypeVar("Topic")
# None: all topics for which the group has committed offsets.
RequestedTopics = Sequence[OffsetFetchRequestTopic | OffsetFetchRequestTopics] | None
NO_OFFSET = CommittedOffset(0, 0, -1)
# librdkafka's RD_KAFKA_OFFSET_STORED, which makes it ask for the committed offset again.  If its
# assignment has changed during the request, it starts an unstable partition at the offset in the
# response.  With NO_OFFSET it would go on by `auto.offset.reset`, and skip or repeat records.
ASK_AGAIN = CommittedOffset(0, 0, -1000)
# librdkafka sends this version from 1.6 on.  Older ones do not all retry after KAFKA_STORAGE_ERROR.
LIBRDKAFKA_RETRIES = 7


class GroupOffsets(NamedTuple):
    """One group of a response."""

    # The error for the whole group.
    code: int
    # For each topic: its key in the response (name or UUID), its name, its error, its partitions.
    topics: Sequence[tuple[str | bytes, str, int, Sequence[int]]]
    offsets: Mapping[TopicPartition, CommittedOffset]
    unstable: Collection[TopicPartition] = ()
    # The error for each partition, if it differs from `code`.
    partition_code: int = Code.NONE


async def offset_fetch(
    context: KafkaContext, request: Request, body: OffsetFetchRequest
) -> OffsetFetchResponse:
    if request.version < 8:
        group = await _committed(
            context, request, body.group_id, body.topics, is_stable=body.require_stable
        )
        topics = _topics(request, group, OffsetFetchResponseTopic, OffsetFetchResponsePartition)
        return OffsetFetchResponse(topics=topics, error_code=request.note(group.code))
    wanted = merged((each.group_id, each.topics) for each in body.groups)
    found = await together(
        lambda name: _committed(
            context, request, name, wanted[name], is_stable=body.require_stable
        ),
        [*wanted],
    )
    groups = [
        OffsetFetchResponseGroup(
            group_id=name,
            topics=_topics(request, each, OffsetFetchResponseTopics, OffsetFetchResponsePartitions),
            error_code=request.note(each.code),
        )
        async for name, each in paced(zip(wanted, found, strict=True))
    ]
    return OffsetFetchResponse(groups=groups)


async def _committed(
    context: KafkaContext, request: Request, group: str, wanted: RequestedTopics, *, is_stable: bool
) -> GroupOffsets:
    """Return the committed offsets of a group, for topics that the client may describe."""
    access = request.access()
    by_id = request.version >= OFFSETS_BY_ID
    named = merged((_key(each, by_id), each.partition_indexes) for each in wanted or ())
    topics = [
        (key, *resolve(context.log, key, access), list(dict.fromkeys(numbers or ())))
        async for key, numbers in paced(named.items())
    ]
    allowed = [
        TopicPartition(name, number)
        for _, name, code, numbers in topics
        if not code
        for number in numbers
    ]
    offsets = context.log.groups.offsets
    read = offsets.committed_at_any_node if request.caller.is_librdkafka else offsets.committed
    try:
        check_group(request, group)
        async with read_deadline(context.limits.read_timeout_s):
            found = await read(group, None if wanted is None else allowed)
        unstable = offsets.unstable(group) if is_stable else set()
    except DistlogError as error:
        return _refusal(request, GroupOffsets(group_code_of(error), topics, {}))
    # Hide leader epochs that may stem from another cluster:
    # - An epoch later than the current epoch was copied.  Java's consumer would ignore all metadata
    #   until this cluster has reached that epoch.
    # - An epoch from before a restore may be a copy too.  OffsetForLeaderEpoch would then rewind
    #   the consumer.
    shards = all_brokers(context)
    for partition, offset in found.items():
        epoch_offset = context.log.reads.epoch_offset(partition)
        epoch = leader_epoch(shards[context.log.reads.shard_of(partition)].term, epoch_offset)
        term = offset.leader_epoch - epoch_offset
        if offset.leader_epoch > epoch or is_of_earlier_history(term, epoch - epoch_offset):
            found[partition] = offset._replace(leader_epoch=-1)
    found = {partition: each for partition, each in found.items() if partition not in unstable}
    if wanted is None:
        numbers_of: dict[str, list[int]] = {}
        for topic, number in (*found, *sorted(unstable)):
            numbers_of.setdefault(topic, []).append(number)
        async for name, numbers in paced(numbers_of.items()):
            if access is None or access.allows(name):
                topics.append((find_uuid(context.log, name) if by_id else name, name, 0, numbers))
    return GroupOffsets(0, topics, found, unstable)


def _refusal(request: Request, refused: GroupOffsets) -> GroupOffsets:
    """Return a refusal with the codes after which the client asks the present coordinator.

    After NOT_COORDINATOR, librdkafka's consumer never asks again, and reads nothing (its issue
    5586).  Only KAFKA_STORAGE_ERROR makes it both look for the coordinator and retry.

    librdkafka does not retry a request if its assignment has changed meanwhile.  From 2.4 on, it
    then makes a new request for each partition with STALE_MEMBER_EPOCH.
    """
    can_retry = request.caller.is_librdkafka and request.version >= LIBRDKAFKA_RETRIES
    # A request for all topics comes from the admin API, which never retries.
    if refused.code != Code.NOT_COORDINATOR or not can_retry or not refused.topics:
        return refused
    # Metrics and traces keep the true cause.
    request.note(refused.code)
    return refused._replace(code=Code.KAFKA_STORAGE_ERROR, partition_code=Code.STALE_MEMBER_EPOCH)


def _key(topic: OffsetFetchRequestTopic | OffsetFetchRequestTopics, by_id: bool) -> str | bytes:
    return topic.topic_id if by_id and isinstance(topic, OffsetFetchRequestTopics) else topic.name


def _topics(
    request: Request,
    group: GroupOffsets,
    topic_type: Callable[..., Topic],
    partition_type: Callable[..., object],
) -> list[Topic]:
    """Return the topics of a group.

    Kafka declares two sets of types with the same fields, before and from version 8.

    Each partition repeats the error of the group.  Some clients check only partitions: they would
    conclude that the group has no commits, and skip records.
    """
    topics = []
    for key, name, refused, numbers in group.topics:
        code = request.note(group.partition_code or group.code or refused)
        partitions = []
        for number in numbers:
            partition = TopicPartition(name, number)
            found = group.offsets.get(partition, NO_OFFSET)
            own = Code.UNSTABLE_OFFSET_COMMIT if partition in group.unstable else Code.NONE
            if own and request.caller.is_librdkafka:
                found = ASK_AGAIN
            partitions.append(
                partition_type(
                    partition_index=number,
                    committed_offset=found.offset,
                    committed_leader_epoch=found.leader_epoch,
                    metadata=found.metadata,
                    error_code=code or request.note(own),
                )
            )
        field = "topic_id" if isinstance(key, bytes) else "name"
        topics.append(topic_type(**{field: key}, partitions=partitions))
    return topics


APIS = (Api(OFFSET_FETCH, 1, 10, Operation.READ_OFFSETS, offset_fetch),)
