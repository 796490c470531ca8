"""Kafka batches with the timestamp type LogAppendTime.

The greatest timestamp of such a batch is the time of all its records.  The first timestamp and the
deltas stay as the producer wrote them, so nothing is unpacked, and readers must ignore both.
"""

import struct

from distlog.records.block import crc32c
from distlog.records.kafka.header import (
    ATTRIBUTES,
    ATTRIBUTES_POSITION,
    CRC_POSITION,
    GREATEST_TIMESTAMP,
    GREATEST_TIMESTAMP_POSITION,
    HEADER,
    LOG_APPEND_TIME,
)


def with_append_time(batch: bytes | memoryview, timestamp_ms: int) -> memoryview:
    """Return a copy of a batch in which all records have this time."""
    changed = memoryview(bytearray(batch))
    # The attributes are big-endian, so the bit is in their second byte.
    changed[ATTRIBUTES_POSITION + 1] |= LOG_APPEND_TIME
    struct.pack_into(">q", changed, GREATEST_TIMESTAMP_POSITION, timestamp_ms)
    struct.pack_into(">I", changed, CRC_POSITION, crc32c(changed[ATTRIBUTES_POSITION:]))
    return changed


def append_time_of(data: bytes | memoryview, start: int = 0) -> int | None:
    """Return the append time of the batch at `start`; None if it has its producer's times."""
    header = HEADER.unpack_from(data, start)
    return header[GREATEST_TIMESTAMP] if header[ATTRIBUTES] & LOG_APPEND_TIME else None
