"""The hand-over between the program's threads and the session's loop.  Neither takes a lock.

While quick jobs are prefetched, starts and the accepts of `run` *collect*: they wait until
`COLLECT_S` after the last request, or until half of those jobs are taken.  Nothing else waits.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from distlog.client.consuming.job import (
    ACCEPT,
    RETURNED,
    Confirmation,
    HeldRetry,
    Job,
    Outcome,
    WorkerSettings,
)
from distlog.client.process.loop_thread import call_soon
from distlog.client.process.stored_errors import copy_of
from distlog.client.queues.flow import JobFlow
from distlog.client.queues.pending_jobs import PendingJobs
from distlog.errors import JobLockLost

logger = logging.getLogger("distlog.client.queues")

# How long starts and accepts collect.  Each request with an accept costs the cluster a Raft round.
COLLECT_S = 0.01


class WorkerState(Enum):
    """The package's docstring has the transitions."""

    OPEN = auto()
    LEAVING = auto()
    LEFT = auto()


@dataclass(slots=True, eq=False, repr=False)
class WorkerStatus:
    """Any thread reads the fields.  Only the session's loop writes them, except `is_stopped`."""

    settings: WorkerSettings
    # Called in the session's loop when a job may be ready, when the session stops, and when locks
    # come into doubt or out of it.
    on_change: Callable[[], object]
    state: WorkerState = WorkerState.OPEN
    # Whether the program gets no more jobs.
    is_stopped: bool = False
    # Whether `close` waits for handlers.  They may lack their client, so none is accepted.
    awaits_handlers: bool = False
    # The error that ended the session, if any.
    failure: Exception | None = None
    loop: asyncio.AbstractEventLoop | None = None
    # Wakes the callers of `until`.
    progress: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_open(self) -> bool:
        return self.state is WorkerState.OPEN

    @property
    def has_left(self) -> bool:
        return self.state is WorkerState.LEFT

    def raise_failure(self) -> None:
        if self.failure is not None:
            raise copy_of(self.failure)

    def call_soon(self, callback: Callable[[], object]) -> None:
        if self.loop is not None:
            call_soon(self.loop, callback)

    async def until(self, is_done: Callable[[], bool]) -> None:
        while not is_done() and not self.has_left:
            self.progress.clear()
            await self.progress.wait()
        self.raise_failure()

    def changed(self) -> None:
        self.progress.set()
        self.on_change()


@dataclass(slots=True, eq=False, repr=False)
class Outbox:
    """Queues outcomes at their streams, and decides when the senders wake up."""

    _status: WorkerStatus
    _flow: JobFlow
    pending: PendingJobs
    # Whether an outcome waits that must not linger.
    is_urgent: bool = False
    # Whether `wake` has already scheduled a wake-up of the senders.
    _is_send_scheduled: bool = False
    # Whether that wake-up has a reason that must not collect.
    _must_send: bool = False
    # Starts and accepts collect while more jobs are ready; finite only while a timer runs.
    _collects_above: float = math.inf

    def add(self, job: Job, outcome: Outcome) -> None:
        """Queue an outcome that the session has decided, not the program."""
        self._flow.streams[job.shard].outcomes.append((job, Confirmation(outcome)))

    def return_early(self, job: Job) -> None:
        """Give back a job that the program does not work on."""
        job.is_sent_back = True
        self.add(job, RETURNED)
        self.wake()

    def wake(self, *, may_collect: bool = False) -> None:
        """Make the session send its new outcomes, starts and demand."""
        if not may_collect:
            self._must_send = True
        elif self.is_collecting:
            return
        if not self._is_send_scheduled:
            try:
                self._is_send_scheduled = True
                self._status.call_soon(self._woken)
            except BaseException:
                # A signal handler has raised, perhaps before the wake-up was scheduled.
                self._is_send_scheduled = False
                raise

    @property
    def is_collecting(self) -> bool:
        """Whether a timer will wake the senders.  Ask only after queueing what they should send."""
        return len(self._flow.ready) > self._collects_above

    # --- In the session's loop ---

    def _woken(self) -> None:
        self._is_send_scheduled = False
        # A request may have gone out since the call of `wake`.
        if self._must_send or not self.is_collecting:
            self.wake_senders()

    def wake_senders(self) -> None:
        self._must_send = False
        if self.pending:
            self.pending.added.set()
        for stream in self._flow.streams.values():
            stream.work.set()

    def begin_collecting(self) -> None:
        """Let starts and accepts collect after a request, if quick jobs are prefetched."""
        ready_count = len(self._flow.ready)
        if not (ready_count and self._flow.has_quick_jobs) or self._status.settings.linger_s:
            return
        if self._collects_above == math.inf:
            asyncio.get_running_loop().call_later(COLLECT_S, self._end_collecting)
        # The other half keeps the program busy until further jobs arrive.
        self._collects_above = ready_count // 2

    def _end_collecting(self) -> None:
        self._collects_above = math.inf
        self.wake_senders()

    def return_prefetched(self) -> None:
        """Give back the jobs that wait for the program, and prefetch none until it takes one."""
        for stream in self._flow.streams.values():
            for job in self._flow.drain_ready(stream):
                self._flow.is_stalled = True
                self.is_urgent = True
                self.return_early(job)

    def send_held_retry(self, job: Job, retry: HeldRetry) -> None:
        # The retry of an accepted job stays held, because a failed result can undo the accept.
        if job.confirmation is None or job.confirmation.outcome.action != ACCEPT:
            job.held_retry = None
            self._flow.streams[job.shard].outcomes.append((job, retry.confirmation))

    def lose(self, job: Job, confirmation: Confirmation) -> None:
        """Report that an outcome did not count, because the job's lock was lost."""
        confirmation.end(JobLockLost(job.topic, job.partition, job.offset))
        self._status.progress.set()
        if confirmation is job.confirmation and not job.is_sent_back:
            logger.warning(
                "an outcome did not count, because the job's lock was lost: the job may run "
                "again group=%r job=%r",
                self._status.settings.group,
                job,
            )

    def unconfirmed(self) -> list[Confirmation]:
        return [each for stream in self._flow.streams.values() for each in stream.unconfirmed()]
