"""Makes sure that all output of a command arrives, or the command fails.

Python does not ensure that.  With PYTHONUNBUFFERED, which most container images set, it ignores
partial writes.  These occur on a disk that is nearly full, on a pipe while the process is stopped,
and on a pipe that another process has set to non-blocking.
"""

import asyncio
import contextlib
import io
import os
import select
import stat
import sys
from collections.abc import AsyncIterator
from typing import IO, Any

from distlog.base.unread_bytes import has_unread_bytes
from distlog.cli.common.terminal import abandon_stdout

STANDARD_OUTPUT = 1
STANDARD_ERROR = 2
BUFFER_SIZE = 64 << 10
GONE = select.POLLERR | select.POLLHUP | select.POLLNVAL
# No event says that a pipe is empty.  A wait polls without a pause for this long, because a quick
# reader needs less than the shortest timer.  Then each pause is a tenth of the wait so far.
SPIN_S = 0.001
POLL_PAUSE_MAX_S = 0.05


class WholeWriter(io.RawIOBase):
    """Writes all data, in as many steps as the system needs."""

    def __init__(self, file: int) -> None:
        """Write to an open descriptor, which this object never closes."""
        super().__init__()
        self._file = file

    def fileno(self) -> int:
        return self._file

    def isatty(self) -> bool:
        return os.isatty(self._file)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        """Write all of `data` (bytes), and wait for a slow reader.

        Raises OSError, BrokenPipeError included.  After a KeyboardInterrupt, all further output is
        dropped.
        """
        view = memoryview(data).cast("B")
        written = 0
        try:
            while written < len(view):
                try:
                    written += os.write(self._file, view[written:])
                except BlockingIOError:
                    select.select([], [self._file], [])
        except KeyboardInterrupt:
            # The next flush would repeat the part that was written, and could block again.
            abandon_stdout()
            raise
        return written


def prepare_streams() -> None:
    """Prepare the standard streams, so that all output arrives.

    A closed stream becomes /dev/null.
    """
    # Otherwise the next file that is opened gets the number of the closed stream, and libraries
    # print into it.
    while (file := os.open(os.devnull, os.O_RDWR)) <= STANDARD_ERROR:
        pass
    os.close(file)
    given = sys.stdout if isinstance(sys.stdout, io.TextIOWrapper) else None
    sys.stdout = io.TextIOWrapper(
        io.BufferedWriter(WholeWriter(STANDARD_OUTPUT), BUFFER_SIZE),
        encoding=given.encoding if given else None,
        # Names in any script must be printable, even if the locale knows only ASCII.
        errors="backslashreplace" if given is None or given.errors == "strict" else given.errors,
        # With PYTHONUNBUFFERED, the user wants to see each line at once.
        line_buffering=given is not None and (given.line_buffering or given.write_through),
    )


@contextlib.asynccontextmanager
async def while_somebody_reads(output: IO[bytes]) -> AsyncIterator[None]:
    """Run the body, and raise BrokenPipeError as soon as nobody reads `output` any more.

    This works even while the body has nothing to write.
    """
    try:
        file = output.fileno()
        mode = os.fstat(file).st_mode
    except OSError:
        # Not a file but a buffer in memory.
        yield
        return
    if not (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)):
        yield
        return
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    is_gone = False

    def poll() -> None:
        nonlocal is_gone
        # A socket is also readable when the other end has sent data; ignore that.
        loop.remove_reader(file)
        is_gone = bool(_events_of(file) & GONE)
        if is_gone:
            task.cancel()

    loop.add_reader(file, poll)
    try:
        yield
    except asyncio.CancelledError:
        if is_gone and task.uncancel() == 0:
            raise BrokenPipeError from None
        raise
    finally:
        loop.remove_reader(file)


async def until_read(output: IO[bytes]) -> None:
    """Wait until the reader of a pipe or a socket has taken all that was flushed to it.

    Raises BrokenPipeError if the reader has gone before that.
    """
    now = asyncio.get_running_loop().time
    began_at = now()
    while _is_unread(output):
        waited_s = now() - began_at
        await asyncio.sleep(0 if waited_s < SPIN_S else min(waited_s / 10, POLL_PAUSE_MAX_S))


def _is_unread(output: IO[bytes]) -> bool:
    try:
        file = output.fileno()
        is_socket = stat.S_ISSOCK(os.fstat(file).st_mode)
        # The bytes of a reader that has gone stay in a pipe, so look for the reader first.
        was_gone = bool(_events_of(file) & GONE)
        has_bytes = has_unread_bytes(file)
    except OSError:
        # The output is a buffer in memory, or the system cannot tell.
        return False
    # A socket drops the unread bytes when its reader goes, and then has an error.
    has_dropped_bytes = is_socket and _events_of(file) & select.POLLERR
    if (has_bytes and was_gone) or has_dropped_bytes:
        raise BrokenPipeError
    return has_bytes


def _events_of(file: int) -> int:
    """Return the errors and hang-ups that `poll` reports for a file."""
    polled = select.poll()
    polled.register(file, 0)
    return dict(polled.poll(0)).get(file, 0)
