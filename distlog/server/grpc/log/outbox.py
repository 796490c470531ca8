"""The responses of a stream of writes that its client has not taken yet.

A client may read its responses late, or never.  They wait here, so that their requests can give
their memory back to the other writers.
"""

import asyncio
from collections.abc import Callable, Iterable

from distlog.server.grpc.handling.context import Response, StreamContext

# While this many messages wait behind those that are being sent, the stream reads no new message.
WAITING_COUNT_MAX = 16


class Outbox:
    """Sends the messages of one stream in order."""

    def __init__(self, context: StreamContext) -> None:
        self._context = context
        # The messages that the context has not got yet.
        self._waiting: list[Response] = []
        self._is_closed = False
        self._has_news = asyncio.Event()
        self._has_emptied = asyncio.Event()

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, messages: Iterable[Response]) -> None:
        """Add messages, even beyond the limit: their requests have been read already."""
        self._waiting += messages
        self._has_news.set()

    async def room(self) -> None:
        """Return when the stream may read further requests."""
        while len(self._waiting) >= WAITING_COUNT_MAX:
            self._has_emptied.clear()
            await self._has_emptied.wait()

    def close(self) -> None:
        """Let `run` return after the last message."""
        self._is_closed = True
        self._has_news.set()

    async def run(self, failed: Callable[[Exception], None]) -> Exception | None:
        """Send messages until the end.  If that fails, call `failed`, and return the error."""
        try:
            while self._waiting or not self._is_closed:
                if self._waiting:
                    await self._context.write_all(self._take())
                else:
                    self._has_news.clear()
                    await self._has_news.wait()
        except Exception as error:
            failed(error)
            return error
        return None

    def _take(self) -> list[Response]:
        messages = self._waiting
        self._waiting = []
        self._has_emptied.set()
        return messages
