"""The commands of a compaction pass, and their encoding (docs/change/formats.md).  cleaning.py applies them."""

from __future__ import annotations

import struct
from dataclasses import astuple, dataclass

from distlog.errors import EntryCorrupt, InvalidRequest
from distlog.records.block import ATTRIBUTE_KAFKA, Block

CLEANING_KINDS = BEGIN_CLEANING, APPEND_CLEANED, FINISH_CLEANING, ABANDON_CLEANING = range(20, 24)
# Each has the fields of its command in order.  The block follows APPEND_HEAD.
TWO_NUMBERS = struct.Struct("<QQ")
APPEND_HEAD = struct.Struct("<QQQqQ")
FINISH_BODY = struct.Struct("<QQQQ")
# The largest entry with the output of a pass, whatever limit records have now: a record that the cluster once took must fit.  Nodes below
# the level may refuse a message with more than the old size.
CLEANED_ENTRY_SIZE_MAX = 48 << 20
LARGE_OUTPUT_LEVEL, OLD_OUTPUT_SIZE_MAX = 5, 31 << 20


@dataclass(frozen=True, slots=True)
class BeginCleaning:
    """Create an empty hidden log at `start_offset` for the output of a pass, and delete that of an unfinished pass."""

    partition_id: int
    start_offset: int


@dataclass(frozen=True, slots=True)
class AppendCleaned:
    """Append one Kafka batch to the output of a pass, if the output ends at `expected_offset`."""

    partition_id: int
    log_id: int
    expected_offset: int
    # The batch is stored with the time and the term of its last input, not with those of this entry.
    timestamp_ms: int
    term: int
    block: Block


@dataclass(frozen=True, slots=True)
class FinishCleaning:
    """Replace the partition's records below `end_offset` by the output of a pass, if the output ends there."""

    partition_id: int
    log_id: int
    end_offset: int
    # The first tombstone in the output that a later pass may remove; `end_offset` if there is none.
    tombstone_offset: int


@dataclass(frozen=True, slots=True)
class AbandonCleaning:
    """Delete the output of an unfinished pass."""

    partition_id: int
    log_id: int


CleaningCommand = BeginCleaning | AppendCleaned | FinishCleaning | AbandonCleaning


def encode_cleaning(command: CleaningCommand) -> tuple[int, bytes]:
    """Return kind and body."""
    match command:
        case BeginCleaning():
            return BEGIN_CLEANING, TWO_NUMBERS.pack(*astuple(command))
        case AppendCleaned(partition_id, log_id, expected_offset, timestamp_ms, term, block):
            head = APPEND_HEAD.pack(partition_id, log_id, expected_offset, timestamp_ms, term)
            return APPEND_CLEANED, b"".join((head, *block.parts()))
        case FinishCleaning():
            return FINISH_CLEANING, FINISH_BODY.pack(*astuple(command))
        case AbandonCleaning():
            return ABANDON_CLEANING, TWO_NUMBERS.pack(*astuple(command))


def decode_cleaning(kind: int, body: bytes, position: int) -> CleaningCommand:
    """Parse the body of a command that begins at `position` in its entry.  Raises EntryCorrupt."""
    try:
        if kind == BEGIN_CLEANING:
            return BeginCleaning(*TWO_NUMBERS.unpack(body))
        if kind == FINISH_CLEANING:
            return FinishCleaning(*FINISH_BODY.unpack(body))
        if kind == ABANDON_CLEANING:
            return AbandonCleaning(*TWO_NUMBERS.unpack(body))
        partition_id, log_id, expected_offset, timestamp_ms, term = APPEND_HEAD.unpack_from(body)
        block = Block.decode(memoryview(body)[APPEND_HEAD.size :], known=ATTRIBUTE_KAFKA)
        return AppendCleaned(partition_id, log_id, expected_offset, timestamp_ms, term, block)
    except (struct.error, InvalidRequest) as error:
        raise EntryCorrupt(position=position, problem=f"compaction: {error}") from error
