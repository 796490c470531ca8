"""A DNS server that returns the IPv4 addresses set by the test, and nothing for other names."""

import asyncio
import socket
import struct
from typing import cast

HEAD = struct.Struct(">6H")
RESPONSE = 0x8180
NO_SUCH_NAME = 0x8183
TYPE_A = 1
CLASS_IN = 1
# A pointer to the name in the question, then type, class, TTL and length.
ANSWER = struct.Struct(">HHHIH")
NAME_OF_QUESTION = 0xC00C


class NameServer(asyncio.DatagramProtocol):
    """Listens on the standard DNS port, so it needs a network namespace."""

    def __init__(self) -> None:
        # Several addresses of a name are separated by spaces.
        self.addresses: dict[str, str] = {}
        self._question_count = 0
        self._is_asked = asyncio.Event()
        self._transport: asyncio.DatagramTransport | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        await loop.create_datagram_endpoint(lambda: self, ("127.0.0.1", 53))

    async def asked(self, count: int) -> None:
        """Wait for the given number of further queries."""
        end = self._question_count + count
        while self._question_count < end:
            self._is_asked.clear()
            await self._is_asked.wait()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, address: tuple[str, int]) -> None:
        assert self._transport is not None
        self._question_count += 1
        self._is_asked.set()
        self._transport.sendto(self._answer(data), address)

    def _answer(self, query: bytes) -> bytes:
        number = HEAD.unpack_from(query)[0]
        labels = []
        position = HEAD.size
        while length := query[position]:
            labels.append(query[position + 1 : position + 1 + length].decode())
            position += 1 + length
        kind = int.from_bytes(query[position + 1 : position + 3], "big")
        question = query[HEAD.size : position + 5]
        found = self.addresses.get(".".join(labels).lower())
        if found is None:
            return HEAD.pack(number, NO_SUCH_NAME, 1, 0, 0, 0) + question
        if kind != TYPE_A:
            return HEAD.pack(number, RESPONSE, 1, 0, 0, 0) + question
        head = ANSWER.pack(NAME_OF_QUESTION, TYPE_A, CLASS_IN, 0, 4)
        answers = [head + socket.inet_aton(each) for each in found.split()]
        return HEAD.pack(number, RESPONSE, 1, len(answers), 0, 0) + question + b"".join(answers)
