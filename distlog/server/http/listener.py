"""A small HTTP/1.1 server for a few pages, with a limit on everything.  It supports GET and HEAD.

    bytes -> h11 -> path -> page() -> bytes

A request has a small head and no body.  There are time limits for its arrival and for sending the response.  At the limit of connections, a
new one replaces the oldest, so that nobody can block the port.  The server does not support pipelining: if a request arrives before the
last
answer is sent, it closes the connection after that answer, so that answers cannot pile up.  On encrypted connections, some pages need a
client certificate.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, cast

import h11

from distlog.base.addresses import address_text
from distlog.base.runtime import Clock, Network
from distlog.errors import AddressUnavailable

logger = logging.getLogger("distlog.monitoring.http")

TEXT = "text/plain; charset=utf-8"
JSON = "application/json; charset=utf-8"
METHODS = (b"GET", b"HEAD")
STRANGER = (
    "this page needs a client certificate that an authority of --tls-ca has signed; with --http-open, the node shows it to "
    "everybody"
)


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """Limits of the server.  Sizes are in bytes, times in seconds."""

    # Open connections.  A new one beyond the limit replaces the oldest.
    connection_count_max: int = 32
    # Size of the head of a request; beyond it, the response is 431.
    request_size_max: int = 8 << 10
    # Time for a request to arrive, and for the last response to be sent; then the connection is closed.
    exchange_timeout_s: float = 5.0
    # Idle time between two requests.
    idle_timeout_s: float = 75.0
    # How long a generated page is reused for all requests.
    page_age_max_s: float = 0.25


@dataclass(frozen=True, slots=True)
class Page:
    """A response."""

    body: bytes
    status: int = 200
    content_type: str = TEXT


def text_page(text: str, status: int = 200) -> Page:
    """Return a plain text page."""
    return Page(f"{text}\n".encode(), status)


class HttpServer:
    """Serves pages at one address."""

    def __init__(
        self,
        pages: Mapping[str, Callable[[], Page]],
        clock: Clock,
        limits: HttpLimits | None = None,
        guarded: Collection[str] = (),
    ) -> None:
        """pages: the function that generates each page, by path.  It must be fast.

        guarded: paths that need a client certificate on encrypted connections.
        """
        self._guarded = guarded
        self._pages = pages
        self._clock = clock
        self.limits = limits or HttpLimits()
        # The last generated version of each page, with its time.
        self._made: dict[str, tuple[float, Page]] = {}
        # The open connections, the oldest first.
        self._connections: dict[_HttpConnection, None] = {}
        self._server: asyncio.AbstractServer | None = None

    async def start(self, network: Network, host: str, port: int) -> int:
        """Listen; return the port, which the system chooses for port 0.  Raises AddressUnavailable."""
        try:
            self._server = await network.listen(lambda: _HttpConnection(self), host, port)
        except OSError as error:
            problem = error.strerror or str(error)
            raise AddressUnavailable(
                address=address_text(host, port), problem=problem, flag="--http-listen"
            ) from None
        sockets: Any = getattr(self._server, "sockets", ())
        return int(sockets[0].getsockname()[1])

    def stop(self) -> None:
        """Close the port and all connections."""
        if self._server is not None:
            self._server.close()
        for connection in list(self._connections):
            connection.abort()

    def page(self, target: bytes, *, is_stranger: bool = False) -> Page:
        """Return the page for a path.  Never raises."""
        path = target.partition(b"?")[0].decode("ascii", "replace")
        make = self._pages.get(path)
        if make is None:
            return text_page(f"no such page; use one of {', '.join(self._pages)}", 404)
        if is_stranger and path in self._guarded:
            return text_page(STRANGER, 403)
        now = self._clock.monotonic()
        made_at, page = self._made.get(path, (float("-inf"), None))
        if page is None or now - made_at >= self.limits.page_age_max_s:
            try:
                page = make()
            except Exception:
                logger.exception(
                    "cannot generate a page: please report this with the following lines path=%s",
                    path,
                )
                return text_page("internal error: the log of the node has the details", 500)
            self._made[path] = (now, page)
        return page

    def opened(self, connection: _HttpConnection) -> None:
        """Add a connection, and close the oldest one at the limit."""
        self._connections[connection] = None
        if len(self._connections) > self.limits.connection_count_max:
            next(iter(self._connections)).abort()

    def closed(self, connection: _HttpConnection) -> None:
        self._connections.pop(connection, None)


class _HttpConnection(asyncio.Protocol):
    """One connection, which handles one request after the other."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._limits = server.limits
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._http = h11.Connection(
            h11.SERVER, max_incomplete_event_size=self._limits.request_size_max
        )
        self._deadline: asyncio.TimerHandle | None = None
        # Number of bytes since the last response.
        self._received_size = 0
        # Whether no byte of the next request has arrived.
        self._is_idle = False
        self._is_closing = False
        # Whether the connection is encrypted, and the client has shown no certificate.
        self._is_stranger = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        encrypted = transport.get_extra_info("ssl_object")
        self._is_stranger = encrypted is not None and encrypted.getpeercert(True) is None
        self._expect_within(self._limits.exchange_timeout_s)
        self._server.opened(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._is_closing = True
        if self._deadline is not None:
            self._deadline.cancel()
        self._server.closed(self)

    def abort(self) -> None:
        """Close the connection at once."""
        self._server.closed(self)
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None
        if self._is_closing:
            return
        if self._is_idle and self._transport.get_write_buffer_size():
            # The client sends the next request without reading the last response, so responses would pile up.
            self._close()
            return
        if self._is_idle:
            self._is_idle = False
            self._received_size = 0
            self._expect_within(self._limits.exchange_timeout_s)
        self._received_size += len(data)
        try:
            self._http.receive_data(data)
            event = self._http.next_event()
            if isinstance(event, h11.Request):
                self._take(event)
        except h11.RemoteProtocolError as error:
            if error.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
                self._refuse_head()
            else:
                self._refuse(f"invalid request: {error}", error.error_status_hint)

    def _take(self, request: h11.Request) -> None:
        with_body = request.method != b"HEAD"
        # h11 checks the size only of incomplete heads.
        head_size = self._received_size - len(self._http.trailing_data[0])
        if head_size > self._limits.request_size_max:
            self._refuse_head(with_body=with_body)
        elif request.method not in METHODS:
            self._refuse("only GET and HEAD are supported", 405)
        elif has_body(request):
            self._refuse("requests must not have a body", 413, with_body=with_body)
        else:
            self._http.next_event()
            # The next request has arrived too early.
            self._is_closing = bool(self._http.trailing_data[0])
            page = self._server.page(request.target, is_stranger=self._is_stranger)
            self._send(page, with_body=with_body)

    def _refuse_head(self, *, with_body: bool = True) -> None:
        problem = f"the head of a request must have at most {self._limits.request_size_max} bytes"
        status = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
        self._refuse(problem, status, with_body=with_body)

    def _refuse(self, problem: str, status: int, *, with_body: bool = True) -> None:
        self._is_closing = True
        if self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self._send(text_page(problem, status), with_body=with_body)
        else:
            self._close()

    def _send(self, page: Page, *, with_body: bool) -> None:
        headers = [
            ("content-type", page.content_type),
            ("content-length", str(len(page.body))),
            ("cache-control", "no-store"),
            ("x-content-type-options", "nosniff"),
        ]
        if page.status == 405:
            headers.append(("allow", "GET, HEAD"))
        if self._is_closing:
            headers.append(("connection", "close"))
        reason = HTTPStatus(page.status).phrase.encode()
        response = h11.Response(status_code=page.status, headers=headers, reason=reason)
        parts = [self._http.send(response)]
        if with_body:
            parts.append(self._http.send(h11.Data(data=page.body)))
        parts.append(self._http.send(h11.EndOfMessage()))
        assert self._transport is not None
        self._transport.write(b"".join(part for part in parts if part))
        if self._is_closing or self._http.our_state is h11.MUST_CLOSE:
            self._close()
            return
        self._http.start_next_cycle()
        self._is_idle = True
        self._expect_within(self._limits.idle_timeout_s)

    def _close(self) -> None:
        """Close the connection when the response has been sent, or after the time limit."""
        self._is_closing = True
        self._expect_within(self._limits.exchange_timeout_s)
        assert self._transport is not None
        self._transport.close()

    def _expect_within(self, timeout_s: float) -> None:
        """Close the connection after this time, unless a later call replaces the limit."""
        if self._deadline is not None:
            self._deadline.cancel()
        self._deadline = self._loop.call_later(timeout_s, self.abort)


def has_body(request: h11.Request) -> bool:
    """Tell whether a request announces a body."""
    return any(
        name == b"transfer-encoding" or (name == b"content-length" and value != b"0")
        for name, value in request.headers
    )
