"""OpenTelemetry spans for the client's writes, and the trace context that it sends to the nodes."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import grpc.aio

from distlog.base.tracing.spans import NO_TRACER, Attributes, Parent, Span, SpanKind, Tracer
from distlog.client.process.forks import FORKS
from distlog.client.transport.nodes import RemoteNode, UnaryCall, call_name
from distlog.client.values import DEFAULT_TOPIC
from distlog.errors import DistlogError

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

CANCELLED = "CANCELLED"
FAILED = "FAILED"


def tracer_of(provider: TracerProvider | None) -> Tracer:
    """Return a tracer of `provider`, or of the program's current provider if that is None.

    Does not import OpenTelemetry unless the program has imported it.
    """
    if provider is None and "opentelemetry.trace" not in sys.modules:
        return NO_TRACER
    with FORKS.lock:
        from distlog.base.tracing import recording

    return recording.tracer_of(provider)


def begin_send(tracer: Tracer, topic: str, parent: Parent | None) -> Span | None:
    """Begin the span of a send, which lasts until the acknowledgement; None if not sampled."""
    name = topic or DEFAULT_TOPIC
    return tracer.begin(
        f"send {name}",
        SpanKind.PRODUCER,
        parent,
        {
            "messaging.system": "distlog",
            "messaging.operation.name": "send",
            "messaging.operation.type": "send",
            "messaging.destination.name": name,
        },
    )


async def sent(span: Span, sending: Awaitable[int]) -> int:
    """Await the offset and end the span with it, or with the error."""
    try:
        offset = await sending
    except BaseException as error:
        span.end(problem_of(error))
        raise
    span.note({"distlog.offset": offset})
    span.end()
    return offset


@contextmanager
def transacting(tracer: Tracer, parent: Parent | None, record_count: int) -> Iterator[Span | None]:
    """Record the commit of a transaction; the span is None if it is not sampled."""
    about: Attributes = {
        "messaging.system": "distlog",
        "messaging.operation.name": "transaction",
        "messaging.operation.type": "send",
        "messaging.batch.message_count": record_count,
    }
    span = tracer.begin("transaction", SpanKind.PRODUCER, parent, about)
    try:
        yield span
    except BaseException as error:
        if span is not None:
            span.end(problem_of(error))
        raise
    if span is not None:
        span.end()


async def attempt[Request, Response](
    span: Span | None,
    node: RemoteNode,
    call: UnaryCall[Request, Response],
    request: Request,
    timeout_s: float,
    metadata: tuple[tuple[str, str], ...] = (),
) -> Response:
    """Make a call of the node's stub `log`; return the response.

    Args:
        span: The parent of the call's span, whose trace the node continues; None if not traced.
    """
    if span is None:
        return await call(request, timeout=timeout_s, metadata=metadata)
    with attempted(span, node, call_name(request)) as own:
        return await call(request, timeout=timeout_s, metadata=(*own.metadata, *metadata))


@contextmanager
def attempted(span: Span, node: RemoteNode, method: str) -> Iterator[Span]:
    """Record one call to one node as a child of `span`."""
    name = f"log.v1.Log/{method}"
    about = {"rpc.system.name": "grpc", "rpc.method": name, "server.address": node.address}
    own = span.child(name, SpanKind.CLIENT, about)
    try:
        yield own
    except grpc.aio.AioRpcError as failure:
        own.note({"rpc.response.status_code": failure.code().name})
        own.end(failure.code().name)
        raise
    except BaseException as error:
        own.end(problem_of(error))
        raise
    own.note({"rpc.response.status_code": "OK"})
    own.end()


def problem_of(error: BaseException) -> str:
    """Return the error type for a span that ends with `error`."""
    if isinstance(error, DistlogError):
        return error.reason
    return CANCELLED if isinstance(error, asyncio.CancelledError) else FAILED
