"""The archive of a partition: which of its segments are in the object store.

    start_offset              log.start_offset           end_offset          next_offset
    |  only in the object store  |  there and on the nodes  |  only on the nodes  |

The replicated state alone says which segments are archived; a listing of the object store never
does.  This module sends no request to the object store.

Invariants
- An archive has at least one segment, and no gaps.
- The first archived segment holds the partition's start offset.
- The local log starts at or before the end of the archive.
- A partition with an archive has no hidden log, and its topic is not compacted.
"""

import struct
import sys
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from distlog.storage.listing import SegmentListing
from distlog.storage.segment_summary import SegmentSummary

# The limit on the archived segments of all partitions.  Each adds about 90 bytes to a checkpoint.
ARCHIVED_COUNT_MAX = 100_000
# The fields of the listing, last_ms, latest_ms, ahead_s, and the size of the cluster id, which
# follows.
SEGMENT = struct.Struct("<QQQQIQqqHB")
# partition_id, start_offset
PARTITION_START = struct.Struct("<QQ")


class ArchivedSegment(NamedTuple):
    """One segment in the object store.

    Retention and searches choose among these rows without a request to the object store.
    """

    listing: SegmentListing
    # The time at which the leader took the last batch, and the greatest timestamp of any record.
    last_ms: int
    latest_ms: int
    # The `ahead_s` of the last row of the segment's batch table.
    ahead_s: int
    # The cluster that uploaded the segment.
    # `distlog recover` gives a cluster a new id, but leaves the objects where they are.
    cluster_id: str


class Archive:
    """The archived segments of one partition, in the order of their offsets."""

    def __init__(self, start_offset: int, segments: Iterable[ArchivedSegment] = ()) -> None:
        self.start_offset = start_offset
        # Searches share this list, so it only grows, or is replaced.
        self.segments: list[ArchivedSegment] = []
        self._summary = SegmentSummary()
        # The encoded segments, so that a checkpoint only joins them.
        self._rows: list[bytes] = []
        for segment in segments:
            self.add(segment)

    @property
    def end_offset(self) -> int:
        return self.segments[-1].listing.next_offset

    @property
    def size(self) -> int:
        """The total size of the segments' store files."""
        return self._summary.size_from(0)

    def number_at(self, offset: int) -> int:
        """Return how many segments lie wholly below `offset`."""
        return bisect_right(self.segments, offset, key=lambda each: each.listing.next_offset)

    def size_below(self, offset: int) -> int:
        """Return the size of the store files of the segments that lie wholly below `offset`."""
        return self.size - self._summary.size_from(self.number_at(offset))

    def reaching(self, timestamp_ms: int, end_offset: int) -> Iterator[ArchivedSegment]:
        """Return the segments below `end_offset` that have a record at or after a time.

        Later changes of the archive do not change the result.
        """
        numbers = self._summary.reaching(timestamp_ms, range(self.number_at(end_offset)))
        return map(self.segments.__getitem__, numbers)

    def add(self, segment: ArchivedSegment) -> None:
        self.segments.append(segment)
        self._rows.append(encode_segment(segment))
        self._summary.append(segment.listing.store_size, segment.latest_ms)

    def trim(self, start_offset: int) -> None:
        """Drop the records below `start_offset`, which must be below `end_offset`."""
        self.start_offset = max(self.start_offset, start_offset)
        count = self.number_at(start_offset)
        if count:
            self.segments = self.segments[count:]
            self._summary = self._summary.without_first(count)
            del self._rows[:count]

    def row(self, partition_id: int) -> bytes:
        """Return the row for the checkpoint."""
        return PARTITION_START.pack(partition_id, self.start_offset) + b"".join(self._rows)


def encode_archives(archives: Mapping[int, Archive]) -> list[bytes]:
    """Return the rows of the checkpoint's section, for archives by log id."""
    return [archive.row(log_id) for log_id, archive in archives.items()]


def decode_archives(rows: Iterable[bytes]) -> dict[int, Archive]:
    """Return the archives by log id.  Raises struct.error or ValueError."""
    found = {}
    for row in rows:
        partition_id, start_offset = PARTITION_START.unpack_from(row)
        archive = Archive(start_offset)
        position = PARTITION_START.size
        while position < len(row) or not archive.segments:
            segment, position = decode_segment(row, position)
            if not continues(archive, segment.listing):
                raise ValueError(f"the archive of partition {partition_id} has a gap")
            archive.add(segment)
        found[partition_id] = archive
    return found


def continues(archive: Archive, listing: SegmentListing) -> bool:
    """Tell whether a segment may come next in an archive.

    The first segment of an empty archive must hold the archive's start offset.
    """
    if archive.segments:
        return archive.end_offset == listing.base_offset < listing.next_offset
    return listing.base_offset <= archive.start_offset < listing.next_offset


def encode_segment(segment: ArchivedSegment) -> bytes:
    cluster_id = segment.cluster_id.encode()
    head = SEGMENT.pack(
        *segment.listing, segment.last_ms, segment.latest_ms, segment.ahead_s, len(cluster_id)
    )
    return head + cluster_id


def decode_segment(data: bytes, position: int) -> tuple[ArchivedSegment, int]:
    *listing, last_ms, latest_ms, ahead_s, size = SEGMENT.unpack_from(data, position)
    end = position + SEGMENT.size + size
    if end > len(data):
        raise ValueError("an archived segment is truncated")
    cluster_id = sys.intern(data[end - size : end].decode())
    return ArchivedSegment(SegmentListing(*listing), last_ms, latest_ms, ahead_s, cluster_id), end
