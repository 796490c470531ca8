"""A task group whose parent task can catch the group's errors and continue, and a map on it.

A group cancels its parent task when a child fails.  Before Python 3.13, it does not take that
request back if the parent was already waiting at the end of the `async with`.  Python 3.11.2, which
Debian 12 ships, then treats the parent's next expired `asyncio.timeout` as a cancellation, and the
task ends without an error.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")


class RecoverableTaskGroup(asyncio.TaskGroup):
    """An `asyncio.TaskGroup` that leaves no cancellation of its own behind."""

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        task = asyncio.current_task()
        assert task is not None, "only a task can enter a group"
        request_count = task.cancelling()
        try:
            await super().__aexit__(kind, error, traceback)
        except BaseExceptionGroup:
            if sys.version_info < (3, 13) and task.cancelling() > request_count:
                task.uncancel()
            raise


async def map_concurrently(
    function: Callable[[Item], Awaitable[Result]], items: Sequence[Item], count_max: int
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
        async with RecoverableTaskGroup() as group:
            for _ in range(min(count_max, len(items))):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [results[number] for number in range(len(items))]
