"""Builds the Kafka batches of a clean log, whose records have gaps between their offsets.

Each batch covers the gap before its records, and ends with a record.  So the batches cover all
offsets without a break.  If the gap came after the records, KafkaJS and Sarama would read nothing
from an offset inside it, and librdkafka's position would stay short of the end.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate

import numpy as np

from distlog.records.kafka.control import control_batch
from distlog.records.kafka.encoding import encode_all_placed, encode_batch
from distlog.records.kafka.header import (
    ATTRIBUTES,
    CODEC_MASK,
    FIRST_TIMESTAMP,
    GREATEST_TIMESTAMP,
    HEADER,
    HEADER_SIZE,
    LAST_DELTA,
    LOG_APPEND_TIME,
    OFFSET_COUNT_MAX,
    RECORD_COUNT,
)
from distlog.records.kafka.packing import pack
from distlog.records.kafka.unpacking import NONE

# The times in one batch differ from the batch's first time by less than this, so that every
# timestamp delta fits in 8 bytes.
TIME_DISTANCE_MAX_MS = 1 << 53
# A batch of this size fits in a journal entry of the usual size.
LARGE_SIZE = 7 << 20
# Above LARGE_SIZE, a batch is compressed again, strongly, if it exceeds its source batch by this
# factor.  The producer may have made 64 MiB fit with a strong compression.
GROWTH_MAX = 1.25


class SparseBatches:
    """Collects records in ascending order, and returns them as batches without a producer."""

    def __init__(self, start_offset: int, batch_size: int, zstd_level: int | None = None) -> None:
        """Begin the first batch at `start_offset`.

        Args:
            batch_size: The most bytes of keys, values and headers in a batch of several records.
            zstd_level: As for `pack`.
        """
        # The offset after the batches that were returned so far.
        self.next_offset = start_offset
        self._batch_size = batch_size
        self._zstd_level = zstd_level
        # The records of the next batch.
        self._offsets: list[int] = []
        self._times: list[int] = []
        self._fields: list[bytes] = []
        self._size = 0
        self._codec = NONE
        # The size of the batch that the last collected record came from.
        self._source_size = 0
        # The time of all collected records, if their type is LogAppendTime.
        self._append_time: int | None = None

    def switch_to(self, append_time: int | None) -> Iterator[bytes]:
        """Take records with this append time from now on; for None, with their own times.

        A batch has only one append time, so a change yields the collected records as a batch.
        """
        if append_time != self._append_time:
            yield from self.flush()
            self._append_time = append_time

    def add(
        self,
        offsets: Sequence[int],
        times: Sequence[int],
        fields: Sequence[bytes],
        codec: int,
        source_size: int = 0,
    ) -> Iterator[bytes]:
        """Add records that were compressed with `codec`, and yield the batches that are full.

        Args:
            fields: Results of `encode_fields`.
            source_size: The size of the batch that the records came from.
        """
        ends = list(accumulate(map(len, fields), initial=0))
        first = 0
        while first < len(offsets):
            room = self._batch_size - self._size
            end = bisect_right(ends, ends[first] + room) - 1
            # An empty batch takes one record of any size.
            end = max(end, first if self._offsets else first + 1)
            end = min(end, bisect_left(offsets, self.next_offset + OFFSET_COUNT_MAX))
            end = first + self._count_within_time_range(times[first:end])
            if end > first:
                self._offsets += offsets[first:end]
                self._times += times[first:end]
                self._fields += fields[first:end]
                self._size += ends[end] - ends[first]
                self._codec = codec or self._codec
                self._source_size = source_size
                first = end
            elif self._offsets:
                yield from self.flush()
            else:
                # The gap is too wide for one batch.
                self.next_offset += OFFSET_COUNT_MAX
                yield control_batch(OFFSET_COUNT_MAX)

    def fill_to(self, offset: int) -> Iterator[bytes]:
        """Yield the collected records, and then control batches for the offsets before `offset`."""
        yield from self.flush()
        while gap := min(offset - self.next_offset, OFFSET_COUNT_MAX):
            self.next_offset += gap
            yield control_batch(gap)

    def copy(self, batch: bytes, base_offset: int) -> Iterator[bytes]:
        """Yield the collected records, and then a copy of a whole batch without its producer.

        The records of that batch are not compressed again.
        """
        yield from self.fill_to(base_offset)
        header = HEADER.unpack_from(batch)
        attributes = header[ATTRIBUTES] & (CODEC_MASK | LOG_APPEND_TIME)
        offset_count = header[LAST_DELTA] + 1
        self.next_offset += offset_count
        yield encode_batch(
            batch[HEADER_SIZE:],
            header[RECORD_COUNT],
            base_offset=0,
            leader_epoch=0,
            timestamp_ms=header[FIRST_TIMESTAMP],
            attributes=attributes,
            greatest_delta_ms=header[GREATEST_TIMESTAMP] - header[FIRST_TIMESTAMP],
            offset_count=offset_count,
        )

    def _count_within_time_range(self, times: Sequence[int]) -> int:
        """Return how many of these times, from the first on, the next batch can hold."""
        if not times:
            return 0
        origin = (self._times or times)[0]
        near = range(origin - TIME_DISTANCE_MAX_MS, origin + TIME_DISTANCE_MAX_MS)
        # Neighbours mostly have the same time.
        distinct = set(times)
        if min(distinct) in near and max(distinct) in near:
            return len(times)
        return next(index for index, time in enumerate(times) if time not in near)

    def flush(self) -> Iterator[bytes]:
        """Yield the collected records as a batch, if there are any."""
        offsets = self._offsets
        base_offset = self.next_offset
        if not offsets:
            return
        times = np.fromiter(self._times, np.int64, len(offsets))
        first = int(times.min())
        last = int(times.max())
        indexes = np.fromiter(offsets, np.int64, len(offsets)) - base_offset
        data = encode_all_placed(indexes, self._fields, times - first)
        codec = self._codec
        if codec:
            data = _packed(data, codec, self._source_size, self._zstd_level)
        self.next_offset = offsets[-1] + 1
        self._offsets = []
        self._times = []
        self._fields = []
        self._size = 0
        self._codec = NONE
        yield encode_batch(
            data,
            len(offsets),
            base_offset=0,
            leader_epoch=0,
            timestamp_ms=first,
            attributes=codec if self._append_time is None else codec | LOG_APPEND_TIME,
            greatest_delta_ms=last - first,
            offset_count=self.next_offset - base_offset,
        )


def _packed(data: bytes, codec: int, source_size: int, zstd_level: int | None) -> bytes:
    """Compress records with their producer's codec, as consumers may support no other."""
    packed = pack(codec, data, zstd_level=zstd_level)
    if len(packed) > max(LARGE_SIZE, GROWTH_MAX * source_size):
        return min(packed, pack(codec, data, is_strong=True), key=len)
    return packed
