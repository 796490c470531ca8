"""The time limit of one call by key."""

import asyncio
from collections.abc import Awaitable, Callable

from distlog.cluster.replica.time_left import ANSWER_TIME_S, time_left_s
from distlog.errors import NoLeader


def within_time_left(timeout_s: float) -> float:
    """Shorten a limit, so that the client of the running call still learns why it has waited."""
    if (left_s := time_left_s()) is None:
        return timeout_s
    return min(timeout_s, max(left_s, (left_s + ANSWER_TIME_S) / 2))


class WaitLimit:
    """Ends the waits and repeats of a call with an error that names their cause.

    Only a wait starts a timer.  Most calls never wait, and a timer takes a tenth of a read's time.
    """

    def __init__(self, timeout_s: float, cause: Callable[[], NoLeader]) -> None:
        """Begin now.  `cause` returns the error for a call whose time is up."""
        self._loop = asyncio.get_running_loop()
        self._ends_at_s = self._loop.time() + timeout_s
        self._cause = cause

    @property
    def is_over(self) -> bool:
        return self._loop.time() >= self._ends_at_s

    async def wait_for(
        self, event: Awaitable[object], cause: Callable[[], NoLeader] | None = None
    ) -> None:
        """Await something that may take long.  Raises NoLeader, and the errors of `event`.

        Args:
            cause: Replaces the limit's own cause for this wait.
        """
        try:
            async with asyncio.timeout_at(self._ends_at_s):
                await event
        except TimeoutError:
            raise (cause or self._cause)() from None

    def check(self) -> None:
        """Raise NoLeader if the time is up.  Each loop calls this before it repeats."""
        if self.is_over:
            raise self._cause()
