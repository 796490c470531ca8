"""The commands of transactions, and their encoding (docs/change/formats.md)."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from distlog.state.group_commands import decode_commit, encode_commit
from distlog.state.groups.stored import CommittedOffset, FieldReader, encode_text

OPEN, BEGIN, STAGE, END, SPILL, EXPIRE = TRANSACTION_KINDS = range(24, 30)
# BEGIN lists participants.  STAGE may join a transaction by itself.  END has a new producer id; it has a number.
FLAG_LISTS, FLAG_JOINS, FLAG_NEW_EPOCH, FLAG_NUMBER = 1, 1, 1, 2
TRANSACTION_FLAGS = dict.fromkeys(TRANSACTION_KINDS, 0) | {
    BEGIN: FLAG_LISTS,
    STAGE: FLAG_JOINS,
    END: FLAG_NEW_EPOCH | FLAG_NUMBER,
}
# Kafka's value for a producer id or an epoch that is absent.
NONE = -1
# Instead of a partition's number, this marks a consumer group.
GROUP = -1

# producer_id, epoch; then the transactional id as text
PRODUCER = struct.Struct("<qh")
# timeout_ms, new_producer_id
OPEN_TAIL = struct.Struct("<iq")
# is_commit, forced_number
END_TAIL = struct.Struct("<BQ")
# These follow END_TAIL, each only if its flag is set.
PRODUCER_ID, NUMBER = struct.Struct("<q"), struct.Struct("<Q")
PARTITION_ID = struct.Struct("<Q")
# The partition's number; then the name as text.
PARTICIPANT = struct.Struct("<i")


class TransactionalProducer(NamedTuple):
    """One instance of a transactional producer."""

    transactional_id: str
    producer_id: int = NONE
    epoch: int = NONE


class Participant(NamedTuple):
    """A partition or a consumer group that a producer adds to its transaction.  A name outlives the deletion of its topic."""

    name: str
    partition: int = GROUP


@dataclass(frozen=True, slots=True)
class OpenTransactionalProducer:
    """Abort the open transaction of an id, and begin a new epoch, which fences all earlier instances.

    A new instance sends no producer id.  A running one sends its own, and must not be fenced.
    """

    producer: TransactionalProducer
    timeout_ms: int
    # Used if the transactional id is new, or has run out of epochs.
    new_producer_id: int


@dataclass(frozen=True, slots=True)
class BeginTransaction:
    """Open a transaction, unless one is open, and add participants to it."""

    producer: TransactionalProducer
    # None, below level 5: the transaction keeps no list, and accepts every partition and group.
    added: tuple[Participant, ...] | None = None


@dataclass(frozen=True, slots=True)
class StageOffsets:
    """Add offsets of a consumer group to the open transaction.  The four fields from `group` on are those of `CommitOffsets`."""

    producer: TransactionalProducer
    group: str
    member_id: str
    generation: int
    offsets: tuple[CommittedOffset, ...]
    # As in `ProducerStamp`.
    may_join: bool = False


@dataclass(frozen=True, slots=True)
class EndTransaction:
    """Commit or abort the open transaction."""

    producer: TransactionalProducer
    is_commit: bool
    # For a timeout or an operator: the number of the transaction to abort.  The abort also begins a new epoch.  0 for the producer.
    forced_number: int = 0
    # If set, the end begins a new epoch for the same producer, which gets this id if it has run out of epochs.
    new_producer_id: int = NONE
    # If set, the producer means the transaction with this number, and no later one.
    number: int = 0


@dataclass(frozen=True, slots=True)
class SpillAborted:
    """Move aborted ranges of a partition from the state to a control batch at the end of its log."""

    partition_id: int
    rows: bytes


@dataclass(frozen=True, slots=True)
class ExpireTransactionalIds:
    """Drop some of the ids that have been idle for too long."""


ProducerCommand = OpenTransactionalProducer | BeginTransaction | StageOffsets | EndTransaction
TransactionCommand = ProducerCommand | SpillAborted | ExpireTransactionalIds


def encode_transaction_command(command: TransactionCommand) -> tuple[int, int, bytes]:
    """Return kind, flags and body."""
    match command:
        case OpenTransactionalProducer(producer, timeout_ms, new_producer_id):
            return OPEN, 0, _encode_producer(producer) + OPEN_TAIL.pack(timeout_ms, new_producer_id)
        case BeginTransaction(producer, added):
            flags = 0 if added is None else FLAG_LISTS
            return BEGIN, flags, _encode_producer(producer) + encode_participants(added or ())
        case StageOffsets(producer, group, member_id, generation, offsets, may_join):
            commit = encode_commit(group, member_id, generation, offsets)
            return STAGE, FLAG_JOINS * may_join, _encode_producer(producer) + commit
        case EndTransaction(producer, is_commit, forced_number, new_producer_id, number):
            flags, body = 0, _encode_producer(producer) + END_TAIL.pack(is_commit, forced_number)
            if new_producer_id != NONE:
                flags, body = FLAG_NEW_EPOCH, body + PRODUCER_ID.pack(new_producer_id)
            if number:
                flags, body = flags | FLAG_NUMBER, body + NUMBER.pack(number)
            return END, flags, body
        case SpillAborted(partition_id, rows):
            return SPILL, 0, PARTITION_ID.pack(partition_id) + rows
        case ExpireTransactionalIds():
            return EXPIRE, 0, b""


def _encode_producer(producer: TransactionalProducer) -> bytes:
    head = PRODUCER.pack(producer.producer_id, producer.epoch)
    return head + encode_text(producer.transactional_id)


def encode_participants(participants: Iterable[Participant]) -> bytes:
    return b"".join(PARTICIPANT.pack(number) + encode_text(name) for name, number in participants)


def decode_transaction_command(kind: int, flags: int, body: bytes) -> TransactionCommand:
    """Parse a body.  Raises struct.error or ValueError for malformed data."""
    fields = FieldReader(body)
    if kind == EXPIRE:
        fields.finish()
        return ExpireTransactionalIds()
    if kind == SPILL:
        return SpillAborted(fields.unpack(PARTITION_ID)[0], body[PARTITION_ID.size :])
    producer_id, epoch = fields.unpack(PRODUCER)
    producer = TransactionalProducer(fields.text(), producer_id, epoch)
    tail = body[len(_encode_producer(producer)) :]
    if kind == OPEN:
        return OpenTransactionalProducer(producer, *OPEN_TAIL.unpack(tail))
    if kind == STAGE:
        return StageOffsets(producer, *decode_commit(tail), may_join=bool(flags))
    if kind == END:
        return _decode_end(producer, flags, fields)
    if flags:
        return BeginTransaction(producer, decode_participants(tail))
    fields.finish()
    return BeginTransaction(producer)


def _decode_end(producer: TransactionalProducer, flags: int, fields: FieldReader) -> EndTransaction:
    is_commit, forced_number = fields.unpack(END_TAIL)
    if is_commit > 1 or (is_commit and forced_number):
        raise ValueError(f"outcome {is_commit} for transaction {forced_number}")
    (new_producer_id,) = fields.unpack(PRODUCER_ID) if flags & FLAG_NEW_EPOCH else (NONE,)
    (number,) = fields.unpack(NUMBER) if flags & FLAG_NUMBER else (0,)
    fields.finish()
    if flags != FLAG_NEW_EPOCH * (new_producer_id != NONE) | FLAG_NUMBER * (number != 0):
        raise ValueError(f"flags {flags:#x} for producer {new_producer_id} and number {number}")
    return EndTransaction(producer, bool(is_commit), forced_number, new_producer_id, number)


def decode_participants(data: bytes) -> tuple[Participant, ...]:
    """Parse the result of `encode_participants`.  Raises struct.error or ValueError for malformed data."""
    fields, participants, size = FieldReader(data), [], 0
    while size < len(data):
        (number,), name = fields.unpack(PARTICIPANT), fields.text()
        participants.append(Participant(name, number))
        size += PARTICIPANT.size + len(encode_text(name))
    return tuple(participants)
