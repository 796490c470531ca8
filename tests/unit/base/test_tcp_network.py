"""The real network."""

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


def test_dead_address_of_a_name_only_delays_a_connection(monkeypatch: pytest.MonkeyPatch):
    with (
        socket.create_server(("127.0.0.1", 0)) as alive,
        # With a full backlog, the kernel answers no further attempt.
        socket.create_server(("127.0.0.1", 0), backlog=0) as dead,
        socket.create_connection(dead.getsockname()),
    ):
        places = (dead.getsockname(), alive.getsockname())
        found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", place) for place in places]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        reached = []

        class Visit(asyncio.Protocol):
            def connection_made(self, transport):
                reached.append(transport.get_extra_info("peername"))
                transport.abort()

        uvloop.run(asyncio.wait_for(TcpNetwork().connect(Visit, "localhost", places[0][1]), 10))
        assert reached == [alive.getsockname()]
