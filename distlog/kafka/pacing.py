"""Spreads the elements of a large request over several steps of the event loop.

A request may have 100,000 elements, and a permission check takes 0.1 ms.  In one step, that would hold up heartbeats until an election.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

Element = TypeVar("Element")
ELEMENTS_PER_STEP = 100


async def paced(elements: Iterable[Element]) -> AsyncIterator[Element]:
    """Yield the elements, and let other tasks run after every `ELEMENTS_PER_STEP` of them."""
    for count, element in enumerate(elements, 1):
        yield element
        if count % ELEMENTS_PER_STEP == 0:
            await asyncio.sleep(0)
