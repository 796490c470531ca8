"""ListGroups, DescribeGroups and DeleteGroups: administration of consumer and share groups."""

import asyncio
from functools import partial

from msgspec.structs import replace

from distlog.errors import DistlogError, GroupNotFound, NotLeader
from distlog.security.operations import Operation
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import DONE
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced, together
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.delete_groups import (
    DELETE_GROUPS,
    DeletableGroupResult,
    DeleteGroupsRequest,
    DeleteGroupsResponse,
)
from distlog.server.kafka.messages.describe_groups import (
    DESCRIBE_GROUPS,
    DescribedGroup,
    DescribedGroupMember,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
)
from distlog.server.kafka.messages.list_groups import (
    LIST_GROUPS,
    ListedGroup,
    ListGroupsRequest,
    ListGroupsResponse,
)
from distlog.server.kafka.steps.authorized_operations import group_operations
from distlog.server.kafka.steps.leadership import confirm_coordinator, confirm_groups
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.steps.share_groups import SHARE, state_of
from distlog.server.kafka.wire.error_codes import Code, group_code_of

# The type of a group, by whether its members have epochs.
# Groups of distlog's own clients look like classic groups.
GROUP_TYPES = {False: "classic", True: "consumer"}
# The state of a group that does not exist.
DEAD = "Dead"


async def list_groups(
    context: KafkaContext, request: Request, body: ListGroupsRequest
) -> ListGroupsResponse:
    """Return the groups that the client may describe.

    Tools ask every node and combine the responses; only the leader of shard 0 has groups.
    """
    access = request.access()
    try:
        await confirm_coordinator(context, request)
        groups = _all_groups(context)
        if access is not None:
            groups = [each async for each in paced(groups) if access.allows_group(each.group_id)]
    except NotLeader:
        return ListGroupsResponse()
    except DistlogError:
        return ListGroupsResponse(error_code=request.note(Code.COORDINATOR_NOT_AVAILABLE))
    types = {kind.lower() for kind in body.types_filter or (*GROUP_TYPES.values(), SHARE)}
    states = {state.lower() for state in body.states_filter}
    listed = [
        each
        for each in groups
        if each.group_type in types and (not states or each.group_state.lower() in states)
    ]
    return ListGroupsResponse(groups=listed)


def _all_groups(context: KafkaContext) -> list[ListedGroup]:
    groups = [
        ListedGroup(
            group_id=each.name,
            protocol_type=each.protocol_type,
            group_state=each.state,
            group_type=GROUP_TYPES[each.has_epochs],
        )
        for each in context.log.groups.list()
    ]
    return groups + [
        ListedGroup(
            group_id=name,
            protocol_type=SHARE,
            group_state=state_of(context, name),
            group_type=SHARE,
        )
        for name in context.log.queue_admin.names()
    ]


async def describe_groups(
    context: KafkaContext, request: Request, body: DescribeGroupsRequest
) -> DescribeGroupsResponse:
    refusal = await confirm_groups(context, request)
    code = group_code_of(refusal) if refusal else Code.NONE
    groups = [
        _absent(request, name, code) if code else _describe(context, request, name)
        async for name in paced(dict.fromkeys(body.groups))
    ]
    if body.include_authorized_operations:
        for number, group in enumerate(groups):
            if not group.error_code:
                operations = group_operations(context, request, group.group_id)
                groups[number] = replace(group, authorized_operations=operations)
                await asyncio.sleep(0)
    return DescribeGroupsResponse(groups=groups)


def _describe(context: KafkaContext, request: Request, name: str) -> DescribedGroup:
    try:
        check_group(request, name)
        group = context.log.groups.describe_here(name)
        if group.has_epochs:
            # As in Kafka, only ConsumerGroupDescribe shows a group of the consumer protocol.
            raise GroupNotFound(name)
    except GroupNotFound:
        code = Code.GROUP_ID_NOT_FOUND if request.version >= 6 else Code.NONE
        return _absent(request, name, code)
    except DistlogError as error:
        return _absent(request, name, group_code_of(error))
    members = [
        DescribedGroupMember(
            member_id=each.member_id,
            group_instance_id=each.instance_id or None,
            client_id=each.client_id,
            client_host=each.client_host,
            member_metadata=each.subscription,
            member_assignment=each.assignment,
        )
        for each in group.members
    ]
    return DescribedGroup(
        group_id=name,
        group_state=group.state,
        protocol_type=group.protocol_type,
        protocol_data=group.protocol,
        members=members,
    )


def _absent(request: Request, name: str, code: int) -> DescribedGroup:
    """Return the entry for a group that has an error or does not exist."""
    return DescribedGroup(
        error_code=request.note(code),
        group_id=name,
        group_state=DEAD if code in (Code.NONE, Code.GROUP_ID_NOT_FOUND) else "",
        protocol_type="",
        protocol_data="",
    )


async def delete_groups(
    context: KafkaContext, request: Request, body: DeleteGroupsRequest
) -> DeleteGroupsResponse:
    names = list(dict.fromkeys(body.groups_names))
    results = await together(partial(_delete, context, request), names)
    for each in results:
        request.note(each.error_code)
    return DeleteGroupsResponse(results=results)


async def _delete(context: KafkaContext, request: Request, name: str) -> DeletableGroupResult:
    access = None
    code = 0
    problem = None
    outcome = DONE
    try:
        access = check_group(request, name)
        async with write_deadline(context.limits.write_timeout_s):
            is_queue = context.log.queue_admin.configs(name) is not None
            if is_queue:
                await context.log.queue_admin.delete(name)
            else:
                await context.log.groups.delete(name)
    except DistlogError as error:
        code = group_code_of(error)
        problem = str(error)
        outcome = error.reason
    if access is not None:
        access.ended(outcome)
    return DeletableGroupResult(group_id=name, error_code=code, error_message=problem)


APIS = (
    Api(LIST_GROUPS, 0, 5, Operation.LIST_GROUPS, list_groups),
    Api(DESCRIBE_GROUPS, 0, 6, Operation.DESCRIBE_GROUP, describe_groups),
    Api(DELETE_GROUPS, 0, 3, Operation.DELETE_GROUP, delete_groups),
)
