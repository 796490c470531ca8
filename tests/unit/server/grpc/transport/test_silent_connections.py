"""Connections that send nothing."""

import asyncio

import pytest

from distlog.server.common.limits import ServerLimits
from distlog.server.grpc import listen
from tests.support.grpc_server import Serving, serve
from tests.support.running import run_by


@pytest.mark.parametrize("begun", [b"", b"PRI * HTT", b"\x16\x03\x01\x02\x00\x01"])
@run_by(serve, ServerLimits(handshake_timeout_s=0.2))
async def test_silent_connection_is_closed(server: Serving, *, begun: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(begun)
    # Read until EOF, which comes long before gRPC's own timeout of 120 s.
    await reader.read()
    writer.close()


def test_unanswered_ping_closes_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listen, "KEEPALIVE_INTERVAL_MS", 100)
    monkeypatch.setattr(listen, "KEEPALIVE_TIMEOUT_MS", 100)

    async def body(server: Serving) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        # The HTTP/2 preface and an empty SETTINGS frame.
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5))
        # Read until EOF, which comes long before gRPC's own timeout of a minute.
        async with asyncio.timeout(10):
            await reader.read()
        writer.close()

    serve(body)
