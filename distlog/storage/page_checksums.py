"""The checksums of the pages of a large batch table, in a small object beside the segment's.

The replicated checksum of a table proves that an object holds this very segment, but only to a
reader of the whole table.  Each page's checksum begins with that replicated checksum, so it gives
the same proof for one page.

The checksums are optional.  If they are missing or wrong, a reader checks the whole table.
"""

import struct
import zlib
from collections.abc import Iterator

from distlog.base.object_store.interface import ObjectStore, damaged_object, read_chunks
from distlog.storage.listing import SegmentListing

# The key of the checksums is the segment's key with this suffix.
PAGES_SUFFIX = ".pages"
PAGE_SIZE = 8 << 10
CHECKSUM = struct.Struct("<I")
# A table up to this size has no checksums of pages.
WHOLE_SIZE_MAX = 1 << 20


def has_pages(listing: SegmentListing) -> bool:
    """Tell whether a segment's table is large enough to get checksums of its pages."""
    return listing.counts.table_size > WHOLE_SIZE_MAX


def checksums_of(listing: SegmentListing, pages: bytes) -> bytes:
    """Return the checksums of consecutive pages.  Only a table's last page may be short."""
    view = memoryview(pages)
    starts = range(0, len(pages), PAGE_SIZE)
    checksums = (zlib.crc32(view[at : at + PAGE_SIZE], listing.table_crc32) for at in starts)
    return b"".join(map(CHECKSUM.pack, checksums))


def get_checksums(store: ObjectStore, key: str, start: int, end: int) -> bytes:
    """Download the checksums of the bytes [start, end) of a segment's table.  Blocks."""
    assert start % PAGE_SIZE == 0
    position = start // PAGE_SIZE * CHECKSUM.size
    count = len(range(start, end, PAGE_SIZE))
    return store.get(key + PAGES_SUFFIX, position, count * CHECKSUM.size)


def put_checksums(store: ObjectStore, key: str, listing: SegmentListing) -> None:
    """Write the checksums for a segment that is in the store, if it needs them.  Blocks."""
    if has_pages(listing):
        chunks = [checksums_of(listing, chunk) for chunk in checked_table(store, key, listing)]
        store.put(key + PAGES_SUFFIX, chunks)


def checked_table(store: ObjectStore, key: str, listing: SegmentListing) -> Iterator[bytes]:
    """Yield a segment's table in whole pages.  If it is wrong, raise ObjectStoreFailed last."""
    checksum = 0
    for chunk in read_chunks(store, key, listing.counts.table_size):
        checksum = zlib.crc32(chunk, checksum)
        yield chunk
    if checksum != listing.table_crc32:
        raise damaged_object(store.url, key, "the checksum of its batch table is wrong")
