"""Spreads large requests, and the elements of each, over several steps of the event loop.

A request may have 100,000 elements, and a permission check takes 0.1 ms.  In one step, that would hold up heartbeats until an election.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import TypeVar

Element = TypeVar("Element")
Result = TypeVar("Result")
ELEMENTS_PER_STEP = 100
# Larger requests without records take turns in being read.  An element can be a single byte, and takes a microsecond or two.
READ_AT_ONCE_SIZE_MAX = 16 << 10


class Turns:
    """Runs long functions one after the other, and leaves at least half of the time to other work."""

    def __init__(self) -> None:
        # At most one request of each connection waits for it.
        self._lock = asyncio.Lock()

    async def run(self, function: Callable[[], Result]) -> Result:
        """Wait for a turn, and return the result of `function`."""
        await self._lock.acquire()
        loop = asyncio.get_running_loop()
        began_at_s = loop.time()
        try:
            return function()
        finally:
            loop.call_later(loop.time() - began_at_s, self._lock.release)


async def paced(elements: Iterable[Element]) -> AsyncIterator[Element]:
    """Yield the elements, and let other tasks run after every `ELEMENTS_PER_STEP` of them."""
    for count, element in enumerate(elements, 1):
        yield element
        if count % ELEMENTS_PER_STEP == 0:
            await asyncio.sleep(0)
