"""Opens a segment's object as an ordinary sealed `Segment`, so the usual checksums cover reads."""

import zlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import cast

from distlog.base.disk import Disk
from distlog.base.object_store.interface import RANGE_SIZE, ObjectStore, damaged_object, read_chunks
from distlog.storage.listing import SegmentListing, first_fault
from distlog.storage.segment import Segment, SegmentCache
from distlog.storage.segment_files import TABLE
from distlog.storage.segment_object import Part, parts_of

# read(part, position, size) returns bytes of the object.
# The position counts from the start of the object.
ReadObject = Callable[[Part, int, int], bytes]
# read_ranges(key, size, position) yields these bytes of an object, in ranges of RANGE_SIZE.
ReadRanges = Callable[[str, int, int], Iterator[bytes]]


def remote_segment(key: str, listing: SegmentListing, ahead_s: int, read: ReadObject) -> Segment:
    """Return the segment in an object.  The segment's methods raise the errors of `read`."""
    segment = Segment(
        object_disk(listing, read), key, listing.base_offset, SegmentCache(open_max=0)
    )
    segment.set_extent(listing.extent)
    segment.ahead_s = ahead_s
    return segment


def check_object(
    store: ObjectStore,
    key: str,
    listing: SegmentListing,
    advance: Callable[[int], None] = lambda _size: None,
    read_ranges: ReadRanges | None = None,
) -> None:
    """Read the object of a segment, and check every byte.  Blocks.  Raises ObjectStoreFailed.

    Args:
        advance: Called with the size of each read.
        read_ranges: Replaces `read_chunks`.
    """
    object_size = sum(listing.sizes)
    read_ranges = read_ranges or partial(read_chunks, store)
    if object_size <= RANGE_SIZE:
        whole = _ForwardReader(read_ranges(key, object_size, 0), 0)
        readers = dict.fromkeys(parts_of(listing), whole)
    else:
        readers = {
            part: _ForwardReader(read_ranges(key, part.size, part.position), part.position)
            for part in parts_of(listing)
        }
    table_crc32 = 0
    table_end = 0

    def read(part: Part, position: int, size: int) -> bytes:
        nonlocal table_crc32, table_end
        data = readers[part].read(position, size) or store.get(key, position, size)
        if part.suffix == TABLE and position == table_end:
            table_crc32 = zlib.crc32(data, table_crc32)
            table_end = position + size
        advance(size)
        return data

    if fault := first_fault(object_disk(listing, read), key, listing):
        raise damaged_object(store.url, key, f"at offset {fault.offset}: {fault.problem}")
    if table_crc32 != listing.table_crc32:
        raise damaged_object(store.url, key, "it holds another segment")


class _ForwardReader:
    """Serves the many small reads of a scan from a few large requests."""

    def __init__(self, chunks: Iterator[bytes], position: int) -> None:
        self._chunks = chunks
        # The last chunk, and its position in the object.
        self._chunk = b""
        self._position = position

    def read(self, position: int, size: int) -> bytes | None:
        """Return the bytes at a position; None if they lie before the last chunk."""
        if position < self._position:
            return None
        views = []
        while True:
            start = max(0, position - self._position)
            end = position + size - self._position
            views.append(memoryview(self._chunk)[start:end])
            if end <= len(self._chunk):
                return b"".join(views)
            self._position += len(self._chunk)
            self._chunk = next(self._chunks)


def object_disk(listing: SegmentListing, read: ReadObject) -> Disk:
    """Return a read-only disk that has the three files of an object in every directory."""
    return cast(Disk, _ObjectFiles(listing, read))


class _ObjectFiles:
    """The part of `Disk` that a sealed segment uses."""

    def __init__(self, listing: SegmentListing, read: ReadObject) -> None:
        self._parts = parts_of(listing)
        self._read = read

    def open(self, path: str, *, writable: bool) -> _ObjectFile:
        assert not writable, "an object never changes"
        (part,) = [each for each in self._parts if path.endswith(each.suffix)]
        return _ObjectFile(path, part, self._read)


class _ObjectFile:
    """The part of `DiskFile` that a sealed segment uses."""

    def __init__(self, path: str, part: Part, read: ReadObject) -> None:
        self.path = path
        self._part = part
        self._read = read

    def size(self) -> int:
        return self._part.size

    def read_at(self, position: int, size: int) -> bytes:
        size = min(size, self._part.size - position)
        return self._read(self._part, self._part.position + position, size) if size > 0 else b""

    def read_into(self, position: int, buffer: memoryview) -> int:
        data = self.read_at(position, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        """Nothing is open."""
