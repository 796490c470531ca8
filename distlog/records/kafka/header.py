"""The header of a Kafka record batch of format 2: 61 bytes, big-endian.  The records follow it.

    base_offset i64 | size of all that follows i32 | leader_epoch i32 | magic i8
    crc32c of all that follows u32 | attributes i16 | last_offset_delta i32
    first_timestamp i64 | greatest_timestamp i64
    producer_id i64 | producer_epoch i16 | base_sequence i32 | record_count i32

The checksum does not cover the first three fields, so a node can rewrite them for its readers.
"""

import struct

HEADER = struct.Struct(">qiibIhiqqqhii")
HEADER_SIZE = HEADER.size
# Indexes into the tuple that HEADER unpacks.
ATTRIBUTES = 5
LAST_DELTA = 6
FIRST_TIMESTAMP = 7
GREATEST_TIMESTAMP = 8
RECORD_COUNT = 12
LEADER_EPOCH_MAX = (1 << 31) - 1
# Base offset, size and leader epoch.
PREFIX = struct.Struct(">qii")
PREFIX_SIZE = PREFIX.size
# The size field counts the bytes from this position on.
SIZE_START = 12
MAGIC = 2
MAGIC_POSITION = 16
CRC_POSITION = 17
# The checksum covers everything from here on.
ATTRIBUTES_POSITION = 21
LAST_OFFSET_DELTA = struct.Struct(">i")
LAST_OFFSET_DELTA_POSITION = 23
FIRST_TIMESTAMP_POSITION = 27
GREATEST_TIMESTAMP_POSITION = 35
# A batch covers at most this many offsets.
OFFSET_COUNT_MAX = (1 << 31) - 1

CODEC_MASK = 0b111
# The time of the records is greatest_timestamp, set by the broker.
LOG_APPEND_TIME = 0b1000
TRANSACTIONAL = 0b1_0000
CONTROL = 0b10_0000


def leader_epoch(term: int, offset: int) -> int:
    """Return the leader epoch that Kafka's clients see for a partition with this offset."""
    return min(term + offset, LEADER_EPOCH_MAX)
