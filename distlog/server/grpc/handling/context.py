"""The call that a handler gets, and the protocols of its context.

A call comes from gRPC, through a relay, from the HTTP API, or from a program that embeds the node.
Each of these four has its own context, and mypy checks them against the protocols here.  The
`Origin` of a call says how they differ.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, NoReturn, Protocol

import grpc
from google.protobuf.message import Message
from msgspec import Struct

from distlog.security.users import User
from distlog.server.common.gate import Access, Connection

Metadata = Sequence[tuple[str, str | bytes]]
# A handler that serializes a large response itself saves copies of it.
Response = Message | bytes


def encoded(response: Response) -> bytes:
    """Return a response as it is sent."""
    return response if isinstance(response, bytes) else response.SerializeToString()


class Context(Connection, Protocol):
    """The part that every call has."""

    def origin(self) -> Origin:
        """Return how the call has reached the node."""

    def invocation_metadata(self) -> Metadata:
        """Return the client's headers."""

    async def abort(self, code: grpc.StatusCode, details: str, trailers: Metadata, /) -> NoReturn:
        """End the call with a status."""


class StreamContext(Context, Protocol):
    """The part that a stream has.  The HTTP API opens no streams."""

    async def send_initial_metadata(self, metadata: tuple[()], /) -> None:
        """Tell the client that its stream has begun."""

    async def read(self) -> Any:
        """Return the next request as bytes, or `grpc.aio.EOF`."""

    async def write(self, response: Response, /) -> None:
        """Send a response, and return when there is room for another."""

    async def write_all(self, responses: Iterable[Response], /) -> None:
        """As `write`, for responses that may leave together."""
        for response in responses:
            await self.write(response)


class GrpcContext(StreamContext, Protocol):
    """The part that only the calls of gRPC's clients have.  Handlers get it through `Origin`."""

    def time_remaining(self) -> float | None:
        """Return the seconds until the client's deadline; None if it has none."""

    def add_done_callback(self, callback: Callable[[Any], object], /) -> None:
        """Call back when the response has been sent, or the call has failed."""


class Origin(Struct, frozen=True):
    """How a call has reached this node."""

    # As in `GrpcContext`; None for a call of the HTTP API.  `distlog.open` has only the first.
    time_remaining: Callable[[], float | None] | None = None
    add_done_callback: Callable[[Callable[[Any], object]], None] | None = None
    # The id of the node that has relayed a gRPC call; "" for a direct call.
    entry_node: str = ""
    # The HTTP API refuses a call that exceeds its quota, whereas gRPC delays it.
    is_http: bool = False
    # How long an HTTP caller would rather wait for its quota; None if it has not said.
    quota_wait_s: int | None = None
    # The user whose login the HTTP API has checked already.
    user: User | None = None


class CallIn[AnyContext: Context](Struct, frozen=True):
    """The second argument of every handler that has a request."""

    context: AnyContext
    origin: Origin
    # None if the caller may do everything.  So there is no default.
    access: Access | None


Call = CallIn[Context]
StreamCall = CallIn[StreamContext]
# A method of a service takes (request, call).  If it reads a stream of requests, it gets
# (access, context) instead, and checks each request itself.
# `Calls` wraps it into a handler that takes (bytes of the request, context), and that reads the
# request from the context if it gets None.  Both return the only response, or None for a stream.
Handler = Callable[..., Awaitable[Any]]
