"""OffsetFetch: the committed offsets of one group, or of several groups from version 8 on.

With `require_stable`, a partition has an error while an open transaction may still change its
offset.  The client then asks again.

Followers answer too, because librdkafka cannot recover from NOT_COORDINATOR: its admin client
crashes the process (its issue 5040), and its consumer stalls (5586).
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from distlog.errors import DistlogError
from distlog.records.kafka.header import leader_epoch
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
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
from distlog.server.kafka.steps.leadership import confirm_groups
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.steps.queue_offsets import queue_offsets
from distlog.server.kafka.steps.topic_ids import OFFSETS_BY_ID, find_uuid, resolve
from distlog.server.kafka.wire.error_codes import Code, group_code_of
from distlog.state.groups.stored import CommittedOffset
from distlog.state.queues.copies import QUEUE_PREFIX
from distlog.state.tables import is_of_earlier_history

# None: all topics for which the group has committed offsets.
RequestedTopics = Sequence[OffsetFetchRequestTopic | OffsetFetchRequestTopics] | None
NO_OFFSET = CommittedOffset(0, 0, -1)
# librdkafka's RD_KAFKA_OFFSET_STORED, which makes it ask for the committed offset again.  If its
# assignment has changed during the request, it starts an unstable partition at the offset in the
# response.  With NO_OFFSET it would go on by `auto.offset.reset`, and skip or repeat records.
# All clients get this offset, because librdkafka can have any name.  The others ignore it.
ASK_AGAIN = CommittedOffset(0, 0, -1000)
# librdkafka sends this version from 1.6 on.  Older ones do not all retry an OffsetFetch.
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
    refusal = await confirm_groups(context, request)
    read = partial(_committed, context, request, refusal=refusal, is_stable=body.require_stable)
    if request.version < 8:
        group = await read(body.group_id, body.topics)
        topics = _topics(request, group, OffsetFetchResponseTopic, OffsetFetchResponsePartition)
        return OffsetFetchResponse(topics=topics, error_code=request.note(group.code))
    wanted = merged((each.group_id, each.topics) for each in body.groups)
    found = await together(lambda name: read(name, wanted[name]), [*wanted])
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
    context: KafkaContext,
    request: Request,
    group: str,
    wanted: RequestedTopics,
    *,
    refusal: DistlogError | None,
    is_stable: bool,
) -> GroupOffsets:
    """Return the committed offsets of a group, for topics that the client may describe."""
    access = request.access()
    by_id = request.version >= OFFSETS_BY_ID
    if group.startswith(QUEUE_PREFIX) and wanted is None and not by_id and refusal is None:
        return await _of_queue(context, request, group.removeprefix(QUEUE_PREFIX))
    named = merged((_key(each, by_id), each.partition_indexes) for each in wanted or ())
    find = partial(resolve, context.log, access=access, has_caught_up=refusal is None)
    topics = [
        (key, *find(key), list(dict.fromkeys(numbers or ())))
        async for key, numbers in paced(named.items())
    ]
    allowed = [
        TopicPartition(name, number)
        for _, name, code, numbers in topics
        if not code
        for number in numbers
    ]
    if refusal is None:
        try:
            check_group(request, group)
        except DistlogError as error:
            refusal = error
    if refusal is not None:
        return _refusal(request, GroupOffsets(group_code_of(refusal), topics, {}))
    offsets = context.log.groups.offsets
    found = offsets.committed_here(group, None if wanted is None else allowed)
    unstable = offsets.unstable(group) if is_stable else set()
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


async def _of_queue(context: KafkaContext, request: Request, name: str) -> GroupOffsets:
    try:
        found = await queue_offsets(context, request, name)
    except DistlogError as error:
        return _refusal(request, GroupOffsets(group_code_of(error), [], {}))
    numbers_of: dict[str, list[int]] = {}
    for topic, number in found:
        numbers_of.setdefault(topic, []).append(number)
    return GroupOffsets(0, [(topic, topic, 0, each) for topic, each in numbers_of.items()], found)


def _refusal(request: Request, refused: GroupOffsets) -> GroupOffsets:
    """Return a refusal with the codes after which the client asks the present coordinator.

    Each code that makes librdkafka look for the coordinator crashes its admin client.  So it gets
    a code that it only retries, and the closed connection makes it look.  Java's client and
    aiokafka would raise after these answers.

    librdkafka does not retry a request if its assignment has changed meanwhile.  From 2.4 on, it
    then makes a new request for each partition with STALE_MEMBER_EPOCH.
    """
    can_retry = request.caller.is_librdkafka and request.version >= LIBRDKAFKA_RETRIES
    if refused.code != Code.NOT_COORDINATOR or not can_retry:
        return refused
    # Metrics and traces keep the true cause.
    request.note(refused.code)
    request.closes_connection = True
    return refused._replace(code=Code.REQUEST_TIMED_OUT, partition_code=Code.STALE_MEMBER_EPOCH)


def _key(topic: OffsetFetchRequestTopic | OffsetFetchRequestTopics, by_id: bool) -> str | bytes:
    return topic.topic_id if by_id and isinstance(topic, OffsetFetchRequestTopics) else topic.name


def _topics[Topic](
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
            if own:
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
