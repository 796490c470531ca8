"""Declares routes, and converts between HTTP and their typed handlers.

A handler's annotations are its contract.  It takes `call`, the parameters of its path as text, and
optionally `query` and `body`.  A body of type `bytes` is passed as it is.  The handler returns a
struct, a response such as an `EventStream`, or None.
"""

import asyncio
import logging
import typing
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any
from urllib.parse import parse_qsl, unquote

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from distlog import errors
from distlog.api.status import CODES, shortened
from distlog.base.tasks import INCIDENT_ID_SIZE, refusal_for
from distlog.base.texts import decode_text
from distlog.errors import DistlogError, InvalidRequest
from distlog.server.common.gate import Access
from distlog.server.http.gateway import Caller
from distlog.server.http.limits import ConsoleLimits, Quota
from distlog.server.http.schemas import Error
from distlog.server.http.validation import explain

logger = logging.getLogger("distlog.server.console")

JSON = "application/json"
BYTES = "application/octet-stream"
EVENTS = "text/event-stream"
# Limit of the strings in a JSON body.
# The largest body could have a million objects, which would hold up the event loop.
STRING_COUNT_MAX = 100_000
# The HTTP status for each gRPC code.
STATUSES = {
    "INVALID_ARGUMENT": 400,
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "NOT_FOUND": 404,
    "ALREADY_EXISTS": 409,
    "FAILED_PRECONDITION": 409,
    "OUT_OF_RANGE": 416,
    "RESOURCE_EXHAUSTED": 429,
    "INTERNAL": 500,
    "DATA_LOSS": 500,
    "UNAVAILABLE": 503,
    "ABORTED": 504,
}
# The errors for which HTTP has a more precise status.
OWN_STATUSES = {errors.RecordTooLarge: 413, errors.StorageFull: 507}


class HttpRefusal(Exception):
    """An InvalidRequest for which HTTP has a status of its own."""

    def __init__(self, status: int, field: str, problem: str) -> None:
        super().__init__(problem)
        self.status = status
        self.error = InvalidRequest(field, problem)


@dataclass(slots=True)
class Call:
    """One request."""

    request: Request
    caller: Caller
    # Names the request in the audit log.
    method: str
    # Releases quotas when the client has taken the response.
    held: ExitStack
    response_headers: dict[str, str] = field(default_factory=dict)
    # When the request began to read records, whose bytes and time count against quotas; None if it
    # reads no records.
    reading_since_s: float | None = None
    # The bytes that a streamed response may send before it first waits for quotas.
    unpaused_size: int = 0
    # Why the request's filter could not decode some record; "" if it decoded all.
    undecoded: str = ""

    def note_undecoded(self, problem: str) -> None:
        """Keep the first reason why the filter could not decode a record."""
        self.undecoded = self.undecoded or problem


@dataclass(frozen=True)
class Route:
    """One operation of the API.  The handler's docstring describes it."""

    method: str
    path: str
    handler: Callable[..., Awaitable[Any]]
    status: int = 200
    # Descriptions of the optional headers that the handler reads, by name.
    headers: dict[str, str] = field(default_factory=dict)
    # Whether the body holds records, and so may be large.
    takes_records: bool = False
    # Whether callers may use the route even if the node refuses them everywhere else.
    is_public: bool = False

    @cached_property
    def types(self) -> dict[str, Any]:
        return typing.get_type_hints(self.handler, include_extras=True)

    async def respond(self, call: Call, limits: ConsoleLimits, bodies: Quota) -> Response:
        """Validate the request, run the handler, and encode its result.

        Raises DistlogError and HttpRefusal.
        """
        request = call.request
        try:
            arguments: dict[str, Any] = {
                name: unquote(value, errors="strict") for name, value in request.path_params.items()
            }
            query = request.scope["query_string"].decode()
            pairs = parse_qsl(query, keep_blank_values=True, errors="strict")
        except UnicodeDecodeError:
            raise InvalidRequest("url", "is not UTF-8") from None
        pairs = _fill_placeholders(arguments, pairs)
        if "query" in self.types:
            arguments["query"] = _query_of(pairs, self.types["query"])
        elif pairs:
            raise InvalidRequest("query", "this operation has no parameters")
        if "body" in self.types:
            size_max = limits.records_body_size_max if self.takes_records else limits.body_size_max
            if self.is_public:
                size_max = limits.login_size_max
                bodies = Quota("the bytes of a login request", size_max)
            arguments["body"] = await body_of(call, self.types["body"], size_max, bodies)
        result = await self.handler(call, **arguments)
        if isinstance(result, Response):
            return result
        if result is None:
            return Response(None, self.status, call.response_headers)
        return json_response(result, self.status, call.response_headers)


def _fill_placeholders(
    arguments: dict[str, Any], pairs: list[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Replace each `-` in the path by the query parameter of that name.  Return the other pairs.

    Browsers and proxies rewrite a path that has `..` or an encoded slash, but leave the query
    alone.
    """
    others = []
    for name, value in pairs:
        if arguments.get(name) == "-":
            arguments[name] = value
        else:
            others.append((name, value))
    return others


def _query_of(pairs: list[tuple[str, str]], kind: Any) -> Any:
    values = dict(pairs)
    if len(values) < len(pairs):
        raise InvalidRequest("query", "has a duplicate parameter")
    try:
        return msgspec.convert(values, kind, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequest("query", explain(error, kind, is_query=True)) from None


async def body_of(call: Call, kind: Any, size_max: int, bodies: Quota) -> Any:
    """Read and decode the body of a request, within the limits.

    Raises DistlogError and HttpRefusal.
    """
    headers = call.request.headers
    media_type = headers.get("content-type", "").partition(";")[0].strip().lower()
    if kind is not bytes and media_type != JSON:
        raise HttpRefusal(
            415, "Content-Type", f"must be {JSON}: with curl, add -H 'Content-Type: {JSON}'"
        )
    if headers.get("content-encoding", "identity") != "identity":
        raise HttpRefusal(415, "Content-Encoding", "is not supported: send the body uncompressed")
    too_large = HttpRefusal(413, "body", f"must have at most {size_max} bytes")
    if int(headers.get("content-length", 0)) > size_max:
        raise too_large
    data = bytearray()
    with ExitStack() as arriving:
        async for part in call.request.stream():
            if len(data) + len(part) > size_max:
                raise too_large
            arriving.close()
            data += part
            arriving.enter_context(bodies.hold(call.caller.subject, len(data)))
    call.held.enter_context(bodies.hold(call.caller.subject, len(data)))
    if kind is bytes:
        return bytes(data)
    try:
        text = decode_text(bytes(data))
    except ValueError as error:
        raise InvalidRequest("body", str(error)) from None
    # Every object has a name in quotes, and quotes within a string are escaped.
    excess_count = text.count('"') - 2 * STRING_COUNT_MAX
    if excess_count > 0 and excess_count > text.count('\\"'):
        raise InvalidRequest(
            "body", f"has more than {STRING_COUNT_MAX} names and strings: send fewer at a time"
        )
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidRequest("body", explain(error, kind)) from None


def json_response(value: Any, status: int = 200, headers: dict[str, str] | None = None) -> Response:
    return Response(msgspec.json.encode(value) + b"\n", status, headers, JSON)


def status_of(error: DistlogError) -> int:
    """Return the HTTP status of an error whose class is in CODES."""
    return OWN_STATUSES.get(type(error)) or STATUSES[CODES[type(error)].name]


def error_body(error: DistlogError) -> Error:
    metadata = {name: shortened(value) for name, value in error.metadata().items()}
    return Error(error.reason, shortened(str(error)), metadata)


def attachment(name: str) -> dict[str, str]:
    """Return the headers that make a browser save a response and never show it.

    The name must need no escapes.
    """
    return {"content-type": BYTES, "content-disposition": f'attachment; filename="{name}"'}


class Download(Response):
    """A file of unknown size.

    An error breaks the connection, so that nobody mistakes a part of the file for the whole.
    """

    def __init__(self, name: str, parts: AsyncIterator[bytes], access: Access) -> None:
        self._name = name
        self._parts = parts
        self._access = access

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = [(name.encode(), text.encode()) for name, text in attachment(self._name).items()]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        try:
            # `send` may wait long for a quota.
            async with self._access.watched():
                async for part in self._parts:
                    await send({"type": "http.response.body", "body": part, "more_body": True})
        except DistlogError as error:
            logger.info("a download broke off name=%s problem=%s", self._name, error)
            scope["state"]["connection"].abort()
            scope["state"]["connection"].interrupt()
            await asyncio.sleep(0)
        else:
            await send({"type": "http.response.body"})


Write = Callable[[bytes], Awaitable[None]]


class EventStream(Response):
    """Server-Sent Events.  An error ends the stream with the event `failure`."""

    def __init__(
        self, run: Callable[[Write], Awaitable[None]], random_bytes: Callable[[int], bytes]
    ) -> None:
        """Create the response.  `run(write)` writes the events, and returns at their end."""
        self._run = run
        self._random_bytes = random_bytes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def write(data: bytes, *, more_body: bool = True) -> None:
            await send({"type": "http.response.body", "body": data, "more_body": more_body})

        # The second header keeps nginx from holding events back.
        headers = [(b"content-type", EVENTS.encode()), (b"x-accel-buffering", b"no")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        try:
            await self._run(write)
            await write(b"", more_body=False)
        except Exception as error:
            refusal = refusal_for(error, logger, self._random_bytes(INCIDENT_ID_SIZE).hex())
            await write(event("failure", error_body(refusal)), more_body=False)


def event(name: str, data: Any, event_id: str = "") -> bytes:
    """Return one event.

    Compact JSON has no line breaks, so a record cannot end the event early.
    """
    head = f"id: {event_id}\nevent: {name}\n" if event_id else f"event: {name}\n"
    return b"%sdata: %s\n\n" % (head.encode(), msgspec.json.encode(data))
