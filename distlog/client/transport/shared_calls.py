"""Lets concurrent callers share one call.

A consumer has a reader for each partition.  If thousands of them asked a node the same question,
the questions would time out behind each other, and the node would seem to be down.
"""

import asyncio
import copy
from collections.abc import Awaitable, Callable, Hashable

from distlog.errors import DistlogError


class SharedCalls:
    """The running calls, by key."""

    def __init__(self) -> None:
        # Each future gets its call's error, or None.  It is cancelled if the call has no outcome.
        self._running: dict[Hashable, asyncio.Future[DistlogError | None]] = {}

    async def run(self, key: Hashable, call: Callable[[], Awaitable[object]]) -> None:
        """Make a call, or wait for the running one with this key.  Raises the call's error.

        If the caller that makes the call is cancelled, a waiting caller makes it again.
        """
        while (running := self._running.get(key)) is not None:
            await asyncio.wait([running])
            if running.cancelled():
                continue
            if (failure := running.result()) is not None:
                # A producer tells by an error's traceback whether its program has seen the error.
                raise copy.copy(failure)
            return
        outcome = asyncio.get_running_loop().create_future()
        self._running[key] = outcome
        try:
            await call()
        except DistlogError as error:
            outcome.set_result(error)
            raise
        else:
            outcome.set_result(None)
        finally:
            del self._running[key]
            outcome.cancel()
