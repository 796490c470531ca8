"""An object store in a directory: each object is a file, which gets its name only after it is synced."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator

from distlog.base.disk import Disk, DiskFile
from distlog.base.object_store.interface import (
    KEY,
    NO_BUCKET,
    UNAVAILABLE,
    ObjectInfo,
    checked_key,
    missing_object,
    read_chunks,
    short_object,
)
from distlog.errors import DescriptorsExhausted, DiskFailed, ObjectStoreFailed, StorageFull

PARTIAL = ".partial-"
# The most uploads of one key that run at the same time, or that a crash has interrupted.
PARTIALS_MAX = 1000


class DirectoryStore:
    """Files below `root`.  The root must exist: if it does not, a volume is probably not mounted."""

    def __init__(self, disk: Disk, root: str) -> None:
        self._disk = disk
        self._root = root.rstrip("/")
        self.url = self._root or "/"

    def put(self, key: str, chunks: Iterable[bytes]) -> None:
        path = self._path(key)
        directory = path.rpartition("/")[0]
        with self._translated():
            self._disk.make_directory(directory)
            file = self._create_partial(path)
        try:
            position = 0
            for chunk in chunks:
                with self._translated():
                    file.write_at(position, [chunk])
                position += len(chunk)
            with self._translated():
                file.sync()
                self._disk.rename(file.path, path)
        except BaseException:
            with contextlib.suppress(DiskFailed):
                self._disk.remove(file.path)
            raise
        finally:
            file.close()
        with self._translated():
            self._disk.sync_directory(directory)

    def _create_partial(self, path: str) -> DiskFile:
        """Create a file that no other writer of the same key uses."""
        for number in range(PARTIALS_MAX):
            partial = f"{path}{PARTIAL}{number}"
            try:
                return self._disk.open(partial, create=True)
            except DiskFailed:
                if not self._disk.exists(partial):
                    raise
        raise ObjectStoreFailed(self.url, UNAVAILABLE, f"remove the files {path}{PARTIAL}*")

    def get(self, key: str, position: int, size: int) -> bytes:
        with self._translated(), contextlib.closing(self._open(key)) as file:
            data = file.read_at(position, size)
        if len(data) != size:
            raise short_object(self.url, key, position + size)
        return data

    def copy(self, key: str, new_key: str) -> None:
        with self._translated(), contextlib.closing(self._open(key)) as file:
            size = file.size()
        self.put(new_key, read_chunks(self, key, size))

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        self._require_root()
        directory = self._path(prefix.removesuffix("/")) if prefix else self.url
        if not self._disk.is_directory(directory):
            return
        with self._translated():
            names = self._disk.list_directory(directory)
        for key in filter(KEY.fullmatch, (prefix + name for name in names)):
            path = f"{self._root}/{key}"
            if self._disk.is_directory(path):
                yield from self.list(f"{key}/")
            elif (size := self._size(path)) is not None:
                yield ObjectInfo(key, size)

    def _size(self, path: str) -> int | None:
        """Return None if another process has just renamed or deleted the file."""
        with self._translated():
            try:
                with contextlib.closing(self._disk.open(path, writable=False)) as file:
                    return file.size()
            except DiskFailed:
                if self._disk.exists(path):
                    raise
                return None

    def delete(self, key: str) -> None:
        path = self._path(key)
        if not self._disk.exists(path):
            return
        directory = path.rpartition("/")[0]
        with self._translated():
            self._disk.remove(path)
            self._disk.sync_directory(directory)
        if "/" in key:
            # This fails unless the directory is empty.
            with contextlib.suppress(DiskFailed):
                self._disk.remove(directory)

    def _open(self, key: str) -> DiskFile:
        path = self._path(key)
        if not self._disk.exists(path):
            raise missing_object(self.url, key)
        return self._disk.open(path, writable=False)

    def _path(self, key: str) -> str:
        self._require_root()
        return f"{self._root}/{checked_key(key)}"

    def _require_root(self) -> None:
        if not self._disk.is_directory(self.url):
            problem = "the directory does not exist: create it, or mount its volume"
            raise ObjectStoreFailed(self.url, NO_BUCKET, problem)

    @contextlib.contextmanager
    def _translated(self) -> Iterator[None]:
        """Report errors of this disk as errors of the store, because a node stops if its own disk fails."""
        try:
            yield
        except StorageFull as error:
            raise ObjectStoreFailed(self.url, UNAVAILABLE, "its file system is full") from error
        except (DiskFailed, DescriptorsExhausted) as error:
            raise ObjectStoreFailed(self.url, UNAVAILABLE, str(error)) from error
