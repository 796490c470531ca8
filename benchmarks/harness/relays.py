"""TCP relays on loopback, which can break the connections of chosen processes."""

import asyncio
import contextlib
import os
import threading
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

from benchmarks.harness.cluster import HOST

READ_SIZE = 1 << 16


class Relays(contextlib.AbstractContextManager["Relays"]):
    """Runs the relays in a thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._servers: list[asyncio.Server] = []
        # The clients' ends of the open connections.
        self._clients: set[asyncio.StreamWriter] = set()
        self._cut_pids: Collection[int] = ()
        # The connections that wait for the next search for the ports of these processes.
        self._unchecked: set[asyncio.StreamWriter] = set()
        self._search_lock = asyncio.Lock()

    def add(self, port: int, target: str) -> None:
        """Pass the connections at a port of HOST on to an address."""
        starting = asyncio.start_server(partial(self._serve, target), HOST, port)
        self._servers.append(asyncio.run_coroutine_threadsafe(starting, self._loop).result())

    @contextlib.contextmanager
    def cutting(self, pids: Collection[int]) -> Iterator[None]:
        """Reset the present and the new connections of these processes."""
        self._cut_pids = pids
        asyncio.run_coroutine_threadsafe(self._cut(self._clients), self._loop).result()
        try:
            yield
        finally:
            self._cut_pids = ()

    async def _cut(self, clients: Collection[asyncio.StreamWriter]) -> None:
        """Reset each of these connections that belongs to a process that is cut off.

        A search reads all sockets of the machine, and such a process reconnects many times a
        second.  So connections share a search, and it runs in a thread.
        """
        self._unchecked.update(clients)
        async with self._search_lock:
            if self._unchecked.isdisjoint(clients):
                return
            checked = self._unchecked
            self._unchecked = set()
            ports = await asyncio.to_thread(_ports_of, self._cut_pids)
        for client in checked:
            if client.get_extra_info("peername")[1] in ports:
                client.transport.abort()

    async def _serve(
        self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._clients.add(writer)
        if self._cut_pids:
            await self._cut([writer])
        # The reader of a reset connection still has the bytes that came during the search.
        if not writer.is_closing():
            await self._relay(target, reader, writer)
        self._clients.remove(writer)
        writer.close()

    async def _relay(
        self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        host, _, port = target.rpartition(":")
        with contextlib.suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
            await asyncio.gather(_copy(reader, far_writer), _copy(far_reader, writer))

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        for client in self._clients:
            client.transport.abort()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        await asyncio.gather(*others, return_exceptions=True)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(READ_SIZE):
            writer.write(data)
            await writer.drain()
    writer.transport.abort()


def _ports_of(pids: Collection[int]) -> set[int]:
    """Return the local ports of the TCP sockets of these processes."""
    names = set()
    for pid in pids:
        for path in Path(f"/proc/{pid}/fd").glob("*"):
            with contextlib.suppress(OSError):
                names.add(os.readlink(path))
    tables = [path.read_text() for path in Path("/proc/net").glob("tcp*")]
    rows = [line.split() for table in tables for line in table.splitlines()]
    return {int(row[1].rpartition(":")[2], 16) for row in rows if f"socket:[{row[9]}]" in names}
