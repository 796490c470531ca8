"""An API with its handler, and one request from its header to its response."""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

from msgspec.structs import replace

from distlog.base.tracing.spans import Span
from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.gate import Access
from distlog.server.common.quotas import Meter
from distlog.server.kafka.handling.caller import Caller
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import ELEMENTS_PER_STEP
from distlog.server.kafka.messages.api_versions import API_VERSIONS
from distlog.server.kafka.wire.codec import (
    INT32,
    MalformedRequest,
    decode,
    encode,
    encode_array,
    skip_tagged_fields,
    structure_arrays,
)
from distlog.server.kafka.wire.schema import Message, Schema

# The header of a request: API key, version, correlation id, size of the client id.
HEADER = struct.Struct(">hhih")
ENDS_EARLY = "a request ends within its header"
# Clients wait as long as a response says, even if their quota is raised meanwhile.
THROTTLE_MAX_S = 60.0
# An encoded response with its header; empty: the client gets none.
Parts = Sequence[bytes | memoryview]
# The coroutine that continues a request; None: there is none.  It must end before the next request
# of the connection begins.
Rest = Coroutine[Any, Any, None] | None


@dataclass(slots=True, eq=False, repr=False)
class Api[RequestBody: Message, ResponseBody: Message]:
    """A type of request that the node serves, in versions `first` to `last`."""

    schema: Schema[RequestBody, ResponseBody]
    first: int
    last: int
    # The row in the table of permissions.
    operation: Operation
    # The handler, which returns the response.
    # It runs after the responses to all earlier requests of the connection.
    handle: (
        Callable[[KafkaContext, Request, RequestBody], Awaitable[ResponseBody | Parts]] | None
    ) = None
    _: KW_ONLY
    # Replaces `handle` for a pipelined API.
    # It runs when the request arrives, and calls `request.respond` later.
    begin: Callable[[KafkaContext, Request, RequestBody], Rest] | None = None
    # Replaces `begin` for Produce, which reads its own frame.
    # The last argument tells whether the frame is safe from being overwritten.
    begin_with_records: Callable[[KafkaContext, Request, memoryview, bool], Rest] | None = None
    # The request waits for an event, and is useless without its response.
    # The node drops the request when its client has gone.
    waits: bool = False
    # True if the request may wait for minutes, so the node watches for a disconnect.
    waits_long: bool = False
    # Whether a client may send the request while it logs in.
    is_for_login: bool = False
    # The request has a span.  Administrative requests have a span even without this flag.
    is_traced: bool = False
    key: int = field(init=False)
    name: str = field(init=False)
    # The name in the audit log.
    method: str = field(init=False)
    # The request may be large, and counts against the memory budget for writes.
    has_records: bool = field(init=False)

    def __post_init__(self) -> None:
        handlers = self.handle, self.begin, self.begin_with_records
        assert handlers.count(None) == 2, "an API has one handler"
        assert 0 <= self.first <= self.last <= self.schema.last, "the versions are declared"
        self.key = self.schema.key
        self.name = self.schema.name
        self.method = f"kafka.{self.name}"
        self.has_records = self.begin_with_records is not None


class Request:
    """A request, until its response is sent."""

    __slots__ = (
        "_flush",
        "api",
        "began_at_s",
        "body_position",
        "caller",
        "client_id",
        "closes_connection",
        "correlation_id",
        "error",
        "expire",
        "expires_at_s",
        "has_fetched",
        "is_flexible",
        "is_supported",
        "meter",
        "parts",
        "retries_until_s",
        "scope_refusal",
        "size",
        "span",
        "throttle_s",
        "version",
    )

    def __init__(
        self,
        frame: memoryview,
        apis: Mapping[int, Api[Any, Any]],
        caller: Caller,
        began_at_s: float,
        flush: Callable[[], None],
    ) -> None:
        """Read the header.

        Args:
            flush: Sends all responses that are next in order.

        Raises:
            MalformedRequest: The header is incomplete, or names an unsupported API or version.
        """
        try:
            key, version, self.correlation_id, id_size = HEADER.unpack_from(frame)
        except struct.error:
            raise MalformedRequest(ENDS_EARLY) from None
        position = HEADER.size + max(id_size, 0)
        if position > len(frame) or id_size < -1:
            raise MalformedRequest(ENDS_EARLY)
        api = apis.get(key)
        if api is None:
            raise MalformedRequest(f"API {key} is not supported, and was not announced")
        # False only for an ApiVersions, which a client may send in any version.
        # The node treats an ApiVersions of an unknown version as version 0.
        self.is_supported = api.first <= version <= api.last
        if not self.is_supported:
            if key != API_VERSIONS.key:
                problem = f"version {version} of {api.name} is not supported, and was not announced"
                raise MalformedRequest(problem)
            version = 0
        self.is_flexible = version >= api.schema.flexible_from
        if self.is_flexible:
            try:
                position = skip_tagged_fields(frame, position) if frame[position] else position + 1
            except IndexError:
                raise MalformedRequest(ENDS_EARLY) from None
        self.api = api
        self.version = version
        self.body_position = position
        # Set by `read`.
        self.client_id = b""
        self.caller = caller
        self.size = len(frame)
        self.began_at_s = began_at_s
        # An administrative request waits for a leader until this time.
        self.retries_until_s = began_at_s
        # Why this data shard must not answer (steps/scopes.py); None: it may.
        self.scope_refusal: DistlogError | None = None
        self._flush = flush
        # The response, with its size in front; None: there is none yet; empty: the client wants
        # none.
        self.parts: Parts | None = None
        # The connection closes after the response.
        self.closes_connection = False
        # None: the request is not traced.
        self.span: Span | None = None
        # The meter of the client's quotas; None: there are no quotas.
        self.meter: Meter | None = None
        # The throttling pause that the response announces.
        self.throttle_s = 0.0
        # The response has records, so it counts against the read quota.
        self.has_fetched = False
        # The first error in the response, for metrics.
        self.error = 0
        # If there is no response at this time, the connection calls `expire`.
        self.expires_at_s = float("inf")
        # None: the request has no deadline, or has its response already.
        self.expire: Callable[[], object] | None = None

    def read(self, frame: bytes, element_count_max: int) -> Message:
        """Return the body.  Raises MalformedRequest."""
        _, _, _, client_id_size = HEADER.unpack_from(frame)
        self.client_id = frame[HEADER.size : HEADER.size + client_id_size]
        kind: type[Message] = self.api.schema.request
        body = frame[self.body_position :]
        return decode(kind, self.version, self.is_flexible, body, element_count_max)

    def access(self, operation: Operation | None = None) -> Access | None:
        """Return the `Access` that checks permissions; None: the request needs no check.

        Args:
            operation: The operation to check; None: the operation of the API.
        """
        api = self.api
        own = api.operation
        return self.caller.enter(
            api.method, operation or own, own.is_administrative, waits=api.waits_long
        )

    def check_scope(self) -> None:
        """Raise the error of a data shard that must not answer, such as NotLeader."""
        if self.scope_refusal is not None:
            raise self.scope_refusal

    @property
    def throttle_time_ms(self) -> int:
        return round(1000 * min(self.throttle_s, THROTTLE_MAX_S))

    def note(self, error: int) -> int:
        """Remember the first error of the response; return `error`."""
        if error and not self.error:
            self.error = error
        return error

    def response_header(self) -> bytes:
        # The header of an ApiVersions response never has tagged fields: the client does not know
        # yet which versions the node supports.
        has_tags = self.is_flexible and self.api.key != API_VERSIONS.key
        return INT32.pack(self.correlation_id) + (b"\0" if has_tags else b"")

    def encode(self, response: Message) -> Parts:
        return (self.response_header() + encode(response, self.version, self.is_flexible),)

    async def encode_in_steps(self, response: Message) -> Parts:
        """Encode a response, and let other tasks run between the elements of long arrays."""
        version = self.version
        is_flexible = self.is_flexible
        for name in structure_arrays(type(response)):
            elements = getattr(response, name)
            if isinstance(elements, list) and len(elements) > ELEMENTS_PER_STEP:
                rows = []
                for first in range(0, len(elements), ELEMENTS_PER_STEP):
                    some = elements[first : first + ELEMENTS_PER_STEP]
                    rows += [encode(element, version, is_flexible) for element in some]
                    await asyncio.sleep(0)
                response = replace(response, **{name: encode_array(rows, is_flexible)})
        return self.encode(response)

    def respond(self, parts: Parts) -> None:
        """Send the response after all earlier responses."""
        self.parts = (INT32.pack(sum(map(len, parts))), *parts) if parts else parts
        self.expires_at_s = float("inf")
        # `expire` refers back to the request.  Breaking the cycle frees both without the collector.
        self.expire = None
        self._flush()
