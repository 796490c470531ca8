"""The entry node of a relayed call: passes messages between a client and the node that it names."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import grpc
import grpc.aio
import msgspec

from distlog.api.route import ROUTE
from distlog.base.tasks import Tasks
from distlog.cluster.pipes import PIECE_SIZE_MAX, Kind, Multiplexer, Pipe, PipeBroken
from distlog.errors import DistlogError, InvalidRequest, NotAuthenticated, NotRelayed, ShuttingDown
from distlog.server.grpc.calls import free_frames
from distlog.server.grpc.context import GrpcContext
from distlog.server.grpc.read_budget import client_of
from distlog.server.grpc.relaying.messages import (
    CODES,
    TIMEOUT_MAX_S,
    Ending,
    Opening,
    decode,
    pack,
    unpack,
)
from distlog.server.grpc.relaying.target import Relaying, RelayTarget
from distlog.server.grpc.rpcs import RPCS
from distlog.server.grpc.services import Services

# Health and reflection describe the node that the client has reached, so they ignore the header.
RELAYED_PATHS = "/log.v1."

Write = Callable[[bytes], Awaitable[None]]
# run(request, context, write).  The request is None if the client sends a stream.
Run = Callable[[bytes | None, GrpcContext, Write], Awaitable[None]]


class RelayEntry(grpc.GenericRpcHandler):  # type: ignore[misc]
    """The first handler that gRPC asks.  It takes the calls that name another node."""

    def __init__(self, relaying: Relaying, services: Services, target: RelayTarget) -> None:
        self._relaying = relaying
        self._calls = services.calls
        self._streams = services.streams
        self._target = target

    def service(self, handler_call_details: Any) -> grpc.RpcMethodHandler | None:
        # gRPC's own limit does not see the calls that other nodes have relayed to this one.
        if self._target.tasks and (overload := self._target.overload()):
            return self._handler(handler_call_details, partial(self._refuse, overload))
        for name, route in handler_call_details.invocation_metadata:
            if name == ROUTE and handler_call_details.method.startswith(RELAYED_PATHS):
                return self._routed(handler_call_details, route)
        return None

    def _routed(self, details: Any, route: str) -> grpc.RpcMethodHandler | None:
        try:
            connection = self._relaying.find(route)
        except (NotRelayed, InvalidRequest) as error:
            return self._handler(details, partial(self._refuse, error))
        if connection is None:
            return None
        return self._handler(details, partial(self._relay, connection, details.method))

    def _handler(self, details: Any, run: Run) -> grpc.RpcMethodHandler:
        """Return a handler of the same kind as this node's own, since streams are slower."""
        own = self._target.handler_of(details)
        if own is None or own.request_streaming:
            return grpc.stream_stream_rpc_method_handler(partial(self._handle, _stream_stream, run))
        if own.response_streaming or RPCS[_method_of(details.method)].is_relayed_as_stream:
            return grpc.unary_stream_rpc_method_handler(partial(self._handle, _unary_stream, run))
        return grpc.unary_unary_rpc_method_handler(partial(self._handle, _unary_unary, run))

    async def _handle(
        self, kind: Callable[..., Awaitable[Any]], run: Run, request: Any, context: GrpcContext
    ) -> Any:
        """Run a call as one of the three kinds below, and keep none of its messages afterwards."""
        try:
            return await kind(run, request, context)
        except (grpc.aio.BaseError, asyncio.CancelledError) as error:
            free_frames(error)
            raise
        except Exception:
            return await self._calls.refuse(context, self._calls.internal_error("relay"))

    async def _refuse(
        self, error: DistlogError, _request: bytes | None, context: GrpcContext, _write: Write
    ) -> None:
        await self._calls.refuse(context, error)

    async def _relay(
        self,
        connection: Multiplexer,
        path: str,
        request: bytes | None,
        context: GrpcContext,
        write: Write,
    ) -> None:
        try:
            if self._calls.check_chain is not None:
                await self._calls.check_chain(context)
            opening = self._opening(connection, path, context)
        except (NotRelayed, NotAuthenticated) as error:
            free_frames(error)
            await self._calls.refuse(context, error)
            return
        # A stop ends streams at once, and waits for the other calls.
        is_unary = _method_of(path) in self._calls.unary
        pipe = connection.open(client_of(context))
        self._calls.running_count += 1
        try:
            async with nullcontext() if is_unary else self._streams.open():
                pipe.send(Kind.OPEN, opening)
                ending = await _exchange(pipe, request, context, write)
        except PipeBroken as error:
            ending = _outcome_unknown(str(error))
        except ShuttingDown:
            # That error would tell the client that nothing was written.
            ending = _outcome_unknown("this node stops")
        except grpc.aio.BaseError:
            # The client has left.  gRPC would log a traceback.
            raise asyncio.CancelledError from None
        finally:
            pipe.close()
            self._calls.count_end()
        if ending.code:
            await context.abort(CODES[ending.code], ending.text, unpack(ending.trailers))

    def _opening(self, connection: Multiplexer, path: str, context: GrpcContext) -> bytes:
        """Return the first message of a call.  Raises NotRelayed."""
        settings = self._relaying.settings()
        settings.check_on()
        if self._calls.stopping:
            raise NotRelayed(f"{settings.node_id} stops")
        if connection.is_closed:
            raise NotRelayed(f"{settings.node_id} has no connection to {connection.name}")
        if problem := connection.trust_problem():
            raise NotRelayed(problem)
        metadata = pack(each for each in context.invocation_metadata() if each[0] != ROUTE)
        left_s = context.time_remaining()
        opening = Opening(
            path=path,
            metadata=metadata,
            auth_context=settings.vouch(context.auth_context(), metadata),
            address=context.peer(),
            timeout_s=None if left_s is None else min(left_s, TIMEOUT_MAX_S),
            authorities=settings.authorities,
            access_settings=settings.access_settings,
        )
        data = msgspec.msgpack.encode(opening)
        if len(data) > PIECE_SIZE_MAX:
            raise NotRelayed(f"its metadata and certificate exceed {PIECE_SIZE_MAX} bytes")
        return data


async def _stream_stream(run: Run, _requests: object, context: GrpcContext) -> None:
    await run(None, context, context.write)


async def _unary_stream(run: Run, request: bytes, context: GrpcContext) -> None:
    await run(request, context, context.write)


async def _unary_unary(run: Run, request: bytes, context: GrpcContext) -> bytes:
    response = None

    async def keep(data: bytes) -> None:
        nonlocal response
        response = data

    await run(request, context, keep)
    assert response is not None, "a call that succeeds has a response"
    return response


async def _exchange(
    pipe: Pipe, request: bytes | None, context: GrpcContext, write: Write
) -> Ending:
    """Pass on all messages of a call, and return its status.  Raises PipeBroken."""
    if request is not None:
        pipe.send(Kind.MESSAGE, request)
        pipe.send(Kind.END)
        return await _pass_responses(pipe, context, write)
    reading = Tasks(lambda _error: pipe.close()).start(_pass_requests(pipe, context))
    try:
        return await _pass_responses(pipe, context, write)
    finally:
        if reading.done() and not reading.cancelled():
            # A bug in that task replaces the error of the pipe that it has closed.
            reading.result()
        reading.cancel()


async def _pass_requests(pipe: Pipe, context: GrpcContext) -> None:
    try:
        await pipe.drain()
        while (data := await context.read()) is not grpc.aio.EOF:
            pipe.send(Kind.MESSAGE, data)
            # Otherwise each stream keeps its last request until the next one comes.
            del data
            await pipe.drain()
        pipe.send(Kind.END)
    except PipeBroken, grpc.aio.BaseError:
        pipe.close()


async def _pass_responses(pipe: Pipe, context: GrpcContext, write: Write) -> Ending:
    while True:
        kind, data = await pipe.receive()
        if kind is Kind.END:
            return decode(data, Ending)
        if kind is Kind.HEADERS:
            await context.send_initial_metadata(())
        else:
            await write(data)
        del data


def _outcome_unknown(problem: str) -> Ending:
    return Ending(grpc.StatusCode.UNAVAILABLE.value[0], f"the relayed call broke off: {problem}")


def _method_of(path: str) -> str:
    """Return /log.v1.Log/Produce as log.v1.Log.Produce."""
    return path[1:].replace("/", ".")
