"""Reads the source's committed records, and packs them into batches with the same offsets.

A source that returns from a disk's snapshot has the same ids, but other records.  So after each new
connection, each partition's last record is *in doubt* until the source has shown it again.  That
happens after a read, and before its records leave.  The other order would copy nothing if
connections were shorter than the comparisons.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import groupby, islice
from operator import itemgetter, methodcaller
from typing import Any

import confluent_kafka as kafka

from distlog.base.runtime import Worker
from distlog.mirror.obstacles import COPY_AGAIN, LEAVE_OUT
from distlog.mirror.settings import is_compacted
from distlog.mirror.source import Explain, failure_of
from distlog.mirror.values import (
    ON_CONNECTION,
    Fingerprint,
    ReadBatches,
    Reading,
    ResumePoint,
    SourceFailed,
    SourceTopic,
    TopicErrors,
    TopicStopped,
)
from distlog.mirror.witnesses import WITNESS_SETTINGS, Witnesses
from distlog.records.kafka.control import NO_TIME
from distlog.records.kafka.encoding import encode_fields
from distlog.records.kafka.sparse import SparseBatches
from distlog.records.partitions import TopicPartition

BATCH_SIZE = 256 << 10
# The default level takes nearly twice as long, and compression is the command's greatest cost.
ZSTD_LEVEL = 1
# A read ends when its batches have this size.  It packs its records in steps, to save memory.
READ_SIZE = 8 << 20
STEP_SIZE = 4 << 20
STEP_COUNT_MAX = 10
# The memory of a record in addition to its key, value and headers.
RECORD_OVERHEAD_SIZE = 200
# The library limits a call by its number of records, whatever their size.
CONSUMED_COUNT_MAX = 100
# After this many reads without a new connection, each read also compares some idle partitions.
CALM_READ_COUNT = 10
IDLE_COMPARED_COUNT = 16
# The operator may change this setting, because a distant source needs larger fetches.
FETCH_SIZE = "fetch.max.bytes"
CONSUMER_SETTINGS = {
    "auto.offset.reset": "error",
    "check.crcs": True,
    "enable.partition.eof": True,
    # The library decompresses a whole response of each broker at once, so only this size limits
    # its memory.  It demands that the limit for requests is no greater.
    FETCH_SIZE: 512 << 10,
    "message.max.bytes": 64 << 10,
    "queued.max.messages.kbytes": 16 << 10,
    "queued.min.messages": 50_000,
    # By default, a full queue pauses the fetches for a second.  After each pause, the library
    # visits all partitions.
    "fetch.queue.backoff.ms": 100,
    "fetch.wait.max.ms": 200,
}
# For a name that is not UTF-8, the library returns a broken list and leaves an exception pending.
# Python checks for that in an indirect call, but not in a direct one that it has optimized.
_headers_of = methodcaller("headers")


def consumer_settings(properties: Mapping[str, str]) -> dict[str, object]:
    """Return the consumer's settings, given the properties of --source-config."""
    chosen = properties.get(FETCH_SIZE, CONSUMER_SETTINGS[FETCH_SIZE])
    return {**CONSUMER_SETTINGS, FETCH_SIZE: chosen}


class SourceReader:
    """Reads the assigned partitions.  Only its worker touches the consumer and the packers."""

    def __init__(
        self,
        new_consumer: Callable[[Mapping[str, object]], Any],
        explain: Explain,
        worker: Worker,
        codec: int,
    ) -> None:
        """Create a consumer.  `new_consumer` takes the changes to `consumer_settings`."""
        # Whether the consumer has made a connection since the last `_rewind`.
        self._has_connected = False
        self._reads_since_rewind = 0
        # The last records from before that connection that are not compared yet.
        self._doubts: dict[TopicPartition, Fingerprint] = {}
        self._consumer = new_consumer({ON_CONNECTION: self._note_connection})
        self._witnesses = Witnesses(partial(new_consumer, WITNESS_SETTINGS), explain, _fingerprint)
        self._explain = explain
        self._worker = worker
        self._codec = codec
        # Topic name -> partition number -> the packer of an assigned partition.
        self._packers: dict[str, dict[int, PartitionPacker]] = {}

    def _note_connection(self) -> None:
        self._has_connected = True

    async def assign(self, topic: str, points: Mapping[int, ResumePoint]) -> None:
        """Begin to read further partitions of a topic."""
        await self._worker.submit(self._assign, topic, points)

    def _assign(self, topic: str, points: Mapping[int, ResumePoint]) -> None:
        packers = self._packers.setdefault(topic, {})
        for number, point in points.items():
            packers[number] = PartitionPacker(TopicPartition(topic, number), point)
        self._consumer.incremental_assign([packers[number].resume_position() for number in points])

    async def watch(self, topic: str, points: Mapping[int, ResumePoint]) -> None:
        """Confirm each read of an assigned topic by its last record, because it has no id."""
        copied = [(TopicPartition(topic, n), each.last) for n, each in points.items() if each.last]
        await self._worker.submit(self._witnesses.watch, topic, copied)

    async def unassign(self, topic: str) -> None:
        """Stop reading a topic.  The library discards the records that it has fetched ahead."""
        await self._worker.submit(self._unassign, topic)

    def _unassign(self, topic: str) -> None:
        self._witnesses.topics.pop(topic, None)
        if numbers := self._packers.pop(topic, None):
            self._consumer.incremental_unassign([kafka.TopicPartition(topic, n) for n in numbers])
            for number in numbers:
                self._doubts.pop(TopicPartition(topic, number), None)

    async def read(self, sources: Mapping[str, SourceTopic]) -> Reading:
        """Return the records that have arrived, up to about READ_SIZE.

        Args:
            sources: The assigned topics in the latest survey.
        """
        return await self._worker.submit(self._read, sources)

    def _read(self, sources: Mapping[str, SourceTopic]) -> Reading:
        errors: TopicErrors = {}
        parts: dict[TopicPartition, ReadBatches] = {}
        size = 0
        for _ in range(STEP_COUNT_MAX):
            is_drained = self._collect(errors) < STEP_SIZE
            for part in self._pack():
                size += sum(map(len, part.batches))
                if earlier := parts.get(part.partition):
                    earlier.batches.extend(part.batches)
                else:
                    parts[part.partition] = part
            if is_drained or size >= READ_SIZE:
                break
        grown = [each for each in parts if parts[each].batches and each.topic not in errors]
        errors |= self._confirm(grown, sources)
        self._reads_since_rewind += 1
        if self._has_connected:
            self._rewind()
        intact = [part for part in parts.values() if part.partition.topic not in errors]
        return Reading(intact, errors, is_drained)

    def _collect(self, errors: TopicErrors) -> int:
        """Pass the records of one step to their packers, and return their size in memory."""
        size = 0
        while size < STEP_SIZE and (messages := self._consume(errors)):
            if self._has_connected:
                break
            size += RECORD_OVERHEAD_SIZE * len(messages)
            for message in messages:
                size += self._take(message, errors)
        return size

    def _pack(self) -> Iterator[ReadBatches]:
        for topic, packers in self._packers.items():
            is_watched = topic in self._witnesses.topics
            for number, packer in packers.items():
                if is_watched and (ends := packer.first_and_last()):
                    self._witnesses.note(TopicPartition(topic, number), *ends)
                if packer.has_pending:
                    yield packer.pack(self._codec)

    def _confirm(
        self, grown: Collection[TopicPartition], sources: Mapping[str, SourceTopic]
    ) -> TopicErrors:
        """Return the topics whose new records may not continue the copied ones."""

        def compacts(topic: str) -> bool:
            return is_compacted(sources[topic].configs)

        due = self._doubts.keys() & grown
        if self._reads_since_rewind >= CALM_READ_COUNT:
            due.update(islice(self._doubts, IDLE_COMPARED_COUNT))
        doubts = {each: self._doubts.pop(each) for each in sorted(due)}
        errors = self._witnesses.confirm({each.topic for each in grown}, compacts)
        return errors | self._witnesses.compare(doubts, compacts)

    def _rewind(self) -> None:
        """Discard all that is not packed, and doubt the last records.

        The news of a connection overtakes the waiting records, so any of them may be its first.
        """
        self._has_connected = False
        self._reads_since_rewind = 0
        positions = []
        for topic, packers in self._packers.items():
            for number, packer in packers.items():
                positions.append(packer.resume_position())
                if packer.last:
                    self._doubts[TopicPartition(topic, number)] = packer.last
        if positions:
            self._consumer.incremental_unassign(positions)
            self._consumer.incremental_assign(positions)

    def _consume(self, errors: TopicErrors) -> list[Any]:
        try:
            messages: list[Any] = self._consumer.consume(CONSUMED_COUNT_MAX, 0)
        except kafka.KafkaException as error:
            # The library has dropped the messages of this call, which may be of any topic.
            errors.update(dict.fromkeys(self._packers, failure_of(error.args[0], self._explain)))
            return []
        return messages

    def _take(self, message: Any, errors: TopicErrors) -> int:
        """Pass a record or an event to its packer, or add it to `errors`.  Return its size."""
        topic = message.topic()
        packers = self._packers.get(topic)
        if packers is None or topic in errors:
            # Errors without a topic concern the consumer's group, which it never joins.
            return 0
        error = message.error()
        try:
            if error is None:
                return packers[message.partition()].add(message)
            if error.code() == kafka.KafkaError._PARTITION_EOF:
                packers[message.partition()].reach_end(message.offset())
            else:
                failure = failure_of(error, self._explain)
                errors[topic] = SourceFailed(f"partition {message.partition()}: {failure}")
        except TopicStopped as stop:
            errors[topic] = stop
        return 0

    def close(self) -> asyncio.Future[None]:
        return self._worker.submit(self._close)

    def _close(self) -> None:
        self._consumer.close()
        self._witnesses.close()


def _fingerprint(message: Any) -> Fingerprint:
    """Return the fingerprint of a record.  Raises TopicStopped."""
    packer = PartitionPacker(
        TopicPartition(message.topic(), message.partition()), ResumePoint(0, 0, None)
    )
    packer.add(message)
    ends = packer.first_and_last()
    assert ends is not None, "the packer has one record"
    return ends[0]


class PartitionPacker:
    """Collects the records of one partition, and packs them from the target's end on."""

    def __init__(self, partition: TopicPartition, point: ResumePoint) -> None:
        self._partition = partition
        # The target's last record, until the source has sent it again.
        self._awaited = point.last
        # The last record that was compared or packed.
        self.last: Fingerprint | None = None
        self._is_compacted = point.is_compacted
        self._source_start = point.source_start
        self._batches = SparseBatches(point.next_offset, BATCH_SIZE, ZSTD_LEVEL)
        # For each record: its time if that is a LogAppendTime, its offset, its time, its fields.
        # Named tuples are much slower to build.
        self._records: list[tuple[int | None, int, int, bytes]] = []
        # Every record before this offset is at the target, packed, or in `_records`.
        self._next_offset = max(point.next_offset, point.source_start)
        # Whether a new record or the source's end has arrived since the last `pack`.
        self.has_pending = False

    def resume_position(self) -> kafka.TopicPartition:
        """Return the partition with the offset at which the consumer must continue."""
        offset = self._awaited.offset if self._awaited else self._next_offset
        return kafka.TopicPartition(*self._partition, offset)

    def add(self, message: Any) -> int:
        """Collect a record, and return its size.  Raises TopicStopped."""
        offset = message.offset()
        time_type, timestamp_ms = message.timestamp()
        if time_type == kafka.TIMESTAMP_NOT_AVAILABLE:
            timestamp_ms = NO_TIME
        try:
            headers = _headers_of(message) or ()
        except UnicodeDecodeError, SystemError:
            problem = f"{self._record_text(offset)} has a header whose name is not UTF-8"
            raise TopicStopped(f"{problem}: {LEAVE_OUT}") from None
        fields = encode_fields(message.value(), message.key(), headers)
        if self._awaited and offset >= self._awaited.offset:
            self._compare(self._awaited, Fingerprint.of(offset, timestamp_ms, fields))
        if offset < self._next_offset:
            return len(fields)
        append_time = timestamp_ms if time_type == kafka.TIMESTAMP_LOG_APPEND_TIME else None
        self._records.append((append_time, offset, timestamp_ms, fields))
        self._next_offset = offset + 1
        self.has_pending = True
        return len(fields)

    def _compare(self, awaited: Fingerprint, found: Fingerprint | None) -> None:
        """Check the source's first record from the awaited offset on.  Raises TopicStopped."""
        self._awaited = None
        self.last = awaited
        is_missing = found is None or found.offset > awaited.offset
        if found == awaited or (is_missing and self._is_compacted):
            return
        sign = f"{self._record_text(awaited.offset)} {'is missing' if is_missing else 'differs'}"
        raise TopicStopped(f"the source has lost records, for {sign}: {COPY_AGAIN}")

    def _record_text(self, offset: int) -> str:
        return f"the record at offset {offset} of partition {self._partition.partition}"

    def first_and_last(self) -> tuple[Fingerprint, Fingerprint] | None:
        """Return the fingerprints of the first and the last record that wait for `pack`."""
        if not self._records:
            return None
        return Fingerprint.of(*self._records[0][1:]), Fingerprint.of(*self._records[-1][1:])

    def reach_end(self, offset: int) -> None:
        """Note that the source has no further record before this offset.  Raises TopicStopped."""
        if self._awaited and offset > self._awaited.offset:
            self._compare(self._awaited, None)
        if offset >= self._next_offset:
            self._next_offset = offset
            self.has_pending = True

    def pack(self, codec: int) -> ReadBatches:
        """Return the collected records, and control batches for the offsets after them."""
        base_offset = self._batches.next_offset
        # Otherwise the first batch of records would also cover all trimmed offsets.
        batches = list(self._batches.fill_to(max(base_offset, self._source_start)))
        for append_time, records in groupby(self._records, itemgetter(0)):
            _, offsets, times, fields = zip(*records, strict=True)
            batches += self._batches.switch_to(append_time)
            batches += self._batches.add(offsets, times, fields, codec)
        batches += self._batches.fill_to(self._next_offset)
        if self._records:
            self.last = Fingerprint.of(*self._records[-1][1:])
        self._records = []
        self.has_pending = False
        return ReadBatches(self._partition, base_offset, batches)
