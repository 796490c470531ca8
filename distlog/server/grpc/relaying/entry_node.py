"""The entry node of a relayed call: passes messages between a client and the node that it names."""

from contextlib import nullcontext
from functools import partial
from typing import Any

import grpc
import grpc.aio
import msgspec

from distlog.api.route import ROUTE
from distlog.base.tasks import Tasks
from distlog.cluster.pipes import CREDIT_SIZE, PIECE_SIZE_MAX, Kind, Multiplexer, Pipe, PipeBroken
from distlog.errors import DistlogError, InvalidRequest, NotAuthenticated, NotRelayed, ShuttingDown
from distlog.server.grpc.handling.calls import free_frames
from distlog.server.grpc.handling.context import GrpcContext, Handler, Metadata
from distlog.server.grpc.handling.read_budget import UNCOUNTED_SIZE_MAX, client_of
from distlog.server.grpc.handling.rpcs import RPCS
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
from distlog.server.grpc.services import Services

# Health and reflection describe the node that the client has reached, so they ignore the header.
RELAYED_PATHS = "/log.v1."

# The status of a call, and the response that leaves with it.
Outcome = tuple[Ending, bytes | None]


class RelayEntry:
    """Finds the handler of each call, and takes the calls that name another node.

    This node does not know the callers, so it reads a request only when the target asks for it.
    That takes a round trip.  So each connection may have one call that does not wait, and on a
    cluster without rules all calls but large writes.
    """

    def __init__(self, relaying: Relaying, services: Services, target: RelayTarget) -> None:
        self._relaying = relaying
        self._services = services
        self._calls = services.calls
        self._target = target
        # The addresses of the clients whose call has read its request unasked.
        self._ahead: set[str] = set()

    def handler_of(self, path: str, metadata: Metadata) -> Handler:
        """Return the handler that relays a call, or else this node's own."""
        # The server's own limit does not see the calls that other nodes have relayed to this one.
        if self._target.tasks and (overload := self._target.overload()):
            return partial(self._refuse, overload)
        for name, route in metadata:
            if name == ROUTE and path.startswith(RELAYED_PATHS):
                return self._routed(path, str(route))
        return self._services.handler_of(path)

    def _routed(self, path: str, route: str) -> Handler:
        try:
            connection = self._relaying.find(route)
        except (NotRelayed, InvalidRequest) as error:
            free_frames(error)
            return partial(self._refuse, error)
        if connection is None:
            return self._services.handler_of(path)
        return partial(self._relay, connection, path)

    async def _refuse(self, error: DistlogError, _request: None, context: GrpcContext) -> None:
        await self._calls.refuse(context, error)

    async def _relay(
        self, connection: Multiplexer, path: str, _request: None, context: GrpcContext
    ) -> bytes | None:
        address = context.peer()
        is_ahead = self._may_read_ahead(path, context) and address not in self._ahead
        is_counted = is_ahead and not self._services.gate.is_open
        if is_counted:
            self._ahead.add(address)
        try:
            if self._calls.check_chain is not None:
                await self._calls.check_chain(context)
            request = await context.read() if is_ahead else None
            opening = self._opening(connection, path, context)
            ending, response = await self._pass_on(connection, path, opening, request, context)
        except (NotRelayed, NotAuthenticated) as error:
            free_frames(error)
            await self._calls.refuse(context, error)
        finally:
            if is_counted:
                self._ahead.remove(address)
        if ending.code:
            await context.abort(CODES[ending.code], ending.text, unpack(ending.trailers))
        return response

    def _may_read_ahead(self, path: str, context: GrpcContext) -> bool:
        method = _method_of(path)
        if method not in self._calls.unary:
            return False
        return not self._calls.intake.large_size(RPCS[method], context.invocation_metadata())

    async def _pass_on(
        self, connection: Multiplexer, path: str, opening: bytes, request: Any, context: GrpcContext
    ) -> Outcome:
        """Run a call at its target.  `request` is None unless the only request has been read."""
        # A stop ends streams at once, and waits for the other calls.
        is_unary = _method_of(path) in self._calls.unary
        pipe = connection.open(client_of(context))
        self._calls.running_count += 1
        try:
            async with nullcontext() if is_unary else self._services.streams.open():
                pipe.send(Kind.OPEN, opening)
                return await _exchange(pipe, request, context, is_unary=is_unary)
        except PipeBroken as error:
            return _outcome_unknown(str(error))
        except ShuttingDown:
            # That error would tell the client that nothing was written.
            return _outcome_unknown("this node stops")
        finally:
            pipe.close()
            self._calls.count_end()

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


async def _exchange(pipe: Pipe, request: Any, context: GrpcContext, *, is_unary: bool) -> Outcome:
    """Pass on all messages of a call.  Raises PipeBroken."""
    if isinstance(request, bytes) and len(request) <= CREDIT_SIZE:
        pipe.send(Kind.MESSAGE, request)
        pipe.send(Kind.END)
        return await _pass_responses(pipe, context, is_unary=is_unary)
    reading = Tasks(lambda _error: pipe.close()).start(_pass_requests(pipe, context, request))
    try:
        return await _pass_responses(pipe, context, is_unary=is_unary)
    finally:
        if reading.done() and not reading.cancelled():
            # A bug in that task replaces the error of the pipe that it has closed.
            reading.result()
        reading.cancel()


async def _pass_requests(pipe: Pipe, context: GrpcContext, data: Any) -> None:
    """Pass on each request when the target asks for it.  `data` is the first one, or None."""
    try:
        while True:
            await pipe.drain()
            if data is None:
                data = await context.read()
            if data is grpc.aio.EOF:
                break
            pipe.send(Kind.MESSAGE, data)
            data = None
        pipe.send(Kind.END)
    except PipeBroken, grpc.aio.BaseError:
        pipe.close()


async def _pass_responses(pipe: Pipe, context: GrpcContext, *, is_unary: bool) -> Outcome:
    response = None
    while True:
        kind, data = await pipe.receive()
        if kind is Kind.END:
            return decode(data, Ending), response
        if kind is Kind.HEADERS:
            await context.send_initial_metadata(())
        elif is_unary and len(data) <= UNCOUNTED_SIZE_MAX:
            response = data
        else:
            # The pipe counts the message until the client has taken it.
            await context.write(data)
        del data


def _outcome_unknown(problem: str) -> Outcome:
    text = f"the relayed call broke off: {problem}"
    return Ending(grpc.StatusCode.UNAVAILABLE.value[0], text), None


def _method_of(path: str) -> str:
    """Return /log.v1.Log/Produce as log.v1.Log.Produce."""
    return path[1:].replace("/", ".")
