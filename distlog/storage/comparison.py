"""Comparison of two copies of a log, byte for byte, over the offsets that both keep.

Nodes that applied the same entries have the same segments with the same bytes, within the sizes
that the tables give.  One copy may end earlier, or be trimmed further.
"""

import numpy as np

from distlog.base.disk import Disk
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.storage.batch_table import ROW_SIZE as TABLE_ROW_SIZE
from distlog.storage.index import ROW_SIZE as INDEX_ROW_SIZE
from distlog.storage.invariants import Fault, Invariant
from distlog.storage.segment_files import INDEX, STORE, TABLE, segment_path
from distlog.storage.segment_scan import ROWS, batch_row, index_row_ends
from distlog.storage.survey import LogSurvey, SegmentSurvey
from distlog.storage.whole_files import read_whole

CHUNK_SIZE = 1 << 20


def common_offsets(one: LogSurvey, other: LogSurvey) -> range:
    """Return the offsets that both logs keep."""
    first = max(one.start_offset, other.start_offset)
    return range(first, max(first, min(one.next_offset, other.next_offset)))


def compare_logs(disk: Disk, one: LogSurvey, other: LogSurvey) -> list[Fault]:
    """Return the first difference in each segment, as a position in a file of `one`."""
    common = common_offsets(one, other)
    if not common:
        return []
    first = common.start
    end = common.stop
    faults: list[Fault] = []
    segments = _by_base(one, first, end)
    others = _by_base(other, first, end)
    for base_offset in sorted(segments.keys() | others.keys()):
        path = segment_path(one.path, base_offset, STORE)
        if base_offset not in segments:
            faults.append(
                Fault(path, 0, base_offset, f"only {other.path} has this segment", Invariant.EQUAL)
            )
        elif base_offset not in others:
            faults.append(
                Fault(path, 0, base_offset, f"{other.path} has no such segment", Invariant.EQUAL)
            )
        else:
            pair = (segments[base_offset], others[base_offset])
            fault = _compare_segments(disk, (one.path, other.path), pair, end)
            if fault is not None:
                faults.append(fault)
    return faults


def _by_base(log: LogSurvey, first: int, end: int) -> dict[int, SegmentSurvey]:
    return {
        segment.base_offset: segment
        for segment in log.segments
        if segment.next_offset > first and segment.base_offset < end
    }


def _compare_segments(
    disk: Disk, paths: tuple[str, str], pair: tuple[SegmentSurvey, SegmentSurvey], end: int
) -> Fault | None:
    """Compare the whole batches that both segments have.

    The batch tables are compared first, since they say where the other files end.
    """
    base_offset = pair[0].base_offset
    batch_count = min(pair[0].batch_count, pair[1].batch_count)
    store_size = min(pair[0].store_size, pair[1].store_size)
    row_count = min([each.record_count - each.unindexed_count for each in pair])
    sizes = {
        TABLE: batch_count * TABLE_ROW_SIZE,
        INDEX: row_count * INDEX_ROW_SIZE,
        STORE: store_size,
    }
    if not batch_count:
        # The legacy format has no tables.
        del sizes[TABLE]
    for suffix, size in sizes.items():
        files = [segment_path(path, base_offset, suffix) for path in paths]
        position = _first_difference(disk, files[0], files[1], size)
        if position is not None:
            offset = _offset_at(disk, paths[0], base_offset, suffix, position)
            return Fault(
                files[0], position, offset, f"{files[1]} differs from here on", Invariant.EQUAL
            )
    next_offsets = [segment.next_offset for segment in pair]
    if next_offsets[0] != next_offsets[1] and max(next_offsets) <= end:
        problem = f"{paths[1]} ends this segment at offset {pair[1].next_offset}"
        return Fault(
            segment_path(paths[0], base_offset, STORE),
            store_size,
            pair[0].next_offset,
            problem,
            Invariant.EQUAL,
        )
    return None


def _first_difference(disk: Disk, path: str, other_path: str, size: int) -> int | None:
    """Return the position of the first of `size` bytes that differs between two files."""
    file = disk.open(path, writable=False)
    other = disk.open(other_path, writable=False)
    try:
        for position in range(0, size, CHUNK_SIZE):
            count = min(CHUNK_SIZE, size - position)
            data = file.read_at(position, count)
            other_data = other.read_at(position, count)
            if data == other_data:
                continue
            common = min(len(data), len(other_data))
            octets = np.frombuffer(data, dtype=np.uint8, count=common)
            different = np.flatnonzero(
                octets != np.frombuffer(other_data, dtype=np.uint8, count=common)
            )
            return position + (int(different[0]) if len(different) else common)
    finally:
        file.close()
        other.close()
    return None


def _offset_at(disk: Disk, path: str, base_offset: int, suffix: str, position: int) -> int:
    """Return the first offset that a byte of a segment's file belongs to."""
    # Tables are compared first and indexes next, so the data read here is equal in both copies.
    if suffix == INDEX:
        return _offset_of_row(disk, path, base_offset, position // INDEX_ROW_SIZE)
    if suffix == TABLE:
        row = position // TABLE_ROW_SIZE * TABLE_ROW_SIZE
        data = read_whole(disk, segment_path(path, base_offset, TABLE))[row : row + 8]
        return int.from_bytes(data, "little")
    rows = np.frombuffer(read_whole(disk, segment_path(path, base_offset, INDEX)), dtype="<u8")
    row_count = len(rows) // 2
    offsets = rows[0 : 2 * row_count : 2]
    positions = rows[1 : 2 * row_count : 2]
    # Reserved rows are zeros, so only the rows before them ascend.
    ascending = np.flatnonzero(positions[1:] <= positions[:-1])
    known = positions[: int(ascending[0]) + 1] if len(ascending) else positions
    frame_number = int(np.searchsorted(known, position, side="right")) - 1
    return int(offsets[frame_number]) if frame_number >= 0 else base_offset


def _offset_of_row(disk: Disk, path: str, base_offset: int, number: int) -> int:
    """Return the offset that an index row belongs to.

    For a Kafka batch, return the base offset of the stored batch that contains it.
    """
    table_path = segment_path(path, base_offset, TABLE)
    if not disk.exists(table_path):
        # The legacy format has no tables, and one row per record.
        return base_offset + number
    table = read_whole(disk, table_path)
    rows = np.frombuffer(table, dtype=ROWS, count=len(table) // TABLE_ROW_SIZE)
    rows = rows[rows["record_count"] > 0]
    ends = index_row_ends(rows, base_offset)
    batch_number = min(int(np.searchsorted(ends, number, side="right")), len(rows) - 1)
    row = batch_row(rows[batch_number])
    if row.attributes & ATTRIBUTE_KAFKA:
        return row.base_offset
    return row.next_offset - (int(ends[batch_number]) - number)
