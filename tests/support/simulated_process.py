"""A process on the shared event loop, whose tasks and callbacks pause or die together.

The process's context identifies them.

    process = Process()
    task = process.create_task(node.start())
    process.pause()        # its callbacks and timers wait; the connections stay up and fill
    process.resume()
    process.die()          # none of its callbacks ever runs again

Tasks, timers and callbacks inherit the context in which they were made, so everything that a node
does belongs to its process.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from typing import Any

CURRENT: ContextVar[Process | None] = ContextVar("process", default=None)


class Process:
    """The tasks and callbacks on the loop that pause and die together."""

    def __init__(self) -> None:
        self.context = Context()
        self.context.run(CURRENT.set, self)
        self.is_paused = False
        self.is_dead = False
        # Resolved when the process dies.
        self.died: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Callbacks held until the pause ends, or forever.
        self._held: list[asyncio.Handle] = []
        # Tasks that can never continue.
        # Keeping them stops the garbage collector from finalizing them at an unpredictable time.
        self._abandoned: set[asyncio.Task[Any]] = set()
        # Callbacks left until `_interruption` replaces the next one; None means never.
        self._callbacks_left: int | None = None
        self._interruption: Callable[[], None] = lambda: None

    def create_task(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return asyncio.get_running_loop().create_task(work, context=self.context)

    async def run(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run `work` in the process, and return when it is done or the process is dead."""
        task = self.create_task(work)
        await asyncio.wait([task, self.died], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()

    def interrupt_after(self, callback_count: int, interruption: Callable[[], None]) -> None:
        """After `callback_count` callbacks, call `interruption` instead of the next callback."""
        self._callbacks_left = callback_count
        self._interruption = interruption

    def cancel_interruption(self) -> None:
        """Undo `interrupt_after`."""
        self._callbacks_left = None

    def admits(self, handle: asyncio.Handle) -> bool:
        """Tell the loop whether a callback of this process may run now; if not, hold it."""
        if self._callbacks_left is not None and not self.is_paused:
            self._callbacks_left -= 1
            if self._callbacks_left < 0:
                self._callbacks_left = None
                self._interruption()
        if self.is_paused or self.is_dead:
            self._held.append(handle)
            return False
        return True

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> list[asyncio.Handle]:
        """End the pause; return the held callbacks for the loop to run."""
        self.is_paused = False
        held: list[asyncio.Handle] = []
        if not self.is_dead:
            held, self._held = self._held, held
        return held

    def die(self) -> None:
        self.is_dead = True
        self.is_paused = False
        # Otherwise the interruption would hit the machine's next process.
        self._callbacks_left = None
        self._abandoned = asyncio.all_tasks()
        if not self.died.done():
            self.died.set_result(None)

    def bury(self) -> list[asyncio.Handle]:
        """Let the process run again at the simulation's end, so its tasks can be cancelled."""
        self.is_dead = self.is_paused = False
        self._callbacks_left = None
        held = self._held
        self._held = []
        return held
