"""A batch of a consumer: the frames as the producer wrote them, decoded into records on demand."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from itertools import count
from typing import Any, TypeVar

from google.protobuf.message import DecodeError

from distlog.api import large_field
from distlog.api.log.v1 import log_pb2
from distlog.client.records import plain_records, structured_record
from distlog.client.values import NULL, Headers, Record, offset_in
from distlog.errors import AnswerInvalid, Unreachable
from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    ATTRIBUTE_STRUCTURED,
    PREFIX,
    PREFIX_SIZE,
    crc32c,
    split_exactly,
)
from distlog.records.kafka import BatchRefused, KafkaRecord, records_of
from distlog.records.kafka.reading import has_gaps, is_gap
from distlog.records.kafka.records import Headers as KafkaHeaders

Read = TypeVar("Read")


class PartitionCount(int):
    """The number of partitions of a topic, which a node sends between batches."""


FRAMES_FIELD = log_pb2.ConsumeBatchResponse.FRAMES_FIELD_NUMBER


@dataclass(frozen=True, slots=True, eq=False)
class Batch:
    """Records that were appended together.

    The checksum is verified; the records are not decoded yet.

    Attributes:
        source: The address of the node that sent the batch.
        base_offset: The first offset.
        record_count: The number of offsets, including the gaps that compaction and aborted
            transactions leave.  `offsets` returns the offsets that have a record.
        attributes: Bit 0: the records are `log.v1.Record` messages instead of plain values.  Bit 1:
            each frame is a Kafka record batch.
        timestamp_ms: When the leader appended the records, in milliseconds since the Unix epoch.
        data_crc32c: The checksum of `frames`.
        frames: For each record, or each Kafka record batch: [8-byte little-endian length][data], as
            on disk.  A view of the received message.
        wanted: The offsets of the batch that the consumer asked for.  A consumer's first batch may
            begin before its start, and its last batch may go beyond its end.
        partition: The number of the partition.
        topic: The topic, for consumers in a group; otherwise "".
    """

    source: str
    base_offset: int
    record_count: int
    attributes: int
    timestamp_ms: int
    data_crc32c: int
    frames: memoryview
    wanted: range
    partition: int = 0
    topic: str = ""
    # Whether the consumer has chosen this partition, and not the program; see `offset_in`.
    of_several: bool = False

    def __reduce__(self) -> tuple[Callable[..., Batch], tuple[object, ...]]:
        # A memoryview cannot be pickled.
        others = {each.name: getattr(self, each.name) for each in fields(self)}
        frames = bytes(others.pop("frames"))
        return _batch, (frames, others)

    @property
    def next_offset(self) -> int:
        """One past the last offset."""
        return self.base_offset + self.record_count

    def from_offset(self, offset: int) -> Batch:
        """Return the same batch, with `wanted` beginning at `offset`."""
        return replace(self, wanted=range(offset, self.wanted.stop))

    @property
    def is_gap(self) -> bool:
        """Whether none of the requested offsets has a record.

        Consumers never yield such a batch.
        """
        if not self.attributes & ATTRIBUTE_KAFKA:
            return not self.wanted
        with self._refusals():
            if not is_gap(self, self.wanted):
                return False
        # `values` raises if the frames do not cover the offsets, so no reader skips lost records.
        return not self.values()

    def offsets(self) -> Sequence[int]:
        """Return the offsets of the records in `values`: that is `wanted` without its gaps.

        Raises:
            AnswerInvalid: The frames are malformed.
        """
        with self._refusals():
            return self._read_kafka(lambda record: record.offset) if has_gaps(self) else self.wanted

    def values(self) -> list[bytes]:
        """Return the values of the requested records.

        Raises:
            AnswerInvalid: The frames are malformed.
        """
        if self.attributes & ATTRIBUTE_KAFKA:
            return self._read_kafka(lambda record: NULL if record.value is None else record.value)
        if self.attributes & ATTRIBUTE_STRUCTURED:
            return [record.value for record in self.records()]
        return self._data()

    def records(self) -> Iterator[Record]:
        """Return an iterator over the requested records.

        Raises:
            AnswerInvalid: The frames are malformed.  This is raised before the first record.
        """
        if self.attributes & ATTRIBUTE_KAFKA:
            return self._kafka_records()
        first = self.wanted.start
        data = self._data()
        offset_type = offset_in(self.partition, self.topic, of_several=self.of_several)
        if self.attributes & ATTRIBUTE_STRUCTURED:
            return (
                structured_record(offset_type(offset), each, self.timestamp_ms)
                for offset, each in enumerate(data, first)
            )
        offsets = count(first) if offset_type is int else map(offset_type, count(first))
        return plain_records(offsets, data, self.timestamp_ms)

    def views(self) -> Iterator[memoryview]:
        """Yield the stored bytes of each requested record without a copy.

        This pays off for large records.  For a Kafka batch, whose records may be compressed, it
        yields the values instead.

        Raises:
            AnswerInvalid: The frames are malformed.
        """
        if self.attributes & ATTRIBUTE_KAFKA:
            yield from (memoryview(value) for value in self.values())
            return
        position = 0
        end = len(self.frames) - PREFIX_SIZE
        for offset in range(self.base_offset, self.wanted.stop):
            if position > end:
                raise self._malformed()
            size = PREFIX.unpack_from(self.frames, position)[0]
            start = position + PREFIX_SIZE
            position = start + size
            if position > len(self.frames):
                raise self._malformed()
            if offset >= self.wanted.start:
                yield self.frames[start:position]

    def _kafka_records(self) -> Iterator[Record]:
        """Return the records of a Kafka batch, with the times that their producer set."""
        offset_type = offset_in(self.partition, self.topic, of_several=self.of_several)
        return iter(
            self._read_kafka(
                lambda record: Record(
                    offset_type(record.offset),
                    NULL if record.value is None else record.value,
                    record.key,
                    _without_null(record.headers) if record.headers else (),
                    record.timestamp_ms,
                )
            )
        )

    def _read_kafka(self, form: Callable[[KafkaRecord], Read]) -> list[Read]:
        """Apply `form` to all requested records at once, so that a malformed batch fails early."""
        with self._refusals():
            # Keep no list of KafkaRecords: collecting their garbage would take longer than all the
            # other work.
            return [form(record) for record in records_of(self, self.wanted)]

    @contextmanager
    def _refusals(self) -> Iterator[None]:
        """Raise AnswerInvalid for a malformed Kafka batch."""
        try:
            yield
        except BatchRefused as error:
            problem = f"sent a Kafka batch that no client reads ({error})"
            raise AnswerInvalid(self.source, problem) from None

    def _data(self) -> list[bytes]:
        try:
            data = split_exactly(bytes(self.frames), self.record_count)
        except ValueError:
            raise self._malformed() from None
        wanted = self.wanted
        if len(wanted) == self.record_count:
            return data
        return data[wanted.start - self.base_offset : wanted.stop - self.base_offset]

    def _malformed(self) -> AnswerInvalid:
        problem = (
            f"sent frames that are not the {self.record_count} records from {self.base_offset} on"
        )
        return AnswerInvalid(self.source, problem)


def _batch(frames: bytes, others: dict[str, Any]) -> Batch:
    return Batch(frames=memoryview(frames), **others)


def _without_null(headers: KafkaHeaders) -> Headers:
    return tuple((name, NULL if value is None else value) for name, value in headers)


def batch_of(
    data: bytes, source: str, next_offset: int, end: int | None, partition: int = 0
) -> Batch | PartitionCount:
    """Decode a serialized ConsumeBatchResponse to a batch, or to a number of partitions.

    The batch's requested offsets are those in [next_offset, end).
    Raises AnswerInvalid if the batch does not contain `next_offset`.
    Raises Unreachable if the checksum is wrong, so that the caller reads the batch again.
    """
    try:
        rest, frames = large_field.split(data, FRAMES_FIELD)
        response = log_pb2.ConsumeBatchResponse.FromString(rest)
    except DecodeError:
        raise AnswerInvalid(source, "sent what is not a batch") from None
    if response.partition != partition:
        problem = (
            f"sent records of partition {response.partition}, not {partition}: it runs a version "
            "without partitions"
        )
        raise AnswerInvalid(source, problem)
    if response.partition_count:
        return PartitionCount(response.partition_count)
    base_offset = response.base_offset
    batch_end = base_offset + response.record_count
    if not base_offset <= next_offset < batch_end:
        raise AnswerInvalid(source, f"sent offset {base_offset} where {next_offset} comes next")
    if crc32c(frames) != response.data_crc32c:
        problem = f"the batch of offsets {base_offset} to {batch_end - 1} was changed on its way"
        raise Unreachable(source, problem)
    return Batch(
        source,
        base_offset,
        response.record_count,
        response.attributes,
        response.timestamp_ms,
        response.data_crc32c,
        frames,
        range(next_offset, batch_end if end is None else min(batch_end, end)),
        partition,
    )
