"""Keeps large requests from holding up the node.

A request may have 100,000 elements, and a permission check takes 0.1 ms.  Checking them all in one
step of the event loop would delay Raft's heartbeats long enough to cause an election.

A short name can stand for a large response, such as the name of a topic with 10,000 partitions.  So
handlers merge repeated names.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from typing import Any

ELEMENTS_PER_STEP = 100
# Larger requests without records are decoded in `Turns`.
# An element can be a single byte, and takes a microsecond or two.
READ_AT_ONCE_SIZE_MAX = 16 << 10


class Turns:
    """Runs long functions one at a time, and leaves at least half of the time to other work."""

    def __init__(self) -> None:
        # At most one request of each connection waits for the lock.
        self._lock = asyncio.Lock()

    async def run[Result](self, function: Callable[[], Result]) -> Result:
        """Wait for a turn, and return the result of `function`."""
        await self._lock.acquire()
        loop = asyncio.get_running_loop()
        began_at_s = loop.time()
        try:
            return function()
        finally:
            loop.call_later(loop.time() - began_at_s, self._lock.release)


async def paced[Element](elements: Iterable[Element]) -> AsyncIterator[Element]:
    """Yield the elements, and let other tasks run after every `ELEMENTS_PER_STEP` of them."""
    for count, element in enumerate(elements, 1):
        yield element
        if count % ELEMENTS_PER_STEP == 0:
            await asyncio.sleep(0)


async def together[Element, Result](
    act: Callable[[Element], Coroutine[Any, Any, Result]], elements: Sequence[Element]
) -> list[Result]:
    """Call `act` for every element concurrently, and return the results in order.

    At most `ELEMENTS_PER_STEP` calls run at a time.  `act` must not raise.  Calls that wait for the
    cluster at the same moment share a journal entry and its fsyncs.
    """
    results: list[Result] = []
    for first in range(0, len(elements), ELEMENTS_PER_STEP):
        some = elements[first : first + ELEMENTS_PER_STEP]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(act(each)) for each in some]
        results += [task.result() for task in tasks]
    return results


def merged[Key, Element](
    pairs: Iterable[tuple[Key, Iterable[Element] | None]],
) -> dict[Key, list[Element] | None]:
    """Join the lists of equal keys.  None stands for all elements, so it replaces any list."""
    found: dict[Key, list[Element] | None] = {}
    for key, elements in pairs:
        known = found.setdefault(key, [])
        if known is None or elements is None:
            found[key] = None
        else:
            known += elements
    return found
