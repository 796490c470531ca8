"""Connections between nodes over TLS: a Network that wraps another one.

This module, not asyncio's server, does the handshake of incoming connections.  That lets it limit
the number of handshakes, give each a deadline and the newest certificates, and log why one failed.
"""

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Callable
from typing import Any, cast
from weakref import WeakKeyDictionary

from distlog.base.addresses import far_end_text
from distlog.base.display import os_problem
from distlog.base.runtime import Clock, Network
from distlog.base.tasks import Tasks
from distlog.base.throttle import Throttle
from distlog.security.certificates import names_in
from distlog.security.peer_name import ANY, peer_name_problem

logger = logging.getLogger(__name__)

# The node closes a connection whose TLS handshake takes longer.
HANDSHAKE_TIMEOUT_S = 5.0
# When this end closes a connection, the other end has this long to confirm it.
CLOSING_TIMEOUT_S = 1.0
# Limit of incoming connections in their handshake.  Beyond it, the oldest is closed.
HANDSHAKE_COUNT_MAX = 64
# Size limit of the data that arrives with the last message of a handshake, before the protocol is
# ready.
EARLY_SIZE_MAX = 1 << 20
TLS_RECORD_SIZE_MAX = 1 << 14
# The log reports at most one failed handshake in this time.
LOG_INTERVAL_S = 5.0
OLD_TLS = "old_tls", "the other end does not support TLS 1.3 (for Kafka clients, 1.2 is enough)"
# Errors of OpenSSL, each with a metric label and an explanation.  None quotes the other end.
REASONS = {
    "WRONG_VERSION_NUMBER": ("no_tls", "the other end does not speak TLS"),
    "HTTP_REQUEST": ("no_tls", "the other end speaks HTTP, not TLS"),
    "UNSUPPORTED_PROTOCOL": OLD_TLS,
    "TLSV1_ALERT_PROTOCOL_VERSION": OLD_TLS,
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": (
        "no_certificate",
        "the other end shows no certificate: give it --tls-cert",
    ),
    "CERTIFICATE_VERIFY_FAILED": ("untrusted", "its certificate is not trusted"),
    "TLSV1_ALERT_UNKNOWN_CA": (
        "distrusts",
        "the other end does not trust the CA of this node's certificate: compare --tls-ca of both",
    ),
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": (
        "distrusts",
        "the other end did not receive the certificate of this node",
    ),
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": (
        "distrusts",
        "the other end sees the certificate of this node as expired: renew it, or correct the "
        "clock of the other end",
    ),
    "SSLV3_ALERT_BAD_CERTIFICATE": (
        "distrusts",
        "the other end refuses the certificate of this node",
    ),
}
# More values of the metric, for failures that REASONS does not list.
CLOSED = "closed"
LATE = "late"
# The connection was closed to make room for a later one.
PUSHED_OUT = "pushed_out"
# Any other error of OpenSSL.
OTHER = "other"
FAILURES = (*dict.fromkeys(label for label, _ in REASONS.values()), CLOSED, LATE, PUSHED_OUT, OTHER)
# The text of the error that asyncio and uvloop raise for a timeout.  The error's class does not
# identify a timeout, because other errors share it.
HANDSHAKE_TIMEOUT = "SSL handshake is taking longer than"
# What the log calls a connection, by port.
PEER = "peer"
HTTP = "connection for monitoring"
CONSOLE = "connection to the console"
KAFKA = "Kafka client"


class TlsNetwork:
    """A Network with encrypted connections, whose other ends have shown a certificate."""

    def __init__(
        self,
        inner: Network,
        context: Callable[[bool], ssl.SSLContext],
        clock: Clock,
        *,
        peer_name: str = ANY,
        what: str = PEER,
        handshake_count_max: int | None = None,
    ) -> None:
        """Wrap the network `inner` in TLS.

        Args:
            context(is_dialling): Returns the TLS context for the next connection.
            peer_name: The name that the certificates of nodes must have (peer_name.py).
            what: The word that the log uses for the other end.
            handshake_count_max: Limit of incoming connections in their handshake; None means
                HANDSHAKE_COUNT_MAX.
        """
        self._inner = inner
        self._context = context
        self._peer_name = peer_name
        self._what = what
        self._handshake_count_max = handshake_count_max or HANDSHAKE_COUNT_MAX
        self._clock = clock
        # Incoming connections in their handshake, the oldest first.
        self._arriving: dict[_IncomingConnection, None] = {}
        self._handshakes = Tasks()
        self._throttle = Throttle(LOG_INTERVAL_S)
        # Number of handshakes, and of failed ones by reason.
        self.handshake_count = 0
        self.failures = dict.fromkeys(FAILURES, 0)
        # The connections with a certificate, and its expiry in seconds of Unix time.
        self._certified: WeakKeyDictionary[TlsTransport, float] = WeakKeyDictionary()
        # How often `end_certified` was called.
        self._ending_count = 0

    async def listen(
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> asyncio.AbstractServer:
        return await self._inner.listen(
            lambda: _IncomingConnection(self, protocol_factory), host, port
        )

    async def connect(
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> None:
        """Open a connection.  Raises OSError, also if the handshake fails."""
        made: list[_OutgoingConnection] = []

        def dialled() -> _OutgoingConnection:
            made.append(_OutgoingConnection())
            return made[-1]

        await self._inner.connect(dialled, host, port)
        raw = made[-1]
        try:
            await self._secure(raw, self._context(True), protocol_factory, host)
        except OSError as error:
            raise ConnectionError(problem_of(error)) from None

    def identity_problem(self, transport: asyncio.BaseTransport, node_id: str | None) -> str | None:
        """Return why the other end cannot be the node `node_id`, or None if it can.

        With `node_id` None, the other end may be any node.
        """
        connection = transport.get_extra_info("ssl_object")
        certificate = connection.getpeercert(True) if connection is not None else None
        if certificate is None:
            return "it has shown no certificate"
        return peer_name_problem(self._peer_name, names_in(certificate), node_id)

    # --- Ending connections ---

    def end_expired(self) -> None:
        """End the connections whose certificates have expired."""
        now_s = self._clock.wall_ms() / 1000
        expired = [each for each, expires_at_s in self._certified.items() if expires_at_s < now_s]
        for transport in expired:
            del self._certified[transport]
            if not transport.is_closing():
                address = far_end_text(transport.get_extra_info("peername"))
                self._log_throttled(logging.INFO, address, "its certificate has expired")
            transport.abort()

    def end_certified(self) -> None:
        """End all connections with a certificate, also those whose handshake is still running."""
        self._ending_count += 1
        for transport in list(self._certified):
            transport.abort()
        self._certified.clear()

    # --- Incoming connections ---

    def arrived(self, arriving: _IncomingConnection) -> None:
        """Start the handshake of a new connection."""
        self._arriving[arriving] = None
        if len(self._arriving) > self._handshake_count_max:
            # Close the oldest: a real node completes its handshake in a few milliseconds.
            self.push_out(next(iter(self._arriving)))
        loop = asyncio.get_running_loop()
        self._handshakes.start(self._receive(arriving))
        # Pass on early data after the first step of the task and the callbacks that it schedules.
        # By then, TLS is attached to the transport but has read nothing.
        loop.call_soon(loop.call_soon, arriving.pass_on)

    def push_out(self, arriving: _IncomingConnection) -> None:
        """Close a connection that is still in its handshake."""
        del self._arriving[arriving]
        arriving.is_pushed_out = True
        arriving.abort()

    async def _receive(self, arriving: _IncomingConnection) -> None:
        address = arriving.address
        try:
            # There must be no await before this; see `arrived`.
            await self._secure(arriving, self._context(False), arriving.protocol_factory, None)
        except OSError as error:
            # A peer may close a connection because it already has another one with this node.
            level = logging.WARNING if isinstance(error, ssl.SSLError) else logging.INFO
            self._log_throttled(level, address, problem_of(error))
        except Exception:
            # No limit or timeout would cover the connection any more.
            arriving.abort()
            raise
        finally:
            self._arriving.pop(arriving, None)

    async def _secure(
        self,
        raw: _UnsecuredConnection,
        context: ssl.SSLContext,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        host: str | None,
    ) -> None:
        """Do the handshake, and pass the connection to its protocol.  Raises OSError."""
        self.handshake_count += 1
        ending_count = self._ending_count
        try:
            secured, early = await _handshake(raw, context, host)
            expires_at_s = _expiry_s(secured)
            if expires_at_s is not None and ending_count != self._ending_count:
                raw.abort()
                raise ConnectionAbortedError("the trusted CAs have changed during the handshake")
            self._check_resumed(expires_at_s, raw)
        except BaseException as error:
            reason = CLOSED
            if isinstance(error, OSError):
                reason, _ = failure_of(error)
            self.failures[PUSHED_OUT if raw.is_pushed_out else reason] += 1
            raise
        assert raw.transport is not None
        protocol = protocol_factory()
        secured.set_protocol(protocol)
        transport = TlsTransport(secured, raw.transport)
        if expires_at_s is not None:
            self._certified[transport] = expires_at_s
        protocol.connection_made(transport)
        if early.data:
            feed(protocol, bytes(early.data))

    def _check_resumed(self, expires_at_s: float | None, raw: _UnsecuredConnection) -> None:
        """Close a resumed session whose certificate has expired meanwhile, and raise OSError.

        Python cannot turn off the session cache of TLS 1.2, and OpenSSL does not verify the
        certificate again.
        """
        if expires_at_s is not None and expires_at_s < self._clock.wall_ms() / 1000:
            raw.abort()
            error = ssl.SSLCertVerificationError()
            error.verify_message = "certificate has expired"
            raise error

    def _log_throttled(self, level: int, address: str, problem: str) -> None:
        if self._throttle.allows(self._clock.monotonic()):
            logger.log(level, "%s not secured address=%s problem=%s", self._what, address, problem)


async def _handshake(
    raw: _UnsecuredConnection, context: ssl.SSLContext, host: str | None
) -> tuple[asyncio.Transport, _EarlyData]:
    """Do the handshake, and return the secured transport and its early data.

    If the handshake fails, close the connection and raise OSError.
    """
    early = _EarlyData()
    transport = raw.transport
    assert transport is not None
    if transport.is_closing():
        # The connection was closed before its handshake began.
        raise ConnectionResetError("the other end closed the connection")
    try:
        secured = await asyncio.get_running_loop().start_tls(
            transport,
            early,
            context,
            server_side=host is None,
            server_hostname=host,
            ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            ssl_shutdown_timeout=CLOSING_TIMEOUT_S,
        )
    except BaseException:
        transport.abort()
        raise
    if secured is None or early.is_lost or secured.get_extra_info("cipher") is None:
        # The other end has gone before the protocol was ready.
        transport.abort()
        raise ConnectionResetError("the other end closed the connection")
    return secured, early


def _expiry_s(secured: asyncio.Transport) -> float | None:
    """Return when the other end's chain expires, in Unix time; None if it has shown none."""
    tls = secured.get_extra_info("ssl_object")
    if tls.getpeercert(True) is None:
        return None
    # The public methods return only unparsed bytes.  A resumed session has no verified chain.
    chain = tls._sslobj.get_verified_chain() or tls._sslobj.get_unverified_chain()
    ends = (certificate.get_info()["notAfter"] for certificate in chain)
    return min(map(ssl.cert_time_to_seconds, ends))


class TlsTransport(asyncio.Transport):
    """A TLS transport whose buffer size includes the transport below."""

    def __init__(self, secured: asyncio.Transport, raw: asyncio.Transport) -> None:
        super().__init__()
        self._secured = secured
        self._raw = raw
        # Direct references, because every write calls them.
        self.write = secured.write  # type: ignore[method-assign]
        self.is_closing = secured.is_closing  # type: ignore[method-assign]

    def get_write_buffer_size(self) -> int:
        return self._secured.get_write_buffer_size() + self._raw.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._secured.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._secured.set_protocol(protocol)

    def close(self) -> None:
        self._secured.close()

    def abort(self) -> None:
        # Abort the transport below, without telling the other end.
        self._raw.abort()

    def pause_reading(self) -> None:
        self._secured.pause_reading()

    def resume_reading(self) -> None:
        self._secured.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._secured.set_write_buffer_limits(high, low)


class _UnsecuredConnection(asyncio.Protocol):
    """A connection before its handshake."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.is_pushed_out = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()


class _OutgoingConnection(_UnsecuredConnection):
    """An outgoing connection.  The other end sends nothing before the handshake."""


class _IncomingConnection(_UnsecuredConnection):
    """An incoming connection.  The other end may send data before the handshake starts here."""

    def __init__(
        self, network: TlsNetwork, protocol_factory: Callable[[], asyncio.BaseProtocol]
    ) -> None:
        super().__init__()
        self._network = network
        self.protocol_factory = protocol_factory
        self._early = b""

    @property
    def address(self) -> str:
        peer = self.transport.get_extra_info("peername") if self.transport else None
        return far_end_text(peer)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._network.arrived(self)

    def data_received(self, data: bytes) -> None:
        self._early += data

    def pass_on(self) -> None:
        """Pass the data that arrived early to TLS."""
        assert self.transport is not None
        if not self._early or self.transport.is_closing():
            return
        data = self._early
        self._early = b""
        feed(self.transport.get_protocol(), data)


def feed(protocol: asyncio.BaseProtocol, data: bytes) -> None:
    """Pass data to a protocol like a transport does."""
    # The TLS protocol of uvloop is a buffered protocol, but not a subclass of it.
    if not hasattr(protocol, "get_buffer"):
        cast(asyncio.Protocol, protocol).data_received(data)
        return
    buffered = cast(asyncio.BufferedProtocol, protocol)
    left = memoryview(data)
    while left:
        buffer = memoryview(buffered.get_buffer(len(left)))
        size = min(len(buffer), len(left))
        buffer[:size] = left[:size]
        buffered.buffer_updated(size)
        left = left[size:]


def take_received(tls: ssl.SSLObject) -> bytes:
    """Return the data that TLS has received and not passed on.

    Call it only when nothing more is read from the connection.

    While a protocol pauses reading, the event loop buffers up to 512 KiB, and drops that data when
    the connection ends.
    """
    parts = []
    # The error says that there is no further complete and valid record.
    with contextlib.suppress(ssl.SSLError):
        while part := tls.read(TLS_RECORD_SIZE_MAX):
            parts.append(part)
    return b"".join(parts)


class _EarlyData(asyncio.Protocol):
    """Keeps data that arrives between the end of the handshake and the start of the protocol."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.is_lost = False

    def data_received(self, data: bytes) -> None:
        self.data += data
        assert len(self.data) <= EARLY_SIZE_MAX, "one step of the loop reads less"

    def connection_lost(self, error: Exception | None) -> None:
        self.is_lost = True


def problem_of(error: OSError) -> str:
    """Describe why a handshake failed."""
    _, description = failure_of(error)
    return description


def failure_of(error: OSError) -> tuple[str, str]:
    """Return why a handshake failed: a label for the metric, and a description."""
    reason = getattr(error, "reason", None)
    if isinstance(error, ssl.SSLCertVerificationError):
        label, problem = REASONS["CERTIFICATE_VERIFY_FAILED"]
        return label, f"{problem}: {error.verify_message}"
    if isinstance(reason, str):
        return REASONS.get(reason, (OTHER, reason.lower().replace("_", " ")))
    if isinstance(error, TimeoutError) or HANDSHAKE_TIMEOUT in str(error):
        return LATE, "the TLS handshake took too long"
    problem = os_problem(error)
    return CLOSED, problem or "the other end closed the connection during the TLS handshake"
