"""One worker's membership in a queue: its stream to the leader, its jobs, and their outcomes.

    the program's threads  <-- two deques -->  the session's event loop
    take, settle                               _receive, _send, _tick

The program's side takes no lock and never waits for the loop.  So a job costs little, and signal
handlers may use that side.

Invariants
- `_held` has every job whose lock the leader should renew.  A new stream names these jobs, and
  repeats the unconfirmed outcomes.
- Only the program accepts a job.  Every other end of a job gives the job back to the queue.
- If a worker crashes, the leader counts an attempt only for the jobs whose start it knows.  The
  session reports a start after the job has begun, which costs no time.
- A job whose last worker was lost may crash this worker before that report.  So such a job is
  "announced": it waits until a caller is free, and then until the leader has confirmed its start.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.client.consuming.job import (
    ACCEPT,
    RETURN,
    RETURNED,
    Confirmation,
    Job,
    Outcome,
    SeenState,
    WorkerSettings,
    retry_of,
)
from distlog.client.delays import DELAY_MAX_S
from distlog.client.responses import leader_of
from distlog.client.transport.attempts import Deadline, is_retried, read_error
from distlog.client.transport.routing import RemoteNode, Routing
from distlog.client.transport.streams import write_request
from distlog.errors import (
    AnswerInvalid,
    DistlogError,
    GroupMemberUnknown,
    InvalidRequest,
    JobLockLost,
    OutcomeUnknown,
    TopicExists,
    TopicNotFound,
    Unreachable,
    UpgradeNeeded,
)

logger = logging.getLogger("distlog.client.queues")

# The interval at which the session checks its jobs, and the interval while it has none.
TICK_S = 0.1
IDLE_TICK_S = 0.25
# The interval between two renewals of the locks, and the interval without jobs.
# Short locks are renewed more often, after a quarter of their time.
RENEW_INTERVAL_S = 1.0
IDLE_RENEW_INTERVAL_S = 5.0
# The worker looks for another leader if a confirmation takes longer than this.
SILENCE_MAX_S = 4.0
# The same limit for a join, which may have to create the queue.
JOIN_TIMEOUT_S = 12.0
# How long a connected worker waits to leave if it has only jobs to give back.
LEAVE_TIMEOUT_S = 2.0
# After this silence, a worker with jobs repeatedly asks the other nodes for the leader.  It must
# reach the successor of a frozen leader within the 3 s for which a new leader holds jobs back.
DOUBT_S = 0.75
# A prefetched job goes back to the queue after this time, because other workers may be idle.
PREFETCH_AGE_MAX_S = 1.0
# Without the option `prefetch`, a worker prefetches as many jobs as it has just finished within a
# tick, but at most this many.
PREFETCH_AUTO_MAX = 250
# The most bytes to prefetch, with or without that option.
PREFETCH_SIZE_MAX = 8 << 20
# Limits for the held jobs, and for the outcomes of a request.  The leader accepts 10,000 jobs in
# one request.
HELD_COUNT_MAX = 8000
OUTCOME_COUNT_MAX = 5000
# The most different outcomes of a request, because their reasons make the request large.
REASON_COUNT_MAX = 200


class Sent(NamedTuple):
    """A request that waits for its confirmation."""

    outcomes: list[tuple[Job, Confirmation]]
    announced: list[Job]


class QueueSession:
    """One worker's membership in a queue.

    `take`, `settle`, `give_back`, `wake`, `stop` and `fail` work in any thread.  The coroutines run
    in the session's event loop.
    """

    def __init__(
        self,
        routing: Routing,
        settings: WorkerSettings,
        member_id: str,
        on_change: Callable[[], object],
    ) -> None:
        """Prepare a session, which `join` starts.

        Args:
            on_change: Called in the session's loop when a job may be ready, or the session stops.
        """
        self.settings = settings
        self._routing = routing
        self._member_id = member_id
        self._on_change = on_change
        # Jobs that wait for the program.
        self._ready: deque[Job] = deque()
        # Outcomes that wait for the next request.
        self._outcomes: deque[tuple[Job, Confirmation]] = deque()
        # Jobs whose start the next request reports.
        self._started: deque[Job] = deque()
        # Jobs of lost workers that wait for a free caller before they are announced.
        self._unannounced: deque[Job] = deque()
        # The number of announced jobs that wait for the leader's confirmation.
        self._announced_count = 0
        # Added to the retry delay of a job that exceeds its time limit.
        self.late_pause_s = 0.0
        # The job whose handler blocks the program's event loop.  The others do not age meanwhile.
        self.blocking_job: Job | None = None
        # One element for each job that a caller waits for.
        self.waiters: list[None] = []
        self._held: dict[tuple[int, int], Job] = {}
        self._sent: deque[Sent] = deque()
        # The number of jobs that have arrived on the current stream.
        self._received_count = 0
        # The number of jobs that the leader may send on the current stream in total.
        self._asked_count = 0
        # The number of jobs that took less than a tick: in this tick, and in the last one.
        self._quick_count = 0
        self._last_quick_count = 0
        # The size of a recent job, in bytes.
        self._job_size = 0
        # The session's clock.  It adds up ticks, so it stands still while the loop is blocked.
        self._now_s = 0.0
        # When the last renewal was sent, on that clock.
        self._renewed_s = 0.0
        # When the leader's current silence began, on that clock.
        self._heard_s = 0.0
        self._lock_s = settings.lock_s
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        # Wakes `_send`.
        self._work = asyncio.Event()
        # Whether `wake` has already scheduled that wake-up.
        self._is_woken = False
        # Wakes the callers of `_until`.
        self._progress = asyncio.Event()
        # Whether a leader has confirmed a request: ever, and on the current stream.
        self._has_joined = False
        self._is_connected = False
        self._is_leaving = False
        self._has_sent_leave = False
        # Whether the program has dropped the worker without closing it.
        self._is_abandoned = False
        # The node and the gRPC call of the latest stream; None before the first stream.
        self._latest_stream: tuple[RemoteNode, Any] | None = None
        # Set while the node of the current stream may be frozen.
        self._doubt = asyncio.Event()
        # Whether the program has stopped taking jobs for now, so that none are prefetched.
        self._is_stalled = False
        # Whether the program gets no more jobs.
        self.is_stopped = False
        # Whether the session has ended.
        self.has_left = False
        # The error that ended the session, if any.
        self.failure: Exception | None = None
        self.confirmed_count = 0

    # --- The program's side ---

    def take(self) -> Job | None:
        """Return a job if one has arrived.  Raises the failure of the session."""
        if self.failure is not None:
            raise self.failure
        if self.is_stopped:
            return None
        try:
            job = self._ready.popleft()
        except IndexError:
            return None
        job.is_taken = True
        self._is_stalled = False
        if not job.was_lost:
            self._started.append(job)
        self.wake()
        return job

    def take_many(self, count_max: int) -> list[Job]:
        """Return the jobs that have arrived, up to a limit."""
        jobs: list[Job] = []
        while len(jobs) < count_max and (job := self.take()) is not None:
            jobs.append(job)
        return jobs

    @property
    def has_news(self) -> bool:
        """Whether a waiting caller should wake up: a job is ready, or the session has stopped."""
        return bool(self._ready) or self.is_stopped

    @property
    def is_open(self) -> bool:
        return not (self._is_leaving or self.has_left)

    def give_back(self, job: Job) -> None:
        """Return a job to the queue unless it has an outcome.  Its attempt does not count."""
        if job.confirmation is None and not job.is_late and self.is_open:
            self.settle(job, RETURNED)

    def settle(self, job: Job, outcome: Outcome) -> Confirmation:
        """Queue the outcome of a job.

        Raises InvalidRequest if the job has a different outcome already, or the worker is closed.
        """
        if job.confirmation is not None:
            if job.confirmation.outcome.action == outcome.action:
                return job.confirmation
            raise InvalidRequest("job", f"{job!r} has an outcome already: give each job one")
        if self.failure is not None:
            raise self.failure
        if not self.is_open:
            problem = (
                "its worker is closed, and the queue delivers it again: settle jobs before the "
                "`with` block ends"
            )
            raise InvalidRequest("job", problem)
        confirmation = Confirmation(outcome)
        job.confirmation = confirmation
        self._outcomes.append((job, confirmation))
        if self.has_left:
            confirmation.end(OutcomeUnknown("the worker was closed meanwhile"))
        self.wake()
        return confirmation

    def stop(self) -> None:
        self.is_stopped = True
        self._call_soon(self._changed)

    def fail(self, error: Exception) -> None:
        """Leave the queue, retry the jobs in progress, and raise this error to the program."""
        # Stop at once, not only in the session's loop.  Otherwise a caller could take another job
        # meanwhile, and its handler could hang with nobody watching.
        self.is_stopped = True

        def leave() -> None:
            self._begin_leaving(error)
            self.failure = self.failure or error

        self._call_soon(leave)

    def wake(self) -> None:
        """Make the session send its new outcomes, starts and demand."""
        if not self._is_woken:
            self._is_woken = True
            self._call_soon(self._work.set)

    def abandon(self) -> None:
        """Leave in the background, because the program has dropped the worker.

        The session stays open as long as the program still has jobs.
        """
        self.is_stopped = True
        self._is_abandoned = True

    def _call_soon(self, callback: Callable[[], object]) -> None:
        # The loop may be closed.
        with contextlib.suppress(RuntimeError):
            if self._loop is not None:
                self._loop.call_soon_threadsafe(callback)

    # --- The life of the session ---

    async def join(self) -> None:
        """Start the session if needed, and wait until it has joined.  Raises its failure."""
        if self._task is None and not self.has_left:
            self._loop = asyncio.get_running_loop()
            self._task = asyncio.create_task(self._run(), name=f"queue {self.settings.group}")
            # A task that is cancelled before its first step never runs the `finally` of `_run`.
            self._task.add_done_callback(lambda _: self._end())
        await self._until(lambda: self._has_joined)

    async def flush(self) -> None:
        """Wait until all outcomes so far are confirmed.

        Raises OutcomeUnknown after the client's timeout, and the session's failure.
        """
        waiting = [each for _, each in self._unconfirmed()]
        try:
            async with asyncio.timeout(self.settings.timeout_s):
                await self._until(lambda: all(each.is_done for each in reversed(waiting)))
        except TimeoutError:
            cause = f"no leader confirmed the outcomes within {self.settings.timeout_s:g} s"
            raise OutcomeUnknown(cause) from None

    async def close(self, error: BaseException | None = None) -> None:
        """Give back the jobs without an outcome, store all outcomes, and leave.

        Args:
            error: The exception that made the jobs in progress fail.  They are then retried.
        """
        self._begin_leaving(error)
        if self._task is None:
            self._end()
        elif not self.has_left:
            await asyncio.wait([self._task])

    cut_off = close

    async def abort(self) -> None:
        """Store all outcomes, and end without leaving.  The leader takes that for a crash."""
        self.is_stopped = True
        # `_end` warns of the outcomes that remain unconfirmed.
        with contextlib.suppress(DistlogError):
            await self.flush()
        if self._task is None:
            self._end()
        elif not self.has_left:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _begin_leaving(self, error: BaseException | None = None) -> None:
        if not self.is_open:
            return
        self.is_stopped = True
        self._is_leaving = True
        self._ready.clear()
        self._unannounced.clear()
        for job in self._held.values():
            if job.confirmation is None and not job.is_late:
                if job.is_taken and error is not None:
                    self._add(job, retry_of(self.settings, job, None, error))
                else:
                    self._add(job, RETURNED)
        if self._task is not None:
            assert self._loop is not None, "a task has a loop"
            timer = self._loop.call_later(self._leave_timeout_s(), self._task.cancel)
            self._task.add_done_callback(lambda _: timer.cancel())
        self._work.set()
        self._changed()

    def _leave_timeout_s(self) -> float:
        """Return how long a leaving worker waits for the leader."""
        if any(each.outcome.action != RETURN for _, each in self._unconfirmed()):
            return self.settings.timeout_s
        # There are only jobs to give back, so a cluster that does not answer is not worth the wait.
        return LEAVE_TIMEOUT_S if self._is_connected else 0.0

    async def _until(self, is_done: Callable[[], bool]) -> None:
        while not is_done() and not self.has_left:
            self._progress.clear()
            await self._progress.wait()
        if self.failure is not None:
            raise self.failure

    def _changed(self) -> None:
        self._progress.set()
        self._on_change()

    async def _run(self) -> None:
        ticking = asyncio.create_task(self._tick_for_ever())
        try:
            await self._stay_connected()
        except Exception as error:
            self.failure = error
        finally:
            ticking.cancel()
            self._end()

    def _end(self) -> None:
        self.is_stopped = True
        self.has_left = True
        unknown = [each for _, each in self._unconfirmed()]
        self._sent.clear()
        self._outcomes.clear()
        self._ready.clear()
        self._unannounced.clear()
        self._started.clear()
        self._held.clear()
        for each in unknown:
            each.end(OutcomeUnknown(f"the worker ended first: {self.failure or 'it was closed'}"))
        at_risk = [each for each in unknown if each.outcome.action != RETURN]
        if at_risk:
            logger.warning(
                "a worker ended with unconfirmed outcomes, so their jobs may run again group=%r "
                "jobs=%d",
                self.settings.group,
                len(at_risk),
            )
        self._changed()

    async def _stay_connected(self) -> None:
        """Open one stream after the other, until the worker has left.  Raises a final error."""
        settings = self.settings
        pauses = self._routing.retry_pauses()
        connected_s = self._now_s
        may_create = True
        while True:
            try:
                await self._stream(await self._routing.leader())
            except DistlogError as failure:
                error = failure
            else:
                return
            if self._is_connected:
                self._is_connected = False
                connected_s = self._now_s
                pauses.reset()
            if (
                isinstance(error, TopicNotFound)
                and error.topic == settings.dead_letters
                and may_create
            ):
                may_create = False
                await self._create_dead_letters(error.topic)
                continue
            self._routing.note_failure(error)
            timeout_s = settings.outage_timeout_s if self._has_joined else settings.timeout_s
            is_final = not (is_retried(error) or isinstance(error, GroupMemberUnknown))
            if is_final or self._now_s - connected_s >= timeout_s:
                raise error
            await asyncio.sleep(pauses.next_pause_s(error))

    async def _create_dead_letters(self, topic: str) -> None:
        configs = {"errors.deadletterqueue.group.enable": "true"}
        request = log_pb2.CreateTopicRequest(topic=topic, partition_count=1, configs=configs)
        with contextlib.suppress(TopicExists):
            await self._routing.change(
                lambda node, timeout_s: node.cluster.CreateTopic(request, timeout=timeout_s),
                Deadline(self.settings.timeout_s),
                done=TopicExists,
            )

    # --- One stream ---

    async def _stream(self, node: RemoteNode) -> None:
        """Use one stream until the worker has left.  If the stream breaks, raise the reason."""
        call = node.work()
        self._latest_stream = node, call
        sending = asyncio.create_task(self._send(call))
        checking = asyncio.create_task(self._check_leader(node))
        try:
            await self._receive(call, node)
        except grpc.aio.AioRpcError as failure:
            node.connections.learn_from(call, failure)
            error = read_error(failure, node.title)
            if isinstance(error, AnswerInvalid):
                error = UpgradeNeeded("Queues", f"{node.title} (an older version)")
            raise error from None
        except asyncio.CancelledError:
            # Unless the session's own task was cancelled, `_cut_stream` has cancelled the call.
            if self._task is None or self._task.cancelling():
                raise
            raise Unreachable(node.title, "it does not confirm the worker's requests") from None
        finally:
            sending.cancel()
            checking.cancel()
            call.cancel()
            # The next stream does not name these jobs, so the leader takes them back.
            for job in self._drain_ready():
                self._release(job)
            while self._sent:
                outcomes, announced = self._sent.pop()
                self._outcomes.extendleft(reversed(outcomes))
                for job in announced:
                    self._release(job)
            self._announced_count = 0

    def _cut_stream(self) -> None:
        """End the current stream, because its node is silent."""
        assert self._latest_stream is not None, "only a stream can be silent"
        node, call = self._latest_stream
        node.connections.doubt(call, SILENCE_MAX_S)
        call.cancel()

    async def _check_leader(self, node: RemoteNode) -> None:
        """End the stream to a silent node as soon as the other nodes name another leader."""
        while True:
            self._doubt.clear()
            await self._doubt.wait()
            with contextlib.suppress(DistlogError):
                if leader_of(await self._routing.ask_all()) not in ("", node.address):
                    self._cut_stream()
            await asyncio.sleep(DOUBT_S / 2)

    async def _send(self, call: Any) -> None:
        settings = self.settings
        self._received_count = 0
        self._asked_count = 0
        self._heard_s = self._now_s
        self._has_sent_leave = False
        request = log_pb2.WorkRequest(renews=True)
        request.join.MergeFrom(
            log_pb2.JoinQueue(
                group=settings.group,
                member_id=self._member_id,
                topics=settings.topics,
                configs=settings.queue_configs(),
                is_rejoin=self._has_joined,
                held=_ids(self._held),
                reports_empty=settings.until_empty,
                reports_starts=True,
            )
        )
        # Report all starts again, because a new leader does not know them.
        self._started += [job for job in self._held.values() if job.is_taken]
        # `_receive` reports the end of the call.
        with contextlib.suppress(grpc.aio.AioRpcError):
            await call.wait_for_connection()
            while True:
                self._work.clear()
                self._is_woken = False
                if self._fill(request):
                    is_sent = await write_request(call, request.SerializeToString())
                    if request.leaves or not is_sent:
                        return
                if not self._outcomes:
                    await self._work.wait()
                request = log_pb2.WorkRequest()

    def _fill(self, request: log_pb2.WorkRequest) -> bool:
        """Add the pending outcomes, starts and demand to a request; return whether to send it."""
        settled = self._fill_outcomes(request)
        announced = self._announce()
        request.started.extend(_ids({job.id: None for job in (*self._new_starts(), *announced)}))
        interval_s = RENEW_INTERVAL_S if self._held else IDLE_RENEW_INTERVAL_S
        if announced or self._now_s - self._renewed_s >= min(interval_s, self._lock_s / 4):
            request.renews = True
            self._renewed_s = self._now_s
        request.leaves = self._is_leaving and not self._outcomes
        old_asked_count = self._asked_count
        self._asked_count = self._received_count + self._wanted_count()
        request.job_count_max = self._asked_count
        # The leader confirms only requests with outcomes, a renewal, or the leave.
        if not (settled or request.renews or request.leaves):
            has_new_demand = self._asked_count != max(old_asked_count, self._received_count)
            return has_new_demand or bool(request.started)
        if not self._sent:
            self._heard_s = self._now_s
        self._sent.append(Sent(settled, announced))
        self._has_sent_leave = request.leaves
        return True

    def _fill_outcomes(self, request: log_pb2.WorkRequest) -> list[tuple[Job, Confirmation]]:
        """Move as many waiting outcomes as fit into a request, and return them."""
        settled: list[tuple[Job, Confirmation]] = []
        by_outcome: dict[Outcome, list[tuple[int, int]]] = {}
        while (
            self._outcomes
            and len(settled) < OUTCOME_COUNT_MAX
            and len(by_outcome) < REASON_COUNT_MAX
        ):
            job, confirmation = self._outcomes.popleft()
            # Another delivery of the record may have the lock by now.  Only an acceptance counts
            # without the lock.
            is_too_late = job.is_late and confirmation is job.confirmation
            is_held = self._held.get(job.id) is job and not is_too_late
            if not is_held and confirmation.outcome.action != ACCEPT:
                self._lose(job, confirmation)
                continue
            settled.append((job, confirmation))
            by_outcome.setdefault(confirmation.outcome, []).append(job.id)
            has_spanned_tick = job.seen is not None and job.seen.is_taken
            if job.is_taken and not has_spanned_tick:
                self._quick_count += 1
        for (action, delay_ms, reason), ids in by_outcome.items():
            for jobs in _ids(ids):
                request.outcomes.add(jobs=jobs, action=action, delay_ms=delay_ms, reason=reason)
        return settled

    def _new_starts(self) -> list[Job]:
        """Return the jobs that the program has begun since the last request, and still works on."""
        jobs = [self._started.popleft() for _ in range(len(self._started))]
        return [job for job in jobs if job.confirmation is None and self._held.get(job.id) is job]

    def _announce(self) -> list[Job]:
        """Return the jobs to announce now: one for each waiting caller that has no other job."""
        free_count = len(self.waiters) - len(self._ready) - self._announced_count
        count = 0 if self.is_stopped else min(free_count, len(self._unannounced))
        jobs = [self._unannounced.popleft() for _ in range(count)]
        self._announced_count += len(jobs)
        return jobs

    def _wanted_count(self) -> int:
        """Return how many more jobs the leader should send now."""
        if self.is_stopped or (self._is_stalled and not self.waiters):
            return 0
        if self._unannounced or self._announced_count:
            # A new job would take the caller that an announced job is counting on.
            return 0
        prefetch = self.settings.prefetch
        if prefetch is None:
            prefetch = min(max(self._quick_count, self._last_quick_count), PREFETCH_AUTO_MAX)
        prefetch = min(prefetch, PREFETCH_SIZE_MAX // (self._job_size + 1))
        wanted_count = len(self.waiters) + prefetch - len(self._ready)
        return max(0, min(wanted_count, HELD_COUNT_MAX - len(self._held)))

    async def _receive(self, call: Any, node: RemoteNode) -> None:
        while (response := await call.read()) is not grpc.aio.EOF:
            node.connections.heard(call)
            if response.HasField("confirmation") and self._sent:
                self._confirmed(response.confirmation)
                if self._has_sent_leave and not self._sent:
                    return
            for each in response.jobs:
                place = each.topic, each.partition, each.partition_id
                jobs = [Job(self, *place, message) for message in each.jobs]
                self._received_count += len(jobs)
                self._job_size = each.ByteSize() // max(1, len(jobs))
                if not self._is_leaving:
                    self._held.update({job.id: job for job in jobs})
                    self._ready += [job for job in jobs if not job.was_lost]
                    self._unannounced += [job for job in jobs if job.was_lost]
            if self._unannounced:
                self._work.set()
            if response.is_empty:
                self.is_stopped = True
            if response.jobs or response.is_empty:
                self._changed()
        raise Unreachable(node.title, "it ended the stream")

    def _confirmed(self, message: log_pb2.WorkConfirmation) -> None:
        self._heard_s = self._now_s
        self._lock_s = message.lock_ms / 1000
        self._has_joined = True
        self._is_connected = True
        if message.warning:
            logger.warning(
                "options of a worker do not apply, because its queue also reads other topics "
                "group=%r problem=%r",
                self.settings.group,
                message.warning,
            )
        lost = {(each.partition_id, offset) for each in message.lost for offset in each.offsets}
        outcomes, announced = self._sent.popleft()
        self._announced_count -= len(announced)
        if announced and self.is_open:
            self._ready.extendleft(reversed(announced))
            self._on_change()
        for job, confirmation in outcomes:
            self._release(job)
            if job.id in lost:
                self._lose(job, confirmation)
            else:
                if confirmation is job.confirmation and confirmation.outcome is not RETURNED:
                    self.confirmed_count += 1
                confirmation.end()
        self._progress.set()

    def _release(self, job: Job) -> None:
        if self._held.get(job.id) is job:
            del self._held[job.id]

    def _lose(self, job: Job, confirmation: Confirmation) -> None:
        """Report that an outcome did not count, because the job's lock was lost."""
        confirmation.end(JobLockLost(job.topic, job.partition, job.offset))
        self._progress.set()
        if confirmation is job.confirmation and not job.is_late:
            logger.warning(
                "an outcome did not count, because the job's lock was lost: the job may run "
                "again group=%r job=%r",
                self.settings.group,
                job,
            )

    def _unconfirmed(self) -> list[tuple[Job, Confirmation]]:
        return [*(each for sent in self._sent for each in sent.outcomes), *self._outcomes.copy()]

    def _add(self, job: Job, outcome: Outcome) -> None:
        """Queue an outcome that the session has decided, not the program."""
        self._outcomes.append((job, Confirmation(outcome)))

    def _drain_ready(self) -> Iterable[Job]:
        """Remove and yield the prefetched jobs."""
        while self._unannounced:
            yield self._unannounced.popleft()
        with contextlib.suppress(IndexError):
            while True:
                yield self._ready.popleft()

    # --- Time ---

    async def _tick_for_ever(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            before_s = now()
            tick_s = TICK_S if self._held else IDLE_TICK_S
            await asyncio.sleep(tick_s)
            self._tick(min(now() - before_s, 4 * tick_s))

    def _tick(self, passed_s: float) -> None:
        """Advance the session's clock, and apply the time limits of jobs and of the stream."""
        self._now_s += passed_s
        self._last_quick_count = self._quick_count
        self._quick_count = 0
        returns_prefetched = self.is_stopped
        for job in self._held.values():
            if job.seen is None or job.seen.is_taken != job.is_taken:
                job.seen = SeenState(job.is_taken, self._now_s)
            elif job.is_taken and self.blocking_job not in (None, job):
                # Another handler blocks the event loop, so this job does not age.
                job.seen = SeenState(True, job.seen.since_s + passed_s)
            elif job.confirmation is None and not job.is_late:
                age_s = self._now_s - job.seen.since_s
                if not job.is_taken and age_s >= PREFETCH_AGE_MAX_S:
                    returns_prefetched = True
                if job.is_taken and age_s >= self.settings.time_limit_s:
                    self._time_out(job)
        if returns_prefetched:
            for job in self._drain_ready():
                job.is_late = True
                self._is_stalled = True
                self._add(job, RETURNED)
        if self._is_abandoned and not self._held:
            self._begin_leaving()
        silence_max_s = SILENCE_MAX_S if self._is_connected else JOIN_TIMEOUT_S
        silent_s = self._now_s - self._heard_s
        if self._sent and silent_s > silence_max_s:
            self._cut_stream()
        elif self._held and (self._sent or not self._is_connected) and silent_s > DOUBT_S:
            self._doubt.set()
        self._work.set()

    def _time_out(self, job: Job) -> None:
        reason = f"The job exceeded its time limit of {self.settings.time_limit_s:g} s."
        job.is_late = True
        delay_s = min(self.settings.delay_s(job.attempt) + self.late_pause_s, DELAY_MAX_S)
        self._add(job, retry_of(self.settings, job, delay_s, reason))
        logger.warning(
            "a job has no outcome after its time limit, and is retried: settle every job, or "
            "raise time_limit_s group=%r job=%r",
            self.settings.group,
            job,
        )
        if job.interrupt is not None:
            job.interrupt()


def _ids(ids: Iterable[tuple[int, int]]) -> Sequence[log_pb2.JobIds]:
    offsets: dict[int, list[int]] = {}
    for partition_id, offset in ids:
        offsets.setdefault(partition_id, []).append(offset)
    return [log_pb2.JobIds(partition_id=key, offsets=each) for key, each in offsets.items()]
