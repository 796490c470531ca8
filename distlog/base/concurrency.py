"""Ways to await that asyncio does not have: for many items, and for work that must go on."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from distlog.errors import DistlogError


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


def shielded[Result](awaitable: Awaitable[Result]) -> asyncio.Future[Result]:
    """Return a future with the outcome of some work, which goes on if that future is cancelled.

    `asyncio.shield` logs any error that comes after the cancellation.  But a DistlogError is only
    the answer to a caller that has left, so this function logs just the others.
    """
    work = asyncio.ensure_future(awaitable)
    if work.done():
        return work
    waiter: asyncio.Future[Result] = work.get_loop().create_future()

    def pass_on(_work: object) -> None:
        if waiter.done():
            return
        if work.cancelled():
            waiter.cancel()
        elif (error := work.exception()) is not None:
            waiter.set_exception(error)
        else:
            waiter.set_result(work.result())

    def leave(_waiter: object) -> None:
        if waiter.cancelled():
            work.remove_done_callback(pass_on)
            # Many callers may leave the same work, which keeps only one such callback.
            work.remove_done_callback(_report_bug)
            work.add_done_callback(_report_bug)

    work.add_done_callback(pass_on)
    waiter.add_done_callback(leave)
    return waiter


def _report_bug(work: asyncio.Future[Any]) -> None:
    error = None if work.cancelled() else work.exception()
    if error is not None and not isinstance(error, DistlogError):
        context = {"message": "work failed after its caller had left", "exception": error}
        work.get_loop().call_exception_handler(context)
