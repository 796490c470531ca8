"""Keeps archived batches on the leader's disk while their jobs become due.

Jobs that are due in random order need each batch many times, because memory holds only the next few
jobs (record_cache.py).  Without this cache, the node would download a batch each time.

The cache is one file that is written as a ring.  The file has no name, so it ends with the process.
No failure of the file is an error: the caller then reads from the object store.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import NamedTuple

import msgspec

from distlog.base.disk import Disk, DiskFile
from distlog.base.runtime import Worker
from distlog.errors import DistlogError
from distlog.records.block import crc32c_of_bytes
from distlog.storage.stored_batch import StoredBatch

# The file has this name only while it is created.
FILE_NAME = "queue-cache"
SIZE_MAX = 4 << 30
# The file grows to 1/FREE_PART of the free space.  It is dropped if its share doubles.
FREE_PART = 10
# Each entry takes about 300 bytes of memory.
ENTRY_COUNT_MAX = 50_000

_END = attrgetter("end")


class _Entry(NamedTuple):
    """The batches of one read, which have the offsets [first, end), and their place in the file."""

    key: Hashable
    first: int
    end: int
    position: int
    size: int
    checksum: int


class DiskCache:
    """Batches by key and offset.

    The worker runs its calls in order.  So no write overtakes a read of the bytes that it replaces.
    """

    def __init__(self, disk: Disk, directory: str, worker: Worker) -> None:
        self._disk = disk
        self._directory = directory
        self._worker = worker
        self._is_needed = False
        self._file: DiskFile | None = None
        self._file_size = 0
        # Where the next entry is written.
        self._position = 0
        # The oldest first.
        self._entries: deque[_Entry] = deque()
        # Invariant: the entries of a key are sorted by offset, and do not overlap.
        self._by_key: dict[Hashable, list[_Entry]] = {}

    def tick(self, *, is_needed: bool) -> None:
        """Free the space if no job needs the cache, or if the disk fills up."""
        self._is_needed = is_needed
        if self._file is not None and (not is_needed or self._file_size > 2 * self._size_max()):
            self._drop_file()

    def stop(self) -> None:
        """Free the space, and keep nothing until the next tick."""
        self.tick(is_needed=False)

    def offsets_around(self, key: Hashable, offset: int) -> range:
        """Return the offsets of the batches that were kept together with `offset`, if it was."""
        entry = self._entry_from(key, offset)
        if entry is None or offset < entry.first:
            return range(0)
        return range(entry.first, entry.end)

    async def read[Result](
        self, key: Hashable, offset: int, decode: Callable[[list[StoredBatch]], Result]
    ) -> Result | None:
        """Decode the batches of `offsets_around` in the worker.  Return None if the file fails."""
        entry = self._entry_from(key, offset)
        file = self._file
        assert file is not None
        assert entry is not None
        result = await self._worker.submit(_read, file, entry, decode)
        if result is None and file is self._file:
            self._drop_file()
        return result

    async def keep(self, key: Hashable, batches: Sequence[StoredBatch]) -> None:
        """Keep consecutive batches, up to the first that the cache has already."""
        if (later := self._entry_from(key, batches[0].base_offset)) is not None:
            batches = [batch for batch in batches if batch.next_offset <= later.first]
        if not batches or not self._is_needed:
            return
        data = msgspec.msgpack.encode(batches)
        size_max = self._size_max()
        if len(data) > size_max:
            return
        # `read` notices a write that has failed, by the checksum.
        with suppress(DistlogError):
            file = self._open()
            position = self._allocate(len(data), size_max)
            first = batches[0].base_offset
            end = batches[-1].next_offset
            self._add(_Entry(key, first, end, position, len(data), crc32c_of_bytes(data)))
            await self._worker.submit(file.write_at, position, [data])

    def _entry_from(self, key: Hashable, offset: int) -> _Entry | None:
        """Return the first entry of a key that ends after `offset`."""
        entries = self._by_key.get(key, [])
        index = bisect_right(entries, offset, key=_END)
        return entries[index] if index < len(entries) else None

    def _size_max(self) -> int:
        try:
            free_size = self._disk.free_space(self._directory)
        except DistlogError:
            return 0
        return min(SIZE_MAX, free_size // FREE_PART)

    def _open(self) -> DiskFile:
        if self._file is None:
            path = f"{self._directory}/{FILE_NAME}"
            # A crash may have left the empty file.
            self._file = self._disk.open(path, create=not self._disk.exists(path))
            self._disk.remove(path)
        return self._file

    def _allocate(self, size: int, size_max: int) -> int:
        """Evict the entries that are in the way of a new one, and return its position."""
        if self._position + size > max(size_max, self._file_size):
            self._evict(range(self._position, self._file_size))
            self._position = 0
        position = self._position
        self._position += size
        self._file_size = max(self._file_size, self._position)
        self._evict(range(position, self._position))
        return position

    def _evict(self, positions: range) -> None:
        while self._entries and self._entries[0].position in positions:
            self._remove_oldest()

    def _add(self, entry: _Entry) -> None:
        if len(self._entries) == ENTRY_COUNT_MAX:
            self._remove_oldest()
        self._entries.append(entry)
        entries = self._by_key.setdefault(entry.key, [])
        entries.insert(bisect_right(entries, entry.first, key=_END), entry)

    def _remove_oldest(self) -> None:
        entry = self._entries.popleft()
        entries = self._by_key[entry.key]
        del entries[bisect_right(entries, entry.first, key=_END)]
        if not entries:
            del self._by_key[entry.key]

    def _drop_file(self) -> None:
        assert self._file is not None
        self._worker.submit(_close, self._file)
        self._file = None
        self._file_size = 0
        self._position = 0
        self._entries.clear()
        self._by_key.clear()


def _read[Result](
    file: DiskFile, entry: _Entry, decode: Callable[[list[StoredBatch]], Result]
) -> Result | None:
    try:
        data = file.read_at(entry.position, entry.size)
    except DistlogError:
        return None
    if len(data) != entry.size or crc32c_of_bytes(data) != entry.checksum:
        return None
    return decode(msgspec.msgpack.decode(data, type=list[StoredBatch]))


def _close(file: DiskFile) -> None:
    with suppress(DistlogError):
        file.close()
