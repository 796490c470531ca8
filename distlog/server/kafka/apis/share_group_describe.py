"""ShareGroupDescribe: the members of queues, including members that use distlog's own client.

Any other group gets GROUP_ID_NOT_FOUND.
"""

from collections import Counter
from dataclasses import dataclass

from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.share_group_describe import (
    SHARE_GROUP_DESCRIBE,
    Assignment,
    DescribedGroup,
    Member,
    ShareGroupDescribeRequest,
    ShareGroupDescribeResponse,
    TopicPartitions,
)
from distlog.server.kafka.steps.authorized_operations import OMITTED, group_operations
from distlog.server.kafka.steps.leadership import confirm_coordinator
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.steps.share_groups import assigned_topics, members_of, state_of
from distlog.server.kafka.wire.error_codes import Code, group_code_of
from distlog.state.groups.stored import check_group_name

# Kafka's name of the only assignor.
ASSIGNOR = "simple"
# Every member has all partitions of its topics, so the lists of all members could take gigabytes.
# Once the lists in a response reach this size, further members are shown without topics.
TOPICS_SIZE_MAX = 4 << 20
# The bytes that a response needs for a topic without its name, and for a partition.
TOPIC_SIZE = 24
PARTITION_SIZE = 4


@dataclass(slots=True)
class Room:
    """The bytes of `TOPICS_SIZE_MAX` that are left in one response."""

    size: int


async def share_group_describe(
    context: KafkaContext, request: Request, body: ShareGroupDescribeRequest
) -> ShareGroupDescribeResponse:
    names = dict.fromkeys(body.group_ids)
    try:
        await confirm_coordinator(context, request)
    except DistlogError as error:
        return ShareGroupDescribeResponse(groups=[_absent(request, each, error) for each in names])
    groups = []
    room = Room(TOPICS_SIZE_MAX)
    async for name in paced(names):
        try:
            groups.append(await _group(context, request, body, name, room))
        except DistlogError as error:
            groups.append(_absent(request, name, error))
    return ShareGroupDescribeResponse(groups=groups)


async def _group(
    context: KafkaContext, request: Request, body: ShareGroupDescribeRequest, name: str, room: Room
) -> DescribedGroup:
    """Describe a group, without the topics that the caller may not describe."""
    access = check_group(request, name)
    check_group_name(name)
    # Raises if the queue does not exist.
    context.log.queues.queue(name)
    present = members_of(context, name)
    state = state_of(context, name)
    shown = {topic for each in present for topic in each.topics}
    shown = shown if access is None else await access.allowed(access.allows, shown)
    assigned = {}
    counts = Counter[str]()
    for topic, uuid, count in assigned_topics(context, shown):
        assigned[topic] = TopicPartitions(topic_id=uuid, topic_name=topic, partitions=range(count))
        counts[topic] = count
    members = []
    async for each in paced(present):
        topics = [topic for topic in each.topics if topic in shown] if room.size > 0 else []
        own = [assigned[topic] for topic in topics if topic in assigned]
        for topic in topics:
            room.size -= 2 * len(topic) + TOPIC_SIZE + PARTITION_SIZE * counts[topic]
        members.append(
            Member(
                member_id=each.member_id,
                rack_id=each.rack or None,
                member_epoch=each.epoch,
                client_id=each.client_id,
                client_host=each.client_host,
                subscribed_topic_names=topics,
                assignment=Assignment(topic_partitions=own),
            )
        )
    epoch = max([1, *(each.epoch for each in present)])
    operations = OMITTED
    if body.include_authorized_operations:
        operations = group_operations(context, request, name)
    return DescribedGroup(
        group_id=name,
        group_state=state,
        group_epoch=epoch,
        assignment_epoch=epoch,
        assignor_name=ASSIGNOR,
        members=members,
        authorized_operations=operations,
    )


def _absent(request: Request, name: str, error: DistlogError) -> DescribedGroup:
    code = group_code_of(error)
    return DescribedGroup(
        error_code=request.note(code),
        error_message="there is no such share group" if code == Code.GROUP_ID_NOT_FOUND else None,
        group_id=name,
        group_state="",
        group_epoch=0,
        assignment_epoch=0,
        assignor_name="",
    )


APIS = (Api(SHARE_GROUP_DESCRIBE, 1, 1, Operation.DESCRIBE_GROUP, share_group_describe),)
