"""A log file with a size limit: `audit.log`, the older `audit.log.1`, and so on.

When the number of files reaches its limit, the oldest file is deleted.

Other users of this machine cannot read the files.  Writing blocks, so use a worker.  The files are
not synced, so a power cut may lose the last lines.
"""

import errno
import os

from distlog.errors import ConfigurationInvalid

MODE = 0o600
# Errors that only an operator can correct.
PATH_ERRORS = (
    errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EACCES, errno.EPERM, errno.EROFS, errno.ELOOP
)  # fmt: skip


class RotatedFile:
    """The files for one path."""

    def __init__(self, path: str, *, size_max: int, count_max: int) -> None:
        """Describe the files, without opening any.

        Args:
            size_max: The size limit of each file.
            count_max: The number of files, including the current one.
        """
        self._path = path
        self._size_max = size_max
        self._count_max = count_max

    def check_writable(self) -> None:
        """Create the file if it does not exist.

        Raises ConfigurationInvalid if that is impossible, but not for a full disk.
        """
        try:
            self.append(b"")
        except OSError as error:
            if error.errno in PATH_ERRORS:
                problem = f"cannot write {self._path}: {error.strerror}"
                raise ConfigurationInvalid(key="--audit-log", problem=problem) from error

    def append(self, data: bytes) -> None:
        """Write lines, and start new files if the current one is full.  Raises OSError.

        The file is opened each time, so that it can be moved away.
        If only a part of the lines can be written, that part is removed.
        """
        while True:
            descriptor, size = self._open()
            try:
                end = self._end_of_fitting(data, size)
                _write(descriptor, data[:end], size)
            finally:
                os.close(descriptor)
            data = data[end:]
            if not data:
                return
            self._rotate()

    def _end_of_fitting(self, data: bytes, size: int) -> int:
        """Return the end of the lines that fit into a file of this size.

        An empty file accepts at least one line.
        """
        room = self._size_max - size
        if len(data) <= room:
            return len(data)
        fitting = data.rfind(b"\n", 0, max(0, room)) + 1
        if fitting or size:
            return fitting
        # The file is empty, and even the first line is too long.
        first_line_end = data.find(b"\n") + 1
        return first_line_end or len(data)

    def _open(self) -> tuple[int, int]:
        flags = (
            os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
        )
        descriptor = os.open(self._path, flags, MODE)
        # The file may exist already, with other permissions.
        os.fchmod(descriptor, MODE)
        return descriptor, os.fstat(descriptor).st_size

    def _rotate(self) -> None:
        for number in range(self._count_max - 1, 0, -1):
            older = self._path if number == 1 else f"{self._path}.{number - 1}"
            if os.path.lexists(older):
                os.replace(older, f"{self._path}.{number}")
        if self._count_max == 1:
            os.unlink(self._path)


def _write(descriptor: int, data: bytes, size: int) -> None:
    """Write all of `data` or nothing.  `size` is the size of the file before the write."""
    done = 0
    try:
        while done < len(data):
            done += os.write(descriptor, data[done:])
    except OSError:
        os.ftruncate(descriptor, size)
        raise
