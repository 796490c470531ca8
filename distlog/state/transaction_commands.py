"""The commands that the table of transactions takes.

kinds/transactions.py has their codecs and levels.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from distlog.state.entry import Command
from distlog.state.fields import FieldReader, encode_text
from distlog.state.groups.stored import CommittedOffset

# Kafka's value for a producer id or an epoch that is absent.
NONE = -1
# In place of a partition's number, this value marks a participant as a consumer group.
GROUP = -1

PRODUCER_ID = struct.Struct("<q")
PARTITION_ID = struct.Struct("<Q")
# The partition's number; then the name as text.
PARTICIPANT = struct.Struct("<i")


class TransactionalProducer(NamedTuple):
    """One instance of a transactional producer."""

    transactional_id: str
    producer_id: int = NONE
    epoch: int = NONE


class Participant(NamedTuple):
    """A partition or a consumer group that a producer adds to its transaction.

    A participant is a name, so it outlives the deletion of its topic.
    """

    name: str
    partition: int = GROUP


@dataclass(frozen=True, slots=True)
class OpenTransactionalProducer(Command):
    """Begin a new epoch of a transactional id, which fences all earlier instances of its producer.

    This aborts the id's open transaction.  A new instance sends no producer id.  A running instance
    sends its own producer id, and is refused if it has been fenced.
    """

    producer: TransactionalProducer
    timeout_ms: int
    # Used if the transactional id is new, or has run out of epochs.
    new_producer_id: int


@dataclass(frozen=True, slots=True)
class BeginTransaction(Command):
    """Open a transaction unless one is open, and add participants to the open transaction."""

    producer: TransactionalProducer
    # None below level 5: such a transaction keeps no list, and accepts every partition and group.
    added: tuple[Participant, ...] | None = None


@dataclass(frozen=True, slots=True)
class JoinTransaction(Command):
    """Give a data shard a copy of the transaction to which its waiting batches belong.

    The command is refused, or opens the transaction, as these batches would on shard 0.
    """

    producer: TransactionalProducer
    shard: int
    partitions: tuple[Participant, ...]
    # As in `ProducerStamp`.
    may_join: bool


@dataclass(frozen=True, slots=True)
class StageOffsets(Command):
    """Add offsets of a consumer group to the open transaction.

    The four fields from `group` on are those of `CommitOffsets`.
    """

    producer: TransactionalProducer
    group: str
    member_id: str
    generation: int
    offsets: tuple[CommittedOffset, ...]
    # As in `ProducerStamp`.
    may_join: bool = False


@dataclass(frozen=True, slots=True)
class EndTransaction(Command):
    """Commit or abort the open transaction."""

    producer: TransactionalProducer
    is_commit: bool
    # The number of the transaction that a timeout or an operator aborts.  Such an abort also begins
    # a new epoch.  0 if the producer itself ends the transaction.
    forced_number: int = 0
    # If set, the command begins a new epoch for the same producer.
    # The producer gets this id if it has run out of epochs.
    new_producer_id: int = NONE
    # If set, the command ends only the transaction with this number, never a later one.
    number: int = 0


@dataclass(frozen=True, slots=True)
class SpillAborted(Command):
    """Move a partition's aborted ranges from the state to a control batch at the end of its log."""

    partition_id: int
    rows: bytes


@dataclass(frozen=True, slots=True)
class ExpireTransactionalIds(Command):
    """Drop some of the transactional ids that have been idle for too long."""


ProducerCommand = OpenTransactionalProducer | BeginTransaction | StageOffsets | EndTransaction


def encode_participants(participants: Iterable[Participant]) -> bytes:
    return b"".join(PARTICIPANT.pack(number) + encode_text(name) for name, number in participants)


def decode_participants(data: bytes) -> tuple[Participant, ...]:
    """Parse the result of `encode_participants`.

    Raises struct.error or ValueError for malformed data.
    """
    fields = FieldReader(data)
    participants = []
    while not fields.is_at_end:
        (number,) = fields.unpack(PARTICIPANT)
        name = fields.text()
        participants.append(Participant(name, number))
    return tuple(participants)
