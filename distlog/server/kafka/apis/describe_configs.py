"""DescribeConfigs: the settings of topics, groups and nodes."""

from collections.abc import Sequence
from functools import cache, partial

from distlog.cluster.shards.controller_facts import GroupSettings
from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.topic_configs import ClusterFacts
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import merged, paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.describe_configs import (
    DESCRIBE_CONFIGS,
    DescribeConfigsRequest,
    DescribeConfigsResourceResult,
    DescribeConfigsResponse,
    DescribeConfigsResult,
    DescribeConfigsSynonym,
)
from distlog.server.kafka.steps.brokers import own_ids
from distlog.server.kafka.steps.configs import (
    DEFAULT_SOURCE,
    ONLY_TOPICS,
    ConfigEntry,
    ResourceType,
    cluster_of,
    node_entries,
    topic_entries,
)
from distlog.server.kafka.steps.group_configs import group_entries
from distlog.server.kafka.steps.leadership import confirm_metadata
from distlog.server.kafka.steps.permission import (
    NO_ERROR,
    KafkaRefusal,
    cluster_refusal_of,
    refusal_of,
)
from distlog.server.kafka.steps.share_groups import share_refusal_of
from distlog.server.kafka.wire.error_codes import Code, metadata_code_of
from distlog.state.groups.stored import is_group_name
from distlog.state.groups.timing import DEFAULTS


async def describe_configs(
    context: KafkaContext, request: Request, body: DescribeConfigsRequest
) -> DescribeConfigsResponse:
    cluster = cluster_of(context)
    unconfirmed = None
    groups = GroupSettings(lifetime_ms=0, timings={})
    try:
        await confirm_metadata(context)
        if any(each.resource_type != ResourceType.TOPIC for each in body.resources):
            groups = await context.log.controller_facts.group_settings()
    except DistlogError as error:
        unconfirmed = KafkaRefusal(metadata_code_of(error), str(error))
    access = request.access()
    results = []
    # Thousands of topics share most of their entries.
    config_of = cache(partial(_config_of, body=body))
    # An empty list of keys means all, as null does.
    wanted = merged(
        ((each.resource_type, each.resource_name), each.configuration_keys or None)
        for each in body.resources
    )
    async for (kind, name), keys in paced(wanted.items()):
        if unconfirmed:
            found: KafkaRefusal | Sequence[ConfigEntry] = unconfirmed
        elif kind == ResourceType.TOPIC:
            found = refusal_of(name, access) or _of_topic(context, name, cluster)
        elif kind == ResourceType.BROKER:
            refusal = cluster_refusal_of(request.access(Operation.DESCRIBE_CLUSTER))
            found = refusal or _of_node(context, request, name, cluster, groups)
        elif kind == ResourceType.GROUP:
            found = _of_group(context, request, name, groups)
        else:
            found = KafkaRefusal(Code.INVALID_REQUEST, ONLY_TOPICS)
        entries: Sequence[ConfigEntry] = ()
        problem: str | None
        if isinstance(found, KafkaRefusal):
            code, problem = found
        else:
            code, problem = NO_ERROR
            entries = found
        names = None if keys is None else set(keys)
        configs = [config_of(each) for each in entries if names is None or each.name in names]
        results.append(
            DescribeConfigsResult(
                error_code=request.note(code),
                error_message=problem,
                resource_type=kind,
                resource_name=name,
                configs=configs,
            )
        )
    return DescribeConfigsResponse(results=results)


def _of_topic(
    context: KafkaContext, name: str, cluster: ClusterFacts
) -> KafkaRefusal | Sequence[ConfigEntry]:
    try:
        return topic_entries(context.log.reads.configuration(name), cluster)
    except DistlogError as error:
        return KafkaRefusal(metadata_code_of(error), str(error))


def _of_group(
    context: KafkaContext, request: Request, name: str, groups: GroupSettings
) -> KafkaRefusal | Sequence[ConfigEntry]:
    try:
        if (access := request.access(Operation.DESCRIBE_GROUP)) is not None:
            access.check_group(name)
        if not is_group_name(name):
            return KafkaRefusal(Code.INVALID_REQUEST, "this is not the name of a group")
        return group_entries(context, name, groups.timings.get(name, DEFAULTS))
    except DistlogError as error:
        return share_refusal_of(error)


def _of_node(
    context: KafkaContext, request: Request, name: str, cluster: ClusterFacts, groups: GroupSettings
) -> KafkaRefusal | Sequence[ConfigEntry]:
    """Return the settings of this node.

    The name "" asks for the settings that all nodes share, and there are no such settings.
    """
    if not name:
        return ()
    members = {each.node_id: each for each in context.log.nodes().members}
    own = members[context.node_id]
    own_id = own_ids(context)[context.node_id]
    if name != str(own_id):
        return KafkaRefusal(Code.INVALID_REQUEST, f"this is node {own_id}: ask node {name} itself")
    # All listeners have the same security settings, and accept clients with and without a login.
    protocol = "SSL" if request.caller.is_encrypted else "PLAINTEXT"
    if request.caller.user is not None:
        protocol = f"SASL_{protocol}"
    return node_entries(
        cluster,
        creates_topics=context.creates_topics,
        offset_lifetime_ms=groups.lifetime_ms,
        rack=own.rack,
        listeners=[f"{protocol}://{each}" for each in own.kafka_address.split(",") if each],
    )


def _config_of(entry: ConfigEntry, body: DescribeConfigsRequest) -> DescribeConfigsResourceResult:
    sources = [(entry.value, entry.source)] if entry.is_explicit else []
    if entry.default_value is not None:
        sources.append((entry.default_value, entry.default_source))
    return DescribeConfigsResourceResult(
        name=entry.name,
        value=entry.value,
        read_only=entry.is_read_only,
        is_default=entry.source == DEFAULT_SOURCE,
        config_source=entry.source,
        is_sensitive=False,
        synonyms=[
            DescribeConfigsSynonym(name=entry.name, value=value, source=source)
            for value, source in (sources if body.include_synonyms else ())
        ],
        config_type=entry.kind,
        documentation=entry.documentation if body.include_documentation else None,
    )


APIS = (Api(DESCRIBE_CONFIGS, 0, 4, Operation.DESCRIBE_TOPIC, describe_configs, is_traced=True),)
