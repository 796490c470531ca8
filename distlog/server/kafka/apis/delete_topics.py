"""DeleteTopics."""

from __future__ import annotations

from collections import Counter
from functools import partial

from distlog.security.operations import Operation
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.error_codes import Code, TopicRefused
from distlog.server.kafka.messages.delete_topics import (
    DELETE_TOPICS,
    DeletableTopicResult,
    DeleteTopicsRequest,
    DeleteTopicsResponse,
)
from distlog.server.kafka.pacing import paced
from distlog.server.kafka.request import Api, Request
from distlog.server.kafka.schema import ZERO_UUID
from distlog.server.kafka.topic_changes import NAMED_TWICE, change_topic

NO_IDS = "topics have no ids here: use the name"


async def delete_topics(
    context: KafkaContext, request: Request, body: DeleteTopicsRequest
) -> DeleteTopicsResponse:
    # Each version has one of these two arrays.
    counts = Counter(
        body.topic_names or [each.name for each in body.topics if each.name is not None]
    )

    async def delete(name: str) -> None:
        if counts[name] > 1:
            raise TopicRefused(Code.INVALID_REQUEST, NAMED_TWICE)
        await context.log.delete_topic(name)

    results = []
    async for name in paced(counts):
        code, problem = await change_topic(context, request, name, partial(delete, name))
        results.append(DeletableTopicResult(name=name, error_code=code, error_message=problem))
    async for topic_id in paced([each.topic_id for each in body.topics if each.name is None]):
        code = request.note(
            Code.INVALID_REQUEST if topic_id == ZERO_UUID else Code.UNKNOWN_TOPIC_ID
        )
        results.append(
            DeletableTopicResult(topic_id=topic_id, error_code=code, error_message=NO_IDS)
        )
    return DeleteTopicsResponse(responses=results)


APIS = (Api(DELETE_TOPICS, 0, 6, Operation.CHANGE_TOPIC, delete_topics),)
