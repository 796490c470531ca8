"""The side of a worker that runs in the program's threads.

It takes no lock, and never waits for the session's loop.  So a job costs little, and signal
handlers may use this side.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from weakref import ref

from distlog.client.consuming.job import (
    ACCEPTED,
    RETURNED,
    SUCCEEDED,
    Confirmation,
    HeldRetry,
    Job,
    Outcome,
    retry_of,
)
from distlog.client.process.callback_thread import is_main_thread
from distlog.client.process.forks import FORKS
from distlog.client.process.interruptions import (
    is_back_at_prompt,
    is_interrupted_since,
    last_uncaught,
)
from distlog.client.queues.flow import JobFlow
from distlog.client.queues.handover import Outbox, WorkerStatus
from distlog.client.queues.streams import TICK_S, JobLocks, SessionClock
from distlog.client.results.backlog import Loss
from distlog.errors import InvalidRequest, OutcomeUnknown


class InWork(NamedTuple):
    """The jobs that the main thread's last request has returned, outside a `with` block."""

    jobs: Sequence[Job]
    # The task of that request; None without `async`.
    task: ref[asyncio.Task[Any]] | None
    # The last uncaught exception before the program got the jobs.
    earlier_error: object

    @property
    def is_interrupted(self) -> bool:
        if not is_interrupted_since(self.earlier_error):
            return False
        return is_back_at_prompt(None if self.task is None else self.task())


@dataclass(eq=False, repr=False)
class ProgramJobs:
    """Hands jobs to the program, and queues their outcomes.  Its methods work in any thread."""

    status: WorkerStatus
    locks: JobLocks
    _clock: SessionClock
    _flow: JobFlow
    _outbox: Outbox
    # Leaves the queue because of an error.  Must be called in the session's loop.
    _leave: Callable[[Exception], None]

    def __post_init__(self) -> None:
        # Only the queue's topics and configs change later, and jobs need neither.
        self.settings = self.status.settings
        self._backlog = self._outbox.pending.backlog
        self.demand = self._flow.demand
        self.wake = self._outbox.wake
        # Whether the program has entered the worker's `with` block.
        self.is_in_block = False
        # The serial at which `run` began; 0 without one.
        self._run_began_at = 0
        # The loss at which a producer from before `run` has stopped, for `run` to raise.
        self.final_loss: Loss | None = None
        # Added to the retry delay of a job that exceeds its time limit.
        self.late_pause_s = 0.0
        # The job whose handler blocks the program's event loop.  The others do not age meanwhile.
        self.blocking_job: Job | None = None
        # Whether the program has dropped the worker without closing it.
        self.is_abandoned = False
        # For each `run` in progress: tells whether `close` has handlers to wait for.
        self.handler_checks: list[Callable[[], bool]] = []
        # The jobs to give back after Ctrl-C at a prompt.
        self.in_work: InWork | None = None

    def take(self) -> Job | None:
        """Return a job if one has arrived.  Raises the failure of the session."""
        FORKS.notice()
        status = self.status
        if status.failure is not None or status.is_stopped:
            status.raise_failure()
            return None
        try:
            job = self._flow.ready.popleft()
            while self.locks.guards_order and self.locks.is_in_doubt(job.shard):
                self._outbox.return_early(job)
                job = self._flow.ready.popleft()
        except IndexError:
            return None
        job.serial = self._backlog.next_serial()
        job.is_taken = True
        self._flow.is_stalled = False
        if not job.was_lost:
            self._flow.streams[job.shard].started.append(job)
        self.wake(may_collect=True)
        return job

    def take_many(self, count_max: int) -> list[Job]:
        """Return the jobs that have arrived, up to a limit."""
        jobs: list[Job] = []
        while len(jobs) < count_max and (job := self.take()) is not None:
            jobs.append(job)
        return jobs

    def begin_work(self, jobs: Sequence[Job], task: asyncio.Task[Any] | None = None) -> None:
        """Outside `with`, give these jobs back if Ctrl-C reaches a prompt before `end_work`."""
        if not self.is_in_block and is_main_thread():
            self.in_work = InWork(tuple(jobs), None if task is None else ref(task), last_uncaught())

    def end_work(self) -> None:
        """Leave the jobs of `begin_work` to the program, which asks for further ones."""
        in_work = self.in_work
        if in_work is not None and is_main_thread():
            self.in_work = None
            if in_work.is_interrupted:
                self.status.call_soon(partial(self.return_interrupted, in_work))

    @property
    def should_wake(self) -> bool:
        """Whether a waiting caller should wake up: a job is ready, or the session has stopped."""
        return bool(self._flow.ready) or self.status.is_stopped

    @property
    def ready_count(self) -> int:
        return len(self._flow.ready)

    def return_interrupted(self, in_work: InWork) -> None:
        for job in in_work.jobs:
            if job.confirmation is None and not job.is_sent_back and self.status.is_open:
                self._outbox.return_early(job)

    def give_back(self, job: Job) -> None:
        """Return a job to the queue unless it has an outcome.  Its attempt does not count."""
        if job.confirmation is None and not job.is_sent_back and self.status.is_open:
            self.settle(job, RETURNED)

    def settle(self, job: Job, outcome: Outcome, *, may_linger: bool = False) -> Confirmation:
        """Queue the outcome of a job.

        With `may_linger`, manual flow control collects further outcomes for up to `linger_s`.

        Raises InvalidRequest if the job has a different outcome already, or the worker is closed.
        """
        if job.confirmation is not None:
            if job.confirmation.outcome.action == outcome.action:
                return job.confirmation
            raise InvalidRequest("job", f"{job!r} has an outcome already: give each job one")
        self.status.raise_failure()
        if not self.status.is_open:
            problem = (
                "its worker is closed, and the queue delivers it again: settle jobs before the "
                "`with` block ends"
            )
            raise InvalidRequest("job", problem)
        confirmation = Confirmation(outcome)
        job.confirmation = confirmation
        self._flow.streams[job.shard].outcomes.append((job, confirmation))
        if not may_linger:
            self._outbox.is_urgent = True
        if self.status.has_left:
            confirmation.end(OutcomeUnknown("the worker was closed meanwhile"))
        self.wake(may_collect=outcome is SUCCEEDED)
        return confirmation

    def accept(self, job: Job, outcome: Outcome = ACCEPTED) -> Confirmation:
        """Accept a job as soon as its results are acknowledged.  Raises the errors of `settle`."""
        may_wait = job.confirmation is None and self.status.is_open and self.status.failure is None
        if not (may_wait and self._outbox.pending.must_wait(job)):
            return self.settle(job, outcome)
        confirmation = Confirmation(outcome, self._backlog.loop)
        job.confirmation = confirmation
        self._outbox.pending.add(job, is_own_accept=outcome is ACCEPTED)
        if self.status.has_left:
            confirmation.end(OutcomeUnknown("the worker was closed meanwhile"))
        self.wake(may_collect=outcome is SUCCEEDED)
        return confirmation

    def finish(self, job: Job) -> None:
        """Accept a job whose handler has returned.  That passes no failed result."""
        self.accept(job, SUCCEEDED)

    def retry_after_orphans(self, job: Job, error: BaseException) -> None:
        """Retry a failed job once the threads of its handler have ended."""
        confirmation = Confirmation(retry_of(self.settings, job, None, error))
        job.held_retry = HeldRetry(confirmation, self._clock.now_s + self.locks.lock_s)
        job.confirmation = confirmation

    def keeps_key(self, job: Job) -> bool:
        """Tell whether a job's retry is held."""
        retry = job.held_retry
        return retry is not None and self.status.is_open and self._clock.now_s < retry.until_s

    async def hold_keys_while(self, is_running: Callable[[], bool]) -> None:
        """In an ordered queue, wait for running work, but at most for the time of a lock."""
        for _ in range(round(self.locks.lock_s / TICK_S)):
            if not (self.locks.guards_order and self.status.is_open and is_running()):
                return
            await asyncio.sleep(TICK_S)

    def begin_run(self) -> None:
        self._run_began_at = self._backlog.next_serial()

    def note_refusal(self, job: Job) -> None:
        """End `run` if a handler has failed because a producer from before `run` has stopped."""
        self.end_run_at_stop(self._backlog.losses_since(job.serial))

    def end_run_at_stop(self, losses: Iterable[Loss]) -> None:
        for loss in losses:
            if loss.stops_loop(self._run_began_at):
                # Otherwise all further jobs would fail, and become dead letters.
                self.final_loss = self.final_loss or loss
                self.stop()
                return

    def stop(self) -> None:
        self.status.is_stopped = True
        self.status.call_soon(self.status.changed)
        self.status.call_soon(self._clock.needs_tick.set)

    def fail(self, error: Exception) -> None:
        """Leave the queue, retry the jobs in progress, and raise this error to the program."""
        # Stop at once, not only in the session's loop.  Otherwise a caller could take another job
        # meanwhile, and its handler could hang with nobody watching.
        self.status.is_stopped = True
        self.status.call_soon(partial(self._leave, error))

    def abandon(self) -> None:
        """Leave in the background, because the program has dropped the worker.

        The session stays open as long as the program still has jobs.
        """
        self.status.is_stopped = True
        self.is_abandoned = True
