"""Converts the records of produce requests to checked blocks.

Each record is stored in the simplest form that loses none of its parts:

    only a value                        that value
    with a key or headers               a `Record` message                  attribute bit 0
    with a null, or its own time        a record of a Kafka batch           attribute bit 1
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import Worker
from distlog.cluster.core_log import CoreLog
from distlog.errors import InvalidRequest, RecordTooLarge, causes
from distlog.records import tags
from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    ATTRIBUTE_STRUCTURED,
    ATTRIBUTES_KNOWN,
    KAFKA_HEADER_SIZE,
    PREFIX_SIZE,
    Block,
    frame_positions,
)
from distlog.records.delays import DELAY_HEADER, due_ms_of
from distlog.records.kafka import BatchRefused, check_batch, is_large, records_of
from distlog.records.kafka.fetching import native_records
from distlog.records.kafka.packing import NO_TIME, TIME_MAX_MS, kafka_block, loose_record, stamped
from distlog.records.kafka.refusals import BatchTooLarge, KeyMissing, RecordTooOld
from distlog.records.kafka.rules import NO_RULES, RecordRules
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import charged
from distlog.server.grpc.handling.requests import record_size_max_of
from distlog.server.grpc.handling.throttling import stream_meter
from distlog.state.configs import TimestampLimits
from distlog.storage.stored_batch import StoredBatch

# Kafka's encoding adds at most this to a record, beside its value, key and headers.
RECORD_OVERHEAD = 64
# The event loop converts `ProduceBatchRequest.records` one by one, so their number is limited.
RECORD_COUNT_MAX = 1000
# The worker decodes blocks with more records, instead of the event loop.
DECODED_AT_ONCE_COUNT_MAX = 200


class WriteRules(NamedTuple):
    """The leader's time, and the topic's rules for the times and keys of records."""

    # The time that records without a timestamp get.
    now_ms: int
    # The time against which `limits.after_ms` is checked.
    latest_ms: int
    limits: TimestampLimits = TimestampLimits()
    needs_key: bool = False

    @property
    def earliest_ms(self) -> int:
        return self.now_ms - self.limits.before_ms


class BlockChecker:
    """Checks the records of requests against the node's limits and their topic's rules."""

    def __init__(self, log: CoreLog, limits: ServerLimits, worker: Worker | None) -> None:
        self._log = log
        self._limits = limits
        self._worker = worker

    def record_size_max(self, topic: str) -> int:
        return record_size_max_of(self._log, self._limits, topic)

    def rules(self, topic: str) -> WriteRules:
        settings = self._log.reads.settings(topic)
        limits = settings.configs.timestamp_limits
        needs_key = settings.compaction is not None
        return WriteRules(self._log.clock.wall_ms(), self._log.clock.latest_ms(), limits, needs_key)

    def single_block(self, request: log_pb2.ProduceRequest, topic: str) -> Block:
        """Return the checked block of one record.

        Raises InvalidRequest, and RecordTooLarge with the size that would be stored.
        """
        size_max = self.record_size_max(topic)
        key = request.key if request.HasField("key") else None
        if key is None and self._log.reads.settings(topic).compaction is not None:
            raise _key_missing()
        data = request.record
        attributes = 0
        if key is not None or request.headers:
            record = log_pb2.NewRecord(key=key, headers=request.headers, value=data)
            if _needs_kafka(record):
                return block_of_records((record,), size_max, size_max, self.rules(topic))
            data = _stored(record)
            attributes = ATTRIBUTE_STRUCTURED
        if len(data) > size_max:
            raise RecordTooLarge(size=len(data), size_max=size_max)
        block = Block.from_records((data,), attributes)
        return with_due_time(block) if attributes and DELAY_HEADER in data else block

    async def block(
        self, request: log_pb2.ProduceBatchRequest, encoded: memoryview, topic: str
    ) -> Block:
        """Return the checked block of a request.  Raises InvalidRequest and RecordTooLarge."""
        block = await self._checked(request, encoded, topic)
        prepare = self._log.writes.rules.preparation(topic)
        if prepare is not None and self._worker is not None and not _is_quickly_checked(block):
            await self._worker.submit(charged(stream_meter(), partial(prepare, block)))
        return block

    async def _checked(
        self, request: log_pb2.ProduceBatchRequest, encoded: memoryview, topic: str
    ) -> Block:
        limits = self.record_size_max(topic), self._limits.batch_size_max
        if request.records:
            if encoded:
                raise InvalidRequest("records", "a request has records or a block, not both")
            return block_of_records(request.records, *limits, self.rules(topic))
        block = Block.decode(encoded, known=ATTRIBUTES_KNOWN)
        if not block.attributes & ATTRIBUTE_KAFKA:
            check_block(block, *limits)
            if self._log.reads.settings(topic).compaction is not None:
                check_keys(block)
            if not may_have_delays(block):
                return block
            check = partial(with_due_time, block)
        else:
            check = partial(checked_kafka_block, block, *limits, self.rules(topic))
        if self._worker is None or _is_quickly_checked(block):
            return check()
        # Unpacking takes longer than an event loop should wait.
        return await self._worker.submit(charged(stream_meter(), check))


def _is_quickly_checked(block: Block) -> bool:
    """Tell whether the check of a block costs the event loop about as much as a worker's trip."""
    if block.record_count > DECODED_AT_ONCE_COUNT_MAX:
        return False
    return not (block.attributes & ATTRIBUTE_KAFKA and is_large(block.frames[PREFIX_SIZE:]))


def block_of_records(
    records: Sequence[log_pb2.NewRecord],
    record_size_max: int,
    batch_size_max: int,
    rules: WriteRules,
) -> Block:
    """Return one or more records as a block.  Raises InvalidRequest and RecordTooLarge."""
    if len(records) > RECORD_COUNT_MAX:
        problem = f"there are {len(records)}, at most {RECORD_COUNT_MAX} are possible: split them"
        raise InvalidRequest("records", problem)
    block = Block.from_records([_stored(record) for record in records], ATTRIBUTE_STRUCTURED)
    # The limits apply to this form, so they are the same with and without nulls and times.
    check_block(block, record_size_max, batch_size_max)
    if rules.needs_key:
        check_keys(block)
    has_delays = may_have_delays(block)
    if any(map(_needs_kafka, records)):
        block = kafka_block([_loose(record, rules) for record in records])
    return with_due_time(block) if has_delays else block


def may_have_delays(block: Block) -> bool:
    """Tell whether the name of the delay header occurs in a block, which holds no Kafka batch.

    Blocks of plain values have no headers, and are not searched.
    """
    return bool(block.attributes & ATTRIBUTE_STRUCTURED) and DELAY_HEADER in bytes(block.frames)


def with_due_time(block: Block) -> Block:
    """Return a checked block with its `due_ms` and `delayed_count` filled in.

    Decodes every record.  The function is pure, so it may run in any thread.
    """
    stored = StoredBatch(
        base_offset=0,
        record_count=block.record_count,
        attributes=block.attributes,
        timestamp_ms=0,
        raft_index=0,
        term=0,
        data_crc32c=block.data_crc32c,
        frames=bytes(block.frames),
    )
    read = records_of if block.attributes & ATTRIBUTE_KAFKA else native_records
    records = read(stored, range(block.record_count))
    times_ms = [due_ms for each in records if (due_ms := due_ms_of(each.headers))]
    return replace(block, due_ms=max(times_ms, default=0), delayed_count=len(times_ms))


def _stored(record: log_pb2.NewRecord) -> bytes:
    # Without its null flag and its time, a `NewRecord` has the fields of a `Record`.
    message: log_pb2.NewRecord | log_pb2.Record = record
    if record.is_null or record.HasField("timestamp_ms"):
        key = record.key if record.HasField("key") else None
        message = log_pb2.Record(key=key, headers=record.headers, value=record.value)
    message.DiscardUnknownFields()
    data: bytes = message.SerializeToString()
    return data


def _needs_kafka(record: log_pb2.NewRecord) -> bool:
    if record.is_null or _time_of(record) != NO_TIME:
        return True
    headers = record.headers
    # A slice is much faster than protobuf's iterator.
    return bool(headers) and any(header.is_null for header in headers[:])


def _time_of(record: log_pb2.NewRecord) -> int:
    return record.timestamp_ms if record.HasField("timestamp_ms") else NO_TIME


def _loose(record: log_pb2.NewRecord, rules: WriteRules) -> bytes:
    timestamp_ms = _time_of(record)
    if not NO_TIME <= timestamp_ms <= TIME_MAX_MS:
        raise InvalidRequest(
            "timestamp_ms",
            f"{timestamp_ms} is not a time from 1970 to 9999",
            cause=causes.RECORD_TIME_REFUSED,
        )
    _check_time(timestamp_ms, rules)
    return loose_record(
        _value_of(record),
        record.key if record.HasField("key") else None,
        [(header.name, _value_of(header)) for header in record.headers],
        rules.now_ms if timestamp_ms == NO_TIME else timestamp_ms,
    )


def _value_of(message: log_pb2.NewRecord | log_pb2.Header) -> bytes | None:
    if message.is_null and message.value:
        raise InvalidRequest("is_null", "is set beside a value: leave out one of them")
    return None if message.is_null else message.value


def _check_time(timestamp_ms: int, rules: WriteRules) -> None:
    """Raise InvalidRequest for a time that is too far in the future, or in the past."""
    ahead_ms = timestamp_ms - rules.latest_ms
    ahead_max_ms = rules.limits.after_ms
    if ahead_ms > ahead_max_ms:
        ahead_s = ahead_ms // 1000
        limit_s = ahead_max_ms // 1000
        problem = (
            f"a record is {ahead_s} s ahead of the leader's clock, the limit is {limit_s} s: check "
            "its unit and the clocks"
        )
        raise InvalidRequest("timestamp_ms", problem, cause=causes.RECORD_TIME_REFUSED)
    if NO_TIME < timestamp_ms < rules.earliest_ms:
        raise InvalidRequest(
            "timestamp_ms",
            str(RecordTooOld(timestamp_ms, rules.earliest_ms)),
            cause=causes.RECORD_TIME_REFUSED,
        )


def check_block(block: Block, record_size_max: int, batch_size_max: int) -> None:
    """Raise RecordTooLarge or InvalidRequest for a block over the limits."""
    if block.size > record_size_max:
        record_size = int(block.lengths.max())
        if record_size > record_size_max:
            raise RecordTooLarge(size=record_size, size_max=record_size_max)
    if block.size > batch_size_max and block.record_count > 1:
        problem = (
            f"its frames have {block.size} bytes, at most {batch_size_max} are possible: split it"
        )
        raise InvalidRequest(field="block", problem=problem)


def check_keys(block: Block) -> None:
    """Raise InvalidRequest unless every record has a key.  The block holds no Kafka batch."""
    if not block.attributes & ATTRIBUTE_STRUCTURED or not block.lengths.all():
        raise _key_missing()
    starts = frame_positions(block.lengths).astype(np.intp) + PREFIX_SIZE
    # Protobuf libraries write fields in the order of their numbers, so a key comes first.
    if (np.frombuffer(block.frames, dtype=np.uint8)[starts] != tags.KEY).any():
        raise _key_missing()


def _key_missing() -> InvalidRequest:
    return InvalidRequest("key", KeyMissing.text)


def checked_kafka_block(
    block: Block, record_size_max: int, batch_size_max: int, rules: WriteRules
) -> Block:
    """Check a client's block that holds a Kafka batch, and return it with its times filled in.

    The function is pure, so it may run in any thread.

    Raises InvalidRequest and RecordTooLarge.
    """
    is_one = block.record_count == 1
    size_max = record_size_max if is_one else batch_size_max
    records_size_max = size_max + RECORD_OVERHEAD * block.record_count
    record_rules = RecordRules(needs_key=rules.needs_key, earliest_ms=rules.earliest_ms)
    try:
        found = check_batch(
            block.frames[PREFIX_SIZE:],
            size_max=KAFKA_HEADER_SIZE + RECORD_OVERHEAD + size_max,
            unpacked_size_max=records_size_max,
            record_size_max=record_size_max + RECORD_OVERHEAD,
            rules=record_rules if rules.needs_key or rules.earliest_ms > 0 else NO_RULES,
            needle=DELAY_HEADER,
        )
    except BatchTooLarge as error:
        if is_one:
            raise RecordTooLarge(error.size, size_max) from None
        raise InvalidRequest("block", str(error)) from None
    except KeyMissing:
        raise _key_missing() from None
    except BatchRefused as error:
        raise InvalidRequest("block", str(error)) from None
    if found.oversize:
        raise RecordTooLarge(found.oversize, record_size_max)
    if found.producer_id != -1:
        raise InvalidRequest("block", "a Kafka batch has no producer here: the request names it")
    if found.greatest_timestamp == NO_TIME:
        block = Block.from_kafka(stamped(found.data, rules.now_ms))
    else:
        _check_time(found.greatest_timestamp, rules)
        block = Block.from_kafka(found.data)
    return with_due_time(block) if found.has_needle else block
