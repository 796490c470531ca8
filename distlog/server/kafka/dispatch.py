"""Runs the handler of a request, within the request's tracing span.

Requests that write or administer have a span.  Kafka's protocol has no trace context, so each span
begins a trace.  The frequent requests for metadata and new records have no span.
"""

from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from distlog.base.tracing.spans import SERVED, Span, SpanKind, Tracer
from distlog.errors import DistlogError
from distlog.server.common.deadlines import FIRST_CATCH_UP_S, catch_up
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import READ_AT_ONCE_SIZE_MAX
from distlog.server.kafka.handling.request import Request, Rest
from distlog.server.kafka.handling.throttling import (
    charge_response,
    note_member,
    with_throttle_time,
)
from distlog.server.kafka.steps.administration import begin_administration
from distlog.server.kafka.wire.error_codes import Code
from distlog.server.kafka.wire.schema import Message


def dispatch(context: KafkaContext, request: Request, frame: memoryview, is_kept: bool) -> Rest:
    """Begin a request, and return the coroutine that continues it, if it needs one.

    Args:
        is_kept: Nothing overwrites the frame later.

    Raises:
        MalformedRequest: The body is invalid.
    """
    begin = request.api.begin_with_records
    if begin is None:
        if request.size > READ_AT_ONCE_SIZE_MAX:
            return _read_in_turn(context, request, bytes(frame))
        body = request.read(bytes(frame), context.limits.element_count_max)
        return _begin(context, request, body)
    span = _begin_span(context.tracer, request) if context.tracer.is_on else None
    if span is None:
        return begin(context, request, frame, is_kept)
    served = SERVED.set(span)
    try:
        rest = begin(context, request, frame, is_kept)
    finally:
        # The next request of this connection is not part of the span.
        SERVED.reset(served)
    return None if rest is None else _within(span, rest)


async def _read_in_turn(context: KafkaContext, request: Request, frame: bytes) -> None:
    body = await context.turns.run(partial(request.read, frame, context.limits.element_count_max))
    # Free the frame now, because a JoinGroup may wait for minutes.
    del frame
    if (rest := _begin(context, request, body)) is not None:
        await rest


def _begin(context: KafkaContext, request: Request, body: Message) -> Rest:
    begin = request.api.begin
    return _handle(context, request, body) if begin is None else begin(context, request, body)


async def _handle(context: KafkaContext, request: Request, body: Message) -> None:
    api = request.api
    assert api.handle is not None, "a pipelined request has begun already"
    if request.caller.is_node_behind and api.operation.needs_permission:
        with suppress(DistlogError):
            await catch_up(context.log, FIRST_CATCH_UP_S)
    if context.tracer.is_on:
        # The handler runs in its own task, so no other request sees this span.
        SERVED.set(_begin_span(context.tracer, request))
    if api.operation.is_administrative:
        await begin_administration(context, request, body)
    response = await api.handle(context, request, body)
    if isinstance(response, Message):
        note_member(request, body, response)
        response = await request.encode_in_steps(with_throttle_time(request, response))
    if request.meter is not None:
        charge_response(request.meter, request, response)
    request.respond(response)


def _begin_span(tracer: Tracer, request: Request) -> Span | None:
    """Begin the span of a request; return None if the request is not traced or not sampled."""
    api = request.api
    if api.operation.is_administrative or api.is_traced:
        method = {"rpc.system.name": "kafka", "rpc.method": api.name}
        request.span = tracer.begin(f"kafka/{api.name}", SpanKind.SERVER, None, method)
    return request.span


async def _within(span: Span, rest: Coroutine[Any, Any, None]) -> None:
    SERVED.set(span)
    await rest


def end_span(span: Span, request: Request) -> None:
    """End the span of a request with its first error."""
    code = Code(request.error).name
    span.note({"rpc.response.status_code": code})
    if request.error == Code.UNKNOWN_SERVER_ERROR:
        span.end(code)
        return
    if request.error:
        span.note({"error.type": code})
    span.end()
