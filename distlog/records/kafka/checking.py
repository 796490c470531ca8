"""Checks a record batch of a Kafka client before a node stores it.

Nodes store batches as producers sent them, and do not check them again.
A batch that consumers cannot read would stop every consumer of its partition.
The checksum does not prevent that: a faulty client computes it over its own faulty bytes.
"""

import struct
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from distlog.records.block import crc32c
from distlog.records.kafka.columns import COLUMNS_COUNT_MAX, COLUMNS_COUNT_MIN, ColumnReader
from distlog.records.kafka.header import (
    ATTRIBUTES_POSITION,
    CODEC_MASK,
    CONTROL,
    CRC_POSITION,
    GREATEST_TIMESTAMP_POSITION,
    HEADER,
    HEADER_SIZE,
    LOG_APPEND_TIME,
    MAGIC,
    MAGIC_POSITION,
    SIZE_START,
    TRANSACTIONAL,
)
from distlog.records.kafka.records import (
    ATTRIBUTES_MAX,
    NULL,
    RECORD_SIZE_MIN,
    largest_record_size,
    read_records,
)
from distlog.records.kafka.refusals import (
    BadRecord,
    BatchChanged,
    BatchFormatUnsupported,
    BatchMalformed,
    BatchTooLarge,
    TransactionalIdMissing,
)
from distlog.records.kafka.rules import NO_RULES, RecordRules, refusal_of_batch
from distlog.records.kafka.unpacking import CODEC_NAMES, UNPACKED_SIZE, UNPACKED_SIZE_MAX, unpack
from distlog.records.pieces import Malformed

# Checking a batch up to this size takes 0.5 to 1.4 ms, so a thread would cost more than it saves.
# Larger batches and compressed batches take longer than an event loop should wait.
LARGE_SIZE = 1 << 20
# Up to this size, a copy takes less time than reading through a view.
COPIED_SIZE_MAX = 32 << 10
# This limit is far above any real time, and sums with it still fit in 64 bits.
TIMESTAMP_MAX = 1 << 62
# Up to this many records, `greatest_delta` takes less time than the calls of NumPy alone.
FEW_COUNT_MAX = 400
# The largest varint of two bytes, including its sign bit.
NUMBER_MAX = (1 << 14) - 1


@dataclass(slots=True)
class CheckedBatch:
    """A record batch that every Kafka client can read, with fields of its header."""

    # The bytes to store: the producer's, or a copy with the greatest timestamp corrected.
    data: bytes | memoryview
    # At least 1.  In a producer's batch, this is also the number of offsets and of sequences.
    record_count: int
    # Milliseconds since the Unix epoch, by the producer's clock; -1: none.
    greatest_timestamp: int
    # The id, the epoch and the sequence are -1 if the producer is not idempotent.
    producer_id: int
    producer_epoch: int
    base_sequence: int
    # The size of the largest record if it is above `record_size_max`; otherwise 0.
    oversize: int = 0
    is_transactional: bool = False
    # Whether the uncompressed records contain the bytes that `check_batch` got as `needle`.
    has_needle: bool = False


def is_large(*batches: bytes | memoryview) -> bool:
    """Tell whether `check_batch` should run in a worker for these batches together."""
    size = 0
    for batch in batches:
        size += len(batch)
        if len(batch) > HEADER_SIZE and batch[ATTRIBUTES_POSITION + 1] & CODEC_MASK:
            return True
    return size > LARGE_SIZE


def check_batch(
    batch: bytes | memoryview,
    *,
    size_max: int,
    unpacked_size_max: int = UNPACKED_SIZE,
    record_size_max: int = 0,
    rules: RecordRules = NO_RULES,
    bad_count_max: int = 1,
    may_be_transactional: bool = False,
    is_mirrored: bool = False,
    needle: bytes = b"",
) -> CheckedBatch:
    """Check one batch as a producer sent it, records included.  Pure: it may run in any thread.

    Raises a BatchRefused, and nothing else.

    Args:
        size_max: The most bytes that the batch may have.
        unpacked_size_max: The most bytes that the records may have when they are decompressed.
        record_size_max: A larger record is reported as `oversize`; 0 means no limit.
        bad_count_max: The most records that a refusal names for breaking `rules`; at least 1.
        is_mirrored: Allow LogAppendTime, and gaps before records.
        needle: Bytes to search for in the uncompressed records.
    """
    if len(batch) > size_max:
        raise BatchTooLarge(len(batch), size_max)
    if len(batch) <= COPIED_SIZE_MAX:
        batch = bytes(batch)
    if len(batch) > MAGIC_POSITION and batch[MAGIC_POSITION] < MAGIC:
        raise BatchFormatUnsupported(batch[MAGIC_POSITION])
    if len(batch) < HEADER_SIZE:
        raise BatchMalformed(f"it has {len(batch)} bytes, less than its header")
    (
        _, size, _, magic, crc, attributes, last_offset_delta, first_timestamp, greatest_timestamp,
        producer_id, producer_epoch, base_sequence, record_count,
    ) = HEADER.unpack_from(batch)  # fmt: skip
    if magic != MAGIC:
        raise BatchFormatUnsupported(magic)
    if size != len(batch) - SIZE_START:
        raise BatchMalformed(f"its size is {size + SIZE_START}, and {len(batch)} bytes were sent")
    if crc32c(batch[ATTRIBUTES_POSITION:]) != crc:
        raise BatchChanged
    if attributes:
        allowed = TRANSACTIONAL if may_be_transactional else 0
        allowed |= LOG_APPEND_TIME if is_mirrored else 0
        _check_attributes(attributes & ~allowed)
    offset_count = last_offset_delta + 1
    if not 1 <= record_count <= offset_count or (record_count < offset_count and not is_mirrored):
        problem = f"it has {record_count} records, and its last offset delta is {last_offset_delta}"
        raise BatchMalformed(problem)
    if abs(first_timestamp) > TIMESTAMP_MAX:
        raise BatchMalformed(f"its first timestamp is {first_timestamp}")
    data = batch
    position = HEADER_SIZE
    codec = attributes & CODEC_MASK
    if codec:
        limit = min(unpacked_size_max, UNPACKED_SIZE_MAX)
        data = unpack(codec, batch[HEADER_SIZE:], limit)
        position = 0
    greatest = _check_records(
        data, position, record_count, offset_count, first_timestamp, rules, bad_count_max
    )
    if attributes & LOG_APPEND_TIME:
        # The header has the time of all records, whatever their deltas say.
        greatest = greatest_timestamp
        if abs(greatest) > TIMESTAMP_MAX:
            raise BatchMalformed(f"its append time is {greatest}")
    elif greatest != greatest_timestamp:
        # Some clients do not fill in the greatest timestamp.
        # Searches by time need this field, so the node corrects it, as Kafka's brokers do.
        batch = _with_greatest_timestamp(batch, greatest)
    oversize = 0
    if record_size_max and len(data) - position > record_size_max:
        largest = largest_record_size(data, position)
        oversize = largest if largest > record_size_max else 0
    return CheckedBatch(
        batch,
        record_count,
        greatest,
        producer_id,
        producer_epoch,
        base_sequence,
        oversize,
        bool(attributes & TRANSACTIONAL),
        needle != b"" and needle in bytes(data),
    )


def _check_attributes(attributes: int) -> None:
    if attributes & CONTROL:
        raise BatchMalformed("clients may not write control batches")
    if attributes & TRANSACTIONAL:
        raise TransactionalIdMissing
    if attributes & LOG_APPEND_TIME:
        raise BatchMalformed("only a broker may set the timestamp type LogAppendTime")
    if attributes & ~CODEC_MASK or attributes >= len(CODEC_NAMES):
        raise BatchMalformed(f"unknown attributes {attributes & 0xFFFF:#x}")


def _check_records(
    data: bytes | memoryview,
    position: int,
    record_count: int,
    offset_count: int,
    first_timestamp: int,
    rules: RecordRules,
    bad_count_max: int,
) -> int:
    """Return the greatest timestamp of the records.

    Raises a BatchRefused unless `data` is exactly these records, within the rules, and the last
    record has the last offset.
    """
    if record_count * RECORD_SIZE_MIN > len(data) - position:
        problem = f"its {len(data) - position} bytes of records cannot be {record_count} records"
        raise BatchMalformed(problem)
    if record_count == offset_count <= FEW_COUNT_MAX and not rules.needs_each_record:
        delta = greatest_delta(data, position, record_count)
        if delta is not None and not rules.is_too_new(first_timestamp + delta):
            return first_timestamp + delta
    reader = None
    records_data = b""
    if record_count >= COLUMNS_COUNT_MIN:
        reader = ColumnReader(data)
    greatest = []
    bad: list[BadRecord] = []
    # With 0, the readers require consecutive offsets.
    sparse_count = offset_count if record_count < offset_count else 0
    # The lowest offset delta that the next record may have.
    next_delta = 0
    for index in range(0, record_count, COLUMNS_COUNT_MAX):
        count = min(record_count - index, COLUMNS_COUNT_MAX)
        if reader:
            with suppress(Malformed):
                columns = reader.read(position, count, next_delta, offset_count=sparse_count)
                greatest.append(first_timestamp + int(columns.timestamp_deltas.max()))
                if rules.needs_each_record or rules.is_too_new(greatest[-1]):
                    found = rules.bad_rows(columns, index, first_timestamp)
                    bad += islice(found, bad_count_max - len(bad))
                position = columns.end
                next_delta = int(columns.offset_deltas[-1]) + 1
                continue
        records_data = records_data or bytes(data)
        records, position = read_records(
            records_data, position, count, 0, first_timestamp, next_delta, offset_count=sparse_count
        )
        next_delta = records[-1].offset + 1
        greatest.append(max(record.timestamp_ms for record in records))
        if rules.needs_each_record or rules.is_too_new(greatest[-1]):
            bad += islice(rules.bad_records(records), bad_count_max - len(bad))
    if position != len(data):
        raise BatchMalformed(f"{len(data) - position} bytes follow its {record_count} records")
    if next_delta != offset_count:
        raise BatchMalformed(f"its last {offset_count - next_delta} offsets have no record")
    if bad:
        raise refusal_of_batch(bad)
    return max(greatest)


def greatest_delta(data: bytes | memoryview, position: int, record_count: int) -> int | None:
    """Return the greatest timestamp delta of a few records, or None if any record is unusual.

    Usual records have numbers of one or two bytes, and no headers.
    `read_records` reads the others.
    This is one long function for speed: every batch with a single record passes through it.
    """
    greatest = 0
    # All numbers, combined by OR.
    signs = 0
    try:
        # In each number, the lowest bit is the sign, and the highest bit of a byte says whether
        # another byte follows.
        for expected in range(0, 2 * record_count, 2):
            size = data[position]
            if size > 127:
                position += 1
                size += (data[position] << 7) - 128
            last = position + (size >> 1)
            attributes = data[position + 1]
            delta = data[position + 2]
            if delta > 127:
                position += 1
                delta += (data[position + 2] << 7) - 128
            if delta > greatest:
                greatest = delta
            offset = data[position + 3]
            if offset > 127:
                position += 1
                offset += (data[position + 3] << 7) - 128
            position += 4
            key = data[position]
            if key > 127:
                position += 1
                key += (data[position] << 7) - 128
            elif key == NULL:
                key = 0
            position += 1 + (key >> 1)
            value = data[position]
            if value > 127:
                position += 1
                value += (data[position] << 7) - 128
            elif value == NULL:
                value = 0
            position += 1 + (value >> 1)
            # The last byte is the number of headers.
            if position != last or data[last] or offset != expected or attributes > ATTRIBUTES_MAX:
                return None
            signs |= size | delta | key | value
            position += 1
    except IndexError:
        return None
    # No number is negative, or has more than two bytes.
    is_usual = not signs & 1 and signs <= NUMBER_MAX
    return greatest >> 1 if is_usual and position == len(data) else None


def _with_greatest_timestamp(batch: bytes | memoryview, greatest_timestamp: int) -> bytes:
    changed = bytearray(batch)
    struct.pack_into(">q", changed, GREATEST_TIMESTAMP_POSITION, greatest_timestamp)
    struct.pack_into(">I", changed, CRC_POSITION, crc32c(changed[ATTRIBUTES_POSITION:]))
    return bytes(changed)
