"""How much a mirror does at the same time."""

import operator
from collections.abc import Awaitable, Callable

from distlog.base.concurrency import map_concurrently

# The most partitions, topics or groups that one step handles at a time.
RUNNING_COUNT_MAX = 32


async def together(*actions: Callable[[], Awaitable[object]]) -> None:
    """Await a few actions at the same time.  The first error cancels the rest, and is raised."""
    await map_concurrently(operator.call, actions, len(actions))
