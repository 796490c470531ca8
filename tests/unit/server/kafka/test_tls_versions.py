"""The Kafka port accepts TLS 1.2, with strong ciphers only."""

import asyncio
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path

import pytest

from distlog.base.runtime import SystemClock
from tests.support.kafka_protocol import Key, request
from tests.support.secured_server import AUTHORITY, END, NOW
from tests.unit.server.kafka.secured import Secured, serve, write


def client_context(ciphers: str, directory: Path | None) -> ssl.SSLContext:
    """Return a context that is pinned to TLS 1.2.

    directory: where to write its certificate; None: it has none.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=AUTHORITY.issued.certificate.decode())
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(ciphers)
    if directory is not None:
        context.load_cert_chain(*write(directory, "client", AUTHORITY.client("admin", NOW, END)))
    return context


def connect(
    port: int, context: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> ssl.SSLSocket:
    """Open a connection, and wait for a response on it."""
    plain = socket.create_connection(("127.0.0.1", port), 20)
    secured = context.wrap_socket(plain, server_hostname="127.0.0.1", session=session)
    with ExitStack() as cleanup:
        cleanup.enter_context(secured)
        secured.sendall(request(Key.API_VERSIONS, 0, {}))
        if not secured.recv(4):
            raise ConnectionResetError
        cleanup.pop_all()
    return secured


@pytest.mark.parametrize("ciphers", ["AESGCM", "CHACHA20"])
def test_tls_1_2_works_until_the_certificate_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ciphers: str
) -> None:
    def connect_and_resume(port: int) -> None:
        context = client_context(ciphers, tmp_path)
        with connect(port, context) as first, connect(port, context, first.session) as second:
            assert (second.version(), second.session_reused) == ("TLSv1.2", True)
            monkeypatch.setattr(SystemClock, "wall_ms", lambda _: 1 << 50)
            with pytest.raises((ssl.SSLError, ConnectionError)):
                connect(port, context, first.session)

    async def body(server: Secured) -> None:
        await asyncio.to_thread(connect_and_resume, server.server.port)

    serve(tmp_path, body)


@pytest.mark.parametrize(
    ("ciphers", "has_certificate"), [("SHA256:SHA384", True), ("AESGCM", False)]
)
def test_tls_1_2_needs_strong_cipher_and_certificate(
    tmp_path: Path, ciphers: str, has_certificate: bool
) -> None:
    async def body(server: Secured) -> None:
        context = client_context(ciphers, tmp_path if has_certificate else None)
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.to_thread(connect, server.server.port, context)

    serve(tmp_path, body)
