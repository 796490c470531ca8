"""Awaits a function for many items, a few at a time."""

import asyncio
from collections.abc import Awaitable, Callable, Collection


async def map_concurrently[Item, Result](
    function: Callable[[Item], Awaitable[Result]], items: Collection[Item], count_max: int
) -> list[Result]:
    """Return the result for each item, with up to `count_max` calls running at a time.

    The first error cancels the other calls, and is raised as it is.
    """
    results: dict[int, Result] = {}
    waiting = enumerate(items)

    async def work() -> None:
        for number, item in waiting:
            results[number] = await function(item)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(min(count_max, len(items))):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [results[number] for number in range(len(items))]
