"""Limits the memory for consumers that read slowly: for each connection, and for the node.

gRPC keeps messages until the client reads them, and only the end of the connection frees them
earlier.  So a tail waits for room before it reads records.  A connection that holds nothing always
gets one read, so slow clients never delay the others.

A proxy puts the calls of many clients on one connection.  Each client that its headers tell apart
gets that one read.  For further reads, they share the limit of the proxy's connection.  A proxy
takes no more than that limit from the other connections.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import NamedTuple

from google.protobuf.message import Message

from distlog.api.client_id import told_client_id
from distlog.errors import Overloaded
from distlog.server.common.backlog_turns import BacklogTurns
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import ReadTurn
from distlog.server.grpc.handling.context import Call, Context

# The only response of a call does not count up to this size, which is less than the call itself
# takes.  The limit on calls covers it.
UNCOUNTED_SIZE_MAX = 4 << 10
# Proxies that share their connections add at least one of these headers.
PROXY_HEADERS = ("x-forwarded-for", "x-forwarded-proto", "forwarded")


class ProxiedClient(NamedTuple):
    """A client behind a proxy.  It can forge these fields, so they must grant no rights."""

    proxy_address: str
    proxy_headers: tuple[str | bytes, ...]
    client_id: str


# The address of a direct connection, or a client behind a proxy.
ClientKey = str | ProxiedClient


def client_of(context: Context) -> ClientKey:
    """Return the client whose memory a call uses."""
    metadata = context.invocation_metadata()
    headers = tuple(value for name, value in metadata if name in PROXY_HEADERS)
    if not headers:
        return context.peer()
    return ProxiedClient(context.peer(), headers, told_client_id(metadata))


class ReadBudget:
    """The memory that all connections of a node hold."""

    def __init__(self, limits: ServerLimits) -> None:
        self._limits = limits
        # Bytes that all tails have read or are about to read, and that no client has taken.
        self.size = 0
        # The same bytes by the address of the client or its proxy.  Zeros are left out.
        self._address_sizes: Counter[str] = Counter()
        # The part of `size` that counts against the node's limit: for each address, at most the
        # limit of a connection.  The rest are first reads, which no limit refuses.
        self._counted_size = 0
        # Each client of a proxy has an item of its own.  Connections without tails are left out.
        self._connections: dict[ClientKey, _ConnectionMemory] = {}
        # Connections with tails that wait for room.
        self._waiting: dict[_ConnectionMemory, None] = {}
        # A call of `_grant` is scheduled.
        self._is_grant_due = False
        self._turns = BacklogTurns()

    @contextmanager
    def reader(self, connection: ClientKey) -> Iterator[Reader]:
        """Yield the reader for one tail of a connection, and release its room at the end."""
        address = connection.proxy_address if isinstance(connection, ProxiedClient) else connection
        found = self._connections.setdefault(connection, _ConnectionMemory(address))
        found.reader_count += 1
        reader = Reader(self, found)
        try:
            yield reader
        finally:
            reader.release()
            reader.quota_turn.end()
            found.reader_count -= 1
            if not found.reader_count:
                del self._connections[connection]

    def reader_until_sent(self, call: Call) -> Reader | None:
        """Return the reader for the only response of a call, which holds its room to the end.

        Only calls over gRPC get one.  The HTTP API has one response under way on each connection,
        and an embedded log has no connections.
        """
        if call.origin.add_done_callback is None:
            return None
        held = ExitStack()
        reader = held.enter_context(self.reader(client_of(call.context)))
        call.origin.add_done_callback(lambda _: held.close())
        return reader

    async def counted[Records: Message](
        self, call: Call, read: Callable[[], Awaitable[Records]]
    ) -> Records:
        """Return the response of `read`, which counts until the client has taken it.

        If there is no room, drop the response, wait, and read again.  Raises Overloaded.
        """
        response = await read()
        size = response.ByteSize()
        if size <= UNCOUNTED_SIZE_MAX or (reader := self.reader_until_sent(call)) is None:
            return response
        while not reader.try_resize(size):
            del response
            await reader.room_for(size)
            response = await read()
            size = response.ByteSize()
        return response

    @asynccontextmanager
    async def backlog_turn(self) -> AsyncIterator[None]:
        """Hold a turn for one read of a tail that is behind.

        If no turn comes in time, the tail reads without one, because its room is reserved.
        """
        has_turn = await self._turns.take(self._limits.read_timeout_s)
        try:
            yield
        finally:
            if has_turn:
                self._turns.release()

    def fits(self, connection: _ConnectionMemory, size: int) -> bool:
        """Tell whether a connection may hold `size` bytes more."""
        if connection.size == 0:
            return True
        limits = self._limits
        return (
            self._address_sizes[connection.address] + size <= limits.connection_unread_size_max
            and self._counted_size + size <= limits.unread_size_max
        )

    def change(self, connection: _ConnectionMemory, size: int) -> None:
        """Add `size` bytes to the count.

        If `size` is negative, pass the room on to waiting tails.
        """
        connection.size += size
        self.size += size
        self._change_address(connection.address, size)
        if size < 0 and self._waiting:
            self._grant_soon()

    def _change_address(self, address: str, size: int) -> None:
        size_max = self._limits.connection_unread_size_max
        old_size = self._address_sizes.pop(address, 0)
        new_size = old_size + size
        self._counted_size += min(new_size, size_max) - min(old_size, size_max)
        if new_size:
            self._address_sizes[address] = new_size

    def _grant_soon(self) -> None:
        # Not at once: a worker releases the room for which it has waited, takes its jobs, and only
        # then claims the room.  Two workers would pass it to each other for ever.
        if not self._is_grant_due:
            self._is_grant_due = True
            asyncio.get_running_loop().call_soon(self._grant)

    def _grant(self) -> None:
        """Give room to the waiting tails that fit, in their order.

        Only these tails wake.  Waking a whole crowd at each release would leave no time to read.
        """
        self._is_grant_due = False
        for connection in list(self._waiting):
            for granted, size in connection.waiting.items():
                if not granted.is_set() and self.fits(connection, size):
                    self.change(connection, size)
                    granted.set()
                    # The other connections come first next time.
                    self._waiting[connection] = self._waiting.pop(connection)

    async def hold(self, connection: _ConnectionMemory, size: int) -> None:
        """Wait until `size` bytes fit, and add them to the count.

        Raises Overloaded if that takes too long, since the client does not read.
        """
        # Waiting tails go first, or a tail with a fast client would take its room again at once.
        if not connection.waiting and self.fits(connection, size):
            self.change(connection, size)
            return
        granted = asyncio.Event()
        connection.waiting[granted] = size
        self._waiting[connection] = None
        self._grant_soon()
        try:
            async with asyncio.timeout(self._limits.unread_timeout_s):
                await granted.wait()
        except TimeoutError:
            if not granted.is_set():
                raise self.refusal() from None
        except asyncio.CancelledError:
            if granted.is_set():
                self.change(connection, -size)
            raise
        finally:
            del connection.waiting[granted]
            if not connection.waiting:
                del self._waiting[connection]

    def refusal(self) -> Overloaded:
        queue = "bytes that the consumers of this connection have not read"
        return Overloaded(queue=queue, limit=self._limits.connection_unread_size_max)


class _ConnectionMemory:
    """The memory that one connection holds."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.size = 0
        self.reader_count = 0
        # The bytes that each waiting tail needs, in the order in which they came.
        # A tail's event is set once it holds them.
        self.waiting: dict[asyncio.Event, int] = {}


class Reader:
    """The memory that one tail holds."""

    def __init__(self, read_budget: ReadBudget, connection: _ConnectionMemory) -> None:
        self._read_budget = read_budget
        self.backlog_turn = read_budget.backlog_turn
        self.quota_turn = ReadTurn(connection)
        self._connection = connection
        self._size = 0

    async def room_for(self, size: int) -> None:
        """Return when `size` bytes may be read, and hold them from then on.  Raises Overloaded."""
        assert not self._size, "what was read before is taken"
        await self._read_budget.hold(self._connection, size)
        self._size = size

    def try_resize(self, size: int) -> bool:
        """Replace the reserved room by the real size of the read.

        If that size does not fit, hold nothing and return False.
        """
        extra_size = size - self._size
        is_alone = self._connection.size == self._size
        if (
            extra_size > 0
            and not is_alone
            and not self._read_budget.fits(self._connection, extra_size)
        ):
            self.release()
            return False
        self._hold(extra_size)
        return True

    def release(self) -> None:
        """Release all room of this tail, because the client has taken the data."""
        if self._size:
            self._hold(-self._size)

    def _hold(self, size: int) -> None:
        self._size += size
        self._read_budget.change(self._connection, size)
