"""Reads single batches and records of a log, and the producers in a checkpoint.

The log may be damaged.  docs/change/formats.md describes the formats.
"""

import struct
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
from google.protobuf.message import DecodeError

from distlog.api.log.v1 import log_pb2
from distlog.base.disk import Disk, DiskFile
from distlog.base.display import count_text, size_text, time_text
from distlog.errors import CorruptBatch, OffsetInGap, OffsetOutOfRange
from distlog.records.block import ATTRIBUTE_KAFKA, ATTRIBUTE_STRUCTURED, PREFIX, PREFIX_SIZE, crc32c
from distlog.records.kafka import BatchRefused, records_of
from distlog.records.kafka.header import (
    CODEC_MASK,
    CONTROL,
    HEADER,
    HEADER_SIZE,
    LOG_APPEND_TIME,
    TRANSACTIONAL,
)
from distlog.records.kafka.records import Headers
from distlog.records.kafka.unpacking import CODEC_NAMES
from distlog.state.kafka_producers import BATCH, ROW_START, is_kafka_row
from distlog.state.producers import HEAD, U64, WINDOW, WINDOW_SEQUENCE_COUNT
from distlog.storage.legacy import legacy_segments
from distlog.storage.segment_files import STORE, TABLE, list_segments, segment_path
from distlog.storage.segment_scan import Run, TableScan
from distlog.storage.stored_batch import StoredBatch
from distlog.storage.survey import LogSurvey

UNKNOWN_OUTCOME = "unknown"


@dataclass(frozen=True, slots=True)
class ShownBatch:
    """One row of a batch table, and its segment."""

    segment_base_offset: int
    # Number of the row in its table, from 0.
    row_number: int
    base_offset: int
    record_count: int
    position: int
    size: int
    # These three fields are None in a legacy log, which did not store them.
    timestamp_ms: int | None
    raft_index: int | None
    term: int | None
    attributes: int
    data_crc32c: int | None
    # The readable Kafka batches among the frames; empty if the frames are plain records.
    kafka_batches: tuple[ShownKafkaBatch, ...] = ()

    @property
    def gap_count(self) -> int:
        return sum(each.gap_count for each in self.kafka_batches)

    @property
    def next_offset(self) -> int:
        return self.base_offset + self.record_count


@dataclass(frozen=True, slots=True)
class ShownRecord:
    """One decoded record."""

    offset: int
    # The file, and the position of the frame with its prefix.
    # The frame of a Kafka batch holds several records.
    path: str
    position: int
    size: int
    batch: ShownBatch
    # The time of the producer for a record of a Kafka batch, otherwise the time of the batch.
    timestamp_ms: int | None
    # None in a legacy log, which had no checksums.
    is_intact: bool | None
    key: bytes | None
    headers: Headers
    # None if a Kafka client has written null.
    value: bytes | None

    @property
    def transaction(self) -> str | None:
        """The outcome of its transaction; None if it belongs to none."""
        batches = self.batch.kafka_batches
        return next((each.transaction for each in batches if each.position == self.position), None)


def batches_of(disk: Disk, log: LogSurvey, first: int, end: int) -> Iterator[ShownBatch]:
    """Yield the batches that hold offsets in [first, end); skip damaged ones."""
    if log.is_legacy:
        return
    # Read the directory again: the survey leaves out incomplete segments, and stops at damage.
    found = list_segments(disk, log.path)
    bases = list(found)
    for base_offset, following in pairwise([*bases, max([log.next_offset, *bases])]):
        if following <= max(first, log.start_offset) or base_offset >= end:
            continue
        if TABLE not in found[base_offset]:
            continue
        path = segment_path(log.path, base_offset, TABLE)
        with closing(disk.open(path, writable=False)) as file:
            for run in TableScan(file, base_offset):
                if isinstance(run, Run):
                    for batch in _shown(base_offset, run, first, min(end, following)):
                        yield _with_kafka_batches(disk, log.path, batch)


def _shown(segment_base_offset: int, run: Run, first: int, end: int) -> Iterator[ShownBatch]:
    rows = run.rows
    inside = (rows["base_offset"] + rows["record_count"] > first) & (rows["base_offset"] < end)
    for index in np.flatnonzero(inside).tolist():
        row = rows[index]
        yield ShownBatch(
            segment_base_offset,
            run.number + index,
            int(row["base_offset"]),
            int(row["record_count"]),
            int(row["position"]),
            int(row["size"]),
            int(row["timestamp_ms"]),
            int(row["raft_index"]),
            int(row["term"]),
            int(row["attributes"]),
            int(row["data_crc32c"]),
        )


def _with_kafka_batches(disk: Disk, directory: str, batch: ShownBatch) -> ShownBatch:
    path = segment_path(directory, batch.segment_base_offset, STORE)
    if not batch.attributes & ATTRIBUTE_KAFKA or not disk.exists(path):
        return batch
    with closing(disk.open(path, writable=False)) as file:
        found = kafka_batches_in(file, batch.position, batch.size, batch.base_offset)
        return replace(batch, kafka_batches=tuple(found))


def record_of(disk: Disk, log: LogSurvey, offset: int) -> ShownRecord:
    """Return one record with the bytes that the file has now.

    Raises OffsetOutOfRange, OffsetInGap, and CorruptBatch if the position of the record is unknown.
    """
    if not log.start_offset <= offset < log.next_offset:
        raise OffsetOutOfRange(offset, log.start_offset, log.next_offset)
    if log.is_legacy:
        return _legacy_record(disk, log, offset)
    for batch in batches_of(disk, log, offset, offset + 1):
        return _record(disk, log, batch, offset)
    bases = [base for base in list_segments(disk, log.path) if base <= offset]
    path = segment_path(log.path, max(bases, default=log.start_offset), TABLE)
    raise CorruptBatch(path=path, position=0, problem=f"no row has the batch of offset {offset}")


def _record(disk: Disk, log: LogSurvey, batch: ShownBatch, offset: int) -> ShownRecord:
    path = segment_path(log.path, batch.segment_base_offset, STORE)
    with closing(disk.open(path, writable=False)) as file:
        frames = file.read_at(batch.position, batch.size)
    is_intact = crc32c(frames) == batch.data_crc32c
    if batch.attributes & ATTRIBUTE_KAFKA:
        return _kafka_record(path, batch, frames, offset, is_intact)
    at = 0
    for _ in range(offset - batch.base_offset):
        at += PREFIX_SIZE + _length(frames, at, path, batch)
    size = PREFIX_SIZE + _length(frames, at, path, batch)
    key, headers, value = _parts(frames[at + PREFIX_SIZE : at + size], batch.attributes)
    position = batch.position + at
    timestamp_ms = batch.timestamp_ms
    return ShownRecord(
        offset, path, position, size, batch, timestamp_ms, is_intact, key, headers, value
    )


def _kafka_record(
    path: str, batch: ShownBatch, frames: bytes, offset: int, is_intact: bool
) -> ShownRecord:
    """Return a record of a Kafka batch, as far as it is readable."""
    found = [each for each in batch.kafka_batches if each.base_offset <= offset < each.next_offset]
    problem = "the Kafka batch with this offset is unreadable"
    for each in found:
        at = each.position - batch.position
        data = frames[at : at + each.size]
        stored = StoredBatch(
            each.base_offset, each.record_count, batch.attributes, 0, 0, 0, 0, data
        )
        try:
            for record in records_of(stored, range(offset, each.next_offset)):
                if record.offset > offset:
                    raise OffsetInGap(offset, record.offset)
                return ShownRecord(
                    offset,
                    path,
                    each.position,
                    each.size,
                    batch,
                    record.timestamp_ms,
                    is_intact,
                    record.key,
                    record.headers,
                    record.value,
                )
            if is_intact:
                raise OffsetInGap(offset, each.next_offset)
        except BatchRefused as error:
            problem = f"the Kafka batch at this position is unreadable: {error}"
    position = found[0].position if found else batch.position
    raise CorruptBatch(path=path, position=position, problem=problem)


def _length(frames: bytes, at: int, path: str, batch: ShownBatch) -> int:
    """Return the length of the frame that begins at `at`.

    Raises CorruptBatch if it does not end within the batch.
    """
    if at + PREFIX_SIZE <= len(frames):
        length = int(PREFIX.unpack_from(frames, at)[0])
        if at + PREFIX_SIZE + length <= len(frames):
            return length
    problem = f"the frames of the batch at byte {batch.position} are unreadable from here on"
    raise CorruptBatch(path=path, position=batch.position + at, problem=problem)


def _parts(
    data: bytes, attributes: int
) -> tuple[bytes | None, tuple[tuple[str, bytes], ...], bytes]:
    """Return key, headers and value; undecodable data is shown as the value."""
    if attributes & ATTRIBUTE_STRUCTURED:
        try:
            record = log_pb2.Record.FromString(data)
        except DecodeError:
            return None, (), data
        headers = tuple((header.name, header.value) for header in record.headers)
        return record.key if record.HasField("key") else None, headers, record.value
    return None, (), data


def _legacy_record(disk: Disk, log: LogSurvey, offset: int) -> ShownRecord:
    segments = legacy_segments(disk, log.path, [segment.base_offset for segment in log.segments])
    try:
        for segment in segments:
            if segment.base_offset <= offset < segment.next_offset:
                row = segment.batch_of(offset)
                value = segment.read_record(offset)
                size = PREFIX_SIZE + len(value)
                batch = ShownBatch(
                    segment_base_offset=segment.base_offset,
                    row_number=0,
                    base_offset=offset,
                    record_count=1,
                    position=row.position,
                    size=size,
                    timestamp_ms=None,
                    raft_index=None,
                    term=None,
                    attributes=0,
                    data_crc32c=None,
                )
                return ShownRecord(
                    offset=offset,
                    path=segment.path,
                    position=row.position,
                    size=size,
                    batch=batch,
                    timestamp_ms=None,
                    is_intact=None,
                    key=None,
                    headers=(),
                    value=value,
                )
    finally:
        for segment in segments:
            segment.close()
    path = segment_path(log.path, log.segments[0].base_offset, STORE)
    raise CorruptBatch(path=path, position=0, problem=f"no segment has offset {offset}")


# --- Kafka batches --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ShownKafkaBatch:
    """One frame of a store, and the header of its Kafka batch."""

    base_offset: int
    record_count: int
    # Position of the frame in the store, and its size with the prefix.
    position: int
    size: int
    codec: str
    # The first and the greatest timestamp, as readers get them.
    first_timestamp_ms: int
    last_timestamp_ms: int
    # None if the producer is not idempotent.
    producer_id: int | None
    producer_epoch: int | None
    base_sequence: int | None
    # The offsets among `record_count` that have no record.
    gap_count: int = 0
    # The outcome of its transaction, from `TransactionOutcomes`; None if it belongs to none.
    transaction: str | None = None

    @property
    def next_offset(self) -> int:
        return self.base_offset + self.record_count


def kafka_batches_in(
    store: DiskFile, position: int, size: int, base_offset: int
) -> Iterator[ShownKafkaBatch]:
    """Yield the Kafka batches in `size` bytes of a store, up to the first malformed frame."""
    end = position + size
    while position + PREFIX_SIZE + HEADER_SIZE <= end:
        data = store.read_at(position, PREFIX_SIZE + HEADER_SIZE)
        if len(data) < PREFIX_SIZE + HEADER_SIZE:
            return
        (length,) = PREFIX.unpack_from(data)
        *_, attributes, last_offset_delta, first, greatest, producer_id, epoch, sequence, count = (
            HEADER.unpack_from(data, PREFIX_SIZE)
        )
        is_within = HEADER_SIZE <= length <= end - position - PREFIX_SIZE
        if not is_within or last_offset_delta < 0:
            return
        codec = attributes & CODEC_MASK
        is_idempotent = producer_id >= 0
        is_transactional = attributes & (TRANSACTIONAL | CONTROL) == TRANSACTIONAL
        batch = ShownKafkaBatch(
            base_offset=base_offset,
            record_count=last_offset_delta + 1,
            position=position,
            size=PREFIX_SIZE + length,
            codec=CODEC_NAMES[codec] if codec < len(CODEC_NAMES) else f"unknown ({codec})",
            first_timestamp_ms=greatest if attributes & LOG_APPEND_TIME else first,
            last_timestamp_ms=greatest,
            producer_id=producer_id if is_idempotent else None,
            producer_epoch=epoch if is_idempotent else None,
            base_sequence=sequence if is_idempotent else None,
            gap_count=last_offset_delta + 1 - (0 if attributes & CONTROL else count),
            transaction=UNKNOWN_OUTCOME if is_transactional else None,
        )
        yield batch
        base_offset = batch.next_offset
        position = position + batch.size


def kafka_batch_line(batch: ShownKafkaBatch) -> str:
    """Return one Kafka batch as text."""
    last = batch.next_offset - 1
    offsets = (
        f"offset {last}" if batch.record_count == 1 else f"offsets {batch.base_offset} to {last}"
    )
    times = time_text(batch.first_timestamp_ms)
    if batch.last_timestamp_ms != batch.first_timestamp_ms:
        times += f" to {time_text(batch.last_timestamp_ms)}"
    parts = [
        count_text(batch.record_count - batch.gap_count, "record"),
        size_text(batch.size),
        f"codec {batch.codec}",
        times,
    ]
    if batch.producer_id is not None:
        parts.append(
            f"producer {batch.producer_id} epoch {batch.producer_epoch} sequence "
            f"{batch.base_sequence}"
        )
    if batch.transaction is not None:
        parts.append(f"transaction {batch.transaction}")
    return f"  Kafka batch, {offsets}: {', '.join(parts)}"


# --- Producers ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ShownWindow:
    """The state of one producer in one partition."""

    # The partition's id.  `inspect --json` prints the field's name.
    topic_id: int
    next_sequence: int
    # First offsets of the last appends, by sequence.
    offsets: dict[int, int]


@dataclass(frozen=True, slots=True)
class ShownProducer:
    """One producer."""

    producer_id: int
    epoch: int
    # Replicated time, milliseconds.
    last_used_ms: int
    windows: tuple[ShownWindow, ...]
    # A Kafka producer has one row for each of its partitions.
    is_kafka: bool = False


def producer_of(row: bytes) -> ShownProducer:
    """Decode a row."""
    if is_kafka_row(row):
        return _kafka_producer_of(row)
    producer_id, last_used_ms, epoch, partition_count = HEAD.unpack_from(row)
    partition_ids = struct.unpack_from(f"<{partition_count}Q", row, HEAD.size)
    start = HEAD.size + U64.size * partition_count
    windows = []
    for index, partition_id in enumerate(partition_ids):
        next_sequence, *slots = WINDOW.unpack_from(row, start + WINDOW.size * index)
        first = max(0, next_sequence - WINDOW_SEQUENCE_COUNT)
        offsets = {
            each: slots[each % WINDOW_SEQUENCE_COUNT] for each in range(first, next_sequence)
        }
        windows.append(ShownWindow(partition_id, next_sequence, offsets))
    return ShownProducer(producer_id, epoch, last_used_ms, tuple(windows))


def _kafka_producer_of(row: bytes) -> ShownProducer:
    producer_id, last_used_ms, epoch, _, partition_id, next_sequence = ROW_START.unpack_from(row)
    offsets = {
        sequence: offset
        for sequence, record_count, offset in BATCH.iter_unpack(row[ROW_START.size :])
        if record_count
    }
    window = ShownWindow(partition_id, next_sequence, offsets)
    return ShownProducer(producer_id, epoch, last_used_ms, (window,), is_kafka=True)
