"""DeleteRecords: trims partitions, if their topic's cleanup policy has `delete`."""

from functools import partial

from distlog.errors import DistlogError, NoLeader, OutcomeUnknown
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced, together
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.delete_records import (
    DELETE_RECORDS,
    DeleteRecordsPartition,
    DeleteRecordsPartitionResult,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DeleteRecordsTopic,
    DeleteRecordsTopicResult,
)
from distlog.server.kafka.steps.topic_changes import change_topic
from distlog.server.kafka.wire.error_codes import Code, TopicRefused, code_of
from distlog.state.commands import TrimTopic

# The offset in a request that means "delete up to the end of the log".
END = -1
# The start offset in a response if the real offset is unknown.
UNKNOWN = -1


async def delete_records(
    context: KafkaContext, request: Request, body: DeleteRecordsRequest
) -> DeleteRecordsResponse:
    topics = [await _trim_topic(context, request, each) async for each in paced(body.topics)]
    return DeleteRecordsResponse(topics=topics)


async def _trim_topic(
    context: KafkaContext, request: Request, topic: DeleteRecordsTopic
) -> DeleteRecordsTopicResult:
    # The start offset and the error code of each partition.
    found: list[tuple[int, int]] = []

    async def trim() -> None:
        results = await together(partial(_trim, context, topic.name), topic.partitions)
        for kind in (OutcomeUnknown, NoLeader):
            for result in results:
                if isinstance(result, kind):
                    # The retry trims all partitions again, which is harmless.
                    raise result
        for result in results:
            if isinstance(result, DistlogError):
                found.append((UNKNOWN, code_of(result)))
            else:
                found.append(result)
        if refused := next((code for _, code in found if code), None):
            # Only the audit log gets this error.  In the response, each partition has its own.
            raise TopicRefused(Code(refused), "")

    topic_code, _ = await change_topic(context, request, topic.name, trim, code_of_error=code_of)
    outcomes = found or [(UNKNOWN, topic_code)] * len(topic.partitions)
    partitions = [
        DeleteRecordsPartitionResult(
            partition_index=each.partition_index, low_watermark=start_offset, error_code=code
        )
        for each, (start_offset, code) in zip(topic.partitions, outcomes, strict=True)
    ]
    return DeleteRecordsTopicResult(name=topic.name, partitions=partitions)


async def _trim(
    context: KafkaContext, topic: str, wanted: DeleteRecordsPartition
) -> tuple[int, int] | DistlogError:
    """Trim a partition; return its start offset and error code, or the error that was raised."""
    if wanted.partition_index < 0:
        return UNKNOWN, Code.UNKNOWN_TOPIC_OR_PARTITION
    try:
        extent = context.log.reads.extent(TopicPartition(topic, wanted.partition_index))
        if not context.log.reads.settings(topic).retention_deletes:
            return UNKNOWN, Code.POLICY_VIOLATION
        offset = extent.high_watermark if wanted.offset == END else wanted.offset
        if offset < 0:
            return UNKNOWN, Code.OFFSET_OUT_OF_RANGE
        return await context.log.admin.by_leader(TrimTopic(extent.partition_id, offset)), Code.NONE
    except DistlogError as error:
        return error


APIS = (Api(DELETE_RECORDS, 0, 2, Operation.CHANGE_TOPIC, delete_records),)
