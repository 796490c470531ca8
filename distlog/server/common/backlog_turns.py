"""Shares a node among the consumers that are behind, such as a crowd that replays a topic.

Such consumers always have work for the node.  If all of them read in each step of the event loop,
heartbeats and new calls would wait for seconds.  So only a few read at a time, in the order of
their arrival.  Consumers that keep up with their partitions need no turn.

A gRPC tail takes a turn for one read.  A Kafka Fetch fills its response in one turn, and converting
small batches for it can take seconds.  So the longer the line is, the shorter is its turn.
"""

import asyncio
from collections.abc import Callable

# This many requests read at a time, so that the disk, the worker and the event loop all have work.
TURN_COUNT = 3
# The waiting requests share this time: with 100 of them, a turn ends after 30 ms.
ROUND_S = 3.0
# They also share this size, because a turn that ends drops the rest of its last read.
ROUND_READ_SIZE = 16 << 20
MEMORY_POLL_S = 0.01


class BacklogTurns:
    """The line of one port.  The limits of connections and of tails bound its length."""

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(TURN_COUNT)
        self.waiting_count = 0

    async def take(self, timeout_s: float, has_memory: Callable[[], bool] = lambda: True) -> bool:
        """Wait for a turn and for memory.  Return False, without a turn, if that takes too long."""
        self.waiting_count += 1
        try:
            async with asyncio.timeout(timeout_s):
                await self._acquire(has_memory)
        except TimeoutError:
            return False
        finally:
            self.waiting_count -= 1
        return True

    async def _acquire(self, has_memory: Callable[[], bool]) -> None:
        await self._free.acquire()
        try:
            while not has_memory():  # noqa: ASYNC110
                await asyncio.sleep(MEMORY_POLL_S)
        except asyncio.CancelledError:
            self.release()
            raise

    def read_size(self, wanted_size: int) -> int:
        """Return how many bytes a request with a turn may read at once."""
        return min(wanted_size, ROUND_READ_SIZE // max(self.waiting_count, 1))

    def is_over(self, duration_s: float) -> bool:
        """Tell whether a turn that has lasted this long should end."""
        return duration_s * (self.waiting_count + 1) > ROUND_S

    def release(self) -> None:
        """End a turn."""
        # A request may read without ever yielding.  If its turn were free at once, a whole crowd
        # would run in one step of the event loop.
        asyncio.get_running_loop().call_soon(self._free.release)
