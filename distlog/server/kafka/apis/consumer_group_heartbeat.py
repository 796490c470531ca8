"""ConsumerGroupHeartbeat: the only request of a member in Kafka's consumer protocol (KIP-848).

A member sends this request to join its group, to stay in it, and to leave it.
"""

from itertools import groupby

from distlog.errors import DistlogError, GroupProtocolMismatch, NotAuthorized
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirmed_refusal, write_deadline
from distlog.server.common.gate import Access
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.consumer_group_heartbeat import (
    CONSUMER_GROUP_HEARTBEAT,
    Assignment,
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
    TopicPartitions,
)
from distlog.server.kafka.steps.group_configs import timing_of
from distlog.server.kafka.steps.leadership import member_code
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.steps.subscriptions import other_matches, resolve
from distlog.server.kafka.steps.topic_ids import number_of, uuid_of_number
from distlog.server.kafka.wire.error_codes import Code, TopicRefused, group_code_of
from distlog.state.groups.classic import GroupProblem
from distlog.state.groups.consumer import ConsumerHeartbeat, PartitionIds, Resolved, Subscription
from distlog.state.groups.epochs import ASSIGNORS, AWAY, JOINING
from distlog.state.groups.limits import SESSIONS
from distlog.state.groups.stored import NAME_SIZE_MAX, is_group_name

# The value of `rebalance_timeout_ms` in a heartbeat that keeps the member's timeout.
UNCHANGED = -1
# Clients show these texts to their users.
PROBLEMS: dict[int, str] = {
    GroupProblem.UNKNOWN_MEMBER_ID: "the member is not in the group, or its session has ended",
    GroupProblem.FENCED_MEMBER_EPOCH: "the member must give up its partitions and join again",
    GroupProblem.FENCED_INSTANCE_ID: "another member has this group.instance.id now",
    GroupProblem.UNRELEASED_INSTANCE_ID: (
        "another member has this group.instance.id: stop it, or wait until its session ends"
    ),
    GroupProblem.GROUP_MAX_SIZE_REACHED: (
        "the group has too many members, or they subscribe to too many topics"
    ),
}


async def consumer_group_heartbeat(
    context: KafkaContext, request: Request, body: ConsumerGroupHeartbeatRequest
) -> ConsumerGroupHeartbeatResponse:
    try:
        access = check_group(request, body.group_id)
        _check(body, request.version)
        async with write_deadline(context.limits.write_timeout_s):
            return await _heartbeat(context, request, body, access)
    except TopicRefused as refusal:
        return _refusal(request, refusal.code, str(refusal))
    except DistlogError as error:
        found = error
    if isinstance(found, GroupProtocolMismatch):
        found = await confirmed_refusal(context.log, found, context.limits.read_timeout_s)
    return _refusal(request, group_code_of(found), str(found))


def _check(body: ConsumerGroupHeartbeatRequest, version: int) -> None:
    """Raise TopicRefused if the request is invalid, whatever the state of its group."""
    is_joining = body.member_epoch == JOINING
    problem = ""
    # In version 0 the node chooses the id of a new member.
    member_id = body.member_id or (None if is_joining and version == 0 else "")
    texts = (member_id, body.instance_id, body.rack_id)
    if not is_group_name(body.group_id):
        problem = f"group.id must be 1 to {NAME_SIZE_MAX} bytes without control characters"
    elif any(each is not None and not 0 < len(each) <= 2 * NAME_SIZE_MAX for each in texts):
        problem = f"member id, instance id and rack must have 1 to {2 * NAME_SIZE_MAX} characters"
    elif body.member_epoch < AWAY or body.rebalance_timeout_ms < UNCHANGED:
        problem = "the member epoch or the rebalance timeout is invalid"
    elif body.member_epoch == AWAY and body.instance_id is None:
        problem = "only a static member can leave and keep its partitions"
    elif is_joining and (body.rebalance_timeout_ms == UNCHANGED or not _subscribes(body)):
        problem = "a member that joins must send its rebalance timeout and its subscription"
    elif is_joining and (body.topic_partitions is None or body.topic_partitions):
        problem = "a member that joins must send an empty list of partitions"
    if problem:
        raise TopicRefused(Code.INVALID_REQUEST, problem)
    if body.server_assignor not in (None, *ASSIGNORS):
        problem = f"group.remote.assignor must be {' or '.join(ASSIGNORS)}"
        raise TopicRefused(Code.UNSUPPORTED_ASSIGNOR, problem)


def _subscribes(body: ConsumerGroupHeartbeatRequest) -> bool:
    return body.subscribed_topic_names is not None or body.subscribed_topic_regex is not None


async def _heartbeat(
    context: KafkaContext,
    request: Request,
    body: ConsumerGroupHeartbeatRequest,
    access: Access | None,
) -> ConsumerGroupHeartbeatResponse:
    groups = context.log.groups
    known = groups.subscription_of(body.group_id, body.member_id)
    resolved = await _resolved(context, body, access, known)
    matches = {}
    if resolved is not known and resolved.subscription.pattern and resolved.topics != known.topics:
        matches = await other_matches(context, access, body.group_id, resolved)
    client_id = request.client_id.decode(errors="replace")[:NAME_SIZE_MAX]
    has_timeout = body.rebalance_timeout_ms != UNCHANGED
    held = None
    if body.topic_partitions is not None:
        topics = ((number_of(each.topic_id), each.partitions) for each in body.topic_partitions)
        held = frozenset((topic, number) for topic, numbers in topics for number in numbers)
    timing = timing_of(context, body.group_id)
    session_s = timing.session_ms / 1000
    heartbeat = ConsumerHeartbeat(
        body.member_id or groups.new_member_id(client_id),
        body.member_epoch,
        resolved,
        session_s,
        body.rebalance_timeout_ms / 1000 if has_timeout else None,
        held,
        body.instance_id or "",
        client_id,
        "/" + request.caller.address.rpartition(":")[0],
        is_full=has_timeout and held is not None and _subscribes(body),
        matches=matches,
    )
    response = await groups.consumer_heartbeat(body.group_id, heartbeat)
    if code := await member_code(context, body.group_id, response.problem):
        return _refusal(request, code, PROBLEMS.get(code))
    interval_s = min(timing.heartbeat_ms / 1000, session_s * SESSIONS.parked_part)
    if response.is_receiving:
        interval_s = min(interval_s, SESSIONS.receiving_heartbeat_s)
    return ConsumerGroupHeartbeatResponse(
        member_id=heartbeat.member_id,
        member_epoch=response.epoch,
        heartbeat_interval_ms=0 if response.epoch < JOINING else round(1000 * interval_s),
        assignment=_assignment(context, response.partitions),
    )


async def _resolved(
    context: KafkaContext,
    body: ConsumerGroupHeartbeatRequest,
    access: Access | None,
    known: Resolved,
) -> Resolved:
    """Return the member's subscription with its topics.

    Resolve the topics again if the subscription, the cluster's topics or the permissions have
    changed.
    """
    groups = context.log.groups
    if body.member_epoch < JOINING:
        return known
    old = Subscription() if body.member_epoch == JOINING else known.subscription
    names = body.subscribed_topic_names
    pattern = body.subscribed_topic_regex
    wanted = Subscription(
        old.names if names is None else tuple(names),
        old.pattern if pattern is None else pattern,
        body.server_assignor or old.assignor,
        body.rack_id or old.rack,
    )
    caller = None if access is None else (access.subject, access.aliases)
    topics_version = groups.topics_version if wanted.pattern else None
    basis = (caller, context.gate.change_count, topics_version)
    if (wanted, basis) == (known.subscription, known.basis):
        return known
    try:
        return await resolve(context, access, wanted, basis)
    except NotAuthorized as error:
        raise TopicRefused(Code.TOPIC_AUTHORIZATION_FAILED, str(error)) from None


def _assignment(context: KafkaContext, partitions: PartitionIds | None) -> Assignment | None:
    if partitions is None:
        return None
    topics = [
        TopicPartitions(
            topic_id=uuid_of_number(context.log, topic), partitions=[number for _, number in found]
        )
        for topic, found in groupby(sorted(partitions), lambda each: each[0])
    ]
    return Assignment(topic_partitions=topics)


def _refusal(request: Request, code: int, text: str | None) -> ConsumerGroupHeartbeatResponse:
    return ConsumerGroupHeartbeatResponse(
        error_code=request.note(code), error_message=text, member_epoch=0, heartbeat_interval_ms=0
    )


APIS = (Api(CONSUMER_GROUP_HEARTBEAT, 0, 1, Operation.SUBSCRIBE, consumer_group_heartbeat),)
