"""The errors for invalid record batches.

Each has the Kafka error code that makes clients react correctly.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from distlog.errors.base import DistlogError


class BatchRefused(DistlogError):
    """The batch is not stored.  This is the base class of all refusals."""

    # The error code in the response to a Produce.
    kafka_error: ClassVar[int]
    # The records that caused the refusal; empty if the batch as a whole is invalid.
    bad_records: Sequence[BadRecord] = ()


class BadRecord(NamedTuple):
    """A record that breaks a rule."""

    # The number of the record in its batch, from 0.
    number: int
    refusal: BatchRefused


@dataclass(eq=False)
class BatchChanged(BatchRefused):
    """The bytes are not those that the producer wrote.  Clients send the batch again."""

    reason = "KAFKA_BATCH_CHANGED"
    text = "the checksum of the record batch is wrong: it was changed on its way, so send it again"
    kafka_error = 2


@dataclass(eq=False)
class BatchTooLarge(BatchRefused):
    """The batch, packed or unpacked, is larger than what is accepted (bytes).

    Clients split it, or fail its records.
    """

    reason = "KAFKA_BATCH_TOO_LARGE"
    text = (
        "the record batch has {size} bytes{when}, and the limit is {size_max}: send smaller "
        "batches{otherwise}"
    )
    kafka_error = 10
    # For a compressed batch, the size that was unpacked before it reached the limit.
    size: int
    size_max: int
    # " unpacked", or nothing.
    when: str = ""
    # A second remedy: the limit of a compressed batch grows with the limit of a record.
    otherwise: str = (
        ", or raise max.message.bytes of the topic, and above 7MiB also --record-size-max on "
        "every node, to 32MiB at most"
    )


@dataclass(eq=False)
class BatchFormatUnsupported(BatchRefused):
    """The batch has a format that Kafka used before version 0.11.  No client repeats it."""

    reason = "KAFKA_BATCH_FORMAT_UNSUPPORTED"
    text = (
        "record batches of format {magic} are not supported, only format 2: use a client for "
        "Kafka 0.11 or newer"
    )
    kafka_error = 43
    magic: int


@dataclass(eq=False)
class TransactionalIdMissing(BatchRefused):
    """The batch belongs to a transaction, but its request has no transactional id.

    Clients end the transaction with a fatal error.
    """

    reason = "KAFKA_TRANSACTIONAL_ID_MISSING"
    text = "the record batch belongs to a transaction, but its request has no transactional id"
    kafka_error = 53


@dataclass(eq=False)
class KeyMissing(BatchRefused):
    """A record for a compacted topic has no key.  No client repeats it."""

    reason = "KAFKA_KEY_MISSING"
    text = "a record has no key, and the topic is compacted: give every record a key"
    kafka_error = 87


@dataclass(eq=False)
class RecordTooOld(BatchRefused):
    """A timestamp is before the earliest one that the topic accepts.  No client repeats it."""

    reason = "KAFKA_RECORD_TOO_OLD"
    text = (
        "a record has the timestamp {timestamp_ms}, and message.timestamp.before.max.ms of the "
        "topic allows none before {earliest_ms}"
    )
    kafka_error = 32
    timestamp_ms: int
    earliest_ms: int


@dataclass(eq=False)
class RecordTooNew(BatchRefused):
    """A timestamp is after the latest one that the topic accepts.  No client repeats it."""

    reason = "KAFKA_RECORD_TOO_NEW"
    text = (
        "a record is ahead of the leader's clock, by {excess_s} s more than the topic allows: "
        "set the clock of the producer, or raise message.timestamp.after.max.ms of the topic"
    )
    kafka_error = 32
    excess_s: int


@dataclass(eq=False)
class BatchMalformed(BatchRefused):
    """A consumer would stop at the batch.  No client repeats it."""

    reason = "KAFKA_BATCH_MALFORMED"
    text = "the record batch is malformed: {problem}"
    kafka_error = 87
    problem: str


@dataclass(eq=False)
class DelayTooLong(BatchRefused):
    """Retention would delete a delayed job before it is due.  No client repeats it."""

    reason = "KAFKA_DELAY_TOO_LONG"
    text = (
        "distlog-deliver-at is beyond the retention, so the topic would delete the job before its "
        "time: lengthen retention.ms"
    )
    kafka_error = 87


@dataclass(eq=False)
class KeyMisplaced(BatchRefused):
    """A record is not in the partition that murmur2 gives its key.  No client repeats it."""

    reason = "KAFKA_KEY_MISPLACED"
    text = (
        "a record is not in its key's partition, and {cause}: set partitioner=murmur2_random in "
        "librdkafka, or use Java's default partitioner{otherwise}"
    )
    kafka_error = 87
    cause: str
    # A second remedy.
    otherwise: str = ""
