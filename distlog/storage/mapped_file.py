"""A file of a segment.

Writes use pwrite.  Reads use a map while the file is still written, and pread afterwards.

A map and pwrite see the same pages, so a read returns written bytes at once.  Writes do not use the
map: the first touch of a mapped page may wait for the file system's journal and would block the
event loop (docs/decisions/storage.md).  Reads of complete files use no map either: a cold page of a
map would stop every thread until the disk has answered.

Space is reserved in steps before it is written, so a full disk raises StorageFull before anything
has changed.
"""

from collections import OrderedDict

from distlog.base.disk import DiskFile, DiskMap, Octets
from distlog.errors import DescriptorsExhausted, DiskFailed

# The first step of reserved space.  Each further step doubles the file, up to its limit.
RESERVE_SIZE_MIN = 64 << 10
# The number of reads before a file gets a map.
# A map does not pay for few reads, and a cold map reads far more bytes than were asked for.
MAP_AFTER = 8


class Maps:
    """The maps of all written files.

    Each map takes a descriptor, so their number is limited, and a new map ends the oldest.
    """

    def __init__(self, count_max: int) -> None:
        """Allow `count_max` maps, at least 1."""
        self._count_max = count_max
        # The oldest first.
        self._files: OrderedDict[MappedFile, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._files)

    def begin(self, file: MappedFile) -> None:
        """Register the map that `file` is about to get.  Ends the oldest maps beyond the limit."""
        while len(self._files) >= self._count_max:
            next(iter(self._files)).unmap()
        self._files[file] = None

    def end(self, file: MappedFile) -> None:
        """Remove `file`, which has no map any more."""
        self._files.pop(file, None)


class MappedFile:
    """A file of which the bytes [0, size) may be read, and written if it was opened for writing."""

    def __init__(
        self,
        file: DiskFile,
        size: int,
        *,
        size_max: int | None = None,
        maps: Maps | None = None,
    ) -> None:
        """Wrap an open file.

        Args:
            size: The bytes that exist.
            size_max: Given only for a file that is written.  The file grows by doubling up to this
                size, and beyond it only as needed.
            maps: The limit that this file's map counts towards.
        """
        self.file = file
        # Bytes that exist and may be used.
        self.size = size
        self._size_max = size_max
        self._maps = Maps(1) if maps is None else maps
        # Reads since the last map ended, or since the file was opened.
        self._read_count = 0
        # A map of bytes [0, len(view)).
        # Repeated reads create it, and a change of the size ends it.
        self._map: DiskMap | None = None
        self._view = memoryview(b"")

    @property
    def path(self) -> str:
        return self.file.path

    # --- Space ------------------------------------------------------------------------------------

    def grow_to(self, size_max: int) -> None:
        """Set another size up to which the file grows by doubling."""
        assert self._size_max is not None, f"{self.path} was opened to be read"
        self._size_max = size_max

    def reserve(self, size: int) -> None:
        """Make bytes [0, size) writable.  Raises StorageFull, and then the file is unchanged."""
        if size > self.size:
            assert self._size_max is not None, f"{self.path} was opened to be read"
            step = max(size, min(max(2 * self.size, RESERVE_SIZE_MIN), self._size_max))
            # The map does not cover the new space.
            self.unmap()
            self.size = min(step, self.file.reserve(size, step))

    def truncate(self, size: int) -> None:
        """Cut off the space beyond `size`."""
        self.unmap()
        self.file.truncate(size)
        self.size = size

    # --- Bytes ------------------------------------------------------------------------------------

    def write(self, position: int, data: Octets) -> None:
        """Write into reserved space."""
        assert position + len(data) <= self.size, "space is reserved before it is written"
        self.file.write_at(position, (data,))

    def read(self, position: int, size: int) -> bytes:
        """Return `size` bytes from `position`; fewer only if the file is shorter than expected."""
        end = position + size
        if self._size_max is None or end > self.size:
            return self.file.read_at(position, size)
        if end > len(self._view):
            self._read_count += 1
            if self._read_count <= MAP_AFTER:
                return self.file.read_at(position, size)
            self._read_count = 0
            self.unmap()
            if not end:
                return b""
            self._maps.begin(self)
            try:
                self._map = self.file.map(self.size, writable=False)
            except DescriptorsExhausted, DiskFailed:
                # A map needs a descriptor too, and some file systems have no shared maps.  If the
                # disk itself has failed, pread raises.
                self._maps.end(self)
                return self.file.read_at(position, size)
            self._view = self._map.view()
        return bytes(self._view[position:end])

    # --- End --------------------------------------------------------------------------------------

    def unmap(self) -> None:
        """End the map; the next read makes it again."""
        if self._map is not None:
            self._view.release()
            self._view = memoryview(b"")
            self._map.close()
            self._map = None
            self._maps.end(self)

    def close(self) -> None:
        self.unmap()
        self.file.close()
