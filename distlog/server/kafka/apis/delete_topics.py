"""DeleteTopics."""

from __future__ import annotations

from functools import partial

from distlog.security.operations import Operation
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.error_codes import Code
from distlog.server.kafka.messages.delete_topics import (
    DELETE_TOPICS,
    DeletableTopicResult,
    DeleteTopicsRequest,
    DeleteTopicsResponse,
)
from distlog.server.kafka.pacing import paced
from distlog.server.kafka.request import Api, Request
from distlog.server.kafka.topic_changes import change_topic

NO_IDS = "topics have no ids here: use the name"


async def delete_topics(
    context: KafkaContext, request: Request, body: DeleteTopicsRequest
) -> DeleteTopicsResponse:
    results = []
    # Each version has one of these two arrays.
    async for name in paced([*body.topic_names, *(each.name for each in body.topics)]):
        if name is not None:
            delete = partial(context.log.delete_topic, name)
            code, problem = await change_topic(context, request, name, delete)
        else:
            code, problem = request.note(Code.UNKNOWN_TOPIC_ID), NO_IDS
        results.append(DeletableTopicResult(name=name, error_code=code, error_message=problem))
    return DeleteTopicsResponse(responses=results)


APIS = (Api(DELETE_TOPICS, 0, 6, Operation.CHANGE_TOPIC, delete_topics),)
