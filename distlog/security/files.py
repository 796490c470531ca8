"""Reads small files that other programs write, and detects their changes."""

import os
import stat
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from distlog.base.display import os_problem
from distlog.errors import ConfigurationInvalid

# A certificate chain has a few KiB.  The file with all authorities of a machine has a few hundred.
FILE_SIZE_MAX = 1 << 20


class FileStamp(NamedTuple):
    """Changes when a file is replaced, written to, or gets other permissions."""

    inode: int
    changed_ns: int
    size: int


@dataclass(frozen=True, slots=True, repr=False)
class FileContent:
    """The content of a file, and whether users other than its owner and group may read it."""

    data: bytes
    is_world_readable: bool


class FileReader(Protocol):
    """The file system for certificates, keys and policies."""

    def stamp(self, path: str) -> FileStamp | None:
        """Return the stamp of a file; None if there is no file."""

    def read(self, path: str) -> FileContent:
        """Return the content of a file, at most FILE_SIZE_MAX + 1 bytes.  Raises OSError."""


def read_whole(files: FileReader, flag: str, path: str) -> FileContent:
    """Return the content of a file.

    Raises ConfigurationInvalid, which names `flag`, if the file is unreadable or too large.
    """
    try:
        content = files.read(path)
    except (OSError, ValueError) as error:
        problem = os_problem(error, "this is not a path")
        raise ConfigurationInvalid(flag, f"{path} cannot be read: {problem}") from None
    if len(content.data) > FILE_SIZE_MAX:
        raise ConfigurationInvalid(flag, f"{path} is larger than {FILE_SIZE_MAX} bytes")
    return content


class DiskFileReader:
    """The file system of this machine."""

    def stamp(self, path: str) -> FileStamp | None:
        try:
            found = os.stat(path)
        except OSError, ValueError:
            return None
        # Use ctime, not mtime: ctime also changes with the permissions, and when a copy keeps the
        # mtime of its original.
        return FileStamp(found.st_ino, found.st_ctime_ns, found.st_size)

    def read(self, path: str) -> FileContent:
        # Do not block if the path is a pipe.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            found = os.fstat(descriptor)
            if not stat.S_ISREG(found.st_mode):
                raise OSError(0, "it is not a file")
            data = b""
            while len(data) <= FILE_SIZE_MAX:
                part = os.read(descriptor, FILE_SIZE_MAX + 1 - len(data))
                if not part:
                    break
                data += part
            return FileContent(data, bool(found.st_mode & stat.S_IROTH))
        finally:
            os.close(descriptor)
