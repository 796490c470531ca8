"""Runs every gRPC call: finds its handler, turns errors into statuses, and logs internal errors.

One wrapper around each handler does everything that all calls share: admission, counts, tracing and
errors.  It knows a call only by its row in `rpcs`.  The methods of services take and return
messages; streams read and write them through the context of the call.

    identify the caller -> read the request -> wait for quotas -> check the rights -> method

A stop ends all open streams, which would otherwise stay open for ever (`OpenStreams`), and waits
for the other calls.
"""

import asyncio
import contextlib
import logging
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, NoReturn

import grpc
import grpc.aio
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message_factory import GetMessageClass

from distlog.api.status import CODES, ErrorStatus, status_of
from distlog.base.histogram import DURATIONS_S, Histogram
from distlog.base.tasks import INCIDENT_ID_SIZE, incident
from distlog.base.tracing.spans import NO_TRACER, Tracer
from distlog.cluster.replica.attachment import STOP_RETRY_DELAY_S
from distlog.cluster.replica.time_left import TIME_LEFT
from distlog.errors import (
    DistlogError,
    InternalError,
    InvalidRequest,
    NoLeader,
    Overloaded,
    ShuttingDown,
)
from distlog.server.common.deadlines import RETRY_DELAY_S, expire_now
from distlog.server.common.gate import CANCELLED, DONE, Gate
from distlog.server.common.quotas import Meters
from distlog.server.grpc.handling import throttling
from distlog.server.grpc.handling.admission import READS, Admission, AdmittingNode
from distlog.server.grpc.handling.context import CallIn, Context, Handler
from distlog.server.grpc.handling.intake import Intake
from distlog.server.grpc.handling.requests import parse
from distlog.server.grpc.handling.rpcs import RPCS
from distlog.server.grpc.handling.shard_routes import ShardRoutes, known_to_client
from distlog.server.grpc.handling.traced import begin_call, end_call

logger = logging.getLogger("distlog.server.calls")

CODE_OK = grpc.StatusCode.OK.name
CODE_CANCELLED = grpc.StatusCode.CANCELLED.name
# The metrics list these codes from the start, at 0, so that an alert sees the first such error as
# an increase.
UNEXPECTED = (grpc.StatusCode.INTERNAL.name, grpc.StatusCode.DATA_LOSS.name)


class CallStats:
    """The status codes and durations of one method's calls, or of the requests of its streams.

    How long a stream was open says nothing about this node, so it is not measured.
    """

    def __init__(self, *, is_stream: bool = False) -> None:
        self.is_stream = is_stream
        self.codes: Counter[str] = Counter(dict.fromkeys(UNEXPECTED, 0))
        self.durations = Histogram(DURATIONS_S)

    def add(self, code: str, duration_s: float) -> None:
        """Count one finished call or request."""
        self.codes[code] += 1
        if not self.is_stream:
            self.durations.add(duration_s)


class _RequestMissing(Exception):
    """The client has left before its request arrived, or sent none.  gRPC reports both alike."""


class Calls:
    """Turns the methods of services into handlers."""

    def __init__(
        self,
        random_bytes: Callable[[int], bytes],
        now: Callable[[], float],
        gate: Gate,
        intake: Intake,
        catch_up: Callable[[], Awaitable[None]],
        tracer: Tracer = NO_TRACER,
        redirect: Callable[[], None] = lambda: None,
        meters: Meters | None = None,
        routes: ShardRoutes | None = None,
    ) -> None:
        """Prepare to run calls.

        Args:
            now: A clock in seconds that never goes back.
            gate: Checks each call before its handler runs.
            catch_up: Returns when this node has the current rules and users; raises NoLeader.
            redirect: Raises NotLeader if another node leads.
            routes: Decides which calls this node serves once the cluster has shards.
        """
        self._routes = routes
        self._random_bytes = random_bytes
        self._now = now
        self._gate = gate
        self.intake = intake
        self.meters = meters or Meters(now)
        self._node = AdmittingNode(
            gate, self.meters, now, catch_up, redirect, is_stopping=lambda: self.stopping
        )
        self._tracer = tracer
        # The statistics of finished calls, by the full name of the method: log.v1.Log.Produce.
        self.ended: dict[str, CallStats] = {}
        # The handlers of calls with one request and one response, by the same name, for the HTTP
        # API.
        self.unary: dict[str, Handler] = {}
        # Sees each call first, if clients must show a certificate (certificate_watch.py).
        self.check_chain: Callable[[Context], Awaitable[None]] | None = None
        # Whether new calls are refused.
        self.stopping = False
        self.running_count = 0
        # Set when the last running call has ended during a stop.
        self._drained = asyncio.Event()
        # How many calls were refused, by the reason of the error.
        self.refused: Counter[str] = Counter()

    async def drain(self, timeout_s: float) -> None:
        """Refuse new calls, and return when the running calls have ended, or after `timeout_s`.

        Do this before gRPC's own shutdown, which cuts calls that arrive meanwhile without an error.
        """
        self.stopping = True
        if self.running_count:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._drained.wait()

    def handlers(
        self, descriptor: ServiceDescriptor, service: object, *, while_stopping: bool = False
    ) -> dict[str, Handler]:
        """Return a service's handlers by path.  The rpc `GetServers` calls `service.get_servers`.

        Args:
            while_stopping: The service answers until the connection closes.
        """
        handlers = {}
        for method in descriptor.methods:
            handler = self._guarded(
                method, getattr(service, snake_case(method.name)), while_stopping
            )
            handlers[RPCS[method.full_name].path] = handler
            if not method.server_streaming:
                assert not method.client_streaming, "no call takes a stream and answers once"
                self.unary[method.full_name] = handler
        return handlers

    def _guarded(self, method: MethodDescriptor, handler: Handler, while_stopping: bool) -> Handler:
        rpc = RPCS[method.full_name]
        request_class = None if method.client_streaming else GetMessageClass(method.input_type)
        is_stream = method.server_streaming
        admission = Admission(self._node, rpc, is_stream=is_stream)
        stats = CallStats(is_stream=is_stream)
        self.ended[rpc.name] = stats
        is_traced = self._tracer.is_on and rpc.is_traced and not is_stream
        is_read = rpc.operation in READS
        gate = self._gate
        meters = self.meters
        routes = self._routes
        intake = self.intake

        async def guarded(data: Any, context: Any) -> Any:
            span = begin_call(self._tracer, method, context) if is_traced else None
            self.running_count += 1
            began_at = self._now()
            # `code` is for the metrics, and `outcome` is for the audit log.
            code = CODE_CANCELLED
            outcome = CANCELLED
            access = None
            meter = None
            room = None
            origin = context.origin()
            # A stream does not say how long each of its requests may wait.
            # So these requests get no time to wait, and the client repeats them.
            TIME_LEFT.set(_no_time if is_stream else origin.time_remaining)
            try:
                if self.stopping and not while_stopping:
                    raise ShuttingDown(retry_delay_s=STOP_RETRY_DELAY_S)
                if self.check_chain is not None:
                    await self.check_chain(context)
                early = None
                if data is None and request_class is not None:
                    if not gate.is_open:
                        if routes is not None and routes.shards.is_sharded:
                            routes.require_shard(rpc, context)
                        early = await admission.identify(rpc.operation, context, origin)
                    room = intake.room_for(rpc, context, early)
                    data = await (context.read() if room is None else room.read(context))
                    if data is grpc.aio.EOF:
                        raise _RequestMissing
                    began_at = self._now()
                request = None if request_class is None else parse(request_class, data)
                handle = handler
                if routes is not None and routes.shards.is_sharded:
                    handle = routes.route(rpc, handle, context)
                if meters.is_on and admission.is_metered:
                    access, meter = await admission.admit_metered(
                        request, context, origin, len(data), early
                    )
                elif admission.is_always_needed or not gate.admits_all:
                    access = await admission.admit(request, context, origin, early)
                del data
                if request is None:
                    context = intake.stream_of(context, origin, access)
                if access is not None:
                    response = await admission.run(handle, request, context, origin, access)
                else:
                    # A read may catch up with the leader, and so meet rules that nothing checked.
                    was_open = is_read and gate.is_open
                    response = await handle(request, CallIn(context, origin, access=None))
                    if was_open and not gate.is_open:
                        raise NoLeader("the first ACL rules have just arrived", RETRY_DELAY_S)
                if meter is not None:
                    throttling.end_call(meter, rpc.operation, response.ByteSize())
                code = CODE_OK
                outcome = DONE
                return response
            except asyncio.CancelledError as error:
                free_frames(error)
                raise
            except grpc.aio.AbortError:
                # Only the health service aborts calls itself: for services that it does not know.
                code = grpc.StatusCode.NOT_FOUND.name
                raise
            except grpc.aio.BaseError:
                # The client has left.
                raise asyncio.CancelledError from None
            except _RequestMissing:
                # Almost always the client has left, so the call counts as cancelled.
                status = status_of(InvalidRequest("request", "is missing"))
                await context.abort(status.code, status.text, status.trailers)
            except Exception as error:
                refusal = self._refusal_of(error, rpc.name, context)
                code = CODES[type(refusal)].name
                outcome = refusal.reason
                free_frames(error)
            finally:
                if room is not None:
                    room.close()
                stats.add(code, self._now() - began_at)
                if span is not None:
                    end_call(span, code)
                self.count_end()
                if access is not None:
                    admission.ended(access, outcome)
            try:
                return await self.refuse(context, refusal)
            except grpc.aio.AbortError as error:
                free_frames(error)
                raise

        return guarded

    def count_end(self) -> None:
        """Take a call out of `running_count`."""
        self.running_count -= 1
        if self.stopping and not self.running_count:
            self._drained.set()

    async def refuse(self, context: Context, error: DistlogError) -> NoReturn:
        """End a call with an error.  Raises AbortError."""
        status = self._counted_status(error)
        await context.abort(status.code, status.text, status.trailers)

    def report_bug(self, method: str) -> ErrorStatus:
        """As `internal_error`, for an error outside a handler.  Return the status of its call."""
        return self._counted_status(self.internal_error(method))

    def _counted_status(self, error: DistlogError) -> ErrorStatus:
        self.refused[error.reason] += 1
        return status_of(error)

    def _refusal_of(self, error: Exception, method: str, context: Context) -> DistlogError:
        """Return the error for the client.  Call this while `error` is being handled."""
        if isinstance(error, DistlogError) and type(error) in CODES:
            return known_to_client(error, context)
        # An error whose class has no status code is a bug, and no caller should see it.
        return self.internal_error(method)

    def internal_error(self, method: str) -> InternalError:
        """Log the error that is being handled as a bug, and return the error for the client."""
        incident_id = self._random_bytes(INCIDENT_ID_SIZE).hex()
        return incident(sys.exception(), logger, incident_id, method)


async def refuse_unknown_method(_request: bytes | None, context: Context) -> NoReturn:
    """End a call with the status that gRPC's own servers send."""
    await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!", ())


def free_frames(error: BaseException) -> None:
    """Drop the traceback of an error that ends a call.

    Its frames hold the call's messages, and often the error itself.  Such a cycle would keep the
    messages until a full collection.
    """
    error.__traceback__ = None


def _no_time() -> float:
    return 0.0


class OpenStreams:
    """The open streams of a node: limits the number of tails, and ends all streams at a stop.

    At a stop, a stream ends with ShuttingDown, and its client goes to another node.
    """

    def __init__(self, tail_count_max: int) -> None:
        self._tail_count_max = tail_count_max
        self.tail_count = 0
        # The statistics of requests within streams, by the stream's method.
        # A request's duration runs from its arrival until its response is ready.
        self.answered: dict[str, CallStats] = {}
        self._scopes: set[asyncio.Timeout] = set()
        self._ended = False

    def stats_of(self, method: str) -> CallStats:
        """Return the counts for the requests of a method's streams."""
        return self.answered.setdefault(method, CallStats())

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run a stream as the body.  `end_all` interrupts the body with ShuttingDown."""
        if self._ended:
            raise ShuttingDown(retry_delay_s=STOP_RETRY_DELAY_S)
        # This timeout expires only when the node stops.  That tells a stop apart from a client that
        # cancels its call.
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._scopes.add(scope)
                yield
        except TimeoutError:
            if scope.expired():
                raise ShuttingDown(retry_delay_s=STOP_RETRY_DELAY_S) from None
            raise
        finally:
            self._scopes.discard(scope)

    @asynccontextmanager
    async def open_tail(self) -> AsyncIterator[None]:
        """As `open`, for a limited number of tails.  Raises Overloaded at the limit."""
        if self.tail_count >= self._tail_count_max:
            raise Overloaded(queue="tails open on this node", limit=self._tail_count_max)
        self.tail_count += 1
        try:
            async with self.open():
                yield
        finally:
            self.tail_count -= 1

    def end_all(self) -> None:
        """End every open stream, and refuse new streams."""
        self._ended = True
        for scope in self._scopes:
            expire_now(scope)


def snake_case(name: str) -> str:
    """Return GetServers as get_servers."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
