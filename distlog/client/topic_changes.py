"""Changes the settings and the partitions of a topic together.

A leader of 0.4.0 or later checks both changes, and then makes them in one call.
An older leader ignores the partitions, and the client learns that only from the response.
So the client checks the partitions itself before it changes anything.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.client.responses import check_configured
from distlog.client.values import TopicRange
from distlog.errors import DistlogError, InvalidRequest, OutcomeUnknown

POLICY = "cleanup.policy"


async def change_topic(
    request: log_pb2.ConfigureTopicRequest,
    send: Callable[[], Awaitable[log_pb2.ConfigureTopicResponse]],
    describe: Callable[[str], Awaitable[TopicRange]],
    add_partitions: Callable[..., Awaitable[int]],
) -> None:
    """Apply the request, and add the partitions separately if the leader is too old for that.

    `send` sends the request to the leader.  The other two functions are methods of the client.
    """
    topic = request.topic
    count = request.partition_count
    grow = partial(
        add_partitions,
        topic,
        partition_count=count,
        force=request.force,
        allow_split=request.allow_split,
    )
    grows = count > 0 and _grows(await describe(topic), request)
    names = {field.name for field, _ in request.ListFields()}
    if count and names <= {"topic", "partition_count", "force", "allow_split"}:
        # An older leader would refuse a request without settings.
        if grows:
            await grow()
        return
    response = await send()
    check_configured(request, response)
    if grows and not response.partition_count:
        try:
            await grow()
        except DistlogError as error:
            cause = f"the settings were changed, but then this failed: {error}"
            raise OutcomeUnknown(cause) from None


def _grows(topic: TopicRange, request: log_pb2.ConfigureTopicRequest) -> bool:
    """Tell whether the topic needs more partitions.

    Raises InvalidRequest if the topic already has more, or if a compacted topic would grow.
    """
    found = len(topic.partitions)
    if request.partition_count < found:
        problem = f"{topic.name} has {found}, and the number can only grow"
        raise InvalidRequest("partition_count", problem)
    kept = "" if POLICY in request.reset_configs else topic.cleanup_policy
    is_compacted = "compact" in request.configs.get(POLICY, kept)
    if request.partition_count > found and is_compacted and not request.force:
        problem = (
            "the topic is compacted, and keys that move would keep old values in their old "
            "partitions: pass force to accept that"
        )
        raise InvalidRequest("partition_count", problem)
    return request.partition_count > found
