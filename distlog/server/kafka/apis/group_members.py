"""JoinGroup, SyncGroup, Heartbeat and LeaveGroup: the requests of a member of a consumer group.

A JoinGroup waits for the other members, and a SyncGroup for the member that assigns the partitions.
That may take minutes, and delays only the connection of the request.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import nullcontext, suppress
from typing import Any

from distlog.errors import DistlogError, GroupNotFound, ShuttingDown
from distlog.security.operations import Operation
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import Access
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.heartbeat import HEARTBEAT, HeartbeatRequest, HeartbeatResponse
from distlog.server.kafka.messages.join_group import (
    JOIN_GROUP,
    JoinGroupRequest,
    JoinGroupResponse,
    JoinGroupResponseMember,
)
from distlog.server.kafka.messages.leave_group import (
    LEAVE_GROUP,
    LeaveGroupRequest,
    LeaveGroupResponse,
    MemberResponse,
)
from distlog.server.kafka.messages.sync_group import SYNC_GROUP, SyncGroupRequest, SyncGroupResponse
from distlog.server.kafka.steps.leadership import member_code
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.wire.error_codes import group_code_of
from distlog.state.groups.classic import (
    GroupProblem,
    GroupState,
    JoinRequest,
    JoinResponse,
    SyncResponse,
)
from distlog.state.groups.limits import SESSIONS
from distlog.state.groups.stored import NAME_SIZE_MAX, check_group_name

RETRY_DELAY_S = 1.0


async def join_group(
    context: KafkaContext, request: Request, body: JoinGroupRequest
) -> JoinGroupResponse:
    rebalance_ms = body.rebalance_timeout_ms if request.version >= 1 else body.session_timeout_ms
    wanted = JoinRequest(
        body.member_id,
        body.group_instance_id or "",
        request.client_id.decode(errors="replace")[:NAME_SIZE_MAX],
        "/" + request.caller.address.rpartition(":")[0],
        body.session_timeout_ms / 1000,
        max(rebalance_ms / 1000, SESSIONS.session_s_min),
        body.protocol_type,
        tuple((each.name, each.metadata) for each in body.protocols),
        needs_id_first=request.version >= 4,
        can_skip_assignment=request.version >= 9,
    )
    try:
        access = check_group(request, body.group_id)
        joined = await _wait(context, access, context.log.groups.join(body.group_id, wanted))
        code = await member_code(context, body.group_id, joined.problem)
    except DistlogError as error:
        code = group_code_of(error)
        joined = JoinResponse(GroupProblem.NONE, body.member_id)
    return JoinGroupResponse(
        error_code=request.note(code),
        generation_id=joined.generation,
        protocol_type=joined.protocol_type or None,
        protocol_name=joined.protocol,
        leader=joined.leader_id,
        skip_assignment=joined.skips_assignment,
        member_id=joined.member_id,
        members=[
            JoinGroupResponseMember(
                member_id=member_id, group_instance_id=instance_id or None, metadata=metadata
            )
            for member_id, instance_id, metadata in joined.members
        ],
    )


async def sync_group(
    context: KafkaContext, request: Request, body: SyncGroupRequest
) -> SyncGroupResponse:
    # Only the leader of the group sends assignments.
    assignments = {each.member_id: each.assignment for each in body.assignments}
    try:
        access = check_group(request, body.group_id)
        check_group_name(body.group_id)
        protocol = body.protocol_type, body.protocol_name
        syncing = context.log.groups.sync(*_member(body), assignments, protocol)
        synced = await _wait(context, access, syncing)
        code = await member_code(context, body.group_id, synced.problem)
    except DistlogError as error:
        code = group_code_of(error)
        synced = SyncResponse(GroupProblem.NONE)
    return SyncGroupResponse(
        error_code=request.note(code),
        protocol_type=synced.protocol_type or None,
        protocol_name=synced.protocol or None,
        assignment=synced.assignment,
    )


async def heartbeat(
    context: KafkaContext, request: Request, body: HeartbeatRequest
) -> HeartbeatResponse:
    try:
        check_group(request, body.group_id)
        check_group_name(body.group_id)
        problem = context.log.groups.heartbeat(*_member(body))
        code = await member_code(context, body.group_id, problem)
    except DistlogError as error:
        code = group_code_of(error)
    return HeartbeatResponse(error_code=request.note(code))


async def leave_group(
    context: KafkaContext, request: Request, body: LeaveGroupRequest
) -> LeaveGroupResponse:
    has_one_member = request.version < 3
    if has_one_member:
        members = [(body.member_id, "")]
    else:
        members = [(each.member_id, each.group_instance_id or "") for each in body.members]
    code = 0
    problems = list[GroupProblem]()
    try:
        check_group(request, body.group_id)
        check_group_name(body.group_id)
        problems = context.log.groups.leave(body.group_id, members)
        await _until_empty(context, body.group_id, members)
    except DistlogError as error:
        code = group_code_of(error)
    return LeaveGroupResponse(
        error_code=request.note(code or (problems[0] if has_one_member else 0)),
        members=[
            MemberResponse(
                member_id=member_id,
                group_instance_id=instance_id or None,
                error_code=request.note(problem),
            )
            for (member_id, instance_id), problem in zip(members, problems, strict=False)
        ],
    )


async def _until_empty(context: KafkaContext, group: str, left: Sequence[tuple[str, str]]) -> None:
    """If the group is empty now, wait until a majority has stored that its members have left.

    A tool may delete the group next.
    """
    groups = context.log.groups
    with suppress(GroupNotFound):
        if groups.describe(group).state == GroupState.EMPTY:
            async with write_deadline(context.limits.write_timeout_s):
                for member_id, _ in left:
                    await groups.until_left(group, member_id)


async def _wait[Result](
    context: KafkaContext, access: Access | None, waiting: Coroutine[Any, Any, Result]
) -> Result:
    """Wait for other members, as long as the permission holds.

    Raises ShuttingDown, NotAuthorized, and the errors of `waiting`.
    """
    scope = asyncio.timeout(None)
    context.group_waits.add(scope)
    try:
        async with scope, nullcontext() if access is None else access.watched(expires=False):
            result = await waiting
    except TimeoutError:
        raise ShuttingDown(retry_delay_s=RETRY_DELAY_S) from None
    finally:
        context.group_waits.discard(scope)
    if access is not None:
        access.check_response()
    return result


def _member(body: SyncGroupRequest | HeartbeatRequest) -> tuple[str, str, str, int]:
    return body.group_id, body.member_id, body.group_instance_id or "", body.generation_id


APIS = (
    Api(JOIN_GROUP, 0, 9, Operation.BE_MEMBER, join_group, waits=True, waits_long=True),
    Api(SYNC_GROUP, 0, 5, Operation.BE_MEMBER, sync_group, waits=True, waits_long=True),
    Api(HEARTBEAT, 0, 4, Operation.BE_MEMBER, heartbeat),
    Api(LEAVE_GROUP, 0, 5, Operation.BE_MEMBER, leave_group),
)
