"""DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.

The offset of a share group in a partition is where the queue's unfinished records begin.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.queues.queue_admin import PartitionView
from distlog.cluster.reads.status import PartitionDescription
from distlog.errors import DistlogError, OffsetOutOfRange, ShardUnavailable
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import DONE, Access
from distlog.server.common.queue_rights import check_new_topic
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import merged, paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages import alter_share_group_offsets as altering
from distlog.server.kafka.messages import delete_share_group_offsets as deleting
from distlog.server.kafka.messages import describe_share_group_offsets as describing
from distlog.server.kafka.steps.leadership import confirm_coordinator
from distlog.server.kafka.steps.permission import check_group, topic_code
from distlog.server.kafka.steps.share_groups import share_refusal_of
from distlog.server.kafka.steps.topic_ids import find_uuid
from distlog.server.kafka.wire.error_codes import Code, code_of
from distlog.server.kafka.wire.schema import ZERO_UUID
from distlog.state.groups.stored import check_group_name

Topics = Sequence[describing.DescribeShareGroupOffsetsRequestTopic]
NO_OFFSETS = "the share group has no offsets in this topic"


async def describe_offsets(
    context: KafkaContext, request: Request, body: describing.DescribeShareGroupOffsetsRequest
) -> describing.DescribeShareGroupOffsetsResponse:
    groups = []
    unconfirmed = None
    try:
        await confirm_coordinator(context, request)
    except DistlogError as error:
        unconfirmed = error
    named = merged((each.group_id, each.topics) for each in body.groups)
    async for name, wanted in paced(named.items()):
        found: dict[str, Any]
        if unconfirmed:
            found = _refused(request, unconfirmed)
        else:
            try:
                found = {"topics": await _described(context, request, name, wanted)}
            except DistlogError as error:
                found = _refused(request, error)
        groups.append(describing.DescribeShareGroupOffsetsResponseGroup(group_id=name, **found))
    return describing.DescribeShareGroupOffsetsResponse(groups=groups)


async def _described(
    context: KafkaContext, request: Request, name: str, wanted: Topics | None
) -> list[describing.DescribeShareGroupOffsetsResponseTopic]:
    """Describe the partitions of a queue.

    Args:
        wanted: None stands for all partitions in which the queue has begun, as far as the caller
            may describe their topics.
    """
    access = check_group(request, name)
    views = await _views(context, name)
    topics = []
    if wanted is None:
        named = merged((each.topic, [each.partition]) for each in views)
    else:
        named = merged((each.topic_name, each.partitions) for each in wanted)
    async for topic, numbers in paced(named.items()):
        if wanted is None and access is not None and not access.allows(topic):
            continue
        code = topic_code(topic, access)
        partitions = [
            _partition(
                request, number, code, None if code else views.get(TopicPartition(topic, number))
            )
            async for number in paced(numbers or ())
        ]
        topics.append(
            describing.DescribeShareGroupOffsetsResponseTopic(
                topic_name=topic, topic_id=_uuid(context, topic, code), partitions=partitions
            )
        )
    return topics


async def _views(context: KafkaContext, name: str) -> Mapping[TopicPartition, PartitionView]:
    if context.log.queue_admin.configs(name) is None:
        return {}
    view = await context.log.queues_across_shards.describe(name)
    return {each.partition: each for each in view.partitions}


def _partition(
    request: Request, number: int, code: int, view: PartitionView | None
) -> describing.DescribeShareGroupOffsetsResponsePartition:
    return describing.DescribeShareGroupOffsetsResponsePartition(
        partition_index=number,
        start_offset=-1 if view is None else view.start_offset,
        leader_epoch=0,
        lag=-1 if view is None else view.waiting_count + view.locked_count + view.delayed_count,
        error_code=request.note(code),
    )


async def alter_offsets(
    context: KafkaContext, request: Request, body: altering.AlterShareGroupOffsetsRequest
) -> altering.AlterShareGroupOffsetsResponse:
    async def alter(access: Access | None) -> list[altering.AlterShareGroupOffsetsResponseTopic]:
        offsets = dict[TopicPartition, int]()
        topics = []
        async for topic in paced(body.topics):
            name = topic.topic_name
            partitions = []
            refused = topic_code(name, access)
            foreign = {} if refused else await _foreign_partitions(context, topic)
            async for each in paced(topic.partitions):
                partition = TopicPartition(name, each.partition_index)
                code = refused
                problem = None
                if not refused:
                    code, problem = _check(context, partition, each.start_offset, foreign)
                if not code:
                    offsets[partition] = each.start_offset
                partitions.append(
                    altering.AlterShareGroupOffsetsResponsePartition(
                        partition_index=each.partition_index,
                        error_code=request.note(code),
                        error_message=problem,
                    )
                )
            topics.append(
                altering.AlterShareGroupOffsetsResponseTopic(
                    topic_name=name, topic_id=_uuid(context, name, refused), partitions=partitions
                )
            )
        if offsets:
            await context.log.queue_admin.configure(body.group_id, {})
            check = partial(check_new_topic, access)
            await context.log.queue_admin.reset(body.group_id, offsets, check)
        return topics

    fields = await _change(context, request, body.group_id, alter)
    return altering.AlterShareGroupOffsetsResponse(**fields)


async def _foreign_partitions(
    context: KafkaContext, topic: altering.AlterShareGroupOffsetsRequestTopic
) -> dict[TopicPartition, PartitionDescription]:
    """Describe the named partitions that data shards have.  Raises ShardUnavailable."""
    numbers = {each.partition_index for each in topic.partitions}
    return await context.log.shards.owners.describe(
        each.name
        for found in context.log.queues.find_topics([topic.topic_name])
        for each in found.partitions
        if each.shard != CONTROLLER and each.name.partition in numbers
    )


def _check(
    context: KafkaContext,
    partition: TopicPartition,
    offset: int,
    foreign: Mapping[TopicPartition, PartitionDescription],
) -> tuple[int, str | None]:
    try:
        extent = foreign.get(partition) or context.log.reads.extent(partition)
        if not 0 <= offset <= extent.high_watermark:
            raise OffsetOutOfRange(offset, extent.start_offset, extent.high_watermark)
    except ShardUnavailable:
        # The partition is moving.  Clients repeat only a request that fails as a whole.
        raise
    except DistlogError as error:
        return code_of(error), str(error)
    return Code.NONE, None


async def delete_offsets(
    context: KafkaContext, request: Request, body: deleting.DeleteShareGroupOffsetsRequest
) -> deleting.DeleteShareGroupOffsetsResponse:
    async def delete(access: Access | None) -> list[deleting.DeleteShareGroupOffsetsResponseTopic]:
        admin = context.log.queue_admin
        topics = []
        names = (each.topic_name for each in body.topics)
        codes = {name: topic_code(name, access) async for name in paced(names)}
        begun = set() if all(codes.values()) else await _topics_of_empty(context, body.group_id)
        async for name, refused in paced(codes.items()):
            code = refused
            problem = None
            if not code and name not in begun:
                code = Code.UNKNOWN_TOPIC_OR_PARTITION
                problem = NO_OFFSETS
            elif not code:
                await admin.delete(body.group_id, name)
            topics.append(
                deleting.DeleteShareGroupOffsetsResponseTopic(
                    topic_name=name,
                    topic_id=_uuid(context, name, code),
                    error_code=request.note(code),
                    error_message=problem,
                )
            )
        return topics

    fields = await _change(context, request, body.group_id, delete)
    return deleting.DeleteShareGroupOffsetsResponse(**fields)


async def _topics_of_empty(context: KafkaContext, name: str) -> set[str]:
    """Return the topics in which a queue has begun.  Raises GroupNotFound and GroupNotEmpty."""
    await context.log.queue_admin.require_empty(name)
    return set(context.log.queue_admin.topics(name))


async def _change[Result](
    context: KafkaContext,
    request: Request,
    name: str,
    change: Callable[[Access | None], Awaitable[Result]],
) -> dict[str, Any]:
    """Change the offsets of a group if the policy allows it; return the fields of the response."""
    access = None
    outcome = DONE
    try:
        access = check_group(request, name)
        check_group_name(name)
        await confirm_coordinator(context, request)
        async with write_deadline(context.limits.write_timeout_s):
            fields: dict[str, Any] = {"responses": await change(access)}
    except DistlogError as error:
        fields = _refused(request, error)
        outcome = error.reason
    if access is not None:
        access.ended(outcome)
    return fields


def _refused(request: Request, error: DistlogError) -> dict[str, Any]:
    code, problem = share_refusal_of(error)
    return {"error_code": request.note(code), "error_message": problem}


def _uuid(context: KafkaContext, topic: str, code: int) -> bytes:
    return ZERO_UUID if code else find_uuid(context.log, topic)


APIS = (
    Api(describing.DESCRIBE_SHARE_GROUP_OFFSETS, 0, 1, Operation.READ_OFFSETS, describe_offsets),
    Api(altering.ALTER_SHARE_GROUP_OFFSETS, 0, 0, Operation.CHANGE_OFFSETS, alter_offsets),
    Api(deleting.DELETE_SHARE_GROUP_OFFSETS, 0, 0, Operation.CHANGE_OFFSETS, delete_offsets),
)
