"""The aborted ranges of one partition, and the filter that removes their batches from a read.

A range names a producer and offsets.
All batches of that producer between these offsets are aborted; those of other producers are not.

A topic may keep its records for ever, so its ranges cannot all stay in memory.  The leader *spills*
ranges: it appends them to the partition's own log as one control batch, and the state keeps one row
that points to the batch.  Such pointers can be spilled, too.  A spill comes after the records that
it describes, so no trim or compaction can remove the spill before those records.
"""

import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import replace

from distlog.records.block import ATTRIBUTE_KAFKA, PREFIX, PREFIX_SIZE, crc32c
from distlog.records.kafka.control import control_batch, control_payload
from distlog.records.kafka.header import (
    ATTRIBUTES_POSITION,
    CONTROL,
    OFFSET_COUNT_MAX,
    TRANSACTIONAL,
)
from distlog.records.kafka.refusals import BatchMalformed
from distlog.storage.stored_batch import StoredBatch

# owner, first offset, end offset.
# The owner of a range is a producer id.  The owner of a pointer is negative: the bitwise complement
# of the spill's offset.
ROW = struct.Struct("<qQQ")
# The fields of a Kafka batch from its attributes to its producer id.
ATTRIBUTES_AND_PRODUCER = struct.Struct(">h20xq")


class AbortedRanges:
    """Rows of aborted ranges and of pointers to spills.

    Rows are only added, so a reader may keep this object while it waits.
    """

    def __init__(self, rows: Iterable[bytes] = ()) -> None:
        """Begin with these rows.  Raises ValueError or struct.error if a row is invalid."""
        self.ranges: list[bytes] = []
        self.pointers: list[bytes] = []
        # The lowest end offset of any row.
        self.lowest_end = 1 << 64
        # Producer id -> first and end offset of each of its ranges, ascending.
        self._bounds: dict[int, array[int]] = {}
        for row in rows:
            self.add(row)

    def __len__(self) -> int:
        return len(self.ranges) + len(self.pointers)

    def rows(self) -> list[bytes]:
        return self.pointers + self.ranges

    def add(self, row: bytes) -> None:
        """Add a row.  A range must come after the earlier ranges of its producer."""
        owner, first, end = ROW.unpack(row)
        self.lowest_end = min(self.lowest_end, end)
        if owner < 0:
            self.pointers.append(row)
            return
        bounds = self._bounds.setdefault(owner, array("Q"))
        if first >= end or (bounds and first < bounds[-1]):
            raise ValueError(f"the aborted range from {first} to {end} is out of order")
        bounds.extend((first, end))
        self.ranges.append(row)

    def covers(self, producer_id: int, offset: int) -> bool:
        """Tell whether a range covers this batch.  Ranges in spills do not count."""
        # Firsts and ends alternate, so an odd count of bounds up to the offset means "inside".
        return bisect_right(self._bounds.get(producer_id, ()), offset) % 2 == 1

    def run_start(self, end: int) -> int:
        """Return the lowest offset from which the ranges cover all offsets before `end`.

        A range also spans the batches that other producers have written meanwhile.
        """
        start = end
        for _, first, range_end in sorted(map(ROW.unpack, self.ranges), key=lambda row: -row[2]):
            if range_end < start:
                break
            start = min(start, first)
        return start

    def run_end(self, start: int) -> int:
        """Return the highest offset up to which the ranges cover all offsets from `start` on."""
        end = start
        for _, first, range_end in sorted(map(ROW.unpack, self.ranges), key=lambda row: row[1]):
            if first > end:
                break
            end = max(end, range_end)
        return end


class Aborted:
    """All aborted ranges that concern the offsets [first, end) of a partition.

    The ranges are complete when `unread` is empty.  Until then, pop an offset from `unread`, read
    the batch there, and `add` the result of `spilled_ranges`.
    """

    def __init__(self, ranges: AbortedRanges | None, first: int, end: int) -> None:
        self._first = first
        self._end = end
        self._parts: list[AbortedRanges] = []
        # The offsets of the spills that have further ranges.
        self.unread: list[int] = []
        if ranges is not None:
            self.add(ranges)

    def add(self, ranges: AbortedRanges) -> None:
        self._parts.append(ranges)
        for owner, first, end in map(ROW.unpack, ranges.pointers):
            if first < self._end and self._first < end:
                self.unread.append(~owner)

    def encoded(self) -> list[bytes]:
        """Return the rows of each part, without pointers, for another process."""
        assert not self.unread, "the spills were read"
        return [b"".join(part.ranges) for part in self._parts]

    def hides(self, frames: bytes | memoryview, position: int, offset: int) -> bool:
        """Tell whether a frame holds an aborted batch or a control batch.

        The frame is at `position` in `frames`, and holds a Kafka batch that begins at `offset`.
        """
        assert not self.unread, "the spills were read"
        at = position + PREFIX_SIZE + ATTRIBUTES_POSITION
        attributes, producer_id = ATTRIBUTES_AND_PRODUCER.unpack_from(frames, at)
        if not attributes & TRANSACTIONAL:
            return False
        if attributes & CONTROL:
            return True
        return self.covers(producer_id, offset)

    def covers(self, producer_id: int, offset: int) -> bool:
        """Tell whether the transactional batch of this producer at `offset` is aborted."""
        return any(part.covers(producer_id, offset) for part in self._parts)


def committed_batches(
    batches: Sequence[StoredBatch], aborted: Aborted, stable_offset: int
) -> list[StoredBatch]:
    """Return the batches up to `stable_offset`, with control batches in place of aborted ones.

    The offsets of the returned batches have no gaps.
    """
    return [
        _committed(batch, aborted, stable_offset) if batch.attributes & ATTRIBUTE_KAFKA else batch
        for batch in batches
        if batch.base_offset < stable_offset
    ]


def _committed(batch: StoredBatch, aborted: Aborted, stable_offset: int) -> StoredBatch:
    # One stored batch joins the batches of several producers, so each frame is judged alone.
    frames = memoryview(batch.frames)
    # The frames to keep, and between them the number of offsets in each hidden stretch.
    pieces: list[memoryview | int] = []
    end = batch.base_offset
    has_hidden = False
    for first, next_offset, position, end_position in batch.split():
        if first >= stable_offset:
            break
        end = next_offset
        count = next_offset - first
        if not aborted.hides(frames, position, first):
            pieces.append(frames[position:end_position])
        elif pieces and isinstance(last := pieces[-1], int) and last + count <= OFFSET_COUNT_MAX:
            pieces[-1] = last + count
        else:
            pieces.append(count)
            has_hidden = True
    if end == batch.next_offset and not has_hidden:
        return batch
    kept = b"".join([_gap(piece) if isinstance(piece, int) else piece for piece in pieces])
    count = end - batch.base_offset
    return replace(batch, record_count=count, data_crc32c=crc32c(kept), frames=kept)


def _gap(offset_count: int) -> bytes:
    batch = control_batch(offset_count)
    return PREFIX.pack(len(batch)) + batch


def split_rows(data: bytes) -> list[bytes]:
    return [data[position : position + ROW.size] for position in range(0, len(data), ROW.size)]


def spilled_ranges(batch: StoredBatch, offset: int) -> AbortedRanges:
    """Return the rows of the spill at `offset`, which is in `batch`.  Any thread may call this."""
    frame = next(each for each in batch.split() if offset < each.next_offset)
    with batch.guard():
        rows = control_payload(batch.frames[frame.position + PREFIX_SIZE : frame.end_position])
        try:
            return AbortedRanges(split_rows(rows))
        except (struct.error, ValueError) as error:
            raise BatchMalformed(f"it holds no aborted ranges: {error}") from error
