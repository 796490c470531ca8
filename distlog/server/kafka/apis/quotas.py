"""DescribeClientQuotas and AlterClientQuotas: read and change the quotas of the cluster."""

from collections import Counter
from collections.abc import Sequence

from distlog.errors import DistlogError, InvalidRequest
from distlog.security.operations import Operation
from distlog.server.common.deadlines import FIRST_CATCH_UP_S, confirm_if_possible
from distlog.server.common.gate import DONE, Access
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages import alter_client_quotas as altering
from distlog.server.kafka.messages import describe_client_quotas as describing
from distlog.server.kafka.steps.administration import retry
from distlog.server.kafka.steps.permission import NO_ERROR, cluster_refusal_of
from distlog.server.kafka.wire.error_codes import Code, TopicRefused, controller_code_of
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import EACH, KEYS, QuotaEntity
from distlog.state.shards.table import QUOTAS

# In the order of the fields of `QuotaEntity`.
TYPES = ("user", "client-id")
# Kafka also limits the connections of an address.  distlog has no such quotas.
IP = "ip"
# How a component of a filter matches: one name, the default entity, or any entity of its type.
EXACT = 0
DEFAULT = 1
SPECIFIED = 2


async def describe_quotas(
    context: KafkaContext, request: Request, body: describing.DescribeClientQuotasRequest
) -> describing.DescribeClientQuotasResponse:
    """Return the quotas that match all components of a filter."""
    await confirm_if_possible(context.log, FIRST_CATCH_UP_S)
    table = context.log.quotas.current
    try:
        # An empty table needs no permission: tools need the empty list to continue.
        if table and (refusal := cluster_refusal_of(request.access())):
            raise TopicRefused(Code(refusal.code), refusal.problem)
        wanted = _filter_of(body.components)
    except TopicRefused as refusal:
        return describing.DescribeClientQuotasResponse(
            error_code=request.note(refusal.code), error_message=str(refusal), entries=None
        )
    entries = []
    for entity, rates in table.items():
        names = {kind: name for kind, name in zip(TYPES, entity, strict=True) if name}
        is_match = all(_matches(each, names.get(each.entity_type)) for each in wanted)
        if is_match and not (body.strict and len(names) > len(wanted)):
            parts = [
                describing.EntityData(entity_type=kind, entity_name=None if name == EACH else name)
                for kind, name in names.items()
            ]
            pairs = zip(KEYS, rates, strict=True)
            values = [describing.ValueData(key=key, value=value) for key, value in pairs if value]
            entries.append(describing.EntryData(entity=parts, values=values))
    return describing.DescribeClientQuotasResponse(entries=entries)


def _filter_of(
    components: Sequence[describing.ComponentData],
) -> Sequence[describing.ComponentData]:
    """Return the components if they are valid.  Raises TopicRefused."""
    types = [each.entity_type for each in components]
    if not all(types) or len(set(types)) < len(types):
        raise TopicRefused(Code.INVALID_REQUEST, "name each type of entity at most once")
    if not set(types) <= {*TYPES, IP}:
        raise TopicRefused(Code.UNSUPPORTED_VERSION, "there are quotas for user and client-id")
    if IP in types and len(types) > 1:
        raise TopicRefused(Code.INVALID_REQUEST, "ip cannot be combined with another type")
    for each in components:
        is_known = each.match_type in (EXACT, DEFAULT, SPECIFIED)
        if not is_known or (each.match is None) == (each.match_type == EXACT):
            raise TopicRefused(Code.INVALID_REQUEST, "only an exact match has a name, and must")
    return components


def _matches(component: describing.ComponentData, name: str | None) -> bool:
    if component.match_type == EXACT:
        return name != EACH and name == component.match
    if component.match_type == DEFAULT:
        return name == EACH
    return name is not None


async def alter_quotas(
    context: KafkaContext, request: Request, body: altering.AlterClientQuotasRequest
) -> altering.AlterClientQuotasResponse:
    """Set and remove limits.  All limits of one entity change together."""
    access = request.access()
    refusal = cluster_refusal_of(access)
    keys = [frozenset(_names_of(each).items()) for each in body.entries]
    counts = Counter(keys)
    results = []
    async for key, entry in paced(dict(zip(keys, body.entries, strict=True)).items()):
        if refusal is None and counts[key] > 1:
            code = Code.INVALID_REQUEST.value
            problem = "the request lists this entity twice"
        else:
            code, problem = refusal or await _alter(context, request, access, entry, body)
        names = _names_of(entry).items()
        entity = [altering.EntityData(entity_type=kind, entity_name=name) for kind, name in names]
        results.append(
            altering.EntryData(
                error_code=request.note(code), error_message=problem or None, entity=entity
            )
        )
    if access is not None and refusal is None:
        access.ended(Code(request.error).name if request.error else DONE)
    return altering.AlterClientQuotasResponse(entries=results)


async def _alter(
    context: KafkaContext,
    request: Request,
    access: Access | None,
    entry: altering.RequestEntryData,
    body: altering.AlterClientQuotasRequest,
) -> tuple[int, str]:
    try:
        command = ChangeQuota(_entity_of(_names_of(entry)), _values_of(entry.ops))

        async def change() -> None:
            await context.log.admin.by_leader(command)

        context.log.quotas.check(command)
        if not body.validate_only:
            await retry(context, request, access, change, metadata_key=QUOTAS)
    except InvalidRequest as error:
        return Code.INVALID_REQUEST, str(error)
    except DistlogError as error:
        return controller_code_of(error), str(error)
    return NO_ERROR[0], ""


def _names_of(entry: altering.RequestEntryData) -> dict[str, str | None]:
    """Return the names of an entity by their type.  The name None stands for the default entity.

    As in Kafka, the last name of a type counts.
    """
    return {each.entity_type: each.entity_name for each in entry.entity}


def _entity_of(names: dict[str, str | None]) -> QuotaEntity:
    if not names.keys() <= set(TYPES):
        raise InvalidRequest("entity", "distlog has quotas for a user, a client-id, or both")
    if {"", EACH} & set(names.values()):
        problem = f"its name is neither empty nor {EACH}: for all, use --entity-default"
        raise InvalidRequest("entity", problem)
    return QuotaEntity(*((names[kind] or EACH) if kind in names else "" for kind in TYPES))


def _values_of(operations: Sequence[altering.OpData]) -> tuple[float | None, ...]:
    values = {each.key: 0.0 if each.remove else each.value for each in operations}
    if len(values) < len(operations):
        raise InvalidRequest("key", "name each one once")
    for each in operations:
        if not each.remove and each.key not in KEYS:
            raise InvalidRequest("key", f"distlog has {', '.join(KEYS)}")
        if not each.remove and not each.value:
            raise InvalidRequest(each.key, "must be a number above 0")
    return tuple(map(values.get, KEYS))


APIS = (
    Api(describing.DESCRIBE_CLIENT_QUOTAS, 0, 1, Operation.DESCRIBE_CLUSTER, describe_quotas),
    Api(altering.ALTER_CLIENT_QUOTAS, 0, 1, Operation.CONFIGURE_CLUSTER, alter_quotas),
)
