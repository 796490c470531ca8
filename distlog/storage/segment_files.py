"""The files of a segment: how they are named, and how much data is in them.

A segment of base offset B is `B.log` (store), `B.idx` (index) and `B.batch` (batch table), with B
as 20 digits.
"""

from dataclasses import dataclass
from typing import NamedTuple

from distlog.base.disk import Disk
from distlog.storage.batch_table import ROW_SIZE as TABLE_ROW_SIZE
from distlog.storage.batch_table import BatchRow
from distlog.storage.index import ROW_SIZE as INDEX_ROW_SIZE

STORE = ".log"
INDEX = ".idx"
TABLE = ".batch"
SUFFIXES = (STORE, INDEX, TABLE)
# The sizes of the three files, in the order of SUFFIXES.
Sizes = tuple[int, int, int]


@dataclass(frozen=True, slots=True)
class SegmentLimits:
    """When a segment is full.  Replicated: every node must roll at the same batch."""

    # The most bytes in the store.  A larger batch gets a segment of its own.
    store_size_max: int = 64 << 20
    # The most rows in the index.
    row_count_max: int = 1 << 20


class Counts(NamedTuple):
    """How much data the three files of a segment hold."""

    # The bytes in the store.
    store_size: int
    # The rows of the index.
    row_count: int
    # The rows of the batch table.
    batch_count: int

    @property
    def table_size(self) -> int:
        """Bytes of data in the batch table."""
        return self.batch_count * TABLE_ROW_SIZE

    @property
    def sizes(self) -> Sizes:
        """Bytes of data in each file, in the order of SUFFIXES."""
        return (
            self.store_size,
            self.row_count * INDEX_ROW_SIZE,
            self.batch_count * TABLE_ROW_SIZE,
        )


@dataclass(frozen=True, slots=True)
class Extent:
    """How far a segment is intact: batches, one past the last offset, bytes of store."""

    batch_count: int
    next_offset: int
    store_size: int
    last_timestamp_ms: int
    # These two are copied from the segment's last `BatchRow`, which explains them.
    unindexed_count: int = 0
    ahead_s: int = 0

    @classmethod
    def after(cls, number: int, row: BatchRow) -> Extent:
        """Return the extent of a segment that ends with `row`, its row `number`."""
        return cls(
            number + 1,
            row.next_offset,
            row.end_position,
            row.timestamp_ms,
            row.unindexed_count,
            row.ahead_s,
        )

    def counts(self, base_offset: int) -> Counts:
        """Return how much data the files hold, for a segment that begins at `base_offset`."""
        row_count = self.next_offset - base_offset - self.unindexed_count
        return Counts(self.store_size, row_count, self.batch_count)


def segment_path(directory: str, base_offset: int, suffix: str) -> str:
    return f"{directory}/{base_offset:020d}{suffix}"


def list_segments(disk: Disk, directory: str) -> dict[int, set[str]]:
    """Return the suffixes that exist for each base offset, ascending.  Other names are ignored."""
    found: dict[int, set[str]] = {}
    for name in disk.list_directory(directory):
        for suffix in SUFFIXES:
            digits = name.removesuffix(suffix)
            if len(digits) == 20 and digits.isdecimal() and name.endswith(suffix):
                found.setdefault(int(digits), set()).add(suffix)
    return dict(sorted(found.items()))


def remove_segment(disk: Disk, directory: str, base_offset: int) -> None:
    """Remove a segment's files.  Ignore those that are missing."""
    for suffix in SUFFIXES:
        path = segment_path(directory, base_offset, suffix)
        if disk.exists(path):
            disk.remove(path)
