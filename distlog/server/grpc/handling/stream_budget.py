"""Reads the messages of a gRPC call only while the node's `WriteBudget` has space for them."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import grpc.aio

from distlog.server.common.write_budget import BudgetShare, WriteBudget
from distlog.server.grpc.handling.context import StreamContext

# A stream reserves the size of a usual batch for its first message, whose size is unknown.
FIRST_SIZE = 1 << 20
# A stream releases its reservation if no message comes in this time: its client has nothing to
# write, or is slow.
READ_TIME_MAX_S = 0.2
# In place of the size of its message: the budget does not count this request.
NOT_HELD = -1


class StreamBudget:
    """The part of the budget that one gRPC call holds.

    gRPC tells the size of a message only after it has received all of it, so a stream asks for as
    much as its last message had.
    """

    def __init__(
        self,
        budget: WriteBudget,
        announced_size: int = 0,
        read_time_max_s: float | None = None,
        *,
        unanswered_count_max: float = float("inf"),
        unanswered_size_max: float = float("inf"),
        shared_count: int = 0,
        split: Callable[[bytes], Sequence[bytes]] = lambda data: (data,),
        is_untrusted: Callable[[], bool] = bool,
    ) -> None:
        """Create the budget of one call, which holds nothing yet.

        Args:
            announced_size: The bytes of the first message; 0 if the client has not told them.
            read_time_max_s: A reservation is released if its message has not come after this time;
                None means READ_TIME_MAX_S.
            unanswered_count_max, unanswered_size_max: Limits for the call's unanswered requests.
                `read` returns a request only when it fits, or when all earlier ones are answered.
            shared_count: If the call's equal part of this number is above `unanswered_count_max`,
                that part is its limit.
            split: Returns the requests in a message.
            is_untrusted: Tells whether the caller may write nothing.  It then gets no part of the
                budget, with which it could stall the writers.
        """
        self._budget = budget
        self._loop = asyncio.get_running_loop()
        self._read_time_max_s = READ_TIME_MAX_S if read_time_max_s is None else read_time_max_s
        self._count_max = unanswered_count_max
        self._shared_count = shared_count
        self._size_max = unanswered_size_max
        self._split = split
        self._is_untrusted = is_untrusted
        # None while the size of the next message is a guess.
        self._expected_size = announced_size or None
        # Bytes that are held for the message that is being read, and until when.
        self._reserved_size = 0
        self._reserved_until_s = 0.0
        # Looks at that time.  A timer for each message would cost more than its read.
        self._timer: asyncio.TimerHandle | None = None
        # The size of each unanswered request and of its message, the oldest first.
        self._unanswered: deque[tuple[int, int]] = deque()
        self._unanswered_size = 0
        # How many of these requests the budget counts.
        self._held_count = 0
        # The newest of these requests, which `read` has not returned yet.
        self._arrived: deque[bytes] = deque()
        # Until this many further responses, the call gets no part of `shared_count`.
        self._narrow_count = 0
        # Set at each response.
        self._has_answered = asyncio.Event()

    async def read(self, context: StreamContext) -> Any:
        """Return the next request of a call, or EOF, when the budget allows it."""
        if not self._arrived:
            is_held = not self._is_untrusted()
            if is_held and not self._try_to_reserve():
                await self._reserve()
            try:
                data = await context.read()
                if data is grpc.aio.EOF:
                    return data
                self._note(data, is_held=is_held)
                del data
            finally:
                self._give_back()
        while self._is_over_limits():
            await self._next_response()
        return self._arrived.popleft()

    async def narrow(self) -> None:
        """Keep to `unanswered_count_max`, from the last request until its response."""
        while self._taken_count > self._count_max:
            await self._next_response()
        self._narrow_count = self._taken_count

    @property
    def is_within_bundle(self) -> bool:
        """Whether the last message has further requests, which hold their bytes already."""
        return bool(self._arrived)

    def answered(self) -> None:
        """Release the oldest request."""
        size, message_size = self._unanswered.popleft()
        self._unanswered_size -= size
        if self._narrow_count:
            self._narrow_count -= 1
        if message_size != NOT_HELD:
            self._held_count -= 1
            self._budget.release(size, is_last=not self._held_count, message_size=message_size)
        self._has_answered.set()

    def close(self) -> None:
        """Release everything: the call is over."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._arrived.clear()
        while self._unanswered:
            self.answered()

    def _note(self, data: bytes, *, is_held: bool) -> None:
        """Count the requests of a message as unanswered."""
        message_size = len(data)
        self._expected_size = message_size
        for request in self._split(data):
            size = len(request)
            if is_held:
                self._budget.hold(size, is_first=not self._held_count, message_size=message_size)
                self._held_count += 1
            self._unanswered.append((size, message_size if is_held else NOT_HELD))
            self._unanswered_size += size
            self._arrived.append(request)

    @property
    def _taken_count(self) -> int:
        return len(self._unanswered) - len(self._arrived)

    def _is_over_limits(self) -> bool:
        taken_count = self._taken_count
        if not taken_count:
            return False
        if self._unanswered_size > self._size_max:
            return True
        if taken_count < self._count_max:
            return False
        if self._narrow_count or not self._held_count:
            return True
        return taken_count >= self._shared_count // self._budget.holder_count

    async def _next_response(self) -> None:
        self._has_answered.clear()
        await self._has_answered.wait()

    # --- Reservations -----------------------------------------------------------------------------

    def _try_to_reserve(self) -> bool:
        size = self._expected_size
        if size is None or self._budget.is_beyond_share(self._unanswered_size):
            return False
        if not self._budget.share_of(size).take(size):
            return False
        self._keep(size, self._read_time_max_s)
        return True

    async def _reserve(self) -> None:
        while self._budget.is_beyond_share(self._unanswered_size):
            await self._next_response()
        size = FIRST_SIZE if self._expected_size is None else self._expected_size
        share = self._budget.share_of(size)
        await _granted(share, size)
        time_s = self._read_time_max_s
        if self._expected_size is None:
            # Thousands of idle streams may open together.  The longer their line, the sooner each
            # makes room, so that the whole line passes in about a second.
            time_s /= 1 + share.waiting_count * size // share.size_max
        self._keep(size, time_s)

    def _keep(self, size: int, time_s: float) -> None:
        self._reserved_size = size
        self._reserved_until_s = self._loop.time() + time_s
        if self._timer is None:
            self._timer = self._loop.call_later(time_s, self._check_time, self._reserved_until_s)

    def _check_time(self, due_s: float) -> None:
        self._timer = None
        until_s = self._reserved_until_s
        if self._reserved_size and until_s > due_s:
            self._timer = self._loop.call_at(until_s, self._check_time, until_s)
        else:
            self._give_back()

    def _give_back(self) -> None:
        size = self._reserved_size
        self._reserved_size = 0
        if size:
            self._budget.share_of(size).release(size)


async def _granted(share: BudgetShare, size: int) -> None:
    """Wait until `size` bytes of a share are held."""
    granted = asyncio.Event()
    if not share.ask(size, granted.set):
        try:
            await granted.wait()
        except asyncio.CancelledError:
            if not share.withdraw(granted.set):
                share.release(size)
            raise
