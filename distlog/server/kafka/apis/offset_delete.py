"""OffsetDelete: removes committed offsets of a group."""

from distlog.errors import DistlogError, InvalidRequest
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import DONE
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.offset_delete import (
    OFFSET_DELETE,
    OffsetDeleteRequest,
    OffsetDeleteResponse,
    OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
)
from distlog.server.kafka.steps.permission import check_group, topic_code
from distlog.server.kafka.wire.error_codes import Code, code_of, group_code_of


async def offset_delete(
    context: KafkaContext, request: Request, body: OffsetDeleteRequest
) -> OffsetDeleteResponse:
    access = None
    try:
        access = check_group(request, body.group_id)
        codes = {each.name: topic_code(each.name, access) async for each in paced(body.topics)}
        allowed = [
            TopicPartition(topic.name, each.partition_index)
            for topic in body.topics
            if not codes[topic.name]
            for each in topic.partitions
        ]
        async with write_deadline(context.limits.write_timeout_s):
            errors = iter(await context.log.groups.offsets.delete(body.group_id, allowed))
    except DistlogError as error:
        if access is not None:
            access.ended(error.reason)
        return OffsetDeleteResponse(error_code=request.note(group_code_of(error)))
    if access is not None:
        access.ended(DONE)
    topics = []
    for topic in body.topics:
        partitions = [
            OffsetDeleteResponsePartition(
                partition_index=each.partition_index,
                error_code=request.note(codes[topic.name] or _code_of(next(errors))),
            )
            for each in topic.partitions
        ]
        topics.append(OffsetDeleteResponseTopic(name=topic.name, partitions=partitions))
    return OffsetDeleteResponse(topics=topics)


def _code_of(error: DistlogError | None) -> int:
    if error is None:
        return 0
    # An offset cannot be deleted while members of the group read its topic.
    return Code.GROUP_SUBSCRIBED_TO_TOPIC if isinstance(error, InvalidRequest) else code_of(error)


APIS = (Api(OFFSET_DELETE, 0, 0, Operation.CHANGE_OFFSETS, offset_delete),)
