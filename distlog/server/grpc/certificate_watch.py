"""Ends the gRPC connections whose certificate has expired, or may have lost its authority.

gRPC can neither close one connection nor check a certificate again.  So channelz lists the
connections with their certificates, and the node shuts their sockets down.  Calls cost nothing
more, and a client in any language connects again, with the certificate that it has by then.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import logging
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from cryptography import x509
from grpc._cython import cygrpc

from distlog.base.foreign_sockets import (
    ConnectionEnds,
    Endpoint,
    endpoint_of,
    shut_down_connections,
)
from distlog.base.runtime import ThreadWorker
from distlog.security.tls import POLL_INTERVAL_S, Credentials

logger = logging.getLogger("distlog.server.connections")

# Sockets that are described in one step of the event loop: a few milliseconds.
SOCKETS_PER_STEP = 25
# If gRPC does not show the certificate of a connection, the connection ends at this age.
AGE_MAX_S = 600
AGE_GRACE_S = 30
# The options with which gRPC itself keeps that limit.
AGE_OPTIONS = (
    ("grpc.max_connection_age_ms", 1000 * AGE_MAX_S),
    ("grpc.max_connection_age_grace_ms", 1000 * AGE_GRACE_S),
)
NO_CERTIFICATES = (
    "this version of grpcio does not show the certificates of open connections, so they outlast "
    "their expiry, and all end after ten minutes: install the grpcio of requirements.lock"
)


class _CertifiedConnection(NamedTuple):
    ends: ConnectionEnds
    # In seconds of Unix time.
    expires_at_s: float


class CertificateWatch:
    """Watches the connections of a gRPC port that requires certificates."""

    def __init__(
        self, credentials: Credentials, socket_ids: Callable[[], Iterable[list[int]]]
    ) -> None:
        """Prepare the watch.  `socket_ids` lists channelz's ids of the connections, in pages."""
        self._credentials = credentials
        self._socket_ids = socket_ids
        # By socket id; None for a connection that channelz has not described.
        self._connections: dict[int, _CertifiedConnection | None] = {}
        # Set from the loss of an authority until all connections have been ended.
        self._has_dropped = asyncio.Event()
        self._has_complained = False
        credentials.authority_dropped.append(self._has_dropped.set)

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
        await self._list_connections()
        now_s = self._credentials.now_s()
        described = filter(None, self._connections.values())
        expired = {each.ends for each in described if each.expires_at_s < now_s}
        if expired and (count := await worker.submit(shut_down_connections, expired.__contains__)):
            logger.info("closed gRPC connections whose certificates have expired count=%d", count)

    async def _list_connections(self) -> None:
        listed = {}
        for page in self._socket_ids():
            for number, socket_id in enumerate(page):
                known = self._connections.get(socket_id)
                listed[socket_id] = known or self._describe(socket_id)
                if known is None and number % SOCKETS_PER_STEP == 0:
                    await asyncio.sleep(0)
            await asyncio.sleep(0)
        self._connections = listed

    def _describe(self, socket_id: int) -> _CertifiedConnection | None:
        try:
            socket = json.loads(cygrpc.channelz_get_socket(socket_id))["socket"]
            ends = ConnectionEnds(_endpoint(socket["local"]), _endpoint(socket["remote"]))
        except (ValueError, KeyError):
            # The connection has ended since it was listed.
            return None
        try:
            return _CertifiedConnection(ends, _expiry_s(socket))
        except (ValueError, KeyError, x509.InvalidVersion):
            if not self._has_complained:
                self._has_complained = True
                logger.error(NO_CERTIFICATES)
            return _CertifiedConnection(ends, self._credentials.now_s() + AGE_MAX_S)


def _endpoint(address: dict[str, Any]) -> Endpoint:
    fields = address["tcpipAddress"]
    return endpoint_of(base64.b64decode(fields["ipAddress"]), fields["port"])


def _expiry_s(socket: dict[str, Any]) -> float:
    data = base64.b64decode(socket["security"]["tls"]["remoteCertificate"])
    # The schema of channelz says DER, but gRPC gives PEM.
    is_pem = data.startswith(b"-----")
    load = x509.load_pem_x509_certificate if is_pem else x509.load_der_x509_certificate
    return load(data).not_valid_after_utc.timestamp()
