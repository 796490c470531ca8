"""The index of one segment: the position of each frame in the store.

Rows have the legacy format: [8-byte LE offset][8-byte LE position], one for each frame, by its
first offset.  If every frame is one record, row k belongs to base_offset + k.
Kafka batches have several offsets, and the batch table counts the offsets without a row.
The index is a cache: recovery rebuilds it from store and table when they disagree.
"""

import struct
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    KAFKA_HEADER_SIZE,
    LENGTH,
    LOOP_COUNT_MAX,
    PREFIX,
    PREFIX_SIZE,
    Block,
    frames_match,
    kafka_offset_count,
)
from distlog.storage.batch_table import BatchRow
from distlog.storage.mapped_file import MappedFile
from distlog.storage.stored_batch import StoredFrame

ROW = struct.Struct("<QQ")
ROW_SIZE = 16
# Clients hold offsets as signed numbers of 64 bits, so only a damaged row reaches this limit.
OFFSET_LIMIT = 1 << 63

Numbers = npt.NDArray[np.uint64]


def frame_offsets(first: int, frame_count: int, offset_counts: Sequence[int] = ()) -> Numbers:
    """Return the first offset of each frame.  The first frame begins at `first`.

    Args:
        offset_counts: The number of offsets in each frame; empty if each frame has one offset.
    """
    if not len(offset_counts):
        return np.arange(first, first + frame_count, dtype=np.uint64)
    offsets = np.empty(frame_count, dtype=np.uint64)
    offsets[0] = first
    np.cumsum(offset_counts[:-1], dtype=np.uint64, out=offsets[1:])
    offsets[1:] += np.uint64(first)
    return offsets


def encode_rows(offsets: Numbers, positions: Numbers) -> bytes:
    """Return the bytes of index rows."""
    rows = np.empty((len(positions), 2), dtype="<u8")
    rows[:, 0] = offsets
    rows[:, 1] = positions
    return rows.tobytes()


def block_rows(block: Block, offset: int, position: int) -> bytes:
    """Return the index rows of a block that is stored at this offset and position."""
    frame_count = block.frame_count
    if frame_count == 1:
        return ROW.pack(offset, position)
    if frame_count <= LOOP_COUNT_MAX:
        parts = []
        offset_counts = block.offset_counts or (1,) * frame_count
        sizes = LENGTH.iter_unpack(block.packed_lengths)
        for (size,), offset_count in zip(sizes, offset_counts, strict=True):
            parts.append(ROW.pack(offset, position))
            offset += offset_count
            position += PREFIX_SIZE + size
        return b"".join(parts)
    rows = np.empty((frame_count + 1, 2), dtype="<u8")
    rows[0] = offset, position
    rows[1:, 0] = block.offset_counts or 1
    rows[1:, 1] = block.lengths
    rows[1:, 1] += PREFIX_SIZE
    return np.add.accumulate(rows)[:-1].tobytes()


def batch_rows(frames: bytes, row: BatchRow) -> tuple[Numbers, Numbers] | None:
    """Return the offset and the position of each frame of a batch.

    Returns None if the frames do not match the batch's row.
    """
    positions: list[int] = []
    offset_counts: list[int] = []
    is_kafka = row.attributes & ATTRIBUTE_KAFKA
    # The least size of a frame.
    size_min = PREFIX_SIZE + (KAFKA_HEADER_SIZE if is_kafka else 0)
    at = 0
    while at + size_min <= len(frames) and len(positions) < row.record_count:
        positions.append(row.position + at)
        if is_kafka:
            offset_counts.append(kafka_offset_count(frames, at))
        at += PREFIX_SIZE + int(PREFIX.unpack_from(frames, at)[0])
    record_count = sum(offset_counts) if is_kafka else len(positions)
    if at != len(frames) or record_count != row.record_count or min(offset_counts, default=1) < 1:
        return None
    if row.base_offset + record_count >= OFFSET_LIMIT:
        return None
    offsets = frame_offsets(row.base_offset, len(positions), offset_counts)
    return offsets, np.array(positions, dtype=np.uint64)


class Index:
    """The index rows of one segment."""

    def __init__(self, file: MappedFile, base_offset: int, row_count: int) -> None:
        self._file = file
        self.base_offset = base_offset
        # Rows that hold data.  Invariant: the file has them; later rows are zeros or leftovers.
        self.row_count = row_count

    @property
    def path(self) -> str:
        return self._file.path

    @property
    def size(self) -> int:
        return self.row_count * ROW_SIZE

    def reserve(self, count: int) -> None:
        """Reserve space for `count` more rows.  Raises StorageFull."""
        self._file.reserve((self.row_count + count) * ROW_SIZE)

    def append(self, offsets: Numbers, positions: Numbers) -> None:
        """Write rows into reserved space: each frame's first offset, and its store position."""
        self._file.write(self.size, encode_rows(offsets, positions))
        # Count the rows last, so that a reader on this thread never sees an unwritten row.
        self.row_count += len(positions)

    def find_frame(self, offset: int, batch: BatchRow, frames: bytes) -> StoredFrame | None:
        """Return the place of a record in the verified frames of its batch.

        The batch must hold no Kafka batches.  Returns None if the index is wrong about the batch.

        The index has no checksum, and a record may contain bytes that look like a frame.  So one
        plausible row proves nothing: each position must follow from the length before it.
        """
        first = batch.base_offset - self.base_offset - batch.unindexed_count
        if not 0 <= first <= self.row_count - batch.record_count:
            return None
        size = batch.record_count * ROW_SIZE
        rows = self._file.read(first * ROW_SIZE, size)
        if len(rows) != size:
            return None
        positions = np.frombuffer(rows, "<u8")[1::2]
        sizes = np.diff(positions, append=np.uint64(batch.end_position))
        lengths = (sizes - np.uint64(PREFIX_SIZE)).astype("<u4")
        if not frames_match(frames, lengths.tobytes()):
            return None
        # Use only the lengths from here on: the check has not seen the high bits of the positions.
        number = offset - batch.base_offset
        start = int(lengths[:number].sum()) + number * PREFIX_SIZE
        return StoredFrame(offset, offset + 1, start, start + PREFIX_SIZE + int(lengths[number]))

    def rows(self, first: int, end: int) -> npt.NDArray[np.uint64]:
        """Return a copy of rows [first, end), with the columns offset and position."""
        assert 0 <= first <= end <= self.row_count
        if first == end:
            return np.empty((0, 2), dtype=np.uint64)
        data = self._file.read(first * ROW_SIZE, (end - first) * ROW_SIZE)
        return np.frombuffer(data, "<u8").reshape(-1, 2).astype(np.uint64)

    def sync(self) -> None:
        """Cut off the space beyond the data, and make the index durable.  Blocks."""
        self._file.truncate(self.size)
        self._file.file.sync()
