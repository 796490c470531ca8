"""DescribeLogDirs: the sizes of partitions on the disk of this node.

The response names every topic, so the request needs a permission for the cluster.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress

from distlog.cluster.reads.status import TopicDescription
from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirm_if_possible
from distlog.server.common.gate import Access
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import merged
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.describe_log_dirs import (
    DESCRIBE_LOG_DIRS,
    DescribeLogDirsPartition,
    DescribeLogDirsRequest,
    DescribeLogDirsResponse,
    DescribeLogDirsResult,
    DescribeLogDirsTopic,
)
from distlog.server.kafka.steps.permission import cluster_refusal_of
from distlog.server.kafka.wire.error_codes import Code, code_of

UNKNOWN = -1
# Partitions that are described in one step of the event loop.
PARTITIONS_PER_STEP = 200


async def describe_log_dirs(
    context: KafkaContext, request: Request, body: DescribeLogDirsRequest
) -> DescribeLogDirsResponse:
    access = request.access()
    if refusal := cluster_refusal_of(access):
        # Only clients with the permission learn the directory.
        return DescribeLogDirsResponse(error_code=request.note(refusal.code))
    code = Code.NONE
    topics = list[DescribeLogDirsTopic]()
    free_size = UNKNOWN
    try:
        topics = await _topics(context, body, access)
    except DistlogError as error:
        code = code_of(error)
    with suppress(DistlogError):
        free_size = context.disk_free_size()
    result = DescribeLogDirsResult(
        error_code=code, log_dir=context.directory, topics=topics, usable_bytes=free_size
    )
    return DescribeLogDirsResponse(error_code=request.note(code), results=[result])


async def _topics(
    context: KafkaContext, body: DescribeLogDirsRequest, access: Access | None
) -> list[DescribeLogDirsTopic]:
    """Return the topics in the request.  Raises NoLeader while this node has no state."""
    wanted = merged((each.topic, each.partitions) for each in body.topics or ())
    found = []
    await confirm_if_possible(context.log, context.limits.read_timeout_s)
    for page in context.log.reads.topic_pages(PARTITIONS_PER_STEP):
        for topic in page:
            if not topic.described:
                # Other shards store all its partitions.
                continue
            if access is not None and access.hides(topic.name):
                continue
            if body.topics is None:
                found.append(_topic(topic, None))
            elif topic.name in wanted:
                found.append(_topic(topic, set(wanted[topic.name] or ())))
        await asyncio.sleep(0)
    return found


def _topic(topic: TopicDescription, wanted: Collection[int] | None) -> DescribeLogDirsTopic:
    """Return the sizes on this node's disk of the `wanted` partitions, or of all if None."""
    partitions = [
        DescribeLogDirsPartition(
            partition_index=each.partition,
            partition_size=each.size - each.remote_size,
            offset_lag=0,
            is_future_key=False,
        )
        for each in topic.described
        if wanted is None or each.partition in wanted
    ]
    return DescribeLogDirsTopic(name=topic.name, partitions=partitions)


APIS = (Api(DESCRIBE_LOG_DIRS, 0, 5, Operation.DESCRIBE_CLUSTER, describe_log_dirs),)
