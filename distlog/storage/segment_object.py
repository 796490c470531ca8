"""A segment as one object in an object store.

The object has the segment's batch table, index and store, in this order, with nothing between them.

The name of an object fixes its bytes, because the checksum of the table covers the checksum of
every batch.  So it does no harm if an upload is repeated, or if two nodes upload the same segment.
"""

import re
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import NamedTuple

from distlog.base.disk import Disk
from distlog.errors import CorruptBatch
from distlog.storage.listing import SegmentListing
from distlog.storage.segment_files import INDEX, STORE, TABLE, segment_path

SEGMENT_NAME = re.compile(r"([0-9]{20})/[0-9]{20}-([0-9]{20})-[0-9a-f]{8}")
CHUNK_SIZE = 1 << 20
# log_id, then the fields of the listing.
LOG_SEGMENT = struct.Struct("<QQQQQIQ")


class LogSegment(NamedTuple):
    """One row in a backup's list of segments."""

    log_id: int
    listing: SegmentListing

    @property
    def size(self) -> int:
        """The size of the segment's object."""
        return sum(self.listing.sizes)


class Part(NamedTuple):
    """The place of one file of a segment in its object."""

    suffix: str
    position: int
    size: int


def parts_of(listing: SegmentListing) -> tuple[Part, Part, Part]:
    store_size, index_size, table_size = listing.sizes
    return (
        Part(TABLE, 0, table_size),
        Part(INDEX, table_size, index_size),
        Part(STORE, table_size + index_size, store_size),
    )


def cluster_prefix(cluster_id: str) -> str:
    """Return the beginning of all keys of a cluster.  The 0 is the number of its Raft group."""
    return f"{cluster_id}/0/"


def object_key(cluster_id: str, log_id: int, listing: SegmentListing) -> str:
    name = f"{listing.base_offset:020d}-{listing.next_offset:020d}-{listing.table_crc32:08x}"
    return f"{cluster_prefix(cluster_id)}{log_id:020d}/{name}"


def parse_key(cluster_id: str, key: str) -> tuple[int, int] | None:
    """Return the log id and the next offset in a key; None if it is no segment of this cluster."""
    prefix = cluster_prefix(cluster_id)
    found = SEGMENT_NAME.fullmatch(key[len(prefix) :]) if key.startswith(prefix) else None
    return None if found is None else (int(found[1]), int(found[2]))


def object_chunks(disk: Disk, directory: str, listing: SegmentListing) -> Iterator[bytes]:
    """Yield the bytes of a segment's object from its files.

    Blocks.  Raises the errors of `read_object`.
    """
    for position in range(0, sum(listing.sizes), CHUNK_SIZE):
        yield read_object(disk, directory, listing, position, CHUNK_SIZE)


def read_object(
    disk: Disk, directory: str, listing: SegmentListing, position: int, size: int
) -> bytes:
    """Return up to `size` bytes of a segment's object from its files.

    Blocks.  Raises CorruptBatch if a file is too short.
    """
    chunks = []
    for part in parts_of(listing):
        start = max(0, position - part.position)
        wanted = min(part.size, position + size - part.position) - start
        if wanted > 0:
            path = segment_path(directory, listing.base_offset, part.suffix)
            with closing(disk.open(path, writable=False)) as file:
                chunks.append(file.read_at(start, wanted))
            if len(chunks[-1]) != wanted:
                raise CorruptBatch(path, start, f"the file had {part.size} bytes")
    return b"".join(chunks)


def encode_segments(segments: Iterable[LogSegment]) -> bytes:
    return b"".join([LOG_SEGMENT.pack(log_id, *listing) for log_id, listing in segments])


def decode_segments(data: bytes) -> list[LogSegment]:
    """Parse a list of segments.  Raises ValueError."""
    if len(data) % LOG_SEGMENT.size:
        raise ValueError("it ends within a row")
    rows = LOG_SEGMENT.iter_unpack(data)
    segments = [LogSegment(log_id, SegmentListing(*listing)) for log_id, *listing in rows]
    for _, listing in segments:
        if not 0 < listing.batch_count <= listing.counts.row_count <= listing.store_size:
            raise ValueError(f"the segment at offset {listing.base_offset} has impossible counts")
    return segments
