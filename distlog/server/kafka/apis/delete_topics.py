"""DeleteTopics, by name or by UUID."""

from collections import Counter

from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.delete_topics import (
    DELETE_TOPICS,
    DeletableTopicResult,
    DeleteTopicsRequest,
    DeleteTopicsResponse,
    DeleteTopicState,
)
from distlog.server.kafka.steps.topic_changes import NAMED_TWICE, change_topic
from distlog.server.kafka.steps.topic_ids import REFUSED, find_uuid, name_of
from distlog.server.kafka.wire.error_codes import Code, TopicRefused, controller_code_of
from distlog.server.kafka.wire.schema import ZERO_UUID
from distlog.state.commands import DeleteTopic

NAME_OR_ID = "give either the name of a topic or its id"


async def delete_topics(
    context: KafkaContext, request: Request, body: DeleteTopicsRequest
) -> DeleteTopicsResponse:
    # Each version has either `topics` or `topic_names`.
    named = body.topics or [DeleteTopicState(each, ZERO_UUID) for each in body.topic_names]
    counts = Counter(named)
    results = []
    # The names of the topics that the request has given by UUID.
    answered = set()
    async for wanted in paced(counts):
        if (wanted.name is None) == (wanted.topic_id == ZERO_UUID):
            results.append(_refusal(request, wanted, Code.INVALID_REQUEST, NAME_OR_ID))
        elif wanted.name is None:
            results.append(await _delete_by_id(context, request, wanted, counts))
            answered.add(results[-1].name)
    async for wanted, count in paced(counts.items()):
        if wanted.name is not None and wanted.topic_id == ZERO_UUID and wanted.name not in answered:
            results.append(await _delete(context, request, wanted.name, count))
    return DeleteTopicsResponse(responses=results)


async def _delete_by_id(
    context: KafkaContext,
    request: Request,
    wanted: DeleteTopicState,
    counts: Counter[DeleteTopicState],
) -> DeletableTopicResult:
    access = request.access()
    try:
        if access is not None and access.unconfirmed is not None:
            raise access.unconfirmed
        name = name_of(context.log, wanted.topic_id)
    except DistlogError as error:
        return _refusal(request, wanted, controller_code_of(error), str(error))
    if name is None:
        return _refusal(request, wanted, Code.UNKNOWN_TOPIC_ID, REFUSED)
    count = counts[wanted] + counts[DeleteTopicState(name, ZERO_UUID)]
    result = await _delete(context, request, name, count)
    if result.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION:
        return _refusal(request, wanted, Code.UNKNOWN_TOPIC_ID, REFUSED)
    if result.error_code in (Code.NONE, Code.INVALID_REQUEST):
        return result
    # The client may lack the permission to know the name.
    problem = REFUSED if result.error_code == Code.TOPIC_AUTHORIZATION_FAILED else None
    return _refusal(request, wanted, result.error_code, problem)


async def _delete(
    context: KafkaContext, request: Request, name: str, count: int
) -> DeletableTopicResult:
    """Delete a topic that the request mentions `count` times."""
    log = context.log
    uuid = ZERO_UUID

    async def delete() -> None:
        nonlocal uuid
        uuid = find_uuid(log, name)
        if count > 1:
            raise TopicRefused(Code.INVALID_REQUEST, NAMED_TWICE)
        await log.admin.by_leader(DeleteTopic(log.reads.topic_id(name)))

    code, problem = await change_topic(
        context, request, name, delete, is_done=lambda: name_of(log, uuid) is None
    )
    return DeletableTopicResult(name=name, topic_id=uuid, error_code=code, error_message=problem)


def _refusal(
    request: Request, wanted: DeleteTopicState, code: int, problem: str | None
) -> DeletableTopicResult:
    return DeletableTopicResult(
        name=wanted.name,
        topic_id=wanted.topic_id,
        error_code=request.note(code),
        error_message=problem,
    )


APIS = (Api(DELETE_TOPICS, 0, 6, Operation.CHANGE_TOPIC, delete_topics),)
