"""Limits the memory of large jobs between their unpacking and their response.

The size of a compressed job is known only once it is unpacked.  So takes unpack in turns, and the
next one begins only while the earlier ones hold little.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from distlog.base.runtime import Worker

# Takes wait before they unpack while the unanswered ones hold this many bytes.
# With one more job of the largest size, takes hold 48 MiB.
HELD_SIZE_MAX = 16 << 20
# A usual take has at most this many bytes, and does not count.
USUAL_SIZE_MAX = 1 << 20


class Unpacking:
    """The turns of all takes of a leader."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._turn = asyncio.Lock()
        self._held_size = 0
        self._has_freed = asyncio.Event()

    async def run[Result](self, unpack: Callable[..., Result], *arguments: Any) -> Result:
        """Run a function in the worker.  A take must enter `holding` before it next waits."""
        async with self._turn:
            while self._held_size > HELD_SIZE_MAX:
                self._has_freed.clear()
                await self._has_freed.wait()
            return await self._worker.submit(unpack, *arguments)

    @contextmanager
    def holding(self, size: int) -> Iterator[None]:
        """Count the bytes of a take while it waits for the cluster."""
        counted_size = size if size > USUAL_SIZE_MAX else 0
        self._held_size += counted_size
        try:
            yield
        finally:
            self._held_size -= counted_size
            self._has_freed.set()
