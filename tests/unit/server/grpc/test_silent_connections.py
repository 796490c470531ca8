"""Connections that do not begin to speak."""

from __future__ import annotations

import asyncio

import pytest

from distlog.server.common.limits import ServerLimits
from distlog.server.grpc import listen
from tests.support.grpc_server import Serving, serve


@pytest.mark.parametrize("begun", [b"", b"PRI * HTT", b"\x16\x03\x01\x02\x00\x01"])
def test_who_does_not_begin_in_time_is_hung_up_on(begun: bytes) -> None:
    async def body(server: Serving) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(begun)
        # To its end, long before the 120 s that gRPC would wait by itself.
        await reader.read()
        writer.close()

    serve(body, ServerLimits(handshake_timeout_s=0.2))


def test_who_does_not_answer_a_ping_is_hung_up_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listen, "KEEPALIVE_INTERVAL_MS", 100)
    monkeypatch.setattr(listen, "KEEPALIVE_TIMEOUT_MS", 100)

    async def body(server: Serving) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        # What a connection of HTTP/2 begins with, and settings without any.
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5))
        # To its end, long before the minute that gRPC would wait by itself.
        async with asyncio.timeout(10):
            await reader.read()
        writer.close()

    serve(body)
