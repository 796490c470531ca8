"""A segment as one object in an object store: its batch table, its index and its store, in this order, with nothing between them.

The name of an object fixes its bytes, because the checksum of the table covers the checksum of every batch.  So it does no harm if an
upload is repeated, or if two nodes upload the same segment.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from distlog.base.disk import Disk
from distlog.errors import CorruptBatch
from distlog.storage.listing import SegmentListing
from distlog.storage.segment_files import INDEX, STORE, TABLE, segment_path

SEGMENT_NAME = re.compile(r"([0-9]{20})/[0-9]{20}-([0-9]{20})-[0-9a-f]{8}")
CHUNK_SIZE = 1 << 20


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
    """Return the log id and the next offset in a key; None unless it names a segment of this cluster."""
    prefix = cluster_prefix(cluster_id)
    found = SEGMENT_NAME.fullmatch(key[len(prefix) :]) if key.startswith(prefix) else None
    return None if found is None else (int(found[1]), int(found[2]))


def object_chunks(disk: Disk, directory: str, listing: SegmentListing) -> Iterator[bytes]:
    """Yield the bytes of a segment's object from its files.  Blocks.  Raises CorruptBatch if a file is too short."""
    for suffix, _, size in parts_of(listing):
        file = disk.open(segment_path(directory, listing.base_offset, suffix), writable=False)
        try:
            for position in range(0, size, CHUNK_SIZE):
                wanted = min(CHUNK_SIZE, size - position)
                if len(chunk := file.read_at(position, wanted)) != wanted:
                    raise CorruptBatch(file.path, position, f"the file had {size} bytes")
                yield chunk
        finally:
            file.close()
