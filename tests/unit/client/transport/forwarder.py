"""A TCP proxy between a client and a node.

Existing connections can die silently while new ones work, and the line can be slow.
"""

import asyncio
import contextlib
import socket
from types import TracebackType
from typing import Self

from distlog.base.addresses import host_and_port

PIECE_SIZE = 8192


class Forwarder:
    """Listens on its own address and forwards all traffic."""

    def __init__(self, target: str, address: str = "") -> None:
        self._target = host_and_port(target)
        self.address = address
        self.connection_count = 0
        # Bytes per second of each connection in each direction; None for no limit.
        self.rate: float | None = None
        # How long a new connection takes to reach the node.
        self.handshake_s = 0.0
        # Set when the current connections are dropped.
        # Each generation of connections has its own event.
        self._forgotten = asyncio.Event()
        # Set when a client has closed one of those.
        self.has_closed_forgotten = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None

    async def __aenter__(self) -> Self:
        host, port = host_and_port(self.address) or ("127.0.0.1", 0)
        self._server = await asyncio.start_server(self._accept, host, port, limit=PIECE_SIZE)
        # As on a real line, most bytes wait at their sender.
        self._server.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_SIZE)
        self.address = f"{host}:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._server is not None
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def redirect(self, target: str) -> None:
        """Lead new connections to another node, as a balancer does."""
        self._target = host_and_port(target)

    def forget_connections(self) -> None:
        """Discard all traffic of the current connections, both ways, but keep them open."""
        self._forgotten.set()
        self._forgotten = asyncio.Event()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connection_count += 1
        forgotten = self._forgotten
        assert self._target is not None
        if self.handshake_s:
            await asyncio.sleep(self.handshake_s)
        node_reader, node_writer = await asyncio.open_connection(*self._target)
        for source, sink in (reader, node_writer), (node_reader, writer):
            task = asyncio.create_task(self._pass_on(source, sink, forgotten))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _pass_on(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, forgotten: asyncio.Event
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(PIECE_SIZE):
                if self.rate is not None:
                    await asyncio.sleep(len(data) / self.rate)
                if not forgotten.is_set():
                    sink.write(data)
        if forgotten.is_set():
            self.has_closed_forgotten.set()
        else:
            sink.close()
