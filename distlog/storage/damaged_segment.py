"""Reads the remains of a damaged segment, for a backup.  Nothing here checks the records."""

import contextlib

from distlog.base.disk import Disk, DiskFile
from distlog.errors import DiskFailed
from distlog.storage.batch_table import ROW_SIZE, decode_row
from distlog.storage.listing import SegmentListing
from distlog.storage.segment_files import TABLE, segment_path
from distlog.storage.segment_object import parts_of

# A bad sector costs this many bytes.
PAGE_SIZE = 4096


def empty_listing(base_offset: int, next_offset: int) -> SegmentListing:
    """Return the smallest valid listing for offsets of which nothing is left."""
    return SegmentListing(
        base_offset,
        next_offset,
        store_size=1,
        batch_count=1,
        table_crc32=0,
        unindexed_count=next_offset - base_offset - 1,
    )


def guess_listing(disk: Disk, directory: str, base_offset: int, next_offset: int) -> SegmentListing:
    """Return a listing of these offsets, with the sizes in the last intact row.  Blocks.

    The listing is exact if the table still has its last row.  It never has a checksum.
    """
    path = segment_path(directory, base_offset, TABLE)
    try:
        size = disk.size_of(path)
    except DiskFailed:
        size = 0
    for start in reversed(range(0, size, PAGE_SIZE)):
        page = _read_padded(disk, path, start, PAGE_SIZE)
        for position in reversed(range(0, PAGE_SIZE, ROW_SIZE)):
            row = decode_row(page[position : position + ROW_SIZE])
            if row is None or not base_offset < row.next_offset <= next_offset:
                continue
            listing = SegmentListing(
                base_offset,
                next_offset,
                store_size=row.end_position,
                batch_count=(start + position) // ROW_SIZE + 1,
                table_crc32=0,
                unindexed_count=row.unindexed_count + next_offset - row.next_offset,
            )
            if listing.batch_count <= listing.counts.row_count <= listing.store_size:
                return listing
    return empty_listing(base_offset, next_offset)


def read_remains(
    disk: Disk, directory: str, listing: SegmentListing, position: int, size: int
) -> bytes:
    """Read as `read_object`, with zeros for the bytes that are missing or unreadable.  Blocks."""
    chunks = []
    for part in parts_of(listing):
        start = max(0, position - part.position)
        wanted = min(part.size, position + size - part.position) - start
        if wanted > 0:
            path = segment_path(directory, listing.base_offset, part.suffix)
            chunks.append(_read_padded(disk, path, start, wanted))
    return b"".join(chunks)


def _read_padded(disk: Disk, path: str, position: int, size: int) -> bytes:
    try:
        file = disk.open(path, writable=False)
    except DiskFailed:
        return bytes(size)
    with contextlib.closing(file):
        pages = [_read_page(file, start) for start in range(position, position + size, PAGE_SIZE)]
    return b"".join(pages)[:size]


def _read_page(file: DiskFile, position: int) -> bytes:
    try:
        return file.read_at(position, PAGE_SIZE).ljust(PAGE_SIZE, b"\0")
    except DiskFailed:
        return bytes(PAGE_SIZE)
