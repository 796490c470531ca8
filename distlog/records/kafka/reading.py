"""Reads the records of the Kafka batches in a log."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count, islice, pairwise, repeat
from typing import Protocol

import numpy as np

from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    PREFIX,
    PREFIX_SIZE,
    kafka_offset_count,
    kafka_timestamp_ms,
)
from distlog.records.kafka.columns import COLUMNS_COUNT_MIN, ColumnReader, Columns, Malformed
from distlog.records.kafka.header import CODEC_MASK, HEADER, HEADER_SIZE
from distlog.records.kafka.records import Headers, KafkaRecord, read_records
from distlog.records.kafka.refusals import BatchMalformed
from distlog.records.kafka.unpacking import UNPACKED_SIZE_MAX, unpack


class StoredRecords(Protocol):
    """A batch of a log: its row of the batch table, and its frames."""

    @property
    def base_offset(self) -> int: ...
    @property
    def record_count(self) -> int: ...
    @property
    def attributes(self) -> int: ...
    @property
    def timestamp_ms(self) -> int: ...
    @property
    def frames(self) -> bytes | memoryview: ...


def kafka_batches(stored: StoredRecords) -> Iterator[tuple[int, int, int, int]]:
    """Yield each Kafka batch of `stored`: its first offset, the offset after it, and its start and end in the frames.

    Raises BatchMalformed if the frames are not Kafka batches.
    """
    frames, position, offset = stored.frames, 0, stored.base_offset
    size = len(frames)
    while position < size:
        start = position + PREFIX_SIZE
        if start + HEADER_SIZE > size:
            raise BatchMalformed(f"{size - position} bytes follow the last one")
        end = start + PREFIX.unpack_from(frames, position)[0]
        next_offset = offset + kafka_offset_count(frames, position)
        if not start + HEADER_SIZE <= end <= size or next_offset <= offset:
            raise BatchMalformed(f"it has {end - start} bytes and {next_offset - offset} records")
        yield offset, next_offset, start, end
        position, offset = end, next_offset


def records_of(stored: StoredRecords, offsets: range | None = None) -> Iterator[KafkaRecord]:
    """Yield the records of a stored batch that has ATTRIBUTE_KAFKA, or those of them that are in `offsets`.

    Only Kafka batches with such records are unpacked, one at a time.  Raises BatchRefused if their bytes are not what
    `check_batch` accepts.
    """
    wanted = range(stored.base_offset, stored.base_offset + stored.record_count)
    if offsets is not None:
        wanted = range(max(wanted.start, offsets.start), min(wanted.stop, offsets.stop))
    for first, end, start, stop in kafka_batches(stored):
        if first >= wanted.stop:
            return
        if end > wanted.start:
            records = _records(*_unpacked(bytes(stored.frames[start:stop])), first)
            yield from islice(records, max(wanted.start - first, 0), wanted.stop - first)


def records_from(
    stored: StoredRecords, offset: int, size_max: int
) -> tuple[list[KafkaRecord], int]:
    """Return the records of `stored` from `offset` on, as `records_of` does, and their size in bytes.

    They end with the first Kafka batch that makes them `size_max` bytes or more.
    """
    records: list[KafkaRecord] = []
    size = 0
    for first, end, start, stop in kafka_batches(stored):
        if end > offset and size < size_max:
            unpacked = _unpacked(bytes(stored.frames[start:stop]))
            records += islice(_records(*unpacked, first), max(offset - first, 0), None)
            size += len(unpacked[0])
    return records, size


def first_at_or_after(stored: StoredRecords, timestamp_ms: int) -> tuple[int, int] | None:
    """Return offset and timestamp of the first record of `stored` that is not older than `timestamp_ms`, or None.

    Records that no Kafka client wrote have the time of the stored batch.  Raises BatchRefused as `records_of` does.
    """
    if not stored.attributes & ATTRIBUTE_KAFKA:
        is_found = stored.timestamp_ms >= timestamp_ms
        return (stored.base_offset, stored.timestamp_ms) if is_found else None
    for first, _, start, stop in kafka_batches(stored):
        if kafka_timestamp_ms(stored.frames, start - PREFIX_SIZE) >= timestamp_ms:
            for record in _records(*_unpacked(bytes(stored.frames[start:stop])), first):
                if record.timestamp_ms >= timestamp_ms:
                    return record.offset, record.timestamp_ms
    return None


def _unpacked(batch: bytes) -> tuple[bytes, int, int, int]:
    """Return the uncompressed records of a Kafka batch, their start in these bytes, their number, and the first timestamp."""
    header = HEADER.unpack_from(batch)
    attributes, first_timestamp, record_count = header[5], header[7], header[12]
    if codec := attributes & CODEC_MASK:
        return (
            unpack(codec, batch[HEADER_SIZE:], UNPACKED_SIZE_MAX),
            0,
            record_count,
            first_timestamp,
        )
    return batch, HEADER_SIZE, record_count, first_timestamp


def _records(
    data: bytes, position: int, record_count: int, first_timestamp: int, base_offset: int
) -> Iterable[KafkaRecord]:
    """Return all records in a result of `_unpacked`."""
    if record_count >= COLUMNS_COUNT_MIN:
        with suppress(Malformed):
            return _read_columns(data, position, record_count, base_offset, first_timestamp)
    return read_records(data, position, record_count, base_offset, first_timestamp)[0]


def _read_columns(
    data: bytes, position: int, record_count: int, base_offset: int, first_timestamp: int
) -> Iterator[KafkaRecord]:
    """Return the same as `read_records`, faster.  Raises Malformed for records that `read_records` refuses."""
    reader = ColumnReader(data)
    columns = reader.read(position, record_count)
    fields = zip(
        count(base_offset),
        reader.slices(columns.value_starts, columns.value_sizes),
        _keys(reader, columns),
        _headers(reader, columns),
        (columns.timestamp_deltas + first_timestamp).tolist(),
        strict=False,
    )
    # Make each record when it is needed: the garbage collector checks all tuples that exist.
    return map(tuple.__new__, repeat(KafkaRecord), fields)


def _keys(reader: ColumnReader, columns: Columns) -> Iterable[bytes | None]:
    """Return the key of each record; if none has one, None without end."""
    if int(columns.key_sizes.max()) < 0:
        return repeat(None)
    return reader.slices(columns.key_starts, columns.key_sizes)


def _headers(reader: ColumnReader, columns: Columns) -> Iterable[Headers]:
    """Return the headers of each record; if none has any, empty ones without end."""
    if not len(columns.header_starts):
        return repeat(())
    fields = reader.slices(columns.header_starts, columns.header_sizes)
    names = [(name or b"").decode() for name in fields[::2]]
    headers = list(zip(names, fields[1::2], strict=True))
    ends = np.cumsum(columns.header_counts).tolist()
    return [tuple(headers[start:end]) for start, end in pairwise([0, *ends])]
