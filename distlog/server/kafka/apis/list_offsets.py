"""ListOffsets: finds the offset of the start of a partition, of its end, or of a time."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from distlog.base.concurrency import map_concurrently
from distlog.cluster.reads.searches import SEARCH_COUNT_MAX
from distlog.cluster.reads.status import Consistency
from distlog.errors import DistlogError
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import RefusalConfirmer
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.list_offsets import (
    LIST_OFFSETS,
    ListOffsetsPartition,
    ListOffsetsPartitionResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsTopicResponse,
)
from distlog.server.kafka.steps.leadership import leader_code
from distlog.server.kafka.steps.permission import refusal_of
from distlog.server.kafka.wire.error_codes import Code, code_of

# Special values that a client sends instead of a time.
END = -1
START = -2
# The record with the greatest timestamp.
LATEST = -3
# The first record on the nodes' own disks.
LOCAL_START = -4
# The last record in the object store.
LAST_ARCHIVED = -5
# The first record that waits for its upload.
FIRST_UNARCHIVED = -6
UNKNOWN = -1
READ_COMMITTED = 1
# The error code, the timestamp and the offset.
Found = tuple[int, int, int]


async def list_offsets(
    context: KafkaContext, request: Request, body: ListOffsetsRequest
) -> ListOffsetsResponse:
    access = request.access()
    code_of_all = await leader_code(context)
    refusals = RefusalConfirmer(context.log, context.limits.read_timeout_s)
    uncommitted = body.isolation_level != READ_COMMITTED
    topics = []
    async for topic in paced(body.topics):
        refusal = None if code_of_all else refusal_of(topic.name, access)
        partitions = []
        counts = Counter(each.partition_index for each in topic.partitions)
        wanted = {each.partition_index: each for each in topic.partitions}.values()
        find = partial(_find, context, topic.name, uncommitted=uncommitted)
        searched = {}
        if not refusal and not code_of_all:
            searched = await _search_history(context, topic.name, wanted, find)
        async for each in paced(wanted):
            code = refusal.code if refusal else code_of_all
            timestamp = UNKNOWN
            offset = UNKNOWN
            if counts[each.partition_index] > 1:
                code = code or Code.INVALID_REQUEST
            try:
                if not code:
                    found = searched.get(each.partition_index) or await find(each)
                    if isinstance(found, DistlogError):
                        raise found
                    code, timestamp, offset = found
            except DistlogError as error:
                code = code_of(await refusals.confirmed(error))
            # The response leaves out the record's leader epoch, which clients do not need.
            partitions.append(
                ListOffsetsPartitionResponse(
                    partition_index=each.partition_index,
                    error_code=request.note(code),
                    timestamp=timestamp,
                    offset=offset,
                )
            )
        topics.append(ListOffsetsTopicResponse(name=topic.name, partitions=partitions))
    return ListOffsetsResponse(topics=topics)


async def _search_history(
    context: KafkaContext,
    topic: str,
    wanted: Iterable[ListOffsetsPartition],
    find: Callable[[ListOffsetsPartition], Awaitable[Found]],
) -> dict[int, Found | DistlogError]:
    """Run the searches that may need the object store, several at a time."""

    def may_download(each: ListOffsetsPartition) -> bool:
        if each.partition_index < 0 or (each.timestamp < 0 and each.timestamp != LATEST):
            return False
        try:
            extent = context.log.reads.extent(TopicPartition(topic, each.partition_index))
        except DistlogError:
            return False
        return extent.start_offset < extent.remote_end

    async def search(each: ListOffsetsPartition) -> tuple[int, Found | DistlogError]:
        try:
            return each.partition_index, await find(each)
        except DistlogError as error:
            return each.partition_index, error

    slow = [each async for each in paced(wanted) if may_download(each)]
    return dict(await map_concurrently(search, slow, SEARCH_COUNT_MAX)) if slow else {}


async def _find(
    context: KafkaContext, topic: str, wanted: ListOffsetsPartition, *, uncommitted: bool
) -> Found:
    """Answer for one partition.  Raises DistlogError."""
    if wanted.partition_index < 0:
        return Code.UNKNOWN_TOPIC_OR_PARTITION, UNKNOWN, UNKNOWN
    log = TopicPartition(topic, wanted.partition_index)
    timestamp = wanted.timestamp
    extent = context.log.reads.extent(log)
    end = extent.high_watermark if uncommitted else extent.stable_offset
    if timestamp == END:
        return 0, UNKNOWN, end
    if timestamp == START:
        return 0, UNKNOWN, extent.start_offset
    if timestamp == LOCAL_START:
        return 0, UNKNOWN, max(extent.start_offset, extent.remote_end)
    if timestamp == LAST_ARCHIVED:
        return 0, UNKNOWN, extent.archived_end - 1
    if timestamp == FIRST_UNARCHIVED:
        is_tiered = context.log.reads.settings(topic).tiering is not None
        return 0, UNKNOWN, max(extent.archived_end, extent.start_offset) if is_tiered else UNKNOWN
    if timestamp == LATEST:
        found = await context.log.reads.latest_record(log, uncommitted=uncommitted)
    elif timestamp < 0:
        return Code.UNSUPPORTED_VERSION, UNKNOWN, UNKNOWN
    else:
        found = await context.log.reads.offset_for_time(
            log, timestamp, consistency=Consistency.LOCAL, uncommitted=uncommitted
        )
    if found.timestamp_ms is None or (not uncommitted and found.offset >= end):
        return 0, UNKNOWN, UNKNOWN
    return 0, found.timestamp_ms, found.offset


APIS = (Api(LIST_OFFSETS, 1, 11, Operation.DESCRIBE_TOPIC, list_offsets, is_traced=True),)
