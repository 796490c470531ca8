"""Runs schema jobs outside the event loop, one at a time, and limits the jobs that wait."""

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from distlog.base.concurrency import shielded
from distlog.base.runtime import Worker
from distlog.cluster.replica.attachment import STOP_RETRY_DELAY_S
from distlog.cluster.schemas.jobs import Job
from distlog.errors import Overloaded, ShuttingDown

WAITING_COUNT_MAX = 100
# The limit on the bytes of the waiting jobs' schemas.  A small request can refer to large schemas.
WAITING_SIZE_MAX = 64 << 20
# The time limit from the arrival of a job to its result.
# The runner has a shorter limit for the work itself.
TIMEOUT_S = 20
# A runner that is idle for this long frees its memory.
IDLE_S = 300.0


class Runner(Protocol):
    """Runs schema jobs."""

    def run(self, job: Job) -> Any:
        """Run a job, and return its result.  Blocks.

        Raises Overloaded, and SchemaInvalid if a schema is invalid or needs too many resources.
        """

    def interrupt(self) -> None:
        """Make the present job end soon.  Any thread may call this."""

    def release(self) -> None:
        """Free all resources until the next job.  Blocks."""


class JobQueue:
    """The jobs of one runner.  The first job creates the worker."""

    def __init__(self, name: str, runner: Runner, make_worker: Callable[[], Worker]) -> None:
        self._name = name
        self._runner = runner
        self._make_worker = make_worker
        self._worker: Worker | None = None
        # Held until the worker has finished a job, even if its caller has gone.
        # So jobs wait here, where their callers can withdraw them.
        self._turn = asyncio.Lock()
        # The number of the unfinished jobs, and the bytes of their schemas.
        self._count = 0
        self._size = 0
        self._idle: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def run(self, job: Job, size: int) -> Any:
        """Return the result of a job whose schemas have `size` bytes.

        Raises Overloaded, ShuttingDown, and the errors of `Runner.run`.
        """
        if self._count > WAITING_COUNT_MAX:
            raise Overloaded(f"the queue of {self._name}", WAITING_COUNT_MAX)
        if self._size + size > WAITING_SIZE_MAX:
            raise Overloaded(f"the queue of {self._name}, in bytes,", WAITING_SIZE_MAX)
        self._count += 1
        self._size += size
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await self._turn.acquire()
                return await shielded(self._start(job))
        except TimeoutError:
            raise Overloaded(f"the wait for {self._name}, in seconds,", TIMEOUT_S) from None
        finally:
            self._count -= 1
            self._size -= size

    def _start(self, job: Job) -> asyncio.Future[Any]:
        try:
            if self._is_closed:
                raise ShuttingDown(STOP_RETRY_DELAY_S)
            if self._worker is None:
                self._worker = self._make_worker()
        except BaseException:
            self._turn.release()
            raise
        if self._idle is not None:
            self._idle.cancel()
        future = self._worker.submit(self._runner.run, job)
        future.add_done_callback(self._finished)
        return future

    def _finished(self, _future: asyncio.Future[Any]) -> None:
        self._turn.release()
        if not self._is_closed:
            if self._idle is not None:
                self._idle.cancel()
            self._idle = asyncio.get_running_loop().call_later(IDLE_S, self._release)

    def _release(self) -> None:
        if self._worker is not None:
            self._worker.submit(self._runner.release)

    def close(self) -> None:
        """End the present job, and refuse all other jobs.  The worker's owner then closes it."""
        if not self._is_closed:
            self._is_closed = True
            if self._idle is not None:
                self._idle.cancel()
            self._runner.interrupt()
            self._release()
