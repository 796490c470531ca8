"""Answers that a node may send only after it has confirmed that it leads, or is up to date."""

from contextlib import suppress

from distlog.errors import DistlogError, GroupMemberUnknown
from distlog.server.common.deadlines import (
    catch_up,
    confirm,
    confirm_leadership,
    confirmed_refusal,
    read_deadline,
)
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.wire.error_codes import Code, code_of, group_code_of
from distlog.state.groups.classic import GroupProblem

# A leader that was cut off would wrongly send these errors to members that joined at its successor.
DOUBTFUL = (
    GroupProblem.UNKNOWN_MEMBER_ID,
    GroupProblem.ILLEGAL_GENERATION,
    GroupProblem.FENCED_INSTANCE_ID,
    GroupProblem.FENCED_MEMBER_EPOCH,
    GroupProblem.UNRELEASED_INSTANCE_ID,
)


async def leader_code(context: KafkaContext) -> int:
    """Return 0 if this node leads and has every acknowledged record, or else an error code."""
    if not context.log.is_leader:
        return Code.NOT_LEADER_OR_FOLLOWER
    try:
        await confirm(context.log, context.limits.read_timeout_s)
    except DistlogError as error:
        return code_of(error)
    return Code.NONE


async def confirm_coordinator(context: KafkaContext, request: Request) -> None:
    """Return if this node is the coordinator, and up to date.  Raises NotLeader and NoLeader."""
    request.check_scope()
    await confirm_leadership(context.log, context.limits.read_timeout_s)


async def confirm_groups(context: KafkaContext, request: Request) -> DistlogError | None:
    """Wait until this node has the current groups, rules and users.  Return why it has not.

    Followers may then answer too.  They must, because librdkafka's admin client keeps asking a
    group's former coordinator.
    """
    try:
        request.check_scope()
        await request.caller.catch_up(catch_up(context.log, context.limits.read_timeout_s))
    except DistlogError as error:
        return error
    return None


async def confirm_metadata(context: KafkaContext) -> None:
    """Return when this node has the current topics, rules, users and quotas.  Raises NoLeader."""
    if context.log.shards.is_data_shard:
        async with read_deadline(context.limits.read_timeout_s):
            await context.log.shards.catch_up()
    else:
        await confirm(context.log, context.limits.read_timeout_s)


async def refresh_metadata(context: KafkaContext) -> None:
    """As `confirm_metadata`, but go on with this node's own copy if no leader answers."""
    with suppress(DistlogError):
        await confirm_metadata(context)


async def member_code(context: KafkaContext, group: str, problem: GroupProblem) -> int:
    """Return the code of a member's problem, after confirming leadership for a doubtful problem.

    If this node no longer leads, return the code that sends the client to the leader.
    """
    if problem not in DOUBTFUL:
        return problem
    refusal = GroupMemberUnknown(group, "")
    found = await confirmed_refusal(context.log, refusal, context.limits.read_timeout_s)
    return problem if found is refusal else group_code_of(found)
