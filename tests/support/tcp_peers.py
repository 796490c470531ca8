"""Waits for the events of peers that use real TCP."""

import asyncio
from collections.abc import Callable

from tests.support.peer_nodes import PeerNode


class Signal:
    """Wakes a test so that it can check its condition again."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def __call__(self, *_: object) -> None:
        self._event.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(20):
            while not condition():
                self._event.clear()
                await self._event.wait()


def observed(made: PeerNode, signal: Signal) -> None:
    """Wake `signal` at each event of the node."""
    for name in ("hello_received", "peer_connected", "peer_disconnected", "frame_received"):
        method = getattr(made.owner, name)

        def told(*args: object, method: Callable[..., None] = method) -> None:
            method(*args)
            signal()

        setattr(made.owner, name, told)
