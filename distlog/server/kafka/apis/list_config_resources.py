"""ListConfigResources: all topics, nodes and share groups, and other groups with settings."""

from distlog.errors import DistlogError, ShardUnavailable
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.list_config_resources import (
    LIST_CONFIG_RESOURCES,
    ConfigResource,
    ListConfigResourcesRequest,
    ListConfigResourcesResponse,
)
from distlog.server.kafka.steps.brokers import all_brokers
from distlog.server.kafka.steps.configs import ResourceType
from distlog.server.kafka.steps.known_topics import all_topics
from distlog.server.kafka.steps.leadership import refresh_metadata
from distlog.server.kafka.wire.error_codes import Code

# Topics, brokers, their loggers, client metrics and groups.
KNOWN_TYPES = frozenset((2, 4, 8, 16, 32))


async def list_config_resources(
    context: KafkaContext, request: Request, body: ListConfigResourcesRequest
) -> ListConfigResourcesResponse:
    # Version 0 lists only subscriptions to client metrics.  An empty list means all types.
    kinds = body.resource_types if request.version else [ResourceType.CLIENT_METRICS]
    if not KNOWN_TYPES.issuperset(kinds):
        return ListConfigResourcesResponse(error_code=request.note(Code.UNSUPPORTED_VERSION))
    found: list[tuple[str, int]] = []
    await refresh_metadata(context)
    if not kinds or ResourceType.TOPIC in kinds:
        topics = await all_topics(context, request)
        found += [(each.name or "", ResourceType.TOPIC) for each in topics]
    if not kinds or ResourceType.BROKER in kinds:
        brokers = [each for shard in all_brokers(context).values() for each in shard.reachable]
        found += [(str(each.broker_id), ResourceType.BROKER) for each in brokers]
    if not kinds or ResourceType.GROUP in kinds:
        try:
            found += [(each, ResourceType.GROUP) for each in await _groups(context, request)]
        except ShardUnavailable:
            return ListConfigResourcesResponse(error_code=request.note(Code.REQUEST_TIMED_OUT))
    resources = [ConfigResource(resource_name=name, resource_type=kind) for name, kind in found]
    return ListConfigResourcesResponse(config_resources=resources)


async def _groups(context: KafkaContext, request: Request) -> list[str]:
    try:
        request.check_scope()
        access = request.access(Operation.LIST_GROUPS)
        settings = await context.log.controller_facts.group_settings()
        names = sorted({*context.log.queue_admin.names(), *settings.timings})
        return names if access is None else sorted(await access.allowed(access.allows_group, names))
    except ShardUnavailable:
        raise
    except DistlogError:
        return []


APIS = (Api(LIST_CONFIG_RESOURCES, 0, 1, Operation.FIND_TOPICS, list_config_resources),)
