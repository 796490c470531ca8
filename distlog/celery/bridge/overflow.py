"""Messages that wait in temporary files, in the order of their arrival.

A file can only be deleted whole.  So new messages go to a second file once the first has begun to
be read, and the files take at most about twice the size of the messages that wait.
"""

import os
import struct
import tempfile
from collections import deque

# Before each message: the time of its arrival, and its size.
HEADER = struct.Struct("<dI")


class MessageFile:
    """A temporary file.  It has no buffer and no position that a forked child could disturb."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        # The messages that wait lie between these positions.
        self.start = 0
        self.end = 0

    def append(self, value: bytes, arrived_at: float) -> None:
        """Add a message.  After an OSError, the file has the same messages as before."""
        data = HEADER.pack(arrived_at, len(value)) + value
        written = 0
        while written < len(data):
            written += os.pwrite(self._file.fileno(), data[written:], self.end + written)
        self.end += written

    def first_header(self) -> tuple[float, int]:
        return HEADER.unpack(os.pread(self._file.fileno(), HEADER.size, self.start))

    def take(self) -> bytes:
        _, size = self.first_header()
        value = os.pread(self._file.fileno(), size, self.start + HEADER.size)
        self.start += HEADER.size + size
        return value

    def close(self) -> None:
        self._file.close()


class Overflow:
    """A queue of messages in at most two files, each of which has a message."""

    def __init__(self) -> None:
        self._files: deque[MessageFile] = deque()
        self.count = 0

    def append(self, value: bytes, arrived_at: float) -> None:
        """Add a message.  Raises OSError, and then changes nothing."""
        if not self._files or self._files[-1].start:
            self._files.append(MessageFile())
        try:
            self._files[-1].append(value, arrived_at)
        finally:
            if not self._files[-1].end:
                self._files.pop().close()
        self.count += 1

    def take(self) -> bytes:
        """Remove the oldest message, which must exist, and return it."""
        first = self._files[0]
        value = first.take()
        self.count -= 1
        if first.start == first.end:
            self._files.popleft().close()
        return value

    def drop_before(self, time: float) -> None:
        """Remove the messages that have arrived before this time."""
        while self.count and self._files[0].first_header()[0] < time:
            self.take()

    def clear(self) -> None:
        while self._files:
            self._files.pop().close()
        self.count = 0
