"""TCP relays between the nodes of a test, which can split the nodes into sides.

    n1 --dials--> relay of n2 --> peer port of n2

Each node advertises its relay as its peer address.  Either end of a pair may dial, so a relay also
reads the name of the dialling node from its first frames.  That is why TLS rules out relays.

A connection is cut while its ends are on different sides.  A node without a side is on side 0.
A cut connection drops its bytes in silence, as a broken network does.  It closes when it is healed.
"""

import asyncio
import json
import socket
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from distlog.cluster.shards.link_messages import Heartbeat, decode_link_message
from distlog.cluster.transport.connection import Frame, FrameDecoder, MalformedFrame
from distlog.cluster.transport.handshake import (
    Greeting,
    MalformedMessage,
    UnsupportedVersion,
    decode_message,
)
from distlog.cluster.transport.limits import CONTROL, PeerLimits

HOST = "127.0.0.1"
CHUNK_SIZE = 256 << 10


class PeerRelays:
    """The relays of all nodes."""

    def __init__(self) -> None:
        self._sides: dict[str, int] = {}
        self._connections: set[PeerTunnel] = set()

    async def serve(self, ports: Mapping[str, tuple[int, int]], control: socket.socket) -> None:
        """Relay until `control` closes.

        Args:
            ports: The port of the relay and the peer port of each node, by name.
            control: Each line maps names to sides in JSON.  An empty line confirms it.
        """
        for name, (relay_port, peer_port) in ports.items():
            await asyncio.start_server(partial(self._relay, name, peer_port), HOST, relay_port)
        requests, responses = await asyncio.open_connection(sock=control)
        async for line in requests:
            cut = [each for each in self._connections if each.is_cut]
            self._sides.clear()
            self._sides.update(json.loads(line))
            for connection in cut:
                if not connection.is_cut:
                    connection.abort()
            responses.write(b"\n")

    async def _relay(
        self, name: str, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            node_reader, node_writer = await asyncio.open_connection(HOST, port)
        except OSError:
            writer.close()
            return
        connection = PeerTunnel(name, self._sides, (writer, node_writer))
        self._connections.add(connection)
        try:
            await asyncio.gather(
                connection.copy(reader, node_writer, is_from_dialler=True),
                connection.copy(node_reader, writer, is_from_dialler=False),
            )
        finally:
            self._connections.remove(connection)


class PeerTunnel:
    """One connection between two nodes."""

    def __init__(
        self, dialled: str, sides: Mapping[str, int], writers: tuple[asyncio.StreamWriter, ...]
    ) -> None:
        self._dialled = dialled
        # The name of the dialling node; "" until that node has sent it.
        self._dialler = ""
        self._sides = sides
        self._writers = writers
        self._decoder = FrameDecoder(PeerLimits().payload_size_max())

    @property
    def is_cut(self) -> bool:
        side = self._sides.get(self._dialled, 0)
        if self._dialler:
            return side != self._sides.get(self._dialler, 0)
        # A node that is alone on its side is cut off from whoever dials.
        return list(self._sides.values()).count(side) == 1

    async def copy(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_from_dialler: bool
    ) -> None:
        """Copy one direction until it ends."""
        with suppress(OSError, MalformedFrame, MalformedMessage):
            while (data := await reader.read(CHUNK_SIZE)) and not writer.is_closing():
                if is_from_dialler and not self._dialler:
                    self._identify(data)
                if not self.is_cut:
                    writer.write(data)
                    await writer.drain()
        writer.close()

    def abort(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    def _identify(self, data: bytes) -> None:
        self._decoder.receive_data(data)
        while not self._dialler and (frame := self._decoder.next_frame()):
            self._dialler = _sender_of(frame)


def _sender_of(frame: Frame) -> str:
    """Return the name with which a node introduces itself in a frame, or ""."""
    if frame.channel != CONTROL:
        message = decode_link_message(frame.payload)
        return message.origin.node_id if isinstance(message, Heartbeat) else ""
    try:
        greeting = decode_message(frame.payload)
    except UnsupportedVersion:
        # A node of another shard opens a link.  Its first heartbeat has its name.
        return ""
    return greeting.hello.node_id if isinstance(greeting, Greeting) else ""
