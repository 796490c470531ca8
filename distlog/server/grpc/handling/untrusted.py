"""Limits the memory that callers without a right can take.

The core cannot shorten a read, so each read may bring a message of the largest size.  A caller is
*untrusted* if it has no rule for the action of its call, or if the call needs no login.  On each
connection, such calls read in turns.  The waiting ones hold only what HTTP/2 lets a client send
ahead.

Streams have turns of their own, because an idle stream is always reading.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from typing import Any, NoReturn

import grpc
import grpc.aio

from distlog.errors import InvalidRequest, Overloaded
from distlog.server.common.gate import Access
from distlog.server.common.write_budget import SMALL_SIZE_MAX
from distlog.server.grpc.handling.context import Metadata, Origin, Response, StreamContext

# The reads under way in one line.
READ_COUNT_MAX = 1
# While another call waits for its turn, a request must arrive within this time.
READ_TIME_MAX_S = 2.0
WAIT_TIME_MAX_S = 10.0


class _Line:
    """The calls that take turns."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        # The calls that have the turn or wait for it.
        self.call_count = 0
        # Interrupts the read that is under way.
        self.reading: asyncio.Timeout | None = None

    def hurry(self) -> None:
        """Limit the time of the current read, if another call waits."""
        if self.call_count > 1 and self.reading is not None and self.reading.when() is None:
            self.reading.reschedule(asyncio.get_running_loop().time() + READ_TIME_MAX_S)


# By the client's address, and by whether the calls are streams.  Empty lines are left out.
Lines = dict[tuple[str, bool], _Line]


class Turn:
    """The read of one untrusted request.  A large request keeps the turn until `close`."""

    def __init__(self, lines: Lines, address: str, *, is_stream: bool, needs_login: bool) -> None:
        self._lines = lines
        self._key = (address, is_stream)
        self._needs_login = needs_login
        # None unless the call is in the line.
        self._line: _Line | None = None
        self._has_turn = False

    async def read(self, context: StreamContext) -> Any:
        """Return the request, or EOF.  Raises Overloaded and InvalidRequest."""
        line = self._lines.setdefault(self._key, _Line())
        self._line = line
        line.call_count += 1
        line.hurry()
        try:
            async with asyncio.timeout(WAIT_TIME_MAX_S):
                self._has_turn = await line.turn.acquire()
            async with asyncio.timeout(None) as line.reading:
                line.hurry()
                data = await context.read()
        except TimeoutError:
            queue = "requests of this connection that are read before their permissions are known"
            raise Overloaded(queue=queue, limit=READ_COUNT_MAX) from None
        finally:
            if self._has_turn:
                line.reading = None
        if data is grpc.aio.EOF or len(data) <= SMALL_SIZE_MAX:
            self.close()
        elif not self._needs_login:
            # Such a call may stay open for ever.
            problem = f"has {len(data)} bytes, and an unauthenticated call at most {SMALL_SIZE_MAX}"
            raise InvalidRequest("request", problem)
        return data

    def close(self) -> None:
        """Leave the line."""
        line = self._line
        if line is None:
            return
        self._line = None
        if self._has_turn:
            line.turn.release()
        line.call_count -= 1
        if not line.call_count:
            del self._lines[self._key]


class UntrustedContext(StreamContext):
    """The context of a stream that reads in turns, until a new rule gives its caller a right."""

    def __init__(
        self, lines: Lines, context: StreamContext, origin: Origin, access: Access | None
    ) -> None:
        """Wrap a context.  `access` is None for a call that needs no login."""
        self._lines = lines
        self._context = context
        self._origin = origin
        self._access = access

    async def read(self) -> Any:
        access = self._access
        if access is not None and not access.is_untrusted:
            return await self._context.read()
        turn = Turn(self._lines, self.peer(), is_stream=True, needs_login=access is not None)
        with closing(turn):
            return await turn.read(self._context)

    def origin(self) -> Origin:
        return self._origin

    def peer(self) -> str:
        return self._context.peer()

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        return self._context.auth_context()

    def invocation_metadata(self) -> Metadata:
        return self._context.invocation_metadata()

    async def send_initial_metadata(self, metadata: tuple[()]) -> None:
        await self._context.send_initial_metadata(metadata)

    async def write(self, response: Response) -> None:
        await self._context.write(response)

    async def write_all(self, responses: Iterable[Response]) -> None:
        await self._context.write_all(responses)

    async def abort(self, code: grpc.StatusCode, details: str, trailers: Metadata) -> NoReturn:
        await self._context.abort(code, details, trailers)
