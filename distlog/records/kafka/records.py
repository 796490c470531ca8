"""Reads the records of a Kafka batch one by one.

    record    size varint | attributes i8 | timestamp delta varint | offset delta varint
              | key | value | header count varint | headers
    header    name | value
    key, name and value    size varint (-1: null) | bytes.  A name is UTF-8, and never null

Varints are zigzag-encoded, little-endian groups of 7 bits.
This module defines a well-formed record, and explains errors.
`columns` reads many records faster, and leaves malformed ones to this module.
"""

from typing import NamedTuple

from distlog.records.kafka.refusals import BatchMalformed

# The most groups of 7 bits in a size.  Java refuses more.
SIZE_GROUPS = 5
# The most groups in a timestamp delta.  No real time needs more.
TIME_GROUPS = 8
# Kafka defines no attributes of a record, but higher values confuse clients.
# With bit 3 librdkafka takes another timestamp, and with bit 7 aiokafka reads a second byte.
ATTRIBUTES_MAX = 7
# The size -1, zigzag-encoded.
NULL = 1
# A record without key, value and headers.
RECORD_SIZE_MIN = 7

Headers = tuple[tuple[str, bytes | None], ...]


class KafkaRecord(NamedTuple):
    """One record as a Kafka consumer sees it."""

    offset: int
    value: bytes | None
    key: bytes | None
    headers: Headers
    # Milliseconds since the Unix epoch, given by the producer; -1: none.
    timestamp_ms: int


class _Malformed(Exception):
    """The error in a record, as text."""


def read_records(
    data: bytes,
    position: int,
    count: int,
    base_offset: int,
    first_timestamp: int,
    index: int = 0,
    *,
    offset_count: int = 0,
) -> tuple[list[KafkaRecord], int]:
    """Return `count` records from `position` on, and the position where they end.

    Raises BatchMalformed unless all records are well-formed.

    Args:
        index: The number of the first of these records in the batch.
        offset_count: The number of offsets that the batch covers, if its records may leave gaps.
            With 0, their offsets must be consecutive.
    """
    records = []
    lowest = base_offset + index
    for number in range(index, index + count):
        try:
            record, position = _read_record(data, position, base_offset, first_timestamp)
        except _Malformed as error:
            raise BatchMalformed(f"record {number}: {error}") from None
        except IndexError:
            raise BatchMalformed(f"record {number} runs over the end of the batch") from None
        except UnicodeDecodeError:
            raise BatchMalformed(f"record {number}: the name of a header is not UTF-8") from None
        if not lowest <= record.offset < base_offset + (offset_count or number + 1):
            raise BatchMalformed(
                f"record {number}: its offset delta is {record.offset - base_offset}"
            )
        lowest = record.offset + 1
        records.append(record)
    return records, position


def largest_record_size(data: bytes | memoryview, position: int) -> int:
    """Return the size of the largest of the well-formed records from `position` to the end."""
    largest = 0
    while position < len(data):
        size, position = _varint(data, position)
        position += size
        largest = max(largest, size)
    return largest


def timestamp_delta(data: bytes, position: int) -> int:
    """Return the timestamp delta of the record at `position`, and read no other field.

    Raises BatchMalformed.
    """
    try:
        while data[position] > 127:
            position += 1
        delta, _ = _varint(data, position + 2, TIME_GROUPS)
        return delta
    except _Malformed, IndexError:
        raise BatchMalformed("the time of a record cannot be read") from None


def key_at(data: bytes, position: int) -> bytes | None:
    """Return the key of a valid record, whose fields begin at `position`."""
    key, _ = _bytes(data, position, len(data))
    return key


def _read_record(
    data: bytes, position: int, base_offset: int, first_timestamp: int
) -> tuple[KafkaRecord, int]:
    size, start = _varint(data, position)
    end = start + size
    if size < 0 or end > len(data):
        raise _Malformed(f"its size is {size}, and {len(data) - start} bytes follow")
    if data[start] > ATTRIBUTES_MAX:
        raise _Malformed(f"unknown attributes {data[start]:#x}")
    if data[start + 1] or data[start + 2]:
        delta, position = _varint(data, start + 1, TIME_GROUPS)
        offset, position = _varint(data, position)
    else:
        # The first record of a batch.
        delta = offset = 0
        position = start + 3
    key, position = _bytes(data, position, end)
    value, position = _bytes(data, position, end)
    header_count, position = _varint(data, position)
    if not 0 <= header_count <= end - position:
        raise _Malformed(f"it has {header_count} headers")
    headers = []
    for _ in range(header_count):
        name, position = _bytes(data, position, end)
        if name is None:
            raise _Malformed("the name of a header is null")
        content, position = _bytes(data, position, end)
        headers.append((name.decode(), content))
    if position != end:
        raise _Malformed(f"its size is {size}, and its fields have {position - start} bytes")
    fields = base_offset + offset, value, key, tuple(headers), first_timestamp + delta
    return tuple.__new__(KafkaRecord, fields), end


def _bytes(data: bytes, position: int, end: int) -> tuple[bytes | None, int]:
    """Return the bytes that follow the size at `position`, and their end."""
    octet = data[position]
    if octet == NULL:
        return None, position + 1
    if octet & 0x81:
        size, position = _varint(data, position)
    else:
        # The size has one byte, and is not negative.
        size = octet >> 1
        position += 1
    if not 0 <= size <= end - position:
        raise _Malformed(f"a field of {size} bytes, and the record has {end - position} more")
    return data[position : position + size], position + size


def _varint(data: bytes | memoryview, position: int, groups: int = SIZE_GROUPS) -> tuple[int, int]:
    """Return the number at `position`, and its end."""
    octet = data[position]
    position += 1
    if octet < 128:
        return (octet >> 1) ^ -(octet & 1), position
    number = octet & 127
    if data[position] < 128:
        number |= data[position] << 7
        return (number >> 1) ^ -(number & 1), position + 1
    shift = 7
    while octet > 127:
        if shift == 7 * groups:
            raise _Malformed(f"a number is encoded in more than {groups} bytes")
        octet = data[position]
        position += 1
        number |= (octet & 127) << shift
        shift += 7
    if groups == SIZE_GROUPS and number >> 32:
        raise _Malformed("a number is too large")
    return (number >> 1) ^ -(number & 1), position
