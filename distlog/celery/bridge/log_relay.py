"""Passes the log messages of a bridge process to the program, which has the log file.

A detached worker, as under `celery multi`, has no standard error that the bridge could inherit.
"""

import asyncio
import logging
import sys
from collections import deque

from distlog.celery.protocol import LogLine, frame

# While no connection takes messages, the oldest ones beyond this count are dropped.
LINE_COUNT_MAX = 200
# A connection with this many unread bytes gets no messages.
UNREAD_SIZE_MAX = 1 << 16


class LogRelay(logging.Handler):
    """Gives each message to a consumer of tasks at once, or else to the next caller."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._lines: deque[LogLine] = deque(maxlen=LINE_COUNT_MAX)
        # The delivery sockets that a program watches, as an ordered set.
        self._readers: dict[asyncio.StreamWriter, None] = {}
        # None before the first reader.
        self._loop: asyncio.AbstractEventLoop | None = None

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record).encode(errors="backslashreplace").decode()
        self._lines.append(LogLine(record.name, record.levelno, text))
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._push)

    def add_reader(self, deliveries: asyncio.StreamWriter) -> None:
        self._loop = asyncio.get_running_loop()
        self._readers[deliveries] = None

    def remove_reader(self, deliveries: asyncio.StreamWriter) -> None:
        self._readers.pop(deliveries, None)

    def take(self) -> list[LogLine]:
        return [self._lines.popleft() for _ in range(len(self._lines))]

    def _push(self) -> None:
        for reader in self._readers:
            has_room = reader.transport.get_write_buffer_size() < UNREAD_SIZE_MAX
            if has_room and not reader.is_closing():
                reader.writelines(map(frame, self.take()))
                return

    def print_rest(self) -> None:
        """Write the messages that no connection has taken to the standard error."""
        for line in self.take():
            sys.stderr.write(f"{logging.getLevelName(line.level)}/distlog: {line.text}\n")
