"""The commands of transactions, and their encoding (docs/change/formats.md)."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import NamedTuple

from distlog.state.group_commands import decode_commit, encode_commit
from distlog.state.groups.stored import CommittedOffset, FieldReader, encode_text

OPEN, BEGIN, STAGE, END, SPILL, EXPIRE = TRANSACTION_KINDS = range(24, 30)
# Kafka's value for a producer id or an epoch that is absent.
NONE = -1

# producer_id, epoch; then the transactional id as text
PRODUCER = struct.Struct("<qh")
# timeout_ms, new_producer_id
OPEN_TAIL = struct.Struct("<iq")
# is_commit, forced_number
END_TAIL = struct.Struct("<BQ")
PARTITION_ID = struct.Struct("<Q")


class TransactionalProducer(NamedTuple):
    """One instance of a transactional producer."""

    transactional_id: str
    producer_id: int = NONE
    epoch: int = NONE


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
    """Open a transaction, unless one is open."""

    producer: TransactionalProducer


@dataclass(frozen=True, slots=True)
class StageOffsets:
    """Add offsets of a consumer group to the open transaction.  The last four fields are those of `CommitOffsets`."""

    producer: TransactionalProducer
    group: str
    member_id: str
    generation: int
    offsets: tuple[CommittedOffset, ...]


@dataclass(frozen=True, slots=True)
class EndTransaction:
    """Commit or abort the open transaction."""

    producer: TransactionalProducer
    is_commit: bool
    # For a timeout or an operator: the number of the transaction to abort.  The abort also fences the producer.  0 for the producer.
    forced_number: int = 0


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


def encode_transaction_command(command: TransactionCommand) -> tuple[int, bytes]:
    """Return kind and body."""
    match command:
        case OpenTransactionalProducer(producer, timeout_ms, new_producer_id):
            return OPEN, _encode_producer(producer) + OPEN_TAIL.pack(timeout_ms, new_producer_id)
        case BeginTransaction(producer):
            return BEGIN, _encode_producer(producer)
        case StageOffsets(producer, group, member_id, generation, offsets):
            commit = encode_commit(group, member_id, generation, offsets)
            return STAGE, _encode_producer(producer) + commit
        case EndTransaction(producer, is_commit, forced_number):
            return END, _encode_producer(producer) + END_TAIL.pack(is_commit, forced_number)
        case SpillAborted(partition_id, rows):
            return SPILL, PARTITION_ID.pack(partition_id) + rows
        case ExpireTransactionalIds():
            return EXPIRE, b""


def _encode_producer(producer: TransactionalProducer) -> bytes:
    head = PRODUCER.pack(producer.producer_id, producer.epoch)
    return head + encode_text(producer.transactional_id)


def decode_transaction_command(kind: int, body: bytes) -> TransactionCommand:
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
        return StageOffsets(producer, *decode_commit(tail))
    if kind == BEGIN:
        fields.finish()
        return BeginTransaction(producer)
    is_commit, forced_number = END_TAIL.unpack(tail)
    if is_commit > 1 or (is_commit and forced_number):
        raise ValueError(f"outcome {is_commit} for transaction {forced_number}")
    return EndTransaction(producer, bool(is_commit), forced_number)
