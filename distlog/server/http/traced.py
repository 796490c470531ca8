"""Continues the trace of an HTTP request at the leader.

A request that becomes a gRPC call gets that call's span.  An append is no gRPC call, so it has a
span of its own.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from starlette.datastructures import Headers

from distlog.base.tracing.spans import (
    SERVED,
    TRACE_PARENT,
    TRACE_PARENT_SIZE_MAX,
    TRACE_STATE,
    TRACE_STATE_SIZE_MAX,
    Metadata,
    SpanKind,
    Tracer,
)
from distlog.errors import DistlogError

SIZES_MAX = {TRACE_PARENT: TRACE_PARENT_SIZE_MAX, TRACE_STATE: TRACE_STATE_SIZE_MAX}


def trace_in(headers: Headers) -> Metadata:
    """Return the headers with a trace context, except those that are too long or repeated."""
    if TRACE_PARENT not in headers:
        return ()
    # The standard lets a sender split the state, and makes a joined parent invalid.
    joined = ((name, ",".join(headers.getlist(name))) for name in SIZES_MAX)
    return tuple((name, text) for name, text in joined if 0 < len(text) <= SIZES_MAX[name])


@contextmanager
def served(tracer: Tracer, method: str, trace: Metadata) -> Iterator[None]:
    """Record the block as the span of a request.  `method` is like "POST /v1/topics/{topic}"."""
    verb, _, route = method.partition(" ")
    attributes = {"http.request.method": verb, "http.route": route}
    span = tracer.begin(method, SpanKind.SERVER, tracer.parent_in(trace), attributes)
    if span is None:
        yield
        return
    SERVED.set(span)
    try:
        yield
    except BaseException as error:
        span.end(error.reason if isinstance(error, DistlogError) else "UNKNOWN")
        raise
    else:
        span.end()
    finally:
        SERVED.set(None)
