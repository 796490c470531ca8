"""The protocol for traces, and the tracer that records nothing.

A caller checks `is_on` once per request, and keeps the span that it gets.
If that span is None, the request is not traced.
"""

from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from types import MappingProxyType
from typing import Any, Protocol

# A trace context between nodes: 16 bytes of trace id, 8 of span id and one of flags, like in a W3C
# traceparent.
CONTEXT_SIZE = 25

# The names and the sizes of the W3C headers.  Version 00 of traceparent has 55 characters, and
# later versions may have more.
TRACE_PARENT = "traceparent"
TRACE_STATE = "tracestate"
TRACE_PARENT_SIZE_MAX = 128
TRACE_STATE_SIZE_MAX = 512

Attributes = Mapping[str, str | int | bool]
NO_ATTRIBUTES: Attributes = MappingProxyType({})
# A possible parent of a span, in the representation of its tracer.
Parent = Any
Metadata = tuple[tuple[str, str], ...]


class SpanKind(Enum):
    """The role of a span in a call."""

    INTERNAL = "internal"
    SERVER = "server"
    CLIENT = "client"
    PRODUCER = "producer"


class Span(Protocol):
    """A recorded operation with a duration.  End it once; later calls have no effect."""

    @property
    def context(self) -> bytes:
        """Return the CONTEXT_SIZE bytes with which another node can continue the trace."""

    @property
    def traceparent(self) -> str:
        """Return the context in the W3C format."""

    @property
    def metadata(self) -> Metadata:
        """Return the context as metadata of a gRPC call."""

    @property
    def ids(self) -> tuple[str, str]:
        """Return the trace id and the span id in hexadecimal."""

    def child(
        self, name: str, kind: SpanKind = SpanKind.INTERNAL, attributes: Attributes = NO_ATTRIBUTES
    ) -> Span:
        """Begin a child span."""

    def then(self, name: str) -> None:
        """Begin the last child span, which ends together with this one."""

    def note(self, attributes: Attributes) -> None:
        """Add attributes."""

    def event(self, name: str, attributes: Attributes = NO_ATTRIBUTES) -> None:
        """Record an event at this moment."""

    def link(self, other: Span) -> None:
        """Link to a span of another trace that shares its work with this one."""

    def end(self, problem: str = "") -> None:
        """End the span.

        Args:
            problem: "" for success, or one of a few fixed words.  Never pass a text that may quote
                a record.
        """


class Tracer(Protocol):
    """Creates the spans of a node or client."""

    @property
    def is_on(self) -> bool:
        """Tell whether it can record anything."""

    def begin(
        self, name: str, kind: SpanKind, parent: Parent | None, attributes: Attributes
    ) -> Span | None:
        """Begin a span.

        Without a parent, it starts a new trace.  Returns None if the trace is not sampled.
        """

    def go_on(
        self, context: bytes, name: str, kind: SpanKind, attributes: Attributes
    ) -> Span | None:
        """Begin a span in a trace of another node.

        Returns None if the trace is not sampled, or the context is invalid.
        """

    def parent_here(self) -> Parent | None:
        """Return the current span of the calling program; None if there is none."""

    def parent_in(self, metadata: Iterable[tuple[str, Any]]) -> Parent | None:
        """Return the parent in the metadata of a call; None if there is none, or it is invalid."""

    def parent_of(self, traceparent: str) -> Parent | None:
        """Return the parent in a field of a request; None if there is none, or it is invalid."""


class NoTracer:
    """Records nothing."""

    is_on = False

    def begin(
        self, name: str, kind: SpanKind, parent: Parent | None, attributes: Attributes
    ) -> Span | None:
        return None

    def go_on(
        self, context: bytes, name: str, kind: SpanKind, attributes: Attributes
    ) -> Span | None:
        return None

    def parent_here(self) -> Parent | None:
        return None

    def parent_in(self, metadata: Iterable[tuple[str, Any]]) -> Parent | None:
        return None

    def parent_of(self, traceparent: str) -> Parent | None:
        return None


NO_TRACER = NoTracer()

# The span of the current call, for its handler and for the log.
SERVED: ContextVar[Span | None] = ContextVar("served", default=None)


@dataclass(slots=True)
class SpanCounts:
    """Number of spans since the start, by outcome."""

    exported: int = 0
    # Lost because the queue was full, or the node stopped.
    dropped: int = 0
    # Lost because the exporter could not send them.
    failed: int = 0
    # Spans in the queue or being sent, and their limit.
    waiting: int = 0
    waiting_max: int = 0
