"""Fetch: returns whole batches of each partition in the request, or waits until one of them has more.

    offset below the end -> read -> batches with their offsets written in
    offset at the end    -> wait for all such partitions together, without any work meanwhile
    offset in the object store -> start the download, and answer with the other partitions unless it arrives first
    offset elsewhere     -> "out of range", but only after the cluster has confirmed that this node still leads

After "out of range", a client jumps to the start or the end of the log.  So only the leader sends that.  Other nodes send "not leader",
and the client goes to the leader.

For `read_committed`, a partition ends at its last stable offset.  The node removes aborted batches itself, so it lists no aborted
transactions.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Sequence
from functools import partial

from distlog.cluster.replica.remote_reads import Downloading
from distlog.cluster.replica.status import Consistency
from distlog.errors import DistlogError, OffsetOutOfRange, Overloaded
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.records.kafka.fetching import kafka_frames
from distlog.records.kafka.header import PREFIX_SIZE
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import RefusalConfirmer, expire_now
from distlog.server.common.gate import Access
from distlog.server.kafka.codec import INT32, INT64, size_writer, string_writer
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.error_codes import Code, code_of
from distlog.server.kafka.messages.fetch import FETCH, FetchPartition, FetchRequest
from distlog.server.kafka.pacing import merged, paced
from distlog.server.kafka.request import Api, Parts, Request
from distlog.server.kafka.topic_ids import FETCH_BY_ID, resolve
from distlog.storage.stored_batch import StoredBatch

# partition i32, error i16, high watermark i64, last stable offset i64
PARTITION = struct.Struct(">ihqq")
START_OFFSET = struct.Struct(">q")
# The position of the last offset delta in a batch.
LAST_OFFSET_DELTA_POSITION = 23
# Error i16, session i32.  There are no sessions, so clients send all partitions each time.
SESSION = struct.Struct(">hi")
# With these epochs, a request names all its partitions, whatever its session id is.
FULL_FETCH_EPOCHS = (-1, 0)
READ_COMMITTED = 1
THROTTLE_TIME_MS = bytes(4)
ANY_REPLICA = b"\xff\xff\xff\xff"
# Records of gRPC clients up to this size are converted on the event loop.
CONVERTED_SIZE_MAX = 64 << 10
# The records in a response while clients leave too many responses unread.
SMALL_FETCH_SIZE = 64 << 10
# Only reading a batch shows whether it fits.  A request reads no further partitions after it has dropped this part of what it delivers,
# and at least this size.  The client gets them with its next requests.
DROPPED_PART_MAX, DROPPED_SIZE_MIN = 1 / 4, 64 << 10


class PartitionRead:
    """One partition of a request, and its part of the response."""

    __slots__ = (
        "code",
        "download",
        "has_more",
        "high_watermark",
        "is_committed",
        "log",
        "offset",
        "partition",
        "parts",
        "size",
        "size_max",
        "stable_offset",
        "start_offset",
    )

    def __init__(self, topic: str, item: FetchPartition, *, is_committed: bool) -> None:
        self.is_committed = is_committed
        self.partition = item.partition
        self.log = TopicPartition(topic, item.partition)
        # The next offset to read; it grows while the request waits for more.
        self.offset = item.fetch_offset
        self.size_max = item.partition_max_bytes
        self.code = 0
        # The download that the last read lacked.
        self.download: asyncio.Future[bytes] | None = None
        # There are more records than fit into this response.
        self.has_more = False
        self.high_watermark = self.stable_offset = self.start_offset = -1
        self.parts: list[bytes | memoryview] = []
        self.size = 0


# Each topic of a request, by its name or its UUID.
TopicReads = Sequence[tuple[str | bytes, Sequence[PartitionRead]]]


async def fetch(context: KafkaContext, request: Request, body: FetchRequest) -> Parts:
    if body.session_epoch not in FULL_FETCH_EPOCHS:
        return _encode(request, (), request.note(Code.FETCH_SESSION_ID_NOT_FOUND))
    access = request.access()
    by_id = request.version >= FETCH_BY_ID
    topics = await _reads_of(context, body, access, by_id=by_id)
    wanted = [each for _, partitions in topics for each in partitions]
    deadline_s = request.began_at_s + min(body.max_wait_ms / 1000, context.limits.fetch_wait_max_s)
    is_tight = context.stats.unread_size >= context.limits.unread_size_max
    # Bytes of records, if there is more than one batch.
    size_max = min(SMALL_FETCH_SIZE if is_tight else context.limits.fetch_size_max, body.max_bytes)
    loop = asyncio.get_running_loop()
    while True:
        size = await _read(context, wanted, size_max)
        is_ready = context.is_stopping or any(each.code or each.has_more for each in wanted)
        if is_ready or size >= body.min_bytes or loop.time() >= deadline_s:
            break
        await _wait(context, wanted, deadline_s)
    is_outdated = access is not None and access.is_outdated
    if by_id or is_outdated:
        await _check_again(context, access if is_outdated else None, topics)
    for each in wanted:
        if request.note(each.code):
            # After an error, the client reads these records again, from the leader.
            each.parts, each.size = [], 0
    return _encode(request, topics, Code.NONE)


async def _reads_of(
    context: KafkaContext, body: FetchRequest, access: Access | None, *, by_id: bool
) -> TopicReads:
    topics = []
    named = merged(
        (each.topic_id if by_id else each.topic, each.partitions) for each in body.topics
    )
    async for topic, items in paced(named.items()):
        name, code = resolve(context.log, topic, access)
        # As in Kafka, the last mention of a partition counts.
        last = {each.partition: each for each in items or ()}
        partitions = [
            PartitionRead(name, each, is_committed=body.isolation_level == READ_COMMITTED)
            for each in last.values()
        ]
        for each in partitions:
            each.code = code if each.partition >= 0 else Code.UNKNOWN_TOPIC_OR_PARTITION
        topics.append((topic, partitions))
    return topics


# --- Reading ---


async def _read(context: KafkaContext, wanted: Sequence[PartitionRead], size_max: int) -> int:
    """Read more of every partition that has more, up to the limit; return the size of all records so far."""
    size = sum(each.size for each in wanted)
    refusals = RefusalConfirmer(context.log, context.limits.read_timeout_s)
    dropped_size = 0
    async for each in paced(wanted):
        if each.code:
            continue
        before, each.download = each.size, None
        is_full = dropped_size > max(DROPPED_SIZE_MIN, size * DROPPED_PART_MAX)
        try:
            size_left = 0 if is_full else size_max - size
            dropped_size += await _read_one(context, each, size_left, is_first=not size)
        except Downloading as downloading:
            each.download, each.has_more = downloading.done, False
        except DistlogError as error:
            each.code = code_of(await refusals.confirmed(error))
        size += each.size - before
    return size


async def _read_one(
    context: KafkaContext, wanted: PartitionRead, response_left: int, *, is_first: bool
) -> int:
    """Add the next batches of a partition to the response; return the size of those that were read and did not fit."""
    if not context.log.is_leader:
        wanted.code = Code.NOT_LEADER_OR_FOLLOWER
        return 0
    extent = context.log.extent(wanted.log)
    start_offset, end = extent.start_offset, extent.high_watermark
    wanted.start_offset, wanted.high_watermark = start_offset, end
    if not start_offset <= wanted.offset <= end:
        raise OffsetOutOfRange(wanted.offset, start_offset, end)
    wanted.stable_offset = extent.stable_offset
    if wanted.is_committed:
        end = wanted.stable_offset
    if wanted.offset >= end:
        return 0
    size_left = min(response_left, wanted.size_max - wanted.size)
    wanted.has_more = True
    if size_left <= 0 and not is_first:
        return 0
    # The store adds less than an eighth to the smallest Kafka batch.
    size_max = max(size_left + size_left // 8, 1)
    batches = await context.log.read(
        wanted.log,
        wanted.offset,
        size_max=size_max,
        consistency=Consistency.LOCAL,
        uncommitted=not wanted.is_committed,
        waits=False,
    )
    for number, batch in enumerate(batches):
        # A full batch of distlog's producer is a little larger than the default limit of a partition, so the first one may exceed that.
        may_exceed = not wanted.size and not batch.attributes & ATTRIBUTE_KAFKA
        room = response_left if may_exceed else size_left
        parts = await _frames_of(context, batch, wanted.offset, room, is_first=is_first)
        if not parts:
            return sum(len(each.frames) for each in batches[number:])
        if wanted.size and INT64.unpack_from(parts[0])[0] < wanted.offset:
            # Compaction has merged batches since the last read.  Some clients would deliver the records of the overlap twice.
            return 0
        size = sum(map(len, parts))
        wanted.parts += parts
        wanted.size += size
        wanted.offset = end_of(parts)
        size_left, is_first = size_left - size, False
        if wanted.offset < batch.base_offset + batch.record_count:
            return 0
    wanted.has_more = wanted.offset < end
    return 0


async def _frames_of(
    context: KafkaContext, batch: StoredBatch, offset: int, size_max: int, *, is_first: bool
) -> Parts:
    """Return a stored batch as Kafka batches.  Records of gRPC clients are converted, many of them in the worker."""
    frames = partial(kafka_frames, batch, offset, size_max, at_least_one=is_first)
    if batch.attributes & ATTRIBUTE_KAFKA or len(batch.frames) < CONVERTED_SIZE_MAX:
        return frames()
    return await context.worker.submit(frames)


# --- Waiting ---


async def _wait(context: KafkaContext, wanted: Sequence[PartitionRead], deadline_s: float) -> None:
    """Return when a partition may have more, this node has lost leadership, or the time is over."""
    scope = asyncio.timeout_at(deadline_s)
    downloads = [each.download for each in wanted if each.download is not None]
    if any(download.done() for download in downloads):
        return

    def arrived(_download: object) -> None:
        if scope in context.fetch_waits:
            expire_now(scope)

    try:
        async with scope:
            context.fetch_waits.add(scope)
            for download in downloads:
                download.add_done_callback(arrived)
            try:
                await context.log.wait_for_any(
                    {each.log: each.offset for each in wanted if each.download is None},
                    uncommitted=not any(each.is_committed for each in wanted),
                )
            except Overloaded:
                # Too many requests wait already, so this one only waits for the end of its time.
                await asyncio.get_running_loop().create_future()
    except TimeoutError:
        if not scope.expired():
            raise
    except DistlogError:
        # The next read finds out which partition it is.
        pass
    finally:
        context.fetch_waits.discard(scope)
        for download in downloads:
            download.remove_done_callback(arrived)


def end_of(parts: Parts) -> int:
    """Return the offset after these Kafka batches: a single batch in one piece, or several in two pieces each."""
    if len(parts) == 1:
        head, deltas = parts[0], LAST_OFFSET_DELTA_POSITION
    else:
        head, deltas = parts[-2], LAST_OFFSET_DELTA_POSITION - PREFIX_SIZE
    return int(INT64.unpack_from(head)[0] + INT32.unpack_from(parts[-1], deltas)[0]) + 1


async def _check_again(context: KafkaContext, access: Access | None, topics: TopicReads) -> None:
    """Drop records if the policy has changed while the request waited, or their topic's name has passed to a new topic."""
    async for topic, partitions in paced(topics):
        _, code = resolve(context.log, topic, access)
        for each in partitions if code else ():
            each.code = code
            each.start_offset = each.stable_offset = each.high_watermark = -1


def _encode(request: Request, topics: TopicReads, code: int) -> Parts:
    """Return the response in parts, so that records are not copied.  The codec would copy them."""
    version, is_flexible = request.version, request.is_flexible
    size_of, string_of = size_writer(is_flexible), string_writer(is_flexible)
    no_tags = b"\0" if is_flexible else b""
    response: list[bytes | memoryview] = []
    fields = [request.response_header(), THROTTLE_TIME_MS]
    if version >= 7:
        fields.append(SESSION.pack(code, 0))
    fields.append(size_of(len(topics)))
    for topic, partitions in topics:
        fields += topic if isinstance(topic, bytes) else string_of(topic), size_of(len(partitions))
        for each in partitions:
            ends = each.high_watermark, each.stable_offset
            fields.append(PARTITION.pack(each.partition, each.code, *ends))
            if version >= 5:
                fields.append(START_OFFSET.pack(each.start_offset))
            # The list of aborted transactions.
            fields.append(size_of(0))
            if version >= 11:
                fields.append(ANY_REPLICA)
            fields.append(size_of(each.size))
            if each.parts:
                response += (b"".join(fields), *each.parts)
                fields = []
            fields.append(no_tags)
        fields.append(no_tags)
    fields.append(no_tags)
    response.append(b"".join(fields))
    return response


APIS = (Api(FETCH, 4, 18, Operation.READ_RECORDS, fetch, waits=True),)
