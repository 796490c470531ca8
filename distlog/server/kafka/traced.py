"""The spans of Kafka requests: one for each request that writes or administers.

Kafka's protocol has no trace context, so each span begins a trace.  The frequent requests for metadata and new records have no span.
"""

from __future__ import annotations

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from distlog.base.tracing.spans import SERVED, Span, SpanKind, Tracer
from distlog.server.kafka import apis
from distlog.server.kafka.error_codes import Code

if TYPE_CHECKING:
    from distlog.server.kafka.connection import Request

# Traced requests that are not administrative.
TRACED = (apis.PRODUCE, apis.INIT_PRODUCER_ID, apis.LIST_OFFSETS, apis.DESCRIBE_CONFIGS)


def begin(tracer: Tracer, request: Request) -> Span | None:
    """Begin the span of a request; None: it has none, or is not sampled."""
    api = request.api
    if not api.operation.is_administrative and api.key not in TRACED:
        return None
    method = {"rpc.system.name": "kafka", "rpc.method": api.name}
    return tracer.begin(f"kafka/{api.name}", SpanKind.SERVER, None, method)


def end(span: Span, request: Request) -> None:
    """End the span of a request with its first error."""
    code = Code(request.error).name
    span.note({"rpc.response.status_code": code})
    if request.error == Code.UNKNOWN_SERVER_ERROR:
        span.end(code)
        return
    if request.error:
        span.note({"error.type": code})
    span.end()


async def within(span: Span, work: Coroutine[Any, Any, None]) -> None:
    """Run the rest of a request within its span."""
    SERVED.set(span)
    await work
