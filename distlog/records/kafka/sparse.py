"""Builds the Kafka batches of a clean log, whose records have gaps between their offsets.

Each batch covers the gap before its records, and ends with a record.  So the batches cover all offsets without a break.  With the gap
behind the records, KafkaJS and Sarama read nothing from inside it, and librdkafka's position stays short of the end.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from distlog.records.kafka.control import control_batch
from distlog.records.kafka.encoding import encode_batch, encode_fields, encode_placed
from distlog.records.kafka.header import OFFSET_COUNT_MAX
from distlog.records.kafka.packing import PACKERS
from distlog.records.kafka.records import KafkaRecord
from distlog.records.kafka.unpacking import CODEC_NAMES, LZ4, NONE, SNAPPY

# The times in one batch differ by less than this from its first, so that every timestamp delta fits in 8 bytes.
TIME_DISTANCE_MAX_MS = 1 << 53
# About the bytes of a record before its key.
HEAD_SIZE = 8


class SparseBatches:
    """Collects records in ascending order, and returns them as batches without a producer."""

    def __init__(self, start_offset: int, batch_size: int) -> None:
        """batch_size: the most bytes of a batch before compression, unless it has only one record."""
        # The end of the batches that were returned.
        self.next_offset = start_offset
        self._batch_size = batch_size
        # Offset, time and encoded fields of each record of the next batch.
        self._records: list[tuple[int, int, bytes]] = []
        self._size = 0
        self._codec = NONE

    def add(self, records: Sequence[KafkaRecord], codec: int) -> Iterator[bytes]:
        """Add records that were compressed with `codec`, and yield the batches that are full."""
        for offset, value, key, headers, timestamp_ms in records:
            fields = encode_fields(value, key, headers)
            size = HEAD_SIZE + len(fields)
            is_far = offset - self.next_offset >= OFFSET_COUNT_MAX
            if self._records and (
                is_far
                or self._size + size > self._batch_size
                or abs(timestamp_ms - self._records[0][1]) >= TIME_DISTANCE_MAX_MS
            ):
                yield from self.flush()
            while is_far and offset - self.next_offset >= OFFSET_COUNT_MAX:
                # The gap is too wide for one batch.
                self.next_offset += OFFSET_COUNT_MAX
                yield control_batch(OFFSET_COUNT_MAX)
            self._records.append((offset, timestamp_ms, fields))
            self._size += size
            self._codec = codec or self._codec

    def flush(self) -> Iterator[bytes]:
        """Yield the records so far as a batch, if there are any."""
        records, base_offset = self._records, self.next_offset
        if not records:
            return
        times = [time for _, time, _ in records]
        first = min(times)
        data = b"".join(
            [
                encode_placed(offset - base_offset, fields, time - first)
                for offset, time, fields in records
            ]
        )
        # See PACKERS for why not LZ4.
        codec = SNAPPY if self._codec == LZ4 else self._codec
        if codec != NONE:
            data = PACKERS[CODEC_NAMES[codec]](data)
        self.next_offset = records[-1][0] + 1
        self._records, self._size, self._codec = [], 0, NONE
        count = self.next_offset - base_offset
        yield encode_batch(data, len(records), 0, 0, first, codec, max(times) - first, count)
