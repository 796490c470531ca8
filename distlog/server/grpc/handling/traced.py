"""The spans of gRPC calls.

A call with one response has one span.  A stream that writes has one span for each request.
Streams themselves have no span, since they last as long as their clients.  The frequent calls by
which clients find the leader have no span either.
"""

from collections import deque

from google.protobuf.descriptor import MethodDescriptor

from distlog.base.tracing.spans import SERVED, Parent, Span, SpanKind, Tracer
from distlog.server.common.gate import DEFAULT_TOPIC
from distlog.server.grpc.handling.context import Context

OK = "OK"
UNKNOWN = "UNKNOWN"
PRODUCE_STREAM = "log.v1.Log/ProduceStream"
PRODUCE_BATCH = "log.v1.Log/ProduceBatch"
# The codes that count as faults of the server, by OpenTelemetry's semantic conventions.  All other
# codes are faults of the caller.
FAULTS = ("UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS")


def begin_call(tracer: Tracer, method: MethodDescriptor, context: Context) -> Span | None:
    """Begin the span of a call, for its handler to run in; None: the call is not sampled."""
    name = f"{method.containing_service.full_name}/{method.name}"
    span = begin(tracer, name, tracer.parent_in(context.invocation_metadata() or ()))
    SERVED.set(span)
    return span


def begin(tracer: Tracer, name: str, parent: Parent | None) -> Span | None:
    """Begin the span of a call or a request; None: it is not sampled."""
    return tracer.begin(
        name, SpanKind.SERVER, parent, {"rpc.system.name": "grpc", "rpc.method": name}
    )


def note_topic(topic: str, record_count: int) -> None:
    """Add the topic and the number of records to the current span."""
    span = SERVED.get()
    if span is not None:
        span.note(
            {
                "messaging.destination.name": topic or DEFAULT_TOPIC,
                "messaging.batch.message_count": record_count,
            }
        )


def end_call(span: Span, code: str) -> None:
    """End the span of a call."""
    SERVED.set(None)
    end(span, code)


def end(span: Span, code: str) -> None:
    """End a span with the status code of the response."""
    span.note({"rpc.response.status_code": code})
    if code in FAULTS:
        span.end(code)
    else:
        if code != OK:
            span.note({"error.type": code})
        span.end()


class RequestSpans:
    """The spans of the requests of one stream, which are answered in order.

    Use this class only if the tracer is on.
    """

    def __init__(self, tracer: Tracer, method: str, context: Context) -> None:
        self._tracer = tracer
        self._method = method
        self._parent = tracer.parent_in(context.invocation_metadata() or ())
        # Spans of unanswered requests, the oldest first; None: the request is not sampled, or could
        # not be read.
        self._open: deque[Span | None] = deque()

    def taken(self) -> None:
        """Count a request that has arrived, before it is parsed."""
        SERVED.set(None)
        self._open.append(None)

    def begin(self, topic: str, record_count: int, traceparent: str = "") -> None:
        """Begin the span of the latest request.

        Args:
            traceparent: The parent that the request names; "": the parent of the stream.
        """
        parent = self._tracer.parent_of(traceparent) if traceparent else self._parent
        span = begin(self._tracer, self._method, parent)
        if span is not None:
            SERVED.set(span)
            note_topic(topic, record_count)
            self._open[-1] = span

    def answered(self, code: str = OK) -> None:
        """End the span of the oldest request, with the code of its response."""
        span = self._open.popleft()
        if span is not None:
            end(span, code)

    def close(self) -> None:
        """End all spans: the stream is over."""
        for span in self._open:
            if span is not None:
                end(span, UNKNOWN)
        self._open.clear()
