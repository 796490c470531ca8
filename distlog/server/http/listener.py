"""Serves an ASGI application with uvicorn's HTTP/1.1 protocol, and adds limits that uvicorn lacks.

There are time limits for the arrival of a request, and for each part of a response.
There is no pipelining: if a request arrives before the last response is sent, the connection closes
after that response.

A connection is *trusted* once it shows a certificate, or the application trusts it.  Until then
it is *untrusted*.  Untrusted and trusted connections have separate limits.
At a limit, a new connection replaces an old one of the same kind.
So nobody can block the port, and untrusted connections displace no client that has logged in.

`HttpConnection` extends a class that is internal to uvicorn, so pyproject.toml allows only the
versions that were tested.
"""

import asyncio
import contextlib
import sys
from dataclasses import dataclass
from enum import IntEnum
from http import HTTPStatus
from typing import Any

import h11
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.config import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from distlog.base.addresses import address_text, is_loopback
from distlog.base.display import os_problem
from distlog.base.runtime import Network
from distlog.errors import AddressUnavailable
from distlog.server.common.deadlines import expire_now

BODY = "http.response.body"
# A client that still sends a refused body gets this long to read the refusal.
# Closing at once would reset the connection.
LINGER_S = 1.0


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """Limits of a port.

    Sizes are in bytes, times in seconds.  The defaults are those of the monitoring port.
    """

    # Open untrusted connections.  Trusted connections have a limit of the same size.
    # Beyond the limit, a new connection replaces an old one.
    connection_count_max: int = 32
    # Size of the head of a request; beyond it, the response is 431.
    request_size_max: int = 8 << 10
    # Time for a request to arrive, and for a part of a response to be sent; then the connection is
    # closed.
    exchange_timeout_s: float = 5.0
    # Idle time between two requests.
    idle_timeout_s: float = 75.0


class HttpServer:
    """Serves an application at one address.

    `scope["state"]` has the `connection` of a request, and `tls`: its `SSLObject`, or None.
    """

    def __init__(self, app: ASGIApp, limits: HttpLimits | None = None) -> None:
        self.app = app
        self.limits = limits or HttpLimits()
        # The level hides uvicorn's warnings about bad requests: anybody could fill the log
        # with them.
        self.config = Config(
            _serve,
            interface="asgi3",
            http=HttpConnection,
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="error",
            access_log=False,
            proxy_headers=False,
            # Without these two, uvicorn reads WEB_CONCURRENCY and FORWARDED_ALLOW_IPS.
            workers=1,
            forwarded_allow_ips="",
            timeout_keep_alive=int(self.limits.idle_timeout_s) + 1,
            h11_max_incomplete_event_size=self.limits.request_size_max,
        )
        # Otherwise the first connection loads it, which imports modules.  If that fails for lack of
        # descriptors, uvloop never accepts a connection at this port again.
        self.config.load()
        self.state = ServerState()
        # Whether only this machine can reach the port.
        self.is_loopback = False
        # The open connections of each kind, the oldest first.
        self._untrusted: dict[HttpConnection, None] = {}
        self._trusted: dict[HttpConnection, None] = {}
        self._server: asyncio.AbstractServer | None = None

    async def start(self, network: Network, host: str, port: int, flag: str) -> int:
        """Listen; return the port, which the system chooses for port 0.

        Raises AddressUnavailable, which names `flag`.
        """
        try:
            self._server = await network.listen(lambda: HttpConnection(self), host, port)
        except OSError as error:
            problem = os_problem(error)
            raise AddressUnavailable(address_text(host, port), problem, flag) from None
        sockets: Any = getattr(self._server, "sockets", ())
        self.is_loopback = all(is_loopback(each.getsockname()[0]) for each in sockets)
        return int(sockets[0].getsockname()[1])

    async def drain(self, timeout_s: float) -> None:
        """Return when the requests under way are answered, or after `timeout_s`."""
        if self.state.tasks:
            await asyncio.wait(self.state.tasks, timeout=timeout_s)

    def stop(self) -> None:
        """Close the port and all connections, and end their requests."""
        if self._server is not None:
            self._server.close()
        for connection in [*self._untrusted, *self._trusted]:
            connection.abort()
            connection.interrupt()

    def opened(self, connection: HttpConnection) -> None:
        """Add an untrusted connection.  At the limit, close the oldest that is not streaming."""
        if len(self._untrusted) >= self.limits.connection_count_max:
            # Only streaming protects a connection.  If any request did, stalled requests would
            # displace an idle client that is about to log in.
            unprotected = (c for c in self._untrusted if c.activity is not Activity.STREAMING)
            oldest = next(iter(self._untrusted))
            next(unprotected, oldest).abort()
        self._untrusted[connection] = None

    def trust(self, connection: HttpConnection) -> None:
        """Count a connection among the trusted ones.

        At the limit, close the oldest of the least active connections.
        """
        if connection in self._untrusted:
            del self._untrusted[connection]
            if len(self._trusted) >= self.limits.connection_count_max:
                min(self._trusted, key=lambda each: each.activity).abort()
            self._trusted[connection] = None

    def closed(self, connection: HttpConnection) -> None:
        self._untrusted.pop(connection, None)
        self._trusted.pop(connection, None)


class Activity(IntEnum):
    """The state of a connection.  At the limit, connections with a lower value are closed first."""

    IDLE = 0
    RECEIVING = 1
    WORKING = 2
    STREAMING = 3


class HttpConnection(H11Protocol):
    """One connection, which handles one request after the other."""

    def __init__(self, server: HttpServer) -> None:
        super().__init__(server.config, server.state, {})
        self._owner = server
        self._limits = server.limits
        self._timer: asyncio.TimerHandle | None = None
        self.activity = Activity.IDLE
        # Bytes of the next request's head so far.
        self._head_size = 0
        # Interrupts the request under way; None if there is none.
        self._scope: asyncio.Timeout | None = None
        self._is_last = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        tls = transport.get_extra_info("ssl_object")
        self.app_state = {"connection": self, "tls": tls}
        self._expect_within(self._limits.exchange_timeout_s)
        self._owner.opened(self)
        if tls is not None and tls.getpeercert(True):
            self.trust()

    def trust(self) -> None:
        """Keep this connection open, however many untrusted connections arrive."""
        self._owner.trust(self)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._expect_within(None)
        self._owner.closed(self)
        # Interrupt only reads.  Other requests run to their end, so the audit log has the outcome.
        if self._scope is not None and self.scope["method"] in ("GET", "HEAD"):
            self.interrupt()
        # After a reset, uvicorn leaves its timer running, which would keep this connection.
        self._unset_keepalive_if_required()
        # These refer back to the connection.  A running request has its own references.
        self.app_state = {}
        self.scope = None  # type: ignore[assignment]
        self.cycle = None  # type: ignore[assignment]

    def eof_received(self) -> bool:  # type: ignore[override]
        """Keep the connection open for the response.  Some tools half-close after the request."""
        self._is_last = True
        return self.activity is Activity.WORKING and self.app_state["tls"] is None

    def abort(self) -> None:
        """Close the connection at once."""
        self._owner.closed(self)
        self.transport.abort()

    def interrupt(self) -> None:
        """End the request under way."""
        if self._scope is not None:
            expire_now(self._scope)

    def data_received(self, data: bytes) -> None:
        if self.conn.their_state is h11.DONE and self.transport.get_write_buffer_size():
            # The client sends the next request without reading the last response.
            self.cycle.keep_alive = False
        if self.conn.their_state is h11.IDLE:
            if not self._head_size:
                self._expect_within(self._limits.exchange_timeout_s)
            # h11 checks the size only of incomplete heads, so give it no more than a head may have.
            room = self._limits.request_size_max - self._head_size
            head = data[:room]
            data = data[room:]
            self._head_size += len(head)
            super().data_received(head)
            if (
                self.conn.their_state is h11.IDLE
                and self._head_size >= self._limits.request_size_max
            ):
                problem = f"the head of a request must have at most {self._head_size} bytes"
                self._refuse(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, problem)
        if data and not self.transport.is_closing():
            super().data_received(data)
        if self.conn.their_state is h11.SEND_BODY:
            self.activity = Activity.RECEIVING
        elif self.conn.our_state is h11.SEND_RESPONSE:
            self.activity = Activity.WORKING
            self._expect_within(None)

    def send_400_response(self, msg: str) -> None:
        self._refuse(HTTPStatus.BAD_REQUEST, "the request is not valid HTTP/1.1")
        if error := sys.exception():
            # h11's error is in a cycle with its traceback, whose frames hold this connection.
            error.__traceback__ = None

    def _refuse(self, status: HTTPStatus, problem: str) -> None:
        if self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            head = (
                f"HTTP/1.1 {status.value} {status.phrase}\r\n"
                "content-type: text/plain\r\n"
                "connection: close\r\n"
            )
            self.transport.write(
                f"{head}content-length: {len(problem) + 1}\r\n\r\n{problem}\n".encode()
            )
        self._drop_response()
        self.transport.close()

    def _drop_response(self) -> None:
        """Tell uvicorn to send nothing more for the request under way, if there is one."""
        if self.cycle is not None:
            self.cycle.disconnected = True

    async def serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application for one request."""

        async def send_in_time(message: Message) -> None:
            self._expect_within(self._limits.exchange_timeout_s)
            if message["type"] != BODY:
                await send(self._with_close(message))
                return
            await send({**message, "more_body": True})
            # uvicorn waits for room before it writes, so this returns when the client has taken
            # most of the body.
            await send({"type": BODY, "more_body": True})
            if message.get("more_body"):
                # After a disconnect, `send` returns without yielding.  This pause lets `interrupt`
                # take effect.
                await asyncio.sleep(0)
                self.activity = Activity.STREAMING
                self._expect_within(None)
                if self._is_last:
                    self.abort()
                return
            await self._linger(receive)
            self.activity = Activity.IDLE
            self._head_size = 0
            self._expect_within(self._limits.idle_timeout_s)
            await send({"type": BODY})

        if self.transport.is_closing():
            self._drop_response()
            return
        interruption = asyncio.timeout(None)
        self._scope = interruption
        try:
            async with interruption:
                await self._owner.app(scope, receive, send_in_time)
        except TimeoutError:
            if not interruption.expired():
                raise
            self._drop_response()
        finally:
            if self._scope is interruption:
                self._scope = None

    def _with_close(self, start: Message) -> Message:
        """Add `connection: close` to a response if the connection cannot serve another request."""
        is_body_incomplete = self.conn.their_state is h11.SEND_BODY
        pipelined_data, _ = self.conn.trailing_data
        if self._is_last or is_body_incomplete or pipelined_data:
            return {**start, "headers": [*start["headers"], (b"connection", b"close")]}
        return start

    async def _linger(self, receive: Receive) -> None:
        if self.conn.their_state is h11.SEND_BODY:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LINGER_S):
                    while (await receive()).get("more_body"):
                        pass

    def _expect_within(self, timeout_s: float | None) -> None:
        """Close the connection after this time, unless a later call replaces the limit.

        With `timeout_s` None, only the previous limit is removed.
        """
        if self._timer is not None:
            self._timer.cancel()
        is_open = self in self.connections
        self._timer = self.loop.call_later(timeout_s, self.abort) if timeout_s and is_open else None


async def _serve(scope: Scope, receive: Receive, send: Send) -> None:
    await scope["state"]["connection"].serve(scope, receive, send)
