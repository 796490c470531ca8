"""Measures the part of a log that a compaction pass may clean, from the batch tables alone."""

from collections.abc import Sequence
from typing import NamedTuple

from distlog.storage.segment import Segment


class Backlog(NamedTuple):
    """The records from a log's start to `end_offset`."""

    end_offset: int
    # Bytes of store, in whole batches.
    size: int = 0
    # The time at which the first record was appended.
    first_ms: int = 0


def measure_backlog(
    segments: Sequence[Segment], start_offset: int, end_offset: int, before_ms: int | None
) -> Backlog:
    """Measure the records in [start_offset, end_offset).

    Blocks.  Raises CorruptBatch and the errors of the disk.

    Args:
        segments: From `Log.frozen_segments`.
        before_ms: Count only the records that were appended at or before this time; None counts
            all.
    """
    backlog = Backlog(start_offset)
    for segment in segments:
        first = backlog.end_offset
        end = min(end_offset, segment.next_offset)
        if before_ms is not None and first < end:
            _, last_batch_ms = segment.time_range()
            if last_batch_ms > before_ms:
                first_newer = segment.find_time(before_ms + 1, first).base_offset
                end = min(end, first_newer)
                end_offset = end
        if first >= end:
            break
        size = segment.store_size
        first_ms = backlog.first_ms
        if end < segment.next_offset:
            size = segment.batch_of(end - 1).end_position
        if first == start_offset:
            row = segment.batch_of(first)
            size = size - row.position
            first_ms = row.timestamp_ms
        backlog = Backlog(end, backlog.size + size, first_ms)
    return backlog
