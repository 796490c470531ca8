"""Reads a log for Kafka consumers.

They get Kafka batches as these were produced, and all other records converted to a Kafka batch.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import starmap
from typing import Protocol

from google.protobuf.message import DecodeError

from distlog.api.log.v1 import log_pb2
from distlog.records.block import ATTRIBUTE_KAFKA, ATTRIBUTE_STRUCTURED, Block, split_exactly
from distlog.records.kafka.converting import convert_blocks
from distlog.records.kafka.encoding import encode_batch, encode_fields, encode_record
from distlog.records.kafka.header import (
    LOG_APPEND_TIME,
    PREFIX,
    PREFIX_SIZE,
    SIZE_START,
    leader_epoch,
)
from distlog.records.kafka.reading import KeyedRecords, StoredRecords, kafka_batches
from distlog.records.kafka.records import KafkaRecord
from distlog.records.pieces import Malformed

# The fewest `Record` messages, and plain values, that NumPy converts faster than a loop does.
MESSAGES_COUNT_MIN = 128
VALUES_COUNT_MIN = 256

# Batches by their attributes, and then by their index.
Groups = dict[int, dict[int, StoredRecords | Block]]


class FetchableBatch(StoredRecords, Protocol):
    """A batch of a log, with its term."""

    @property
    def term(self) -> int: ...


def kafka_frames(
    stored: FetchableBatch,
    offset: int,
    size_max: int,
    *,
    at_least_one: bool = True,
    has_append_time: bool = False,
    epoch_offset: int = 0,
    converted: bytes | None = None,
) -> list[bytes | memoryview]:
    """Return the Kafka batches of `stored` from `offset` on, as pieces to send in order.

    The first batch may begin before `offset`: clients skip records that they did not ask for.
    Every node returns the same bytes.

    Args:
        size_max: The most bytes of all batches together.
        at_least_one: Whether the first batch may exceed `size_max`.
        has_append_time: Whether the topic has LogAppendTime.  Converted records then get that
            timestamp type.  With either type, they have the leader's time.
        epoch_offset: The partition's leader epoch offset.
        converted: The batch's records, if `converted_together` has returned them.
    """
    epoch = leader_epoch(stored.term, epoch_offset) if epoch_offset else stored.term
    if not stored.attributes & ATTRIBUTE_KAFKA:
        # Conversion hardly changes the size, so it is not tried for records that are too large
        # already.
        if not at_least_one and len(stored.frames) > size_max:
            return []
        count = stored.record_count
        records = converted or converted_singly(stored.frames, count, stored.attributes)
        attributes = LOG_APPEND_TIME if has_append_time else 0
        time_ms = stored.timestamp_ms
        batch = encode_batch(records, count, stored.base_offset, epoch, time_ms, attributes)
        return [batch] if at_least_one or len(batch) <= size_max else []
    pieces: list[bytes | memoryview] = []
    frames = memoryview(stored.frames)
    for first, next_offset, start, end in kafka_batches(stored):
        if next_offset > offset:
            size = end - start
            size_max -= size
            if size_max < 0 and (pieces or not at_least_one):
                break
            pieces += (
                PREFIX.pack(first, size - SIZE_START, epoch),
                frames[start + PREFIX_SIZE : end],
            )
    return pieces


def worth_converting(batches: Sequence[StoredRecords | Block]) -> Groups:
    """Return the batches of gRPC clients that have enough records for `converted_together`."""
    groups = {}
    for attributes, count_min in (0, VALUES_COUNT_MIN), (ATTRIBUTE_STRUCTURED, MESSAGES_COUNT_MIN):
        group = {index: each for index, each in enumerate(batches) if each.attributes == attributes}
        if sum([each.record_count for each in group.values()]) >= count_min:
            groups[attributes] = group
    return groups


def converted_together(groups: Groups) -> dict[int, bytes]:
    """Return the records of gRPC clients as Kafka encodes them, by the index of their batch.

    Leaves out irregular batches, which need `converted_singly`.
    """
    converted: dict[int, bytes] = {}
    for attributes, group in groups.items():
        blocks = [batch.frames for batch in group.values()]
        counts = [batch.record_count for batch in group.values()]
        with suppress(Malformed):
            converted.update(zip(group, convert_blocks(blocks, counts, attributes), strict=True))
    return converted


def converted_singly(frames: bytes | memoryview, record_count: int, attributes: int) -> bytes:
    """Return the records of gRPC clients as Kafka encodes them.  Raises FramesMalformed."""
    data = split_exactly(bytes(frames), record_count)
    if attributes & ATTRIBUTE_STRUCTURED:
        return b"".join([encode_record(index, *_fields(each)) for index, each in enumerate(data)])
    return b"".join(map(encode_record, range(record_count), data, strict=False))


def native_records(
    stored: StoredRecords,
    offsets: range,
    is_wanted: Callable[[bytes], object] | None = None,
    order: Callable[[range], Iterable[int]] = iter,
) -> Iterator[KafkaRecord]:
    """Yield the records in `offsets` of a stored batch without ATTRIBUTE_KAFKA.

    Leave out the records whose bytes `is_wanted` refuses.
    """
    base_offset = stored.base_offset
    is_structured = stored.attributes & ATTRIBUTE_STRUCTURED
    frames = split_exactly(bytes(stored.frames), stored.record_count)
    end = min(offsets.stop, base_offset + len(frames))
    for offset in order(range(max(offsets.start, base_offset), end)):
        data = frames[offset - base_offset]
        if is_wanted and not is_wanted(data):
            continue
        value, key, headers = _fields(data) if is_structured else (data, None, ())
        yield KafkaRecord(offset, value, key, headers, stored.timestamp_ms)


def native_reader(stored: StoredRecords) -> Callable[[int], KafkaRecord]:
    """Return a function that decodes one record, by offset, of a batch without ATTRIBUTE_KAFKA."""
    frames = split_exactly(bytes(stored.frames), stored.record_count)
    is_structured = stored.attributes & ATTRIBUTE_STRUCTURED

    def read(offset: int) -> KafkaRecord:
        data = frames[offset - stored.base_offset]
        value, key, headers = _fields(data) if is_structured else (data, None, ())
        return KafkaRecord(offset, value, key, headers, stored.timestamp_ms)

    return read


def native_keyed_records(stored: StoredRecords) -> KeyedRecords:
    """Return the records of gRPC clients as `keyed_records` does.  Raises FramesMalformed."""
    count = stored.record_count
    first = stored.base_offset
    data = split_exactly(bytes(stored.frames), count)
    is_structured = stored.attributes & ATTRIBUTE_STRUCTURED

    def keys() -> Sequence[bytes | None]:
        return _keys(data) if is_structured else [None] * count

    def contents(rows: Sequence[int]) -> tuple[list[int], list[bytes]]:
        chosen = [data[row] for row in rows]
        times = [stored.timestamp_ms] * len(rows)
        if is_structured:
            return times, list(starmap(encode_fields, map(_fields, chosen)))
        return times, [encode_fields(value, None, ()) for value in chosen]

    return KeyedRecords(range(first, first + count), [False] * count, keys, contents)


def _keys(data: Sequence[bytes]) -> list[bytes | None]:
    """Return the keys of records that are stored as `Record` messages."""
    try:
        records = map(log_pb2.Record.FromString, data)
        return [each.key or (b"" if each.HasField("key") else None) for each in records]
    except DecodeError:
        return [key for _, key, _ in map(_fields, data)]


def _fields(data: bytes) -> tuple[bytes, bytes | None, tuple[tuple[str, bytes], ...]]:
    """Return value, key and headers of a record that is stored as a `Record` message."""
    try:
        record = log_pb2.Record.FromString(data)
    except DecodeError:
        # The producer sent no valid `Record` message.  All readers get the bytes as the value.
        return data, None, ()
    key = record.key or (b"" if record.HasField("key") else None)
    # Testing for headers is faster than a loop over an empty list.
    headers = tuple([(each.name, each.value) for each in record.headers]) if record.headers else ()
    return record.value, key, headers
