"""Changes a topic at any node, with the permission check, the time limit and the audit log."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from distlog.errors import DistlogError, TopicNotFound
from distlog.server.common.gate import DONE
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.steps.administration import retry
from distlog.server.kafka.steps.brokers import all_brokers
from distlog.server.kafka.steps.permission import CodeOf, refusal_of
from distlog.server.kafka.steps.topic_ids import find_uuid
from distlog.server.kafka.wire.error_codes import Code, TopicRefused, controller_code_of
from distlog.server.kafka.wire.schema import ZERO_UUID
from distlog.state.shards.table import topic_key

TOO_MANY = "the topics before it have taken all the time: name fewer in one request"
NAMED_TWICE = "the request lists this topic twice"


async def change_topic(
    context: KafkaContext,
    request: Request,
    topic: str,
    action: Callable[[], Awaitable[None]],
    *,
    is_done: Callable[[], bool] = lambda: False,
    code_of_error: CodeOf = controller_code_of,
) -> tuple[int, str | None]:
    """Run `action` for a topic through `retry`, if the policy allows it.

    Return the error code and its text.  The code has been passed to `request.note` already.
    The node must have caught up at the start of the request.
    """
    access = request.access()
    timeout_s = context.limits.write_timeout_s
    if refusal := refusal_of(topic, access, code_of_error):
        return request.note(refusal.code), refusal.problem
    uuid = find_uuid(context.log, topic)

    async def attempt() -> None:
        # A later attempt must not change a new topic of the same name.
        if uuid not in (ZERO_UUID, find_uuid(context.log, topic)):
            raise TopicNotFound(topic=topic)
        await action()

    code = Code.NONE
    problem = None
    outcome = DONE
    try:
        if asyncio.get_running_loop().time() > request.began_at_s + timeout_s:
            raise TopicRefused(Code.REQUEST_TIMED_OUT, TOO_MANY)
        await retry(context, request, access, attempt, is_done, metadata_key=topic_key(topic))
    except TopicRefused as error:
        code = error.code
        problem = str(error)
        outcome = error.code.name
    except DistlogError as error:
        code = code_of_error(error)
        problem = str(error)
        outcome = error.reason
    if access is not None:
        access.ended(outcome)
    return request.note(code), problem


def check_replicas(context: KafkaContext, assignments: Sequence[Sequence[int]]) -> tuple[int, ...]:
    """Raise TopicRefused unless Kafka would accept these brokers for some partitions.

    The brokers choose only a partition's shard, all of whose members store a copy.
    Return these shards, or nothing in a cluster without shards.
    """
    shards = all_brokers(context)
    shard_by_id = {each: shard for shard, members in shards.items() for each in members.ids}
    for brokers in assignments:
        if problem := problem_of_replicas(brokers, list(shard_by_id)):
            raise TopicRefused(Code.INVALID_REPLICA_ASSIGNMENT, problem)
        if len(brokers) != len(assignments[0]):
            problem = "all partitions need the same number of brokers"
            raise TopicRefused(Code.INVALID_REPLICA_ASSIGNMENT, problem)
        if len({shard_by_id[each] for each in brokers}) > 1:
            own = sorted(shards[shard_by_id[brokers[0]]].ids)
            problem = f"the brokers of a partition must belong to one shard, as {own} do"
            raise TopicRefused(Code.INVALID_REPLICA_ASSIGNMENT, problem)
    if not context.log.shards.is_sharded:
        return ()
    return tuple(shard_by_id[brokers[0]] for brokers in assignments)


def problem_of_replicas(brokers: Sequence[int], member_ids: Sequence[int]) -> str:
    """Return why Kafka would refuse these brokers for one partition; "": it would accept them."""
    if brokers and len(set(member_ids).intersection(brokers)) == len(brokers):
        return ""
    return f"each partition needs one or more of the brokers {sorted(member_ids)}, each once"
