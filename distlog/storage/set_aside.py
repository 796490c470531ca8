"""Saves the batches that a recovery would cut from a log, and reads them again.

A log that is set aside has the usual files, from the segment of its first saved batch on.  Its mark
begins at that batch.  The earlier bytes of that segment's store are a hole, so they take no space.
"""

from collections.abc import Iterator
from contextlib import closing

from distlog.base.disk import Disk
from distlog.records.block import crc32c
from distlog.storage.batch_table import BatchRow
from distlog.storage.log_mark import LogMark, MarkFile
from distlog.storage.segment_files import STORE, TABLE, list_segments, segment_path
from distlog.storage.segment_scan import Run, TableScan
from distlog.storage.stored_batch import StoredBatch
from distlog.storage.whole_files import copy_file


def set_aside(disk: Disk, source: str, target: str, mark: LogMark, last_index: int) -> None:
    """Copy the batches of all entries after `last_index` to `target`, if there are any.  Blocks.

    Args:
        mark: The end of the log in the checkpoint.  No such batch lies before it.
    """
    segments = list_segments(disk, source)
    later = (
        (base_offset, row)
        for base_offset, suffixes in segments.items()
        if base_offset >= mark.segment_base_offset and TABLE in suffixes
        for row in _rows(disk, source, base_offset, mark.next_offset)
        if row.raft_index > last_index
    )
    with closing(later):
        first = next(later, None)
    if first is None:
        return
    first_base, row = first
    disk.make_directory(target)
    start = LogMark(row.base_offset, row.base_offset, row.timestamp_ms, first_base, row.position)
    MarkFile.create(disk, target).write(start)
    for base_offset, suffixes in segments.items():
        if base_offset < first_base:
            continue
        for suffix in sorted(suffixes):
            old, new = (segment_path(each, base_offset, suffix) for each in (source, target))
            is_first_store = base_offset == first_base and suffix == STORE
            copy_file(disk, old, new, start=row.position if is_first_store else 0)
    disk.sync_directory(target)


def read_batches(disk: Disk, path: str, start_offset: int) -> Iterator[StoredBatch | range]:
    """Yield a log's intact batches from `start_offset` on, and a range of offsets for each damage.

    Unlike a node's reads, this needs no index, and continues after damage.
    """
    offset = start_offset
    for base_offset, suffixes in list_segments(disk, path).items():
        if not suffixes >= {STORE, TABLE}:
            continue
        with closing(disk.open(segment_path(path, base_offset, STORE), writable=False)) as store:
            for row in _rows(disk, path, base_offset, start_offset):
                if row.base_offset > offset:
                    yield range(offset, row.base_offset)
                offset = row.next_offset
                frames = store.read_at(row.position, min(row.size, store.size()))
                if len(frames) == row.size and crc32c(frames) == row.data_crc32c:
                    yield StoredBatch.of(row, frames, store.path)
                else:
                    yield range(row.base_offset, row.next_offset)


def _rows(disk: Disk, path: str, base_offset: int, start_offset: int) -> Iterator[BatchRow]:
    """Yield the intact rows of a segment's table that have offsets from `start_offset` on."""
    with closing(disk.open(segment_path(path, base_offset, TABLE), writable=False)) as table:
        for run in TableScan(table, base_offset):
            if isinstance(run, Run):
                rows = run.rows[run.rows["base_offset"] + run.rows["record_count"] > start_offset]
                yield from map(BatchRow._make, rows[list(BatchRow._fields)].tolist())
