"""A simulated disk that allocates space only on write, as ZFS does."""

from collections.abc import Sequence

from distlog.base.disk import Octets
from distlog.errors import StorageFull
from tests.support.simulated_disk import SimulatedDisk, SimulatedFile
from tests.support.simulated_medium import PAGE_SIZE, MediumFile


class SparseDisk(SimulatedDisk):
    """Counts the written pages.  A reservation only checks that there is space now."""

    def __init__(self, *, capacity: int | None = None) -> None:
        super().__init__(capacity=capacity)
        self._written: dict[MediumFile, set[int]] = {}

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> SimulatedFile:
        file = super().open(path, create=create, writable=writable)
        file.close()
        return _SparseFile(self, path, file._file, writable or create)

    def allocated(self, file: MediumFile) -> int:
        return PAGE_SIZE * len(self._written.get(file, ()))

    def take(self, path: str, file: MediumFile, position: int, size: int) -> None:
        """Give a file the pages that a write needs."""
        written = self._written.setdefault(file, set())
        pages = set(range(position // PAGE_SIZE, -(-(position + size) // PAGE_SIZE))) - written
        if self.capacity is not None and self.used + PAGE_SIZE * len(pages) > self.capacity:
            raise StorageFull(path=path)
        written |= pages
        self.used += PAGE_SIZE * len(pages)

    def _resize(self, path: str, file: MediumFile, size: int) -> None:
        file.resize(size)
        self._keep(file, size)

    def _unnamed(self, file: MediumFile) -> None:
        self._keep(file, 0)

    def _keep(self, file: MediumFile, size: int) -> None:
        written = self._written.get(file, set())
        gone = {page for page in written if page * PAGE_SIZE >= size}
        written -= gone
        self.used -= PAGE_SIZE * len(gone)


class _SparseFile(SimulatedFile):
    _disk: SparseDisk

    def allocated(self) -> int:
        return self._disk.allocated(self._file)

    def reserve(self, size: int, wanted: int = 0) -> int:
        if size - len(self._file) > self._disk.free_space(self.path):
            raise StorageFull(path=self.path)
        return super().reserve(size)

    def write_at(self, position: int, parts: Sequence[Octets]) -> None:
        self._disk.take(self.path, self._file, position, sum(map(len, parts)))
        super().write_at(position, parts)
