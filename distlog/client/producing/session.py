"""The life of a producer: the task that delivers its records, its flushes, and its ends.

The task and the client keep a session alive.  The program holds only its handle, a `Producer`.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from typing import Any

from distlog.client.process.closer import LAST_FLUSH_S
from distlog.client.process.forks import FORKS
from distlog.client.process.loop_thread import call_soon
from distlog.client.process.stored_errors import copy_of
from distlog.client.producing.admission import Admission
from distlog.client.producing.pipeline import Pipeline
from distlog.client.results.backlog import SAME_STOP_S
from distlog.client.values import DEFAULT_TOPIC
from distlog.errors import ClientForked, DistlogError, OutcomeUnknown, ProducerStopped

logger = logging.getLogger("distlog.client.producer")

# At this interval, a producer that the program has dropped checks whether its records are written.
ABANDON_INTERVAL_S = 0.1


class ProducerSession:
    """Runs a pipeline until the producer ends.  The package's docstring lists the ends."""

    def __init__(self, pipeline: Pipeline) -> None:
        self.pipeline = pipeline
        self.admission = Admission(pipeline)
        self.intake = self.admission.intake
        # Returns the `Producer`, while the program keeps it.
        self.handle: Callable[[], Any] = lambda: None
        self._loop = asyncio.get_running_loop()
        self._backlog = pipeline.backlog
        # When `give_up` began, on the loop's clock.
        self._gave_up_at = math.inf
        # Whether the producer itself has cancelled its task.
        self._is_dropped = False
        # Whether the program has dropped the producer, and its records are written or have failed.
        self.is_abandoned = False
        self._backlog.loop = self._loop
        self._backlog.producers.append(self)
        self._task = asyncio.create_task(self._run(), name=f"producer {pipeline.producer_id}")
        self._task.add_done_callback(self._ended)
        FORKS.opened(self)

    @property
    def is_closed(self) -> bool:
        return self.pipeline.is_closed

    @property
    def oldest_serial(self) -> float:
        """The serial of the oldest unacknowledged record; infinite if there is none."""
        # The admission is read first, because records move from there to the windows.
        return min(self.admission.oldest_serial, self.pipeline.serials.oldest)

    async def flush(self) -> None:
        """Do the work of `Producer.flush`."""
        error = self.pipeline.unraised_failure
        earlier = self.pipeline.last_failure
        await self._until_settled()
        error = self.pipeline.failure or error or self.pipeline.unraised_failure
        if error is None and self.pipeline.last_failure is not earlier:
            # A concurrent call has raised this failure too.
            error = self.pipeline.last_failure
        self.pipeline.unraised_failure = None
        if error is not None:
            self._backlog.note_flush_error(self.pipeline.opened_at)
            # Each call raises the same copy, whose traceback must not grow.
            raise copy_of(error).with_traceback(error.__traceback__)

    async def close(self) -> None:
        """Do the work of `Producer.close`."""
        self._refuse_records()
        self.pipeline.stop_on_failure = True
        try:
            await self.flush()
        except asyncio.CancelledError:
            await self.give_up()
            raise
        except DistlogError:
            await self.abort()
            raise
        await self.abort()

    async def abort(self) -> None:
        """Do the work of `Producer.abort`."""
        self._cancel_task()
        await asyncio.wait([self._task])
        self.pipeline.unraised_failure = None

    async def give_up(self) -> None:
        """Close after an exception in the program: flush briefly, and log what may be lost.

        Some frameworks cancel every wait of a cancelled task.  The flush then goes on in the
        background, until its time is up or the client closes.
        """
        self._refuse_records()
        self._gave_up_at = min(self._gave_up_at, self._loop.time())
        timer = self._loop.call_later(LAST_FLUSH_S, self.drop)
        await self._backlog.last_flush(self._until_settled, self.oldest_serial)
        timer.cancel()
        self.drop()
        await self.abort()

    def drop(self) -> None:
        """Stop at once, and log what may be lost."""
        if not self._is_dropped:
            self.warn_of_losses()
            self._cancel_task()

    def abandon(self) -> None:
        """End as soon as all records are settled, because the program has dropped the producer."""
        pipeline = self.pipeline
        FORKS.notice()
        if self.is_closed or self._task.cancelling() or isinstance(pipeline.failure, ClientForked):
            return
        if self.oldest_serial < math.inf:
            self._loop.call_later(ABANDON_INTERVAL_S, self.abandon)
            return
        self.is_abandoned = True
        if pipeline.unraised_failure is None:
            self._cancel_task()
        elif pipeline.failure is None:
            # The producer stays open, so that the client's `close` raises the failure.
            pipeline.stop(pipeline.unraised_failure)
            self._task.cancel()

    def _cancel_task(self) -> None:
        FORKS.closed(self)
        self._refuse_records()
        self._is_dropped = True
        self._task.cancel()

    def _refuse_records(self) -> None:
        # In this order, so that a caller whose record misses the intake sees the flag afterwards.
        self.pipeline.is_closed = True
        self.admission.close()
        if (handle := self.handle()) is not None:
            handle.is_closed = True

    def warn_of_losses(self) -> None:
        """Log the failed and the unacknowledged records, because no call will raise for them."""
        FORKS.notice()
        count = sum(map(len, self.pipeline.windows)) + len(self.intake.items)
        if count and self.pipeline.failure is None:
            logger.warning(
                "a producer ended before its last records were acknowledged, so they may be lost: "
                "call flush() first if they matter topic=%s acknowledged=%d unacknowledged=%d",
                self.pipeline.topic or DEFAULT_TOPIC,
                self.pipeline.acknowledged_count,
                count,
            )
        if self.pipeline.unraised_failure is not None:
            logger.warning(
                "a producer failed and lost its unacknowledged records: call flush() or close(), "
                "and handle the error topic=%s acknowledged=%d problem=%s",
                self.pipeline.topic or DEFAULT_TOPIC,
                self.pipeline.acknowledged_count,
                self.pipeline.unraised_failure,
            )
            self.pipeline.unraised_failure = None

    def hurry(self) -> None:
        """End the batching delay of all records so far, from any thread."""
        if self.pipeline.linger_s:
            self.intake.hurried_serial = self.pipeline.next_serial()
            call_soon(self._loop, self.pipeline.end_linger)

    async def _until_settled(self) -> None:
        """Wait for the records so far.  Other callers may keep the windows busy for ever."""
        serial = self.pipeline.next_serial()
        # The record of a waiting call may still arrive with a lower serial.
        self.intake.hurried_serial = max(self.intake.hurried_serial, serial)
        if self.pipeline.failure is None:
            await self.intake.until_taken(serial)
        self.pipeline.end_linger()
        await self.pipeline.until_settled(serial)

    def forked(self) -> None:
        """Refuse records in a forked child process: it has no task that sends them."""
        self.pipeline.failure = ClientForked()
        self.pipeline.unraised_failure = None
        self.pipeline.idle = asyncio.Event()
        self.pipeline.idle.set()

    # --- The task ---

    async def _run(self) -> None:
        try:
            await self.pipeline.deliver()
        except asyncio.CancelledError:
            is_second_stop = self._loop.time() >= self._gave_up_at + SAME_STOP_S
            if not (self._is_dropped or is_second_stop) and self.oldest_serial < math.inf:
                # `asyncio.run` cancels all tasks at its end, and then waits for them.
                await self._deliver_last()
            raise

    async def _deliver_last(self) -> None:
        self.pipeline.note_interruption()
        # A second cancellation ends the wait, but must not skip the steps after it.
        with contextlib.suppress(asyncio.CancelledError):
            async with asyncio.TaskGroup() as tasks:
                delivering = tasks.create_task(self.pipeline.deliver())
                settled = self._until_settled()
                await self._backlog.await_within_flush_time(settled, self.oldest_serial)
                delivering.cancel()
        # The flush has started new tasks, and the ending event loop would not cancel them.
        await self.pipeline.routing.pause_polling()
        await self.pipeline.routing.pool.pause()

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Fail the records that are still unacknowledged."""
        self.pipeline.note_interruption()
        if not task.cancelled() and task.exception() is not None:
            logger.error(
                "the producer failed because of a bug in distlog: please report it",
                exc_info=task.exception(),
            )
            self.pipeline.stop(OutcomeUnknown(cause=f"the producer failed: {task.exception()!r}"))
        elif self.pipeline.failure is None:
            if not self._is_dropped:
                self.warn_of_losses()
            if not self.is_closed:
                # A new task would outlive the event loop.
                problem = (
                    "somebody cancelled its task, perhaps with all tasks of the event loop: open "
                    "another producer"
                )
                self.pipeline.stop(ProducerStopped(cause=problem))
            elif self.oldest_serial < math.inf:
                self.pipeline.stop(ProducerStopped(cause="it was closed"))
            self.pipeline.unraised_failure = None
        self._backlog.producers.remove(self)
