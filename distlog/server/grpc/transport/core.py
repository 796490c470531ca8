"""A gRPC server on grpcio's core, whose events the event loop handles itself.

The core does HTTP/2, TLS, compression, keepalive, deadlines and the limits of connections.  It
reports each new call, and the end of each read and write, as an event in one queue:

    idle    a thread waits for an event, wakes the loop, and sleeps
    busy    the loop takes the ready events in each of its steps, for at most STEP_TIME_MAX_S

A handler runs within the event that it has waited for.  So the time limit covers its work too, and
a flood of calls cannot delay Raft's heartbeats.

`cygrpc` is the private interface below `grpc.server`.  No other file of the server imports it, and
pyproject.toml allows only the tested versions of grpcio.
"""

import asyncio
import contextlib
import contextvars
import json
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NoReturn

import grpc
import grpc.aio
from grpc._cython import cygrpc  # type: ignore[attr-defined]

from distlog.api.status import ErrorStatus
from distlog.base.foreign_sockets import shut_down_connections
from distlog.server.grpc.handling.context import (
    GrpcContext,
    Handler,
    Metadata,
    Origin,
    Response,
    encoded,
)

# The calls that the core may hand over before the loop has seen one of them.
ACCEPT_COUNT = 64
# Long enough for the requests of 64 callers, which then share an entry.
STEP_TIME_MAX_S = 0.008
# The limit of a step that serves a reader's backlog.  Such a reader always has a further event, and
# each write of another client takes several steps.
BACKLOG_STEP_TIME_MAX_S = 0.001
# Watching a call for its cancellation takes an event of its own, and most calls end sooner than
# this.  So the watch begins after one or two such times, or when the call begins to stream.
WATCH_DELAY_S = 0.02
# A writer gives the core this many bytes, and then waits until they have left.
BURST_SIZE = 64 << 10
# Each message counts as this many bytes more, so that a burst of small ones has a limit too.
MESSAGE_OVERHEAD = 64
# After a stop has cut the calls, the core has this time to close their connections.
CLOSE_TIME_MAX_S = 0.3
# The objects in one page of a listing, which takes less than a millisecond.
PAGE_COUNT = 500
# As a deadline, this time makes a poll return at once.
PAST = 0.0
# The core gives a call without a deadline a time beyond this one.
NEVER_S = 1e12
NO_EVENT = cygrpc.CompletionType.queue_timeout
LAST_EVENT = cygrpc.CompletionType.queue_shutdown
BUFFERED = cygrpc.WriteFlag.buffer_hint

# Returns the handler for a path and its headers.
FindHandler = Callable[[str, Metadata], Handler]


class Server:
    """Listens at one address, and runs a task for each call."""

    def __init__(
        self,
        find_handler: FindHandler,
        options: Sequence[tuple[str, int]],
        call_count_max: int,
        report_bug: Callable[[str], ErrorStatus],
    ) -> None:
        """Prepare to listen.  Call this while the event loop runs.

        Args:
            report_bug(path): Logs the error that is being handled, and returns the call's status.
        """
        self.loop = asyncio.get_running_loop()
        self.report_bug = report_bug
        self._find_handler = find_handler
        self._call_count_max = call_count_max
        # A call stays here until the core and its handler have both ended it.
        self.calls: set[Call] = set()
        # The calls since the last `_watch_older`, and those before that.
        self._newer: set[Call] = set()
        self._older: set[Call] = set()
        self._watch_timer: asyncio.TimerHandle | None = None
        # The calls that have ended in this step of the loop, and have yet to send their status.
        self._ending: list[Call] = []
        # The time limit of the current step.  An event may lower it.
        self.step_time_max_s = STEP_TIME_MAX_S
        self._events = cygrpc.CompletionQueue()
        # The core numbers servers at their first listing, in a random order.
        foreign_ids = _server_ids()
        self._core = cygrpc.Server(tuple(options), False)
        (self._id,) = _server_ids() - foreign_ids
        self._core.register_completion_queue(self._events)
        # True lets the thread wait for one event, and False ends it.
        self._orders = queue.SimpleQueue[bool]()
        self._is_serving = False
        self._port = 0
        # Set when the core has closed all connections, and when it has sent its last event.
        self._has_closed = asyncio.Event()
        self._has_ended = asyncio.Event()

    def start(self, address: str, credentials: grpc.ServerCredentials | None) -> int:
        """Listen, and return the port; 0 if the address cannot be bound."""
        own: Any = credentials
        port: int = self._core.add_http2_port(address.encode(), own and own._credentials)
        if not port:
            self._core.destroy()
            return 0
        self._core.start(backup_queue=False)
        self._is_serving = True
        self._port = port
        for _ in range(ACCEPT_COUNT):
            self._core.request_call(self._events, self._events, self._accept)
        threading.Thread(target=self._wait_for_events, name="distlog-grpc", daemon=True).start()
        self._orders.put(True)
        return port

    async def stop(self, timeout_s: float) -> None:
        """Refuse new calls, and cut the calls that still run after `timeout_s`."""
        if not self._is_serving:
            return
        self._is_serving = False
        self._core.shutdown(self._events, self._closed)
        call_timer = self.loop.call_later(timeout_s, self._core.cancel_all_calls)
        socket_timer = self.loop.call_later(timeout_s + CLOSE_TIME_MAX_S, self._cut_connections)
        await self._has_ended.wait()
        call_timer.cancel()
        socket_timer.cancel()

    def _cut_connections(self) -> None:
        """End the writes to clients that do not read, for which the core would wait."""
        # Without a free descriptor, the stop waits for TCP's timeout.
        with contextlib.suppress(OSError):
            shut_down_connections(lambda ends: ends.local.port == self._port)

    def connection_ids(self) -> Iterator[list[int]]:
        """Yield the ids of all connections, page by page."""

        def page_from(first: int) -> Any:
            return cygrpc.channelz_get_server_sockets(self._id, first, PAGE_COUNT)

        return _pages(page_from, "socketRef", "socketId")

    @staticmethod
    def describe_connection(connection_id: int) -> dict[str, Any]:
        """Return channelz's message `Socket`.  Raises ValueError if the connection has ended."""
        return dict(json.loads(cygrpc.channelz_get_socket(connection_id))["socket"])

    # --- Events -----------------------------------------------------------------------------------

    def _wait_for_events(self) -> None:
        while self._orders.get():
            try:
                self.loop.call_soon_threadsafe(self._step, self._events.poll())
            except RuntimeError:
                # The loop is closed.
                return

    def _step(self, event: Any = None) -> None:
        """Handle the ready events.  After a step without any, leave the waiting to the thread."""
        event = event or self._events.poll(PAST)
        if event.completion_type == NO_EVENT:
            self._orders.put(True)
            return
        self._handle_from(event)
        if not self._has_ended.is_set():
            self.loop.call_soon(self._step)

    def _handle_from(self, event: Any) -> None:
        began_at_s = time.monotonic()
        self.step_time_max_s = STEP_TIME_MAX_S
        while (kind := event.completion_type) != NO_EVENT:
            if kind == LAST_EVENT:
                self._end()
                return
            self._contained(event.tag, event)
            if time.monotonic() - began_at_s > self.step_time_max_s:
                return
            event = self._events.poll(PAST)

    def _contained(self, action: Callable[..., None], *arguments: Any) -> None:
        try:
            action(*arguments)
        except Exception:
            self.report_bug("an event of gRPC")

    def end_soon(self, call: Call) -> None:
        """End a call in the next step of the loop, together with the others that end now.

        Responses that leave one right after the other share their writes to the socket.
        """
        if not self._ending:
            self.loop.call_soon(self._end_calls)
        self._ending.append(call)

    def _end_calls(self) -> None:
        calls = self._ending
        self._ending = []
        for call in calls:
            self._contained(call.send_end)

    def _accept(self, event: Any) -> None:
        if self._is_serving:
            self._core.request_call(self._events, self._events, self._accept)
        if not event.success or self._has_closed.is_set():
            return
        call = Call(self, event)
        self.calls.add(call)
        self._newer.add(call)
        if self._watch_timer is None:
            self._watch_timer = self.loop.call_later(WATCH_DELAY_S, self._watch_older)
        call.start()

    def forget(self, call: Call) -> None:
        """Drop a call that the core and its handler have both ended."""
        self.calls.remove(call)
        self._newer.discard(call)
        self._older.discard(call)
        call.release()

    def _watch_older(self) -> None:
        for call in self._older:
            call.watch()
        self._older = self._newer
        self._newer = set()
        self._watch_timer = None
        if self._older:
            self._watch_timer = self.loop.call_later(WATCH_DELAY_S, self._watch_older)

    def handler_of(self, path: str, metadata: Metadata) -> Handler:
        """Return the handler for a call that has just been added to `calls`."""
        if len(self.calls) > self._call_count_max:
            return _refuse_overload
        return self._find_handler(path, metadata)

    def _closed(self, _event: Any) -> None:
        self._has_closed.set()
        # The core would abort the process if a call used the queue after its shutdown.
        for call in tuple(self.calls):
            call.close()
        self._events.shutdown()

    def _end(self) -> None:
        self._orders.put(False)
        self._core.destroy()
        self._has_ended.set()


class Call(GrpcContext):
    """One call, as the context of its handler."""

    def __init__(self, server: Server, event: Any) -> None:
        self._server = server
        # None after `release`.
        self._call = event.call
        self._details = event.call_details
        self._metadata: Metadata = event.invocation_metadata
        self._task: asyncio.Task[None] | None = None
        # The reader waits for the first future, and the writer for the second.
        self._arrival: _Completion[bytes | None] | None = None
        self._departure: _Completion[None] | None = None
        # The core takes one message at a time.
        self._unsent: deque[bytes] = deque()
        self._is_sending = False
        # Whether the messages of the last `write_all` have filled a burst.
        self._has_backlog = False
        self._has_headers = False
        # The operation that ends the call.  It leaves behind the unsent messages.
        self._status: Any = None
        self._callbacks: list[Callable[[Any], object]] = []
        # Whether the handler has ended, and whether the core has ended the call.
        self._is_handled = False
        self._is_closed = False
        # Whether the core has been asked to report that end.
        self._is_watched = False

    def start(self) -> None:
        """Run the handler up to its first wait."""
        # The context is empty, so that no call inherits the quota or the trace of another.
        task = asyncio.Task(
            self._run(), loop=self._server.loop, context=contextvars.Context(), eager_start=True
        )
        if not self._is_handled:
            self._task = task

    async def _run(self) -> None:
        path = self._details.method.decode(errors="replace")
        try:
            handler = self._server.handler_of(path, self._metadata)
            if (response := await handler(None, self)) is not None:
                self._unsent.append(encoded(response))
            self._end(grpc.StatusCode.OK)
        except grpc.aio.BaseError, asyncio.CancelledError:
            # Usually the call has its status already, or its client has left.
            self._end(grpc.StatusCode.CANCELLED)
        except Exception:
            status = self._server.report_bug(path)
            self._end(status.code, status.text, status.trailers)
        finally:
            self._is_handled = True
            self._task = None
            if self._is_closed:
                self._server.forget(self)

    def watch(self) -> None:
        """Let a cancellation or the deadline end the handler."""
        if not self._is_watched and not self._is_closed:
            self._is_watched = True
            self._begin((cygrpc.ReceiveCloseOnServerOperation(0),), self.close)

    def close(self, _event: Any = None) -> None:
        """Handle the end of the call: its status has left, or its client or its time is gone."""
        if self._is_closed:
            return
        self._is_closed = True
        self._unsent.clear()
        if self._task is None:
            self._server.forget(self)
        elif self._status is None:
            self._task.cancel()
        while self._callbacks:
            self._callbacks.pop()(self)

    def release(self) -> None:
        """Free the core's call, even if a reference cycle keeps this object.

        The core refuses the new calls of a connection that has too many unfreed ones.
        """
        self._call = None

    # --- The context ------------------------------------------------------------------------------

    def origin(self) -> Origin:
        return Origin(self.time_remaining, self.add_done_callback)

    def peer(self) -> str:
        address: bytes = self._core_call().peer()
        return address.decode()

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def auth_context(self) -> dict[str, list[bytes]]:
        properties = cygrpc.auth_context(self._core_call())
        return {name.decode(): values for name, values in properties.items()}

    def time_remaining(self) -> float | None:
        deadline_s: float = self._details.deadline
        return None if deadline_s > NEVER_S else max(0.0, deadline_s - time.time())

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        if self._is_closed:
            callback(self)
        else:
            self._callbacks.append(callback)

    async def read(self) -> Any:
        self._check_open()
        self._begin((cygrpc.ReceiveMessageOperation(0),), self._received)
        self._arrival = _Completion(loop=self._server.loop)
        data = await self._arrival
        return grpc.aio.EOF if data is None else data

    async def send_initial_metadata(self, _metadata: tuple[()]) -> None:
        self._check_open()
        if not self._is_sending:
            self._send()

    async def write(self, response: Response) -> None:
        self._unsent.append(encoded(response))
        del response
        await self._flush()

    async def write_all(self, responses: Iterable[Response]) -> None:
        self._has_backlog = False
        size = 0
        for data in map(encoded, responses):
            self._unsent.append(data)
            size += len(data) + MESSAGE_OVERHEAD
            if size >= BURST_SIZE:
                del data
                self._has_backlog = True
                await self._flush()
                size = 0
        if size:
            await self._flush()

    async def abort(self, code: grpc.StatusCode, details: str, trailers: Metadata) -> NoReturn:
        self._end(code, details, trailers)
        raise grpc.aio.AbortError

    # --- Operations of the core -------------------------------------------------------------------

    def _core_call(self) -> Any:
        if self._call is None:
            raise grpc.aio.InternalError("the call has ended")
        return self._call

    def _check_open(self) -> None:
        if self._is_closed:
            raise grpc.aio.InternalError("the call has ended")

    def _begin(self, operations: Sequence[Any], ended: Callable[[Any], None]) -> None:
        error = self._call.start_server_batch(operations, ended)
        assert error == cygrpc.CallError.ok, "a call has one read and one write at a time"

    def _received(self, event: Any) -> None:
        arrival = self._arrival
        assert arrival is not None
        self._arrival = None
        if event.success:
            arrival.resume(event.batch_operations[0].message())
        else:
            self.close()

    async def _flush(self) -> None:
        """Return when flow control has let all messages pass."""
        self._check_open()
        if not self._is_sending:
            self._send()
        self._departure = _Completion(loop=self._server.loop)
        try:
            await self._departure
        except asyncio.CancelledError:
            # No budget counts these messages any more, and the client may never take them.
            self._unsent.clear()
            raise

    def _end(self, code: grpc.StatusCode, text: str = "", trailers: Metadata = ()) -> None:
        if self._status is None and not self._is_closed:
            self._status = cygrpc.SendStatusFromServerOperation(trailers, code._value_[0], text, 0)
            if not self._is_sending:
                self._is_sending = True
                self._server.end_soon(self)

    def send_end(self) -> None:
        """Send the last messages and the status, unless the client has left meanwhile."""
        if not self._is_closed:
            self._send()

    def _send(self) -> None:
        """Give the core the headers, the next message and the status, as far as they are due."""
        operations = []
        if not self._has_headers:
            self._has_headers = True
            operations.append(cygrpc.SendInitialMetadataOperation(None, 0))
        if self._unsent:
            data = self._unsent.popleft()
            # A buffered message shares its write to the socket with the next one.  The flag would
            # hold headers back too, and their operation would never end.
            flags = BUFFERED if self._unsent and not operations else 0
            operations.append(cygrpc.SendMessageOperation(data, flags))
        is_last = self._status is not None and not self._unsent
        if not is_last:
            self.watch()
        elif self._is_watched:
            operations.append(self._status)
        else:
            self._is_watched = True
            operations += (self._status, cygrpc.ReceiveCloseOnServerOperation(0))
        if operations:
            self._is_sending = True
            self._begin(operations, self.close if is_last else self._sent)

    def _sent(self, event: Any) -> None:
        self._is_sending = False
        if not event.success:
            self.close()
        if self._is_closed:
            return
        if self._has_backlog:
            self._server.step_time_max_s = BACKLOG_STEP_TIME_MAX_S
        if self._unsent or self._status is not None:
            self._send()
        elif (departure := self._departure) is not None:
            self._departure = None
            departure.resume(None)


class _Completion[Result](asyncio.Future[Result]):
    """A future for one task, which continues at once, and not in the next step of the loop."""

    def add_done_callback(self, wake: Any, /, *, context: Any = None) -> None:
        super().add_done_callback(wake, context=context)
        self._wake = wake
        self._variables = context

    def resume(self, result: Result) -> None:
        """Run the task up to its next wait, unless it was cancelled.  No task may be running."""
        if not self.cancelled():
            self.remove_done_callback(self._wake)
            self.set_result(result)
            self._variables.run(self._wake, self)


async def _refuse_overload(_request: None, context: GrpcContext) -> NoReturn:
    await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "Concurrent RPC limit exceeded!", ())


def _server_ids() -> set[int]:
    return set().union(*_pages(cygrpc.channelz_get_servers, "server", "serverId"))


def _pages(page_from: Callable[[int], bytes], name: str, id_name: str) -> Iterator[list[int]]:
    """Yield the ids of all objects under `name` in a listing of channelz, page by page."""
    first = 0
    is_last = False
    while not is_last:
        page: dict[str, Any] = json.loads(page_from(first))
        ids = [int(each.get("ref", each)[id_name]) for each in page.get(name, ())]
        yield ids
        is_last = page.get("end", False) or not ids
        first = max(ids, default=0) + 1
