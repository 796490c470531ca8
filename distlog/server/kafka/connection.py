"""The connection of one client: it reads requests, and sends their responses in the same order.

    socket -> buffer -> header -> handler -> responses, in order -> socket

All connections read into one shared buffer.  A connection gets its own buffer only for bytes that
must wait, such as an incomplete request.

Produce and OffsetCommit requests are pipelined: they begin as they arrive, and wait for the
majority together.  Every other request runs alone: it begins after all earlier responses, and the
next request begins after its response.  So the result is the same as if the client had waited for
each response, and a long Fetch delays only the requests behind it.

While a connection waits for anything, the node does not read its socket, and TCP blocks the client.

A producer with acks=0 closes its connection right after its last request.  So the end of a
connection stops only the reading: the complete requests that the node has received still run, in
their order.  `abort` drops these requests.  The node aborts if the client has broken the
protocol, lost its login, or exceeded a time limit.  It also drops the requests behind one that it
refuses to answer.
"""

import asyncio
from collections import deque
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, cast

import numpy as np

from distlog.security.network import take_received
from distlog.security.policy import Action
from distlog.server.common.gate import EXPIRED, LOGGED_OUT
from distlog.server.common.write_budget import SMALL_SIZE_MAX, BudgetShare, WriteBudget
from distlog.server.kafka.apis.sasl import with_header
from distlog.server.kafka.dispatch import dispatch, end_span
from distlog.server.kafka.handling.caller import Caller
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import HEADER, Request
from distlog.server.kafka.handling.throttling import Throttling
from distlog.server.kafka.table import APIS
from distlog.server.kafka.wire.codec import INT32, MalformedRequest

# The bytes of the size field in front of every request.
SIZE = INT32.size
SCRATCH_SIZE = 1 << 16
# Up to this size, one write of the joined parts is cheaper than a write for each part.
JOINED_SIZE_MAX = 1 << 16
# TLS gets a response in pieces of this size.  It takes a single write of any size without pausing
# the connection, and keeps a buffer of that size for as long as the connection lasts.
TLS_PIECE_SIZE = 1 << 17
# The memory that a connection reserves to begin its small requests: the size of one read.
TURN_SIZE = SMALL_SIZE_MAX
# The buffer for the rest of a request has at least this size, so that one read gets more than the
# size field.
REST_SIZE_MIN = 1 << 10
# A node that is stale or cut off keeps a connection this long, so that its client learns the other
# nodes.
STALE_LIFETIME_S = 1.0
# Within this time, a member of a group notices by its heartbeat that its coordinator is gone.
MEMBER_NOTICE_S = 4.0
# How long a client that is still sending has to read its last responses.
LINGER_S = 2.0
# A client whose token has expired may log in again until this long after its last request.
RENEWAL_WAIT_S = 2.0
# How long a stopping node waits for an EndTxn that its client cannot repeat.
LAST_END_WAIT_S = 0.25
# The first bytes of other protocols, and the errors for their clients.
TLS = b"\x16\x03"
SPEAKS_TLS = (
    "the client speaks TLS and this port does not: set security.protocol=PLAINTEXT there, or "
    "start the node with --tls-cert"
)
HTTP = (b"GET ", b"POST", b"PUT ", b"HEAD", b"OPTI", b"PRI ")
SPEAKS_HTTP = "the client speaks HTTP, and this port is for Kafka clients"


class Connections:
    """The open connections of a port, and the memory that they share."""

    def __init__(self, budget: WriteBudget) -> None:
        self.budget = budget
        # The large requests of clients that may write nothing, which must not stall the writers.
        self.untrusted_share = BudgetShare(budget.large.size_max)
        # Every connection reads into this buffer, unless it holds bytes that wait.
        self.scratch = np.empty(SCRATCH_SIZE, np.uint8).data
        self.open: set[KafkaConnection] = set()
        # Set when the last connection closes.
        self.emptied = asyncio.Event()

    def add(self, connection: KafkaConnection) -> None:
        self.open.add(connection)
        self.emptied.clear()

    def discard(self, connection: KafkaConnection) -> None:
        self.open.discard(connection)
        if not self.open:
            self.emptied.set()

    def check_timeouts(self, now_s: float) -> None:
        for connection in tuple(self.open):
            connection.check_timeouts(now_s)


class KafkaConnection(asyncio.BufferedProtocol):
    """The connection of one client."""

    def __init__(self, context: KafkaContext, connections: Connections, listener: int = 0) -> None:
        self._context = context
        self._listener = listener
        self._connections = connections
        self._limits = context.limits
        self._stats = context.stats
        self._budget = connections.budget
        self._scratch = connections.scratch
        self._loop = asyncio.get_running_loop()
        # None after the connection is lost: requests may still run, but their responses are
        # dropped.
        self._transport: asyncio.Transport | None = None
        # The `ssl_object` of the transport; None: there is no TLS.
        self._tls: Any = None
        self._caller: Caller | None = None
        # `_rest[:_filled]` holds the bytes that have arrived and wait; None: there are none.
        self._rest: memoryview | None = None
        self._filled = 0
        # The share that a large `_rest` has asked for memory, and the memory that it has granted.
        self._share = self._budget.large
        self._reserved_size = 0
        # `_rest` is large, and the budget has not granted its memory yet.
        self._awaits_memory = False
        # This connection may begin small requests although other connections wait for memory.
        self._has_turn = False
        # The requests in flight, oldest first, and their total size in bytes.
        self._requests: deque[Request] = deque()
        self._in_flight_size = 0
        # The Produce requests in flight.  While there are any, the connection counts as a holder
        # of the budget.
        self._produce_count = 0
        # No request may begin until all requests in flight have their responses.
        self._awaits_responses = False
        # A call of `flush` is scheduled.
        self._is_flush_due = False
        # The task of the current request.  No other request begins until the task has ended.
        self._task: asyncio.Task[None] | None = None
        # The current request must end if its client disconnects.  To notice that, the node keeps
        # reading the socket until more bytes arrive.
        self._is_watched = False
        self._meters = context.meters
        self._throttling = Throttling(context, self._wait_ended)
        # Guards `_begin_all` against reentrant calls.
        self._is_parsing = False
        self._is_reading = True
        # Since when the client has read nothing of its responses; None: it keeps up.
        self._unread_since_s: float | None = None
        # The size of the responses that were sent while the client was behind.
        self._unread_size = 0
        # The pieces of responses that TLS has not got yet.  Empty unless the client is behind.
        self._pieces: deque[memoryview] = deque()
        # The size of the transport's buffer at the last check.  A smaller buffer at the next check
        # shows that the client reads.
        self._unsent_size = 0
        # The node reads no more.  It closes the connection after it has responded to the complete
        # requests in `_rest`, and at `_ends_at_s` at the latest.
        self._is_ending = False
        self._ends_at_s = float("inf")
        # The connection ends as soon as the login that is under way is over.
        self._awaits_login = False
        # No more requests begin.
        self._is_closed = False
        self._opened_at_s = self._loop.time()
        # The last check at which the node was not cut off.
        self._led_at_s = self._opened_at_s
        # When the last request began, or the last task or pause ended.  Idle time counts from here.
        self._active_at_s = self._opened_at_s
        # Since when the next request has been arriving; None: no request is arriving.
        self._arriving_since_s: float | None = self._opened_at_s

    # --- What the event loop calls ---------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # With a low-water mark of 0, the event loop calls `resume_writing` only when everything is
        # sent.
        self._transport.set_write_buffer_limits(JOINED_SIZE_MAX, 0)
        self._tls = transport.get_extra_info("ssl_object")
        self._caller = Caller(
            self._context.gate,
            transport,
            listener=self._listener,
            connection_number=self._context.log.transactions.connected(),
            end_connection=self.end,
        )
        limit = self._limits.connection_count_max
        if len(self._connections.open) < limit:
            self._connections.add(self)
        else:
            self._refuse("too_many", f"{limit} connections are open, which is the limit")

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._pieces.clear()
        self._drained()
        if self._is_closed:
            self._release()
            return
        if self._task is not None and self._requests and self._requests[0].api.waits:
            self._task.cancel()
            self._requests.clear()
            self._in_flight_size = 0
            self._awaits_responses = False
        self.end()

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._rest is None or self._is_ending or self._is_closed:
            return self._scratch
        return self._rest[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        if self._is_closed or self._is_ending:
            return
        if self._rest is None:
            self._begin_all(self._scratch, nbytes)
        else:
            self._filled += nbytes
            self._begin_all(self._rest, self._filled)

    def eof_received(self) -> bool:
        # A client that closes its sending side may still wait for responses.  Returning True keeps
        # the connection half open for them, which the event loop does not support with TLS.
        self.end()
        return self._tls is None and not self._is_watched and not self._is_closed

    def pause_writing(self) -> None:
        self._unread_since_s = self._loop.time()

    def resume_writing(self) -> None:
        self._unread_since_s = None
        self._write_pieces()
        if self._unread_since_s is None:
            self._drained()
            self._wait_ended()

    def _wait_ended(self) -> None:
        """Continue after the client has read its responses, or after a throttling pause.

        The wait counts neither as idle time, nor against the time limit of the next request.
        """
        self._active_at_s = self._loop.time()
        if self._arriving_since_s is not None:
            self._arriving_since_s = self._active_at_s
        self._resume()

    # --- Requests --------------------------------------------------------------------------------

    def _may_begin(self) -> bool:
        """Tell whether the next request may begin now."""
        if (
            self._awaits_responses
            or self._task is not None
            or self._unread_since_s is not None
            or self._throttling.timer is not None
            or self._is_closed
            or not self._has_memory_for_small
        ):
            return False
        size = self._in_flight_size
        limits = self._limits
        return not size or (
            len(self._requests) < limits.in_flight_count_max
            and size < limits.in_flight_size_max
            and not self._budget.is_beyond_share(size)
        )

    @property
    def _has_memory_for_small(self) -> bool:
        # A large request that has reserved its own memory need not wait.
        return not self._budget.small.is_full or self._has_turn or self._reserved_size > 0

    def _begin_all(self, data: memoryview, end: int) -> None:
        """Begin the complete requests in `data[:end]` that may begin now, and keep the rest."""
        position = 0
        needed = SIZE
        is_kept = data is not self._scratch
        self._is_parsing = True
        try:
            while end - position >= SIZE and self._may_begin():
                size = INT32.unpack_from(data, position)[0]
                size_min = 0 if size < HEADER.size and self._is_bare else HEADER.size
                if not size_min <= size <= self._limits.request_size_max:
                    raise self._size_error(bytes(data[position : position + SIZE]), size)
                needed = SIZE + size
                if end - position < needed:
                    break
                if not self._begin(data[position + SIZE : position + needed], is_kept=is_kept):
                    break
                position += needed
                needed = SIZE
        except MalformedRequest as error:
            self._refuse("malformed", str(error))
        except Exception as error:
            self._context.failed(error)
            self.abort()
        finally:
            self._is_parsing = False
        if position == end and self._rest is None and self._is_reading and self._may_begin():
            # Nothing is left, and reading goes on.
            return
        if self._is_closed:
            return
        if self._is_ending:
            self._keep_last(data[position:end])
        else:
            self._keep(data, position, end, needed)

    @property
    def _is_bare(self) -> bool:
        """Tell whether the next frame is a SASL message without a request header."""
        login = None if self._caller is None else self._caller.login
        return login is not None and login.is_bare

    def _size_error(self, beginning: bytes, size: int) -> MalformedRequest:
        """Return the error for a request whose size field is out of range."""
        if beginning.startswith(TLS):
            return MalformedRequest(SPEAKS_TLS)
        if beginning in HTTP:
            return MalformedRequest(SPEAKS_HTTP)
        limit = self._limits.request_size_max
        return MalformedRequest(f"a request of {size} bytes, and {limit} is the limit")

    def _begin(self, frame: memoryview, *, is_kept: bool) -> bool:
        """Begin one request; return False if it has to wait, or the connection closes.

        Args:
            is_kept: Nothing overwrites the frame later, so handlers need not copy it.
        """
        assert self._caller is not None, "a connection that is not made sends nothing"
        if self._is_bare:
            frame = with_header(frame)
        request = Request(frame, APIS, self._caller, self._loop.time(), self._responded)
        api = request.api
        size = request.size
        requests = self._requests
        if requests and api.handle is not None:
            self._awaits_responses = True
            return False
        if not api.has_records and size > self._limits.plain_request_size_max:
            limit = self._limits.plain_request_size_max
            raise MalformedRequest(f"a {api.name} of {size} bytes, and {limit} is the limit")
        if self._caller.is_logged_out:
            self._refuse("logged_out", LOGGED_OUT)
            return False
        if self._caller.is_expired and not api.is_for_login:
            self._close_for_expired_token()
            return False
        login = self._caller.login
        if login is not None and (login.is_refused or not api.is_for_login):
            raise MalformedRequest(f"a {api.name} before the authentication has succeeded")
        if self._meters.is_on and not self._throttling.admit(request, frame):
            return False
        self._active_at_s = request.began_at_s
        self._arriving_since_s = None
        if api.has_records:
            self._budget.hold(size, is_first=not self._produce_count)
            self._produce_count += 1
        elif self._transport is None and api.waits:
            # Skip the request: its client has gone, and only the response would matter.
            return True
        elif api.handle is not None:
            self._awaits_responses = True
            self._is_watched = api.waits_long
        requests.append(request)
        self._in_flight_size += size
        rest = dispatch(self._context, request, frame, is_kept)
        if rest is not None:
            self._begin_task(rest)
        return True

    def _begin_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run `coroutine`, and begin no other request until it has ended."""
        self._task = self._loop.create_task(coroutine)
        self._task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._task = None
        self._is_watched = False
        self._active_at_s = self._loop.time()
        if self._is_closed:
            return
        error = None if task.cancelled() else task.exception()
        if isinstance(error, MalformedRequest):
            self._refuse("malformed", str(error))
        elif error is not None:
            self._context.failed(error)
            self.abort()
        else:
            self._resume()

    # --- Bytes that wait --------------------------------------------------------------------------

    def _keep(self, data: memoryview, position: int, end: int, needed: int) -> None:
        """Keep `data[position:end]`.  If reading goes on, the buffer has `needed` bytes."""
        left = end - position
        may_begin = self._may_begin()
        if not left:
            self._replace_rest(None, 0)
        elif data is not self._rest or position or needed > len(data):
            size = max(left, needed, REST_SIZE_MIN) if may_begin else left
            # The system provides memory only when it is written, so the announced size alone costs
            # nothing.
            rest = np.empty(size, np.uint8).data
            rest[:left] = data[position:end]
            self._replace_rest(rest, left)
        if left and may_begin and self._arriving_since_s is None:
            self._arriving_since_s = self._loop.time()
        wants_request = may_begin and not self._awaits_memory
        watches_for_disconnect = self._is_watched and not left
        self._read_if(wants_request or watches_for_disconnect)
        self._request_turn()

    def _keep_last(self, left: memoryview) -> None:
        """Keep the remaining bytes of an ending connection, but drop an incomplete request."""
        if not left or self._may_begin():
            self._replace_rest(None, 0)
            self._resume()
        else:
            self._rest = left
            self._filled = len(left)
            self._request_turn()

    def _replace_rest(self, rest: memoryview | None, filled: int) -> None:
        """Release the memory of the old buffer, and reserve memory if the new buffer is large."""
        held = self._reserved_size
        self._reserved_size = 0
        self._rest = rest
        self._filled = filled
        self._share.release(held)
        size = 0 if rest is None else len(rest)
        if size <= SMALL_SIZE_MAX or (share := self._share_for(size)) is None:
            return
        self._share = share
        if share.ask(size, self._memory_granted):
            self._reserved_size = size
        else:
            self._awaits_memory = True

    def _share_for(self, size: int) -> BudgetShare | None:
        """Return the share for a large request; None if the request needs no reservation."""
        assert self._caller is not None, "a connection that is not made sends nothing"
        if self._caller.may_try(Action.PRODUCE):
            return self._budget.large
        # Every right includes this one.  A consumer must not wait behind unknown clients.
        is_known = self._caller.may_try(Action.DESCRIBE)
        if is_known and size <= SIZE + self._limits.plain_request_size_max:
            return None
        return self._connections.untrusted_share

    def _memory_granted(self) -> None:
        """Continue with a large request, now that the budget has granted its memory."""
        assert self._rest is not None, "the connection waits for the rest of a request"
        self._reserved_size = len(self._rest)
        self._awaits_memory = False
        self._arriving_since_s = self._loop.time()
        # The request may be complete already, if too many requests were in flight to begin it.
        self._loop.call_soon(self._resume)

    def _request_turn(self) -> None:
        """Join the line for the memory of small requests, if that memory is used up."""
        if not self._has_memory_for_small and self._budget.small.ask(TURN_SIZE, self._turn_granted):
            self._turn_granted()

    def _turn_granted(self) -> None:
        """Schedule the next small requests, now that the budget has memory for them."""
        # A direct call could recurse: the responses of this connection may pass memory to the next
        # connection, and so on.
        self._loop.call_soon(self._use_turn)

    def _use_turn(self) -> None:
        self._has_turn = True
        self._resume()
        self._has_turn = False
        self._budget.small.release(TURN_SIZE)

    def _read_if(self, wanted: bool) -> None:
        if wanted != self._is_reading and self._transport is not None:
            self._is_reading = wanted
            if wanted:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _resume(self) -> None:
        """Begin the requests that wait, if they may begin now."""
        if self._is_parsing or self._is_closed:
            return
        if self._is_ending and self._rest is None:
            if self.is_idle:
                self._close()
        elif self._may_begin() and not self._awaits_memory:
            if self._rest is None:
                self._read_if(True)
            else:
                self._begin_all(self._rest, self._filled)
        else:
            self._request_turn()

    # --- Responses -------------------------------------------------------------------------------

    def _responded(self) -> None:
        """Send a lone response at once, and schedule a flush for pipelined responses.

        Pipelined requests usually end together, and their responses then share one write.
        """
        if len(self._requests) == 1:
            self.flush()
        elif not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Send the responses that are next in order."""
        requests = self._requests
        transport = self._transport
        self._is_flush_due = False
        if self._is_closed:
            return
        ready: list[bytes | memoryview] = []
        size = 0
        while requests and (parts := requests[0].parts) is not None:
            request = requests.popleft()
            ready += parts
            size += request.size
            if request.api.has_records:
                self._release_produce(request)
            stats = self._stats.by_api[request.api.name]
            stats.errors[request.error] += 1
            stats.durations.add(self._loop.time() - request.began_at_s)
            if request.span is not None:
                end_span(request.span, request)
            if request.closes_connection:
                self._end_after(request)
            elif self._awaits_login:
                self._loop.call_soon(self._end_after_login)
        if not size:
            return
        self._in_flight_size -= size
        self._stats.received_size += size
        if ready and transport is not None and not transport.is_closing():
            self._send(transport, ready)
        if not requests:
            self._awaits_responses = False
        if self._rest is not None or self._is_ending or not self._is_reading:
            self._resume()

    def _end_after(self, request: Request) -> None:
        if request.parts or request.api.has_records:
            # Deferred, because `_begin_all` may be running.
            self._loop.call_soon(self.end)
        else:
            # The client waits for a response that never comes, and would take the next one for it.
            self._close()

    def _release_produce(self, request: Request) -> None:
        self._produce_count -= 1
        self._budget.release(request.size, is_last=not self._produce_count)

    def _send(self, transport: asyncio.Transport, parts: list[bytes | memoryview]) -> None:
        size = sum(map(len, parts))
        if self._pieces or (self._tls is not None and size > TLS_PIECE_SIZE):
            joined = memoryview(b"".join(parts))
            starts = range(0, size, TLS_PIECE_SIZE)
            self._pieces.extend(joined[start : start + TLS_PIECE_SIZE] for start in starts)
            self._write_pieces()
        elif size <= JOINED_SIZE_MAX:
            transport.write(b"".join(parts))
        else:
            transport.writelines(parts)
        self._stats.sent_size += size
        if self._unread_since_s is not None:
            self._unread_size += size
            self._stats.unread_size += size
            self._unsent_size = transport.get_write_buffer_size()

    def _write_pieces(self) -> None:
        """Write the waiting pieces, until the transport pauses the connection."""
        transport = self._transport
        while self._pieces and self._unread_since_s is None:
            if transport is None or transport.is_closing():
                self._pieces.clear()
            else:
                transport.write(self._pieces.popleft())

    def _drained(self) -> None:
        """Note that no responses are waiting for the client to read them."""
        self._stats.unread_size -= self._unread_size
        self._unread_since_s = None
        self._unread_size = 0

    # --- The end ---------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        return not self._requests and self._task is None

    def end(self) -> None:
        """Read no more, respond to the complete requests that have arrived, and close."""
        if not self._is_ending and not self._is_closed:
            self._is_ending = True
            self._throttling.stop()
            if self._caller is not None:
                self._context.share_sessions.stop_waiting(self._caller)
            self._ends_at_s = self._loop.time() + self._limits.request_timeout_s
            self._read_if(False)
            # The bytes are in memory already, and no more come, so they need no budget.
            self._share.withdraw(self._memory_granted)
            self._awaits_memory = False
            left = b"" if self._rest is None else bytes(self._rest[: self._filled])
            left += b"" if self._tls is None else take_received(self._tls)
            self._replace_rest(None, 0)
            if left:
                self._rest = memoryview(left)
                self._filled = len(left)
        self._resume()

    def stop(self) -> None:
        """Call `end`, because the node stops.

        KafkaJS may have just been told to send its EndTxn to this node, and never repeats an
        EndTxn.  So a connection that may carry a transaction of KafkaJS stays open for a moment.
        """
        caller = self._caller
        if caller and caller.may_be_kafkajs and caller.transaction:
            self._loop.call_later(LAST_END_WAIT_S, self.end)
        else:
            self._end_after_login()

    def end_if_outdated(self) -> None:
        """Close the connection if it may be KafkaJS's, and is older than this node's term.

        The node would refuse an EndTxn on such a connection, and KafkaJS cannot recover from that.
        """
        caller = self._caller
        if caller is None or not caller.may_be_kafkajs or caller.acts_like_aiokafka:
            return
        if self._context.log.transactions.is_outdated(caller.connection_number):
            self._end_after_login()

    def _end_after_login(self) -> None:
        """Call `end`, but not during a login, which KafkaJS would take for a final refusal."""
        login = None if self._caller is None else self._caller.login
        has_begun = bool(self._requests) and self._requests[0].api.is_for_login
        self._awaits_login = has_begun or (login is not None and not login.is_refused)
        if not self._awaits_login:
            self.end()

    def end_wait_if_logged_out(self) -> None:
        """Close the connection if its user is logged out during a waiting request, such as Fetch.

        Other requests get a moment to end: such a request may have changed the user's own password.
        """
        if self._caller is None or self._is_closed or not self._requests:
            return
        api = self._requests[0].api
        if (api.waits or api.waits_long) and self._caller.is_logged_out:
            self._refuse("logged_out", LOGGED_OUT)

    def abort(self) -> None:
        """Close at once, and drop the requests that have not begun."""
        self._is_closed = True
        if self._transport is None:
            self._loop.call_soon(self._release)
        else:
            self._transport.abort()

    def _close(self) -> None:
        """Close after the last response."""
        self._is_closed = True
        if self._transport is not None and self._pieces:
            self._transport.writelines(self._pieces)
            self._pieces.clear()
        if self._transport is None:
            self._loop.call_soon(self._release)
        elif self._caller is not None and self._may_still_send(self._caller):
            self._linger(self._transport)
        else:
            self._transport.close()

    def _may_still_send(self, caller: Caller) -> bool:
        # TLS needs no lingering after an expired token: its shutdown waits for the client.
        return bool(caller.refused_for_room) or (caller.is_expired and self._tls is None)

    def _linger(self, transport: asyncio.Transport) -> None:
        """Drop what the client still sends, and close later.

        Closing a socket with unread bytes resets the connection.  The client would then lose
        responses, and repeat batches that are stored already.
        """
        if transport.is_closing():
            return
        if transport.can_write_eof():
            with suppress(OSError):
                transport.write_eof()
        self._read_if(True)
        self._loop.call_later(LINGER_S, transport.close)

    def _release(self) -> None:
        """Release the memory, the task and the sessions of a closed connection."""
        self._throttling.close()
        if self._task is not None:
            self._task.cancel()
        self._budget.small.withdraw(self._turn_granted)
        self._share.withdraw(self._memory_granted)
        self._replace_rest(None, 0)
        while self._requests:
            request = self._requests.popleft()
            if request.api.has_records:
                self._release_produce(request)
        self._context.fetch_sessions.remove(self._caller)
        if self._caller is not None:
            self._context.share_sessions.disconnected(self._caller)
            # A cycle would keep the connection's memory until a full collection.
            self._caller.end_connection = lambda: None
        self._connections.discard(self)

    def _refuse(self, reason: str, problem: str) -> None:
        self._context.refused(self._caller, reason, problem)
        self.abort()

    def _close_for_expired_token(self) -> None:
        """Close the connection once all requests in flight have their responses.

        Without those responses, the client would repeat batches that are stored already.
        """
        if self._requests:
            self._awaits_responses = True
        else:
            self._context.refused(self._caller, "logged_out", EXPIRED)
            self._close()

    # --- Time limits ------------------------------------------------------------------------------

    def check_timeouts(self, now_s: float) -> None:
        """Expire overdue requests, and close the connection if it has exceeded a time limit."""
        if self._is_closed:
            return
        limits = self._limits
        blocks_memory = self._share.is_full and self._reserved_size > 0
        timeout_s = limits.request_timeout_if_full_s if blocks_memory else limits.request_timeout_s
        since_s = self._arriving_since_s
        is_next_request_late = since_s is not None and now_s - since_s >= timeout_s

        self._expire_requests(now_s)
        if self._close_if_login_ended(now_s):
            return
        if self._ends_at_s <= now_s:
            problem = f"its last requests took more than {limits.request_timeout_s:g} s"
            self._refuse("late", problem)
        elif self._unread_since_s is not None and self._transport is not None:
            self._abort_unless_client_reads(self._transport, self._unread_since_s, now_s)
        elif is_next_request_late and self._is_reading:
            self._refuse("late", f"no complete request came within {timeout_s:g} s")
        elif self._throttling.timer is not None:
            # A throttling pause is not idle time.
            self._active_at_s = now_s
        else:
            self._end_if_idle_or_stale(now_s)

    def _expire_requests(self, now_s: float) -> None:
        """Expire the requests that have waited too long for a majority."""
        for request in tuple(self._requests):
            if request.expires_at_s <= now_s:
                assert request.expire is not None, "a request with a deadline can expire"
                request.expire()

    def _close_if_login_ended(self, now_s: float) -> bool:
        """Close if the login was revoked, refused, too slow or has expired; return True if so."""
        caller = self._caller
        if caller is None:
            return False
        login = caller.login
        if caller.is_logged_out:
            self._refuse("logged_out", LOGGED_OUT)
        elif login is not None and login.expires_at_s <= now_s:
            if login.is_refused:
                self._close()
            else:
                self._refuse(
                    "late", f"its authentication took more than {self._limits.login_timeout_s:g} s"
                )
        elif self._has_outlived_token(caller, now_s):
            # No log line: Java renews its token only before a request, so this is normal for an
            # idle connection.
            self._stats.refusals["logged_out"] += 1
            self.abort()
        else:
            return False
        return True

    def _has_outlived_token(self, caller: Caller, now_s: float) -> bool:
        """Tell whether the token has expired while the client is idle or waits for records.

        Any other running request may still finish.

        A connection with a share session stays open unless it runs a Fetch, and this call only ends
        the session's wait.  Closing the session would take the jobs from a worker that renews its
        token before its next request.
        """
        if now_s - self._active_at_s < RENEWAL_WAIT_S or not caller.is_expired:
            return False
        running = self._requests[0].api.name if self._requests else ""
        has_share_session = self._context.share_sessions.end_waits(caller)
        if has_share_session and running != "Fetch":
            return False
        return self.is_idle or running in ("Fetch", "ShareFetch")

    def _abort_unless_client_reads(
        self, transport: asyncio.Transport, unread_since_s: float, now_s: float
    ) -> None:
        """Abort if the client has read nothing of its responses for too long."""
        size_before = self._unsent_size
        self._unsent_size = transport.get_write_buffer_size()
        if self._unsent_size < size_before:
            self._unread_since_s = now_s
        elif now_s - unread_since_s >= self._limits.unread_timeout_s:
            self._context.refused(self._caller, "unread", "the client does not read its responses")
            transport.abort()

    def _sends_away(self, now_s: float) -> bool:
        """Tell whether the node is cut off, and its client can safely try the other nodes."""
        caller = self._caller
        if caller is None or not caller.needs_live_broker:
            return self._context.log.is_cut_off
        # The other nodes may be dead, and trying them would end a member of a group.
        cut_off_s = now_s - self._led_at_s
        return cut_off_s >= MEMBER_NOTICE_S and not caller.awaits_coordinator

    def _end_if_idle_or_stale(self, now_s: float) -> None:
        caller = self._caller
        if not self._context.log.is_cut_off:
            self._led_at_s = now_s
        is_outdated = self._sends_away(now_s) or (caller is not None and caller.is_node_stale)
        if caller is not None and caller.acts_like_aiokafka:
            is_outdated = False
        if self.is_idle and now_s - self._active_at_s >= self._limits.idle_timeout_s:
            # Clients expect idle connections to close, and connect again later.
            self.end()
        elif is_outdated and now_s - self._opened_at_s >= STALE_LIFETIME_S:
            # Clients ask the same node for metadata as long as their connection lasts.  At this
            # node, they would never find their topics or the leader.
            self._end_after_login()
