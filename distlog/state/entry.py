"""The parts of an entry (docs/change/formats.md).  commands.py encodes and decodes them.

    entry     type u8 (100), version u8, kind u8, zero u16, command_count u32, timestamp_ms i64
    command   kind u8, flags u8, zero u16, body_size u32, body

The type byte belongs to pysyncobj: 100 tells it that the rest of the entry is opaque.
All numbers are little-endian.
"""

import struct
from dataclasses import dataclass

from msgspec import Struct

# pysyncobj's no-op entry, which has no commands.
# Every journal and every leader's term begins with a no-op.
NO_OP = b"\x01"
ENTRY_TYPE_OPAQUE = 100
ENTRY_VERSION = 1
ENTRY_KIND_COMMANDS = 1
# A new producer's id combines the raft index with the command's position in the entry, and has 16
# bits for the position.
COMMAND_COUNT_MAX = 1 << 16
# The size limit of an entry that carries stored data: the output of compaction, dead letters, the
# copy of a move or a mirror, or a shard's replacement.  It ignores the current limit on records,
# because any record that is already stored must fit.
CLEANED_ENTRY_SIZE_MAX = 48 << 20
ENTRY_HEADER = struct.Struct("<BBBHIq")
COMMAND_HEADER = struct.Struct("<BBHI")
# Kafka's sequences are 31 bits wide, and wrap around to 0.
KAFKA_SEQUENCE_COUNT = 1 << 31


class Command:
    """A change of the replicated state.

    Each subclass is an immutable value, and has a row in `KINDS` (commands.py).
    """

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Entry:
    """Commands that are applied together, in order, at one replicated time."""

    # Milliseconds since the Unix epoch.
    timestamp_ms: int
    commands: tuple[Command, ...]


# Every node creates a stamp and a command for each append.  Both are a `Struct`, because a frozen
# dataclass takes ten times as long to create.
class ProducerStamp(Struct, frozen=True, gc=False):
    """Identifies an append by its producer, epoch and sequence.

    Sequences start at 0 in each epoch and partition.
    """

    producer_id: int
    epoch: int
    # A distlog producer numbers its appends.
    # A Kafka producer numbers its records, and this is the number of the append's first record.
    sequence: int
    is_kafka: bool = False
    is_transactional: bool = False
    # The append may begin the producer's transaction, and add its partition to that transaction.
    # This is not allowed once a transaction has ended in the same epoch.
    may_join: bool = False

    def next_sequence(self, record_count: int) -> int:
        """Return the sequence that follows this append of `record_count` records."""
        if self.is_kafka:
            return (self.sequence + record_count) % KAFKA_SEQUENCE_COUNT
        return self.sequence + 1


def entry_time_ms(payload: bytes) -> int | None:
    """Return the leader's time in an entry; None for a no-op."""
    if payload == NO_OP:
        return None
    _, _, _, _, _, timestamp_ms = ENTRY_HEADER.unpack_from(payload)
    return int(timestamp_ms)
