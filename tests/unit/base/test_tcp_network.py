"""The real network."""

from __future__ import annotations

import asyncio
import errno
import socket

import pytest
import uvloop

from distlog.base.runtime import TcpNetwork


def bound_socket(port: int) -> socket.socket:
    bound = socket.socket()
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("127.0.0.1", port))
    return bound


class OvertakenLoop(uvloop.Loop):
    """Lets another socket listen at a server's port between that server's bind and listen."""

    async def create_server(self, protocol_factory, host, port):
        own = bound_socket(port)
        with bound_socket(own.getsockname()[1]) as rival:
            rival.listen()
            return await super().create_server(protocol_factory, sock=own)


def test_port_that_is_lost_after_bind_counts_as_taken():
    runner = asyncio.Runner(loop_factory=OvertakenLoop)
    with runner, pytest.raises(OSError, match="in use") as raised:
        runner.run(TcpNetwork().listen(asyncio.Protocol, "127.0.0.1", 0))
    assert raised.value.errno == errno.EADDRINUSE
