"""Builds the Kafka batches of a clean log, whose records have gaps between their offsets.

Each batch covers the gap before its records, and ends with a record.  So the batches cover all offsets without a break.  With the gap
behind the records, KafkaJS and Sarama read nothing from inside it, and librdkafka's position stays short of the end.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate

import cramjam
import numpy as np

from distlog.records.kafka.control import control_batch
from distlog.records.kafka.encoding import encode_all_placed, encode_batch
from distlog.records.kafka.header import OFFSET_COUNT_MAX
from distlog.records.kafka.packing import PACKERS
from distlog.records.kafka.unpacking import CODEC_NAMES, LZ4, NONE, SNAPPY, ZSTD

# The times in one batch differ by less than this from its first, so that every timestamp delta fits in 8 bytes.
TIME_DISTANCE_MAX_MS = 1 << 53
# A batch of this size fits an entry of every cluster.  A producer may have compressed one large record better than `PACKERS` do, and
# every pass would fail on it.  So a larger batch is compressed again, with these levels.
PACKED_SIZE_MAX, ZSTD_LEVELS = 7 << 20, (3, 19)


class SparseBatches:
    """Collects records in ascending order, and returns them as batches without a producer."""

    def __init__(self, start_offset: int, batch_size: int) -> None:
        """batch_size: the most bytes of keys, values and headers in a batch, unless it has only one record."""
        # The end of the batches that were returned.
        self.next_offset = start_offset
        self._batch_size = batch_size
        # The records of the next batch.
        self._offsets: list[int] = []
        self._times: list[int] = []
        self._fields: list[bytes] = []
        self._size = 0
        self._codec = NONE

    def add(
        self, offsets: Sequence[int], times: Sequence[int], fields: Sequence[bytes], codec: int
    ) -> Iterator[bytes]:
        """Add records that were compressed with `codec`, and yield the batches that are full.  fields: as `encode_fields` returns."""
        ends, first = list(accumulate(map(len, fields), initial=0)), 0
        while first < len(offsets):
            room = self._batch_size - self._size
            end = max(bisect_right(ends, ends[first] + room) - 1, first + (not self._offsets))
            end = min(end, bisect_left(offsets, self.next_offset + OFFSET_COUNT_MAX))
            end = first + self._near_count(times[first:end])
            if end > first:
                self._offsets += offsets[first:end]
                self._times += times[first:end]
                self._fields += fields[first:end]
                self._size += ends[end] - ends[first]
                self._codec = codec or self._codec
                first = end
            elif self._offsets:
                yield from self.flush()
            else:
                # The gap is too wide for one batch.
                self.next_offset += OFFSET_COUNT_MAX
                yield control_batch(OFFSET_COUNT_MAX)

    def _near_count(self, times: Sequence[int]) -> int:
        """Return how many of these times, from the first on, the next batch can hold."""
        if not times:
            return 0
        origin = (self._times or times)[0]
        near = range(origin - TIME_DISTANCE_MAX_MS, origin + TIME_DISTANCE_MAX_MS)
        if min(times) in near and max(times) in near:
            return len(times)
        return next(place for place, time in enumerate(times) if time not in near)

    def flush(self) -> Iterator[bytes]:
        """Yield the records so far as a batch, if there are any."""
        offsets, base_offset = self._offsets, self.next_offset
        if not offsets:
            return
        first, last = min(self._times), max(self._times)
        data = encode_all_placed(
            np.array(offsets) - base_offset, self._fields, np.array(self._times) - first
        )
        data, codec = (data, NONE) if self._codec == NONE else _packed(data, self._codec)
        self.next_offset = offsets[-1] + 1
        self._offsets, self._times, self._fields, self._size, self._codec = [], [], [], 0, NONE
        count = self.next_offset - base_offset
        yield encode_batch(data, len(offsets), 0, 0, first, codec, last - first, count)


def _packed(data: bytes, codec: int) -> tuple[bytes, int]:
    """Return compressed records and their codec: the producer's, if that is possible and leaves them small enough."""
    # See PACKERS for why not LZ4.
    codec = SNAPPY if codec == LZ4 else codec
    packed = PACKERS[CODEC_NAMES[codec]](data)
    for level in ZSTD_LEVELS:
        if len(packed) > PACKED_SIZE_MAX:
            stronger = bytes(cramjam.zstd.compress(data, level))
            if len(stronger) < len(packed):
                packed, codec = stronger, ZSTD
    return packed, codec
