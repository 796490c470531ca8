"""Runs an action for many partitions, topics or groups, a few at a time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice

RUNNING_COUNT_MAX = 32


async def for_each[Item](items: Iterable[Item], action: Callable[[Item], Awaitable[None]]) -> None:
    """Await `action(item)` for all items.  The first error cancels the rest, and is raised."""
    waiting = iter(items)

    async def work(first: Item) -> None:
        await action(first)
        for item in waiting:
            await action(item)

    try:
        async with asyncio.TaskGroup() as tasks:
            for first in islice(waiting, RUNNING_COUNT_MAX):
                tasks.create_task(work(first))
    except ExceptionGroup as group:
        raise group.exceptions[0] from None


async def together(*actions: Callable[[], Awaitable[None]]) -> None:
    """Await a few actions at the same time, with the errors of `for_each`."""
    await for_each(actions, lambda action: action())
