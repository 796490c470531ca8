"""The calls to the target that `Client` does not offer."""

from collections.abc import Awaitable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from distlog.api.log.v1 import log_pb2
from distlog.api.record_size import size_metadata
from distlog.api.status import error_from_message
from distlog.client import NULL, Client, Record
from distlog.client.admin import routing_of
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.nodes import RemoteNode, attempt_of
from distlog.client.transport.placement import at_partition, check_owner
from distlog.client.transport.routing import Routing
from distlog.errors import OffsetInGap, RecordTooLarge
from distlog.mirror.obstacles import LEAVE_OUT
from distlog.mirror.values import (
    Fingerprint,
    GroupPosition,
    ReadBatches,
    SourceTopic,
    TopicStopped,
)
from distlog.records.kafka.encoding import encode_fields
from distlog.records.kafka.header import HEADER, LAST_DELTA, OFFSET_COUNT_MAX
from distlog.records.kafka.mirrored import BATCH_COUNT_MAX
from distlog.records.partitions import TopicPartition
from distlog.state.groups.mirror_marks import MirrorMark

TIMEOUT_S = 20.0
# The limit of a request with several batches.
REQUEST_SIZE = 1 << 20
# A gap of OFFSET_COUNT_MAX offsets has few bytes, but two of them fill a segment.  Each counts as
# this size, so that one request makes the nodes create only a few segments.
WIDE_GAP_SIZE = REQUEST_SIZE // 8
# This many offsets fit in a commit, whatever their metadata.
COMMIT_COUNT = 250


# --- Records ---


async def append(client: Client, source: SourceTopic, part: ReadBatches) -> int:
    """Append batches to a mirror topic, and return the partition's new end.

    After an error, any number of the first batches may be there.  Raises TopicStopped too.
    """
    topic, number = part.partition
    offset = part.base_offset
    for batches in _requests_of(part.batches):
        request = log_pb2.AppendMirroredRequest(
            topic=topic,
            partition=number,
            source=source.source_id,
            expected_offset=offset,
            start_offset=source.starts[number],
            batches=batches,
        )
        offset += sum(map(_offset_count, batches))
        try:
            await send_append(client, request)
        except RecordTooLarge as error:
            record = f"the record at offset {offset - 1} of partition {number}"
            problem = f"{record} exceeds the limit of {error.size_max} bytes"
            remedy = f"raise the nodes' --record-size-max, {LEAVE_OUT}"
            raise TopicStopped(f"{problem}: {remedy}") from None
    return offset


def _requests_of(batches: Sequence[bytes]) -> Iterator[list[bytes]]:
    request: list[bytes] = []
    size = 0
    for batch in batches:
        batch_size = len(batch)
        if _offset_count(batch) == OFFSET_COUNT_MAX:
            batch_size = max(batch_size, WIDE_GAP_SIZE)
        if request and (size + batch_size > REQUEST_SIZE or len(request) == BATCH_COUNT_MAX):
            yield request
            request = []
            size = 0
        request.append(batch)
        size += batch_size
    if request:
        yield request


def _offset_count(batch: bytes) -> int:
    return int(HEADER.unpack_from(batch)[LAST_DELTA]) + 1


async def send_append(client: Client, request: log_pb2.AppendMirroredRequest) -> None:
    deadline = Deadline(TIMEOUT_S)
    metadata = size_metadata(request.ByteSize())

    async def call(node: RemoteNode, timeout_s: float) -> None:
        await node.cluster.AppendMirrored(request, timeout=timeout_s, metadata=metadata)

    def send(shard: Routing) -> Awaitable[None]:
        return retries.at_leader(
            shard,
            call,
            deadline,
            check_owner=partial(check_owner, [(request.topic, request.partition)], deadline),
        )

    await at_partition(routing_of(client), request.topic, request.partition, deadline, send)


async def first_record(
    client: Client, partition: TopicPartition, start: int, end: int
) -> Record | None:
    """Return the first record in [start, end), if there is one."""
    while start < end:
        try:
            return await client.read(partition.topic, start, partition=partition.partition)
        except OffsetInGap as gap:
            start = max(gap.next_offset, start + 1)
    return None


async def last_fingerprint(
    client: Client, partition: TopicPartition, start: int, end: int
) -> Fingerprint | None:
    """Return the fingerprint of the last record in [start, end), if there is one."""
    last = None
    # The record is usually close to the end, so the binary search begins with short steps.
    step = 1
    while start < end:
        middle = max(end - step, (start + end) // 2)
        step *= 2
        if record := await first_record(client, partition, middle, end):
            last = record
            start = int(record.offset) + 1
        else:
            end = middle
    if last is None:
        return None
    headers = [(name, None if value is NULL else value) for name, value in last.headers]
    fields = encode_fields(None if last.is_null else last.value, last.key, headers)
    return Fingerprint.of(last.offset, last.timestamp_ms, fields)


# --- Groups ---


class TargetGroup(NamedTuple):
    """A group at the target."""

    positions: dict[TopicPartition, GroupPosition]
    mark: MirrorMark


async def fetch_positions(client: Client, group: str) -> dict[TopicPartition, GroupPosition]:
    return (await fetch_group(client, group)).positions


async def fetch_group(client: Client, group: str) -> TargetGroup:
    request = log_pb2.FetchOffsetsRequest(group=group)
    response: log_pb2.FetchOffsetsResponse = await retries.at_leader(
        routing_of(client),
        lambda node, timeout_s: node.groups.FetchOffsets(request, timeout=timeout_s),
        Deadline(TIMEOUT_S),
    )
    positions = {
        TopicPartition(each.topic, each.partition): GroupPosition(each.offset, each.metadata)
        for each in response.offsets
    }
    return TargetGroup(positions, MirrorMark(response.mirror_mark))


async def commit_positions(
    client: Client, group: str, positions: Mapping[TopicPartition, GroupPosition]
) -> None:
    """Commit positions.  The target lowers them only for a group that follows the mirror.

    Raises GroupNotEmpty, or the first other refusal.
    """
    offsets = [
        log_pb2.GroupOffset(topic=topic, partition=number, offset=offset, metadata=metadata)
        for (topic, number), (offset, metadata) in positions.items()
    ]
    for first in range(0, len(offsets), COMMIT_COUNT):
        await _commit(client, group, offsets[first : first + COMMIT_COUNT])


async def _commit(client: Client, group: str, offsets: Sequence[log_pb2.GroupOffset]) -> None:
    request = log_pb2.CommitOffsetsRequest(
        group=group, offsets=offsets, only_forward=True, mirrored=True
    )
    response: log_pb2.CommitOffsetsResponse = await retries.at_leader(
        routing_of(client),
        lambda node, timeout_s: node.groups.CommitOffsets(request, timeout=timeout_s),
        Deadline(TIMEOUT_S),
    )
    if response.refused:
        raise error_from_message(response.refused[0].error)


# --- Queues ---


async def mirror_queue(
    client: Client, request: log_pb2.MirrorQueueRequest
) -> log_pb2.MirrorQueueResponse:
    attempt = attempt_of(lambda node: node.queues.MirrorQueue, request)
    return await retries.at_leader(routing_of(client), attempt, Deadline(TIMEOUT_S))


async def list_queues(client: Client) -> Sequence[log_pb2.QueueSummary]:
    """Return the queues.  Those with a shard that is down have no topics."""
    request = log_pb2.ListQueuesRequest(partial=True)
    attempt = attempt_of(lambda node: node.queues.ListQueues, request)
    response = await retries.at_leader(routing_of(client), attempt, Deadline(TIMEOUT_S))
    return list(response.queues)


# --- Schemas ---


async def last_schema_id(client: Client) -> int:
    """Return the highest id that the registry has given or skipped."""
    request = log_pb2.ListSchemasRequest()
    response: log_pb2.ListSchemasResponse = await retries.read(
        routing_of(client),
        lambda node, timeout_s: node.schemas.ListSchemas(request, timeout=timeout_s),
        Deadline(TIMEOUT_S),
    )
    return response.last_schema_id
