"""An object store in a directory: each object is a file, which gets its name after its sync."""

import contextlib
import errno
import secrets
from collections.abc import Callable, Iterable, Iterator

from distlog.base.disk import Disk, DiskFile
from distlog.base.object_store.interface import (
    KEY,
    NO_BUCKET,
    UNAVAILABLE,
    DeletionRefused,
    ObjectInfo,
    checked_key,
    missing_object,
    short_object,
)
from distlog.errors import DescriptorsExhausted, DiskFailed, ObjectStoreFailed, StorageFull

PARTIAL = ".partial-"
# How often a put begins again, because a delete may have just removed its empty directory.
RACES_MAX = 3
# On a network mount, closing a file can fail, too.  `Disk` does not translate that.
DISK_ERRORS = (DiskFailed, DescriptorsExhausted, StorageFull, OSError)
# How a file system keeps one file: by its owner, by an attribute, or as a mount point.
REFUSALS = (errno.EACCES, errno.EPERM, errno.EBUSY)
READ_ONLY = (
    "the directory is read-only for this process: under systemd, add it to ReadWritePaths= of the "
    "unit, because of ProtectSystem=strict; otherwise mount it for writing"
)


class DirectoryStore:
    """Files below `root`.

    The root must exist: if it does not, a volume is probably not mounted.
    """

    def __init__(self, disk: Disk, root: str) -> None:
        self._disk = disk
        self._root = root.rstrip("/")
        self.url = self._root or "/"
        self.endpoint_advice = ""

    def put(self, key: str, chunks: Iterable[bytes]) -> None:
        with self._translated():
            path = self._path(key)
            directory = path.rpartition("/")[0]
            file = self._create_partial(directory, path)
        try:
            position = 0
            for chunk in chunks:
                with self._translated():
                    file.write_at(position, [chunk])
                position += len(chunk)
            with self._translated():
                file.write_back(0, position)
                file.sync()
                self._disk.rename(file.path, path)
        except BaseException:
            with contextlib.suppress(*DISK_ERRORS):
                self._disk.remove(file.path)
            raise
        finally:
            with self._translated():
                file.close()
        with self._translated():
            self._disk.sync_directory(directory)

    def _create_partial(self, directory: str, path: str) -> DiskFile:
        """Create a file whose name no other upload ever has.

        If a name were reused, the writer of a removed file could publish the new, unfinished one.
        """
        partial = f"{path}{PARTIAL}{secrets.randbits(63)}"
        failure_count = 0
        while True:
            # These two calls are never repeated after a failure, because a directory whose sync has
            # failed would then count as durable.
            self._require_root()
            self._disk.make_directory(directory)
            try:
                return self._disk.open(partial, create=True)
            except DiskFailed:
                failure_count += 1
                if failure_count > RACES_MAX:
                    raise

    def get(self, key: str, position: int, size: int) -> bytes:
        with self._translated(), contextlib.closing(self._open(key)) as file:
            data = file.read_at(position, size)
        if len(data) != size:
            raise short_object(self.url, key, position + size)
        return data

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        with self._translated():
            self._require_root()
            directory = self._path(prefix.removesuffix("/")) if prefix else self.url
            names = self._unless_absent(directory, self._disk.list_directory) or ()
        for key in filter(KEY.fullmatch, (prefix + name for name in names)):
            path = f"{self._root}/{key}"
            with self._translated():
                is_directory = self._disk.is_directory(path)
                size = None if is_directory else self._unless_absent(path, self._disk.size_of)
            if is_directory:
                yield from self.list(f"{key}/")
            elif size is not None:
                yield ObjectInfo(key, size)

    def _unless_absent[Result](self, path: str, use: Callable[[str], Result]) -> Result | None:
        """Return use(path); None if nothing has that name.

        Another process may have just renamed or deleted it.
        """
        try:
            return use(path)
        except DiskFailed:
            if self._disk.exists(path):
                raise
        self._require_root()
        return None

    def delete(self, key: str) -> None:
        with self._translated():
            path = self._path(key)
            directory = path.rpartition("/")[0]
            try:
                self._unless_absent(path, self._disk.remove)
            except DiskFailed as error:
                if getattr(error.__cause__, "errno", 0) not in REFUSALS:
                    raise
                raise DeletionRefused(self.url, UNAVAILABLE, str(error)) from error
            self._unless_absent(directory, self._disk.sync_directory)
        if "/" in key:
            # This fails unless the directory is empty.
            with contextlib.suppress(*DISK_ERRORS):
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
        """Report this disk's errors as errors of the store, since a DiskFailed stops a node."""
        try:
            yield
        except StorageFull as error:
            raise ObjectStoreFailed(
                self.url, UNAVAILABLE, "its file system is full: free space there"
            ) from error
        except DISK_ERRORS as error:
            is_read_only = getattr(error.__cause__, "errno", 0) == errno.EROFS
            problem = READ_ONLY if is_read_only else str(error)
            raise ObjectStoreFailed(self.url, UNAVAILABLE, problem) from error
