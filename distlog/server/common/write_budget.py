"""Limits the memory for incoming writes of a node, over all connections of both protocols.

A node does not read a connection without room, so flow control makes the client wait, and nothing is received only to be refused.
Connections get room in the order in which they ask for it, one message at a time.  A connection that holds more than its share waits for
its own answers, so a client with many writes under way gets no more than the others.  Small messages have room of their own that large ones
cannot take.

    connection --ask--> BudgetShare of small or of large messages --granted--> read, propose --answered--> release
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

import grpc.aio

# Messages up to this size are small.
SMALL_SIZE_MAX = 1 << 16
# A gRPC stream asks for this much before its first message, whose size is unknown: a usual batch.
FIRST_SIZE = 1 << 20
# A stream gives its room back if no message comes in this time: its client has nothing to write, or is slow.
READ_TIME_MAX_S = 0.2


class BudgetShare:
    """Room for messages of one kind, and the connections that wait for some."""

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        # Bytes that are held.
        self.size = 0
        # The bytes that each waiting connection needs, by its callback, in the order in which they asked.
        self._waiting: dict[Callable[[], None], int] = {}

    @property
    def is_full(self) -> bool:
        """Tell whether a new message has to wait."""
        return self.size >= self.size_max or bool(self._waiting)

    def ask(self, size: int, granted: Callable[[], None]) -> bool:
        """Hold `size` bytes and return True if there is room and nobody waits; otherwise hold them later, and call `granted` then."""
        if not self._waiting and self._fits(size):
            self.size += size
            return True
        self._waiting[granted] = size
        return False

    def withdraw(self, granted: Callable[[], None]) -> bool:
        """Stop waiting; return whether `granted` still waited."""
        return self._waiting.pop(granted, None) is not None

    def release(self, size: int) -> None:
        """Release bytes, and give room to those that fit now."""
        self.size -= size
        while self._waiting:
            granted, needed = next(iter(self._waiting.items()))
            if not self._fits(needed):
                return
            del self._waiting[granted]
            self.size += needed
            granted()

    def _fits(self, size: int) -> bool:
        # A message over the limit goes alone.
        return self.size + size <= self.size_max or not self.size


class WriteBudget:
    """The room of one node."""

    def __init__(self, small_size_max: int, large_size_max: int) -> None:
        self.small = BudgetShare(small_size_max)
        self.large = BudgetShare(large_size_max)
        self.size_max = small_size_max + large_size_max
        # Connections with unanswered messages.
        self.holder_count = 0

    @property
    def size(self) -> int:
        """Bytes that are held."""
        return self.small.size + self.large.size

    def hold(self, size: int, *, is_first: bool) -> None:
        """Count a message that has arrived; is_first: its connection has no other unanswered ones."""
        self.holder_count += is_first
        (self.small if size <= SMALL_SIZE_MAX else self.large).size += size

    def release(self, size: int, *, is_last: bool) -> None:
        """Release an answered message; is_last: its connection has no other unanswered ones."""
        self.holder_count -= is_last
        (self.small if size <= SMALL_SIZE_MAX else self.large).release(size)

    def is_beyond_share(self, size: int) -> bool:
        """Tell whether `size` bytes of unanswered messages are more than one connection's equal part of the room."""
        return size * self.holder_count > self.size_max

    def share_of(self, size: int) -> BudgetShare:
        """Return where a message of `size` bytes is counted."""
        return self.small if size <= SMALL_SIZE_MAX else self.large


class StreamBudget:
    """The room that one gRPC call holds.

    gRPC tells the size of a message only after it has received all of it, so a stream asks for as much as its last message had.
    """

    def __init__(
        self,
        room: WriteBudget,
        first_size: int = FIRST_SIZE,
        read_time_max_s: float | None = None,
        *,
        unanswered_count_max: float = float("inf"),
        unanswered_size_max: float = float("inf"),
    ) -> None:
        """read_time_max_s: a message that has not come after this time gives its room back; None: READ_TIME_MAX_S.

        unanswered_count_max, unanswered_size_max: `read` returns a message when it fits under these with all unanswered ones.  A larger
        message goes alone.
        """
        self._room = room
        self._read_time_max_s = READ_TIME_MAX_S if read_time_max_s is None else read_time_max_s
        self._count_max = unanswered_count_max
        self._size_max = unanswered_size_max
        self._expected_size = first_size
        # Bytes that are held for the message that is being read.
        self._reserved_size = 0
        # The sizes of unanswered messages, the oldest first, and their sum.
        self._unanswered: deque[int] = deque()
        self._unanswered_size = 0
        # Set at each answer.
        self._has_answered = asyncio.Event()

    async def read(self, context: Any) -> Any:
        """Return the next message of a call, or EOF, when there is room for it."""
        while self._room.is_beyond_share(self._unanswered_size):
            await self._next_answer()
        await self._reserve()
        timer = asyncio.get_running_loop().call_later(self._read_time_max_s, self._give_back)
        try:
            data = await context.read()
            if data is grpc.aio.EOF:
                return data
            size = self._expected_size = len(data)
            self._room.hold(size, is_first=not self._unanswered)
            self._unanswered.append(size)
            self._unanswered_size += size
        finally:
            timer.cancel()
            self._give_back()
        while len(self._unanswered) > 1 and (
            len(self._unanswered) > self._count_max or self._unanswered_size > self._size_max
        ):
            await self._next_answer()
        return data

    def answered(self) -> None:
        """Release the oldest message."""
        size = self._unanswered.popleft()
        self._unanswered_size -= size
        self._room.release(size, is_last=not self._unanswered)
        self._has_answered.set()

    def close(self) -> None:
        """Release everything: the call is over."""
        while self._unanswered:
            self.answered()

    async def _next_answer(self) -> None:
        self._has_answered.clear()
        await self._has_answered.wait()

    async def _reserve(self) -> None:
        size = self._expected_size
        share = self._room.share_of(size)
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def grant() -> None:
            if not granted.done():
                granted.set_result(None)

        if not share.ask(size, grant):
            try:
                await granted
            except asyncio.CancelledError:
                if not share.withdraw(grant):
                    share.release(size)
                raise
        self._reserved_size = size

    def _give_back(self) -> None:
        size, self._reserved_size = self._reserved_size, 0
        if size:
            self._room.share_of(size).release(size)
