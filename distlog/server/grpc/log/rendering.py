"""Turns stored batches into the messages of the Consume calls.

Kafka clients write Kafka batches.
Clients that read single records, or do not know Kafka batches, get the unpacked records.

Compaction and aborted transactions leave *gaps*: offsets of a Kafka batch that have no record.
ConsumeStream and ConsumeRecords skip them.  Consume fails there, because a loop that adds 1 to its
offset would get the next record again and again.  ConsumeBatch sends gaps only to clients that
understand them.

A message costs far more than a small batch, so the batches of one read share messages as *runs*.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, takewhile
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from distlog.api import large_field
from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import Worker
from distlog.cluster.core_log import CoreLog
from distlog.cluster.reads.status import Consistency
from distlog.errors import CorruptBatch, InvalidRequest, OffsetInGap
from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    ATTRIBUTE_STRUCTURED,
    KNOWS_GAPS,
    PREFIX_SIZE,
    RECORD_COUNT_MAX,
    Block,
    split_exactly,
)
from distlog.records.kafka import KafkaRecord, is_large
from distlog.records.kafka.reading import (
    LazyBatch,
    ReadRecords,
    has_gaps,
    lazy_batch_from,
    records_from,
)
from distlog.records.partitions import TopicPartition
from distlog.server.common.quotas import charged
from distlog.server.grpc.handling.throttling import RECORD_S, stream_meter
from distlog.storage.stored_batch import StoredBatch

# The size limit for reading one batch: a read always returns at least one.
ONE_BATCH = 1
# A tail holds this much in memory, or a single larger batch.  10,000 tails may do so at once.
READ_SIZE = 256 << 10
# Larger Kafka batches are unpacked in the worker: that takes up to a microsecond for each record.
UNPACKED_AT_ONCE_SIZE_MAX = 32 << 10
# The size of the blocks that Kafka batches become, unless a single record is larger.
BLOCK_SIZE_MAX = 1 << 20
# The limits of a response of ConsumeRecords.  A larger record is sent alone.
GROUPED_COUNT_MAX = 500
GROUPED_SIZE_MAX = 1 << 20
# The tag and the length before a record in such a response take at most this.
ELEMENT_PREFIX_SIZE = 4
# The frames of a run, unless the client names a size.  Every client reads at least this much ahead.
RUN_SIZE_MAX = 64 << 10
# The offsets of such a run.  For a client that names a size, this limits the batches instead.
RUN_COUNT_MAX = 500
# Unpacked Kafka batches that are kept for clients that read record by record.
KEPT_COUNT_MAX = 8
KEPT_SIZE_MAX = 4 << 20
# Consume searches this many batches for the end of a gap.
GAP_BATCH_COUNT_MAX = 100
FRAMES_FIELD = log_pb2.ConsumeBatchResponse.FRAMES_FIELD_NUMBER
RECORDS_FIELD = log_pb2.ConsumeRecordsResponse.RECORDS_FIELD_NUMBER
KNOWS_ALL = ATTRIBUTE_KAFKA | KNOWS_GAPS


class Rendered(NamedTuple):
    """The next messages of a tail."""

    # The messages are made one by one, while they are sent.
    messages: Iterable[Any]
    # Bytes of the records in the messages.
    size: int
    # The offset after the last message.
    next_offset: int


# render(batches, offset) returns the messages for one or more offsets from `offset` on.  The first
# batch contains `offset`.
Render = Callable[[Sequence[StoredBatch], int], Awaitable[Rendered]]
# pack(records) returns the messages that carry the records of one read.
Pack = Callable[[Iterable[log_pb2.ConsumeResponse]], Iterable[Any]]


class Renderer:
    """Knows the forms in which records are stored, and which of them a client understands."""

    def __init__(self, log: CoreLog, worker: Worker | None) -> None:
        self._log = log
        self._kafka = KafkaRecords(worker)

    async def record(
        self, name: TopicPartition, batch: StoredBatch, offset: int
    ) -> log_pb2.ConsumeResponse:
        """Return the response for one offset of `batch`.  Raises OffsetInGap."""
        if not batch.attributes & ATTRIBUTE_KAFKA:
            return next(responses_from(batch, offset, name.partition))
        record = await self._kafka.first_from(name, batch, offset)
        if record is None:
            raise OffsetInGap(offset, await self._end_of_gap(name, batch.next_offset))
        if record.offset != offset:
            raise OffsetInGap(offset, record.offset)
        return kafka_response(record, name.partition)

    async def _end_of_gap(self, name: TopicPartition, offset: int) -> int:
        """Return the offset of the first record from `offset` on.

        If the search finds no record, return the offset at which it ended.
        """
        for _attempt in range(GAP_BATCH_COUNT_MAX):
            if offset >= self._log.reads.extent(name).stable_offset:
                break
            batch, *_ = await self._log.reads.read(
                name, offset, size_max=ONE_BATCH, consistency=Consistency.LOCAL
            )
            if not batch.attributes & ATTRIBUTE_KAFKA:
                break
            if record := await self._kafka.first_from(name, batch, offset):
                return record.offset
            offset = batch.next_offset
        return offset

    async def records(
        self, partition: int, pack: Pack, batches: Sequence[StoredBatch], offset: int
    ) -> Rendered:
        """Render single records from `offset` on."""
        if batches[0].attributes & ATTRIBUTE_KAFKA:
            records, size, next_offset = await self._kafka.read_several(batches, offset)
            if not records:
                # Nothing is written in a gap, so nothing else lets other tasks run.
                await asyncio.sleep(0)
            messages = pack(kafka_response(record, partition) for record in records)
            return Rendered(messages, size, next_offset)
        batches = before_kafka(batches)
        responses = (
            responses_from(each, max(offset, each.base_offset), partition) for each in batches
        )
        return Rendered(pack(chain.from_iterable(responses)), frames_size(batches), end_of(batches))

    async def batches(
        self, request: log_pb2.ConsumeBatchRequest, batches: Sequence[StoredBatch], offset: int
    ) -> Rendered:
        """Render whole batches from `offset` on, in a form that the client knows."""
        partition = request.partition
        if request.attributes_known & KNOWS_ALL != KNOWS_ALL:
            batches = before_gap(batches, offset)
            if not batches:
                problem = (
                    "it cannot skip the gaps that compaction or an aborted transaction left in "
                    f"partition {partition} at or after offset {offset}: read single records, or "
                    "skip gaps and set bit 2 of attributes_known"
                )
                raise InvalidRequest("client", problem)
        first = batches[0]
        if not request.attributes_known & ATTRIBUTE_KAFKA:
            if first.attributes & ATTRIBUTE_KAFKA:
                records, size, next_offset = await self._kafka.read(first, offset)
                kept = list(takewhile(lambda record: record.value is not None, records))
                if len(kept) < len(records):
                    next_offset = records[len(kept)].offset
                    if not kept:
                        raise _null_needs_bit(partition, next_offset)
                return Rendered(_blocks(kept, first.timestamp_ms, partition), size, next_offset)
            batches = before_kafka(batches)
        batches = [without_earlier_frames(first, offset), *batches[1:]]
        if request.wants_runs and len(batches) > 1:
            runs = runs_of(batches, request.run_size_max)
            messages = (serialized_run(run, partition) for run in runs)
        else:
            messages = (serialized(batch, partition) for batch in batches)
        return Rendered(messages, frames_size(batches), end_of(batches))


def _null_needs_bit(partition: int, offset: int) -> InvalidRequest:
    problem = (
        f"it would take the tombstone at offset {offset} of partition {partition} for an empty "
        "value: read single records, or decode Kafka's batches and set bit 1 of attributes_known"
    )
    return InvalidRequest("client", problem)


def _blocks(records: Sequence[KafkaRecord], timestamp_ms: int, partition: int) -> Iterator[bytes]:
    for block, offset in kafka_blocks(records):
        response = log_pb2.ConsumeBatchResponse(
            base_offset=offset,
            record_count=block.record_count,
            attributes=block.attributes,
            timestamp_ms=timestamp_ms,
            data_crc32c=block.data_crc32c,
            partition=partition,
        )
        yield large_field.join(response.SerializeToString(), FRAMES_FIELD, block.frames)


def before_kafka(batches: Sequence[StoredBatch]) -> Sequence[StoredBatch]:
    """Return the batches before the first one that holds Kafka batches."""
    for number, batch in enumerate(batches):
        if batch.attributes & ATTRIBUTE_KAFKA:
            return batches[:number]
    return batches


def before_gap(batches: Sequence[StoredBatch], offset: int) -> Sequence[StoredBatch]:
    """Return the batches from `offset` on, up to the first Kafka batch with a gap.

    The result is empty if that Kafka batch contains `offset`.
    """
    if whole := list(takewhile(_is_gapless, batches)):
        return whole
    # A stored batch may join the Kafka batches of several producers, of which only some were
    # aborted.
    stored = batches[0]
    parts = (stored.part(frame, frame) for frame in stored.split() if frame.next_offset > offset)
    return list(takewhile(_is_gapless, parts))


def _is_gapless(batch: StoredBatch) -> bool:
    with batch.guard():
        return not has_gaps(batch)


def without_earlier_frames(batch: StoredBatch, offset: int) -> StoredBatch:
    """Leave out the Kafka batches before the one with `offset`.

    Those batches may lie below the start of the log, where nothing tells which were aborted.
    """
    if offset == batch.base_offset or not batch.attributes & ATTRIBUTE_KAFKA:
        return batch
    frames = [frame for frame in batch.split() if frame.next_offset > offset]
    return batch.part(frames[0], frames[-1]) if frames[0].position else batch


def frames_size(batches: Sequence[StoredBatch]) -> int:
    return sum(len(batch.frames) for batch in batches)


def end_of(batches: Sequence[StoredBatch]) -> int:
    """Return the offset after the last batch."""
    return batches[-1].base_offset + batches[-1].record_count


# --- Responses -----------------------------------------------------------------------------------


def serialized(batch: StoredBatch, partition: int = 0) -> bytes:
    """Return a ConsumeBatchResponse as it is sent."""
    response = log_pb2.ConsumeBatchResponse(
        base_offset=batch.base_offset,
        record_count=batch.record_count,
        attributes=batch.attributes,
        timestamp_ms=batch.timestamp_ms,
        data_crc32c=batch.data_crc32c,
        partition=partition,
    )
    return large_field.join(response.SerializeToString(), FRAMES_FIELD, batch.frames)


def runs_of(batches: Sequence[StoredBatch], size_max: int = 0) -> Iterator[Sequence[StoredBatch]]:
    """Yield the batches of each response.  A batch beyond the limits of a run is alone.

    Args:
        size_max: The client's `run_size_max`.
    """
    # Gaps count too, and a response counts its offsets in 32 bits.
    count_max = RECORD_COUNT_MAX if size_max else RUN_COUNT_MAX
    run: list[StoredBatch] = []
    size = 0
    count = 0
    for batch in batches:
        size += len(batch.frames)
        count += batch.record_count
        is_full = len(run) >= RUN_COUNT_MAX or count > count_max
        if run and (is_full or size > (size_max or RUN_SIZE_MAX)):
            yield run
            run = []
            size = len(batch.frames)
            count = batch.record_count
        run.append(batch)
    yield run


def serialized_run(run: Sequence[StoredBatch], partition: int = 0) -> bytes:
    """Return consecutive batches as one response, and charge them to the client's quota."""
    if len(run) == 1:
        return serialized(run[0], partition)
    if (meter := stream_meter()) is not None:
        meter.worked(len(run) * RECORD_S)
    frames = [batch.frames for batch in run]
    response = log_pb2.ConsumeBatchResponse(
        base_offset=run[0].base_offset,
        record_count=end_of(run) - run[0].base_offset,
        partition=partition,
        run=log_pb2.BatchRun(
            record_counts=[batch.record_count for batch in run],
            sizes=map(len, frames),
            attributes=[batch.attributes for batch in run],
            timestamps_ms=[batch.timestamp_ms for batch in run],
            data_crc32cs=[batch.data_crc32c for batch in run],
        ),
    )
    return large_field.join(response.SerializeToString(), FRAMES_FIELD, *frames)


def responses_from(
    batch: StoredBatch, offset: int, partition: int = 0
) -> Iterator[log_pb2.ConsumeResponse]:
    """Yield a response for each record of `batch` from `offset` on.

    The batch must contain `offset`, and must hold no Kafka batches.
    """
    with batch.guard():
        frames = split_exactly(batch.frames, batch.record_count)
    structured = batch.attributes & ATTRIBUTE_STRUCTURED
    timestamp_ms = batch.timestamp_ms
    for data in frames[offset - batch.base_offset :]:
        # Assignments take half the time of the constructor's arguments.
        response = structured_response(data) if structured else _plain_response(data)
        response.offset = offset
        response.timestamp_ms = timestamp_ms
        response.partition = partition
        yield response
        offset += 1


def grouped(records: Iterable[log_pb2.ConsumeResponse]) -> Iterator[bytes]:
    """Yield the records in as few serialized `ConsumeRecordsResponse`s as their limits allow."""
    group: list[bytes] = []
    size = 0
    try:
        for record in records:
            data = record.SerializeToString()
            record_size = ELEMENT_PREFIX_SIZE + len(data)
            is_full = len(group) == GROUPED_COUNT_MAX or size + record_size > GROUPED_SIZE_MAX
            if group and is_full:
                yield _take_response(group)
                size = 0
            group.append(data)
            size += record_size
    except CorruptBatch:
        # The records before a malformed batch must stay readable.
        if group:
            yield _take_response(group)
        raise
    if group:
        yield _take_response(group)


def _take_response(group: list[bytes]) -> bytes:
    """Move the records of `group` into a response, and charge them to the client's quota."""
    if (meter := stream_meter()) is not None:
        meter.worked(len(group) * RECORD_S)
    response = large_field.join_repeated(RECORDS_FIELD, group)
    group.clear()
    return response


def structured_response(data: bytes) -> log_pb2.ConsumeResponse:
    """Return a response with the fields of a record that is stored as a `Record` message."""
    try:
        record = log_pb2.Record.FromString(data)
    except DecodeError:
        # The producer sent bytes that are no `Record` message.
        # Return them as the value: the record exists, and the records behind it must stay readable.
        return _plain_response(data)
    response = _plain_response(record.value)
    if record.HasField("key"):
        response.key = record.key
    if headers := record.headers:
        response.headers.extend(headers)
    return response


def _plain_response(value: bytes) -> log_pb2.ConsumeResponse:
    response = log_pb2.ConsumeResponse()
    response.record = value
    return response


# --- Kafka batches -------------------------------------------------------------------------------


class KafkaRecords:
    """Unpacks Kafka batches, large ones in a worker."""

    def __init__(self, worker: Worker | None = None) -> None:
        """Create the unpacker.  Without a worker, the event loop unpacks all batches."""
        self._worker = worker
        # The Kafka batches that were read last, by the log, the offset and the checksum of their
        # stored batch.
        self._kept: OrderedDict[tuple[TopicPartition, int, int], LazyBatch] = OrderedDict()

    async def read(self, batch: StoredBatch, offset: int) -> ReadRecords:
        """Return the records of one or more offsets from `offset` on."""
        with batch.guard():
            return await self._unpack(batch, partial(records_from, batch, offset, READ_SIZE))

    async def _unpack[Result](self, batch: StoredBatch, job: Callable[[], Result]) -> Result:
        if self._worker is None or not _is_slow(batch):
            return job()
        return await self._worker.submit(charged(stream_meter(), job))

    async def read_several(self, batches: Sequence[StoredBatch], offset: int) -> ReadRecords:
        """As `read` for the first batch, and continue with the small Kafka batches behind it."""
        records, size, offset = await self.read(batches[0], offset)
        # A malformed batch fails the next read, which begins with it.
        with contextlib.suppress(CorruptBatch):
            for batch in batches[1:GROUPED_COUNT_MAX]:
                continues = batch.attributes & ATTRIBUTE_KAFKA and batch.base_offset == offset
                if not continues or size + len(batch.frames) > UNPACKED_AT_ONCE_SIZE_MAX:
                    break
                more, more_size, offset = await self.read(batch, offset)
                records += more
                size += more_size
        return ReadRecords(records, size, offset)

    async def first_from(
        self, name: TopicPartition, batch: StoredBatch, offset: int
    ) -> KafkaRecord | None:
        """Return the first record of `batch` from `offset` on, if it has one.

        Keep its Kafka batch unpacked, because clients often ask for the following records next.
        """
        key = (name, batch.base_offset, batch.data_crc32c)
        wanted = range(offset, batch.next_offset)
        lazy = self._kept.pop(key, None)
        with batch.guard():
            if lazy is None or offset < lazy.base_offset or not lazy.rows(wanted):
                lazy = await self._unpack(batch, partial(lazy_batch_from, batch, offset))
            if lazy is None:
                return None
            record = lazy.record(lazy.rows(wanted)[0])
        if lazy.size <= KEPT_SIZE_MAX:
            self._kept[key] = lazy
        if len(self._kept) > KEPT_COUNT_MAX:
            self._kept.popitem(last=False)
        return record


def _is_slow(batch: StoredBatch) -> bool:
    """Tell whether unpacking would hold up the event loop.

    Only the first Kafka batch is examined, because those of one stored batch are alike.
    """
    return len(batch.frames) > UNPACKED_AT_ONCE_SIZE_MAX or is_large(batch.frames[PREFIX_SIZE:])


def kafka_response(record: KafkaRecord, partition: int) -> log_pb2.ConsumeResponse:
    """Return the response for one record."""
    return log_pb2.ConsumeResponse(
        record=record.value or b"",
        offset=record.offset,
        key=record.key,
        headers=headers_of(record) if record.headers else None,
        timestamp_ms=record.timestamp_ms,
        partition=partition,
        is_null=record.value is None,
    )


def kafka_blocks(records: Sequence[KafkaRecord]) -> Iterator[tuple[Block, int]]:
    """Yield records as blocks that every client knows, each with its first offset."""
    data: list[bytes] = []
    size = 0
    offset = records[0].offset
    for record in records:
        message = log_pb2.Record(
            value=record.value, key=record.key, headers=headers_of(record)
        ).SerializeToString()
        if data and size + len(message) > BLOCK_SIZE_MAX:
            yield Block.from_records(data, ATTRIBUTE_STRUCTURED), offset
            data = []
            size = 0
            offset = record.offset
        data.append(message)
        size += len(message)
    yield Block.from_records(data, ATTRIBUTE_STRUCTURED), offset


def headers_of(record: KafkaRecord) -> list[log_pb2.Header]:
    return [
        log_pb2.Header(name=name, value=value, is_null=value is None)
        for name, value in record.headers
    ]
