"""Ends the gRPC connections whose certificate has expired, or may have lost its authority.

gRPC can neither close one connection nor check a certificate again.  So channelz lists the
connections with their certificates, and the node shuts their sockets down.  A client in any
language then connects again, with the certificate that it has by then.

Channelz omits the intermediate certificates that a client has sent, so its calls report them.
"""

import asyncio
import base64
import contextlib
import logging
from typing import Any, NamedTuple
from urllib.parse import unquote

from cryptography import x509

from distlog.base.addresses import host_and_port
from distlog.base.foreign_sockets import (
    ConnectionEnds,
    Endpoint,
    endpoint_of,
    shut_down_connections,
)
from distlog.base.runtime import ThreadWorker
from distlog.errors import NotAuthenticated
from distlog.security.certificates import UNREADABLE, early_end_s
from distlog.security.subject import INTERMEDIATES, certificate_of
from distlog.security.tls import POLL_INTERVAL_S, Credentials
from distlog.server.common.gate import Connection
from distlog.server.grpc.transport.core import Server

logger = logging.getLogger("distlog.server.connections")

# Sockets that are described in one step of the event loop: a few milliseconds.
SOCKETS_PER_STEP = 25
# A call with an expired chain waits this long for the end of its connection.
CLOSING_WAIT_S = 10.0
# If the node cannot read the certificate of a connection, the connection ends at this age.
AGE_MAX_S = 600


class _CertifiedConnection(NamedTuple):
    ends: ConnectionEnds
    # In seconds of Unix time.
    expires_at_s: float


class _ChainEnd(NamedTuple):
    remote: Endpoint
    # When the expiry of an intermediate ends the chain.
    expires_at_s: float


class CertificateWatch:
    """Watches the connections of a gRPC port that requires certificates."""

    def __init__(self, credentials: Credentials, server: Server) -> None:
        self._credentials = credentials
        self._server = server
        # By socket id; None for a connection that channelz has not described.
        self._connections: dict[int, _CertifiedConnection | None] = {}
        # By gRPC's name of a client's address, and the chain that it has sent.
        self._chains: dict[tuple[str, bytes], _ChainEnd] = {}
        # Set from the loss of an authority until all connections have been ended.
        self._has_dropped = asyncio.Event()
        credentials.authority_dropped.append(self._has_dropped.set)

    async def check_chain(self, call: Connection) -> None:
        """Note the intermediates of a call.  Raises NotAuthenticated if they have expired."""
        auth_context = call.auth_context()
        intermediates = b"".join(auth_context.get(INTERMEDIATES, ()))
        if not intermediates:
            return
        chain = certificate_of(auth_context) + intermediates
        key = call.peer(), chain
        now_s = self._credentials.now_s()
        if key not in self._chains:
            try:
                end_s = early_end_s(self._credentials.identity.authorities, chain)
            except UNREADABLE:
                end_s = now_s + AGE_MAX_S
            self._chains[key] = _ChainEnd(_remote_of(call.peer()), end_s)
        if self._chains[key].expires_at_s < now_s:
            # The connection ends meanwhile.  A renewed client retries after that, but not after
            # an error.
            await asyncio.sleep(CLOSING_WAIT_S)
            raise NotAuthenticated("an intermediate certificate of the client has expired")

    async def run(self, port: int) -> None:
        """Watch the connections of this port until the task is cancelled."""
        with contextlib.closing(ThreadWorker("grpc-sockets")) as worker:
            while True:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._has_dropped.wait(), POLL_INTERVAL_S)
                try:
                    if self._has_dropped.is_set():
                        await self._end_all(worker, port)
                    else:
                        await self._end_expired(worker)
                except OSError as error:
                    logger.error(
                        "cannot close connections whose certificates no longer count, and tries "
                        "again: raise the limit of open files problem=%s",
                        error,
                    )
                    await asyncio.sleep(POLL_INTERVAL_S)

    async def _end_all(self, worker: ThreadWorker, port: int) -> None:
        """End all connections, also those in their handshake, which channelz does not list."""
        self._has_dropped.clear()
        try:
            await worker.submit(shut_down_connections, lambda ends: ends.local.port == port)
        except OSError:
            self._has_dropped.set()
            raise

    async def _end_expired(self, worker: ThreadWorker) -> None:
        # The listing may miss the connection of a chain that is noted while it runs.
        chains = dict(self._chains)
        await self._list_connections()
        now_s = self._credentials.now_s()
        described = list(filter(None, self._connections.values()))
        connected = {connection.ends.remote for connection in described}
        for key, chain in chains.items():
            if chain.remote not in connected:
                del self._chains[key]
        untrusted = {remote for remote, end_s in chains.values() if end_s < now_s}
        expired = {ends for ends, end_s in described if end_s < now_s or ends.remote in untrusted}
        if expired and (count := await worker.submit(shut_down_connections, expired.__contains__)):
            logger.info("closed gRPC connections whose certificates have expired count=%d", count)

    async def _list_connections(self) -> None:
        listed = {}
        for page in self._server.connection_ids():
            for number, socket_id in enumerate(page):
                known = self._connections.get(socket_id)
                listed[socket_id] = known or self._describe(socket_id)
                if known is None and number % SOCKETS_PER_STEP == 0:
                    await asyncio.sleep(0)
            await asyncio.sleep(0)
        self._connections = listed

    def _describe(self, socket_id: int) -> _CertifiedConnection | None:
        try:
            socket = self._server.describe_connection(socket_id)
            ends = ConnectionEnds(_endpoint(socket["local"]), _endpoint(socket["remote"]))
        except ValueError, KeyError:
            # The connection has ended since it was listed.
            return None
        try:
            return _CertifiedConnection(ends, _expiry_s(socket))
        except ValueError, KeyError, x509.InvalidVersion:
            return _CertifiedConnection(ends, self._credentials.now_s() + AGE_MAX_S)


def _endpoint(address: dict[str, Any]) -> Endpoint:
    fields = address["tcpipAddress"]
    return endpoint_of(base64.b64decode(fields["ipAddress"]), fields["port"])


def _remote_of(peer: str) -> Endpoint:
    """Parse gRPC's name of an address, such as ipv6:%5B::1%5D:4711."""
    address = host_and_port(unquote(peer.partition(":")[2]))
    assert address is not None, "the port is one of TCP"
    return endpoint_of(*address)


def _expiry_s(socket: dict[str, Any]) -> float:
    data = base64.b64decode(socket["security"]["tls"]["remoteCertificate"])
    # The schema of channelz says DER, but gRPC gives PEM.
    is_pem = data.startswith(b"-----")
    load = x509.load_pem_x509_certificate if is_pem else x509.load_der_x509_certificate
    return load(data).not_valid_after_utc.timestamp()
