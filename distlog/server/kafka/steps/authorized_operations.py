"""The operations that a client may do, as the bit fields that Kafka's admin clients show."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence

from distlog.errors import NoLeader
from distlog.security.policy import ANY, TOPICS, Action, group_resource, topic_resource
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.steps.acl_view import AclOperation as Acl

# The client has not asked, or the node does not know the rules yet.
OMITTED = -(1 << 31)
# Kafka's operations for each action.  Unlike ACLs, these tables include implied operations.
Meanings = Mapping[Action, Sequence[Acl]]
DESCRIBING = (Acl.DESCRIBE, Acl.DESCRIBE_CONFIGS)
ON_TOPIC: Meanings = {
    Action.CONSUME: (Acl.READ,),
    Action.PRODUCE: (Acl.WRITE,),
    Action.CREATE: (Acl.CREATE,),
    Action.ADMINISTER: (Acl.DELETE, Acl.ALTER, Acl.ALTER_CONFIGS),
    Action.DESCRIBE: DESCRIBING,
}
ON_GROUP: Meanings = {
    Action.CONSUME: (Acl.READ,),
    Action.ADMINISTER: (Acl.DELETE, Acl.ALTER_CONFIGS),
    Action.DESCRIBE: DESCRIBING,
}
ON_CLUSTER: Meanings = {
    Action.ADMINISTER: (Acl.ALTER, Acl.ALTER_CONFIGS, Acl.CLUSTER_ACTION),
    Action.DESCRIBE: DESCRIBING,
}
# In Kafka, these operations on the cluster hold for every topic.
ON_ALL_TOPICS: Meanings = {Action.CREATE: (Acl.CREATE,), Action.PRODUCE: (Acl.IDEMPOTENT_WRITE,)}


async def topic_operations(
    context: KafkaContext, request: Request, names: Iterable[str]
) -> dict[str, int]:
    """Return the bit field of operations for each topic."""
    found = {}
    for name in names:
        found[name] = _operations(context, request, topic_resource(name), ON_TOPIC)
        if not context.gate.is_open:
            # The policy can take a millisecond for one decision.
            await asyncio.sleep(0)
    return found


def group_operations(context: KafkaContext, request: Request, name: str) -> int:
    return _operations(context, request, group_resource(name), ON_GROUP)


def cluster_operations(context: KafkaContext, request: Request) -> int:
    """Return the operations on the cluster.

    As in Kafka, a client that may not describe the cluster gets no operations.
    """
    own = _operations(context, request, ANY, ON_CLUSTER)
    if own <= 0:
        return own
    return own | _operations(context, request, TOPICS, ON_ALL_TOPICS)


def _operations(context: KafkaContext, request: Request, resource: str, meanings: Meanings) -> int:
    gate = context.gate
    subject = request.caller.subject
    aliases = request.caller.aliases
    try:
        return sum(
            1 << operation
            for action, operations in meanings.items()
            if gate.is_open or gate.authorizer.is_allowed(subject, action, resource, aliases)
            for operation in operations
        )
    except NoLeader:
        return OMITTED
