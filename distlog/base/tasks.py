"""The owner of background tasks, which sees each of their errors.

asyncio logs a task's error only when it collects the task, and never if somebody has called
`cancel` on it.  So a loop that is kept in an attribute would end in silence.

A task handles the errors that it expects, such as a bad file or a closed connection.  Any other
error has one of these fates:

    the task                     its start                      its error
    guards data or access        Tasks(node.fail).start         stops the node
    is a harmless loop           Tasks().keep_running           is logged; the loop starts again
    is one harmless piece        Tasks().start                  is logged
    is awaited by its starter    Tasks(left_to_caller).start    is raised there
    serves a request             any                            is answered by `incident`
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from distlog.base.backoff import Backoff
from distlog.errors import DistlogError, InternalError

# The pauses before a harmless loop starts again.
RESTART_DELAY_MIN_S = 1.0
RESTART_DELAY_MAX_S = 60.0
INCIDENT_ID_SIZE = 6
FAILURE = "a background task has failed, and the node continues: please report the lines below"

Failed = Callable[[BaseException], None]


def log_failure(error: BaseException) -> None:
    """Log an error as asyncio does for a callback."""
    asyncio.get_running_loop().call_exception_handler({"message": FAILURE, "exception": error})


def incident(
    error: BaseException | None, log: logging.Logger, incident_id: str, method: str = ""
) -> InternalError:
    """Log a bug that a request has met, and return the answer to that request."""
    text = "internal error: please report it, with the lines below incident_id=%s%s"
    log.error(text, incident_id, f" method={method}" if method else "", exc_info=error)
    return InternalError(incident_id)


def refusal_for(error: Exception, log: logging.Logger, incident_id: str) -> DistlogError:
    """Return the answer to a request that has raised `error`.  Log the error of a bug."""
    return error if isinstance(error, DistlogError) else incident(error, log, incident_id)


def left_to_caller(_error: BaseException) -> None:
    """Do nothing, because whoever awaits the task gets the error."""


class Tasks:
    """The tasks of one owner.  `failed` gets each error that ends one of them."""

    def __init__(self, failed: Failed = log_failure) -> None:
        self._failed = failed
        # A dict, because the order of cancellations must be the same in every run.
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._children: list[Tasks] = []

    def child(self, failed: Failed | None = None) -> Tasks:
        """Return an owner for a permanent part, whose tasks `cancel` also ends.

        Its errors go to `failed`, or else where those of this owner go.
        """
        child = Tasks(failed or self._failed)
        self._children.append(child)
        return child

    def __len__(self) -> int:
        return len(self._tasks)

    @property
    def is_running(self) -> bool:
        """Whether a task has not ended yet.  `len` counts a task for one more step of the loop."""
        return bool(self._tasks) and any(not task.done() for task in self._tasks)

    def start[Result](self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def keep_running(self, loop: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a harmless loop until it returns.  After an error, log it and start again."""
        self.start(_restarting(loop))

    def _ended(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed(error)

    def cancel(self) -> None:
        """Cancel the running tasks.  The owner can start others afterwards."""
        for task in self._tasks:
            task.cancel()
        for child in self._children:
            child.cancel()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the tasks that run now, without those of children."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    async def close(self) -> None:
        """Cancel the tasks, and wait for their end."""
        self.cancel()
        await self.wait()


async def _restarting(loop: Callable[[], Coroutine[Any, Any, None]]) -> None:
    task = asyncio.current_task()
    assert task is not None
    backoff = Backoff(RESTART_DELAY_MIN_S, RESTART_DELAY_MAX_S)
    while True:
        try:
            return await loop()
        except Exception as error:
            log_failure(error)
        if task.cancelling():
            # The error has replaced a cancellation.
            return None
        await asyncio.sleep(backoff.next_s())
