"""ConsumerGroupDescribe: the members of groups that use Kafka's consumer protocol.

Any other group gets GROUP_ID_NOT_FOUND, after which admin clients send DescribeGroups.
"""

from collections.abc import Container, Iterable
from itertools import groupby

from distlog.errors import DistlogError, GroupNotFound
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.consumer_group_describe import (
    CONSUMER_GROUP_DESCRIBE,
    Assignment,
    ConsumerGroupDescribeRequest,
    ConsumerGroupDescribeResponse,
    DescribedGroup,
    Member,
    TopicPartitions,
)
from distlog.server.kafka.steps.authorized_operations import OMITTED, group_operations
from distlog.server.kafka.steps.leadership import confirm_groups
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.steps.topic_ids import uuid_of
from distlog.server.kafka.wire.error_codes import Code, group_code_of
from distlog.state.groups.consumer import Subscription
from distlog.state.groups.epochs import PROTOCOL_PREFIX, epoch_in
from distlog.state.groups.stored import check_group_name

# Kafka's number for a member of the consumer protocol.
CONSUMER_MEMBER = 1


async def consumer_group_describe(
    context: KafkaContext, request: Request, body: ConsumerGroupDescribeRequest
) -> ConsumerGroupDescribeResponse:
    refusal = await confirm_groups(context, request)
    groups = []
    async for name in paced(dict.fromkeys(body.group_ids)):
        if refusal:
            groups.append(_absent(request, name, refusal))
            continue
        try:
            groups.append(await _group(context, request, body, name))
        except DistlogError as error:
            groups.append(_absent(request, name, error))
    return ConsumerGroupDescribeResponse(groups=groups)


async def _group(
    context: KafkaContext, request: Request, body: ConsumerGroupDescribeRequest, name: str
) -> DescribedGroup:
    """Describe a group, without the topics that the caller may not describe."""
    access = check_group(request, name)
    groups = context.log.groups
    check_group_name(name)
    view = groups.describe_here(name)
    if not view.has_epochs:
        raise GroupNotFound(name)
    owned = groups.assignments(view)
    targets = groups.targets(view)
    subscriptions = [Subscription.decode(each.subscription) async for each in paced(view.members)]
    topics = {each.topic for partitions in (*owned, *targets.values()) for each in partitions}
    topics.update(*(each.names for each in subscriptions))
    shown = {each async for each in paced(topics) if access is None or access.allows(each)}
    existing = (shown & context.log.reads.partition_counts().keys()) if shown else shown
    members = [
        Member(
            member_id=member.member_id,
            instance_id=member.instance_id or None,
            rack_id=subscription.rack or None,
            member_epoch=epoch_in(member.assignment),
            client_id=member.client_id,
            client_host=member.client_host,
            subscribed_topic_names=[each for each in subscription.names if each in shown],
            subscribed_topic_regex=subscription.pattern,
            assignment=_assignment(context, partitions, existing),
            target_assignment=_assignment(context, targets.get(member.member_id, ()), existing),
            member_type=CONSUMER_MEMBER,
        )
        for member, subscription, partitions in zip(view.members, subscriptions, owned, strict=True)
    ]
    operations = OMITTED
    if body.include_authorized_operations:
        operations = group_operations(context, request, name)
    return DescribedGroup(
        group_id=name,
        group_state=view.state,
        group_epoch=view.generation,
        assignment_epoch=view.generation,
        assignor_name=view.protocol.removeprefix(PROTOCOL_PREFIX),
        members=members,
        authorized_operations=operations,
    )


def _assignment(
    context: KafkaContext, partitions: Iterable[TopicPartition], shown: Container[str]
) -> Assignment:
    topics = [
        TopicPartitions(
            topic_id=uuid_of(context.log, topic),
            topic_name=topic,
            partitions=[each.partition for each in found],
        )
        for topic, found in groupby(sorted(partitions), lambda each: each.topic)
        if topic in shown
    ]
    return Assignment(topic_partitions=topics)


def _absent(request: Request, name: str, error: DistlogError) -> DescribedGroup:
    code = group_code_of(error)
    is_other = code == Code.GROUP_ID_NOT_FOUND
    return DescribedGroup(
        error_code=request.note(code),
        error_message="there is no such group with group.protocol=consumer" if is_other else None,
        group_id=name,
        group_state="",
        group_epoch=0,
        assignment_epoch=0,
        assignor_name="",
    )


APIS = (Api(CONSUMER_GROUP_DESCRIBE, 0, 1, Operation.DESCRIBE_GROUP, consumer_group_describe),)
