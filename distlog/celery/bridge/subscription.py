"""One consumer of a queue, and the jobs that it has not acknowledged yet."""

import asyncio
import contextlib
from collections.abc import Callable, Container, Iterator

from distlog.base.listeners import Listeners
from distlog.celery.bridge.private_queues import PrivateJob, PrivateQueue
from distlog.celery.bridge.revocations import Revocations
from distlog.celery.bridge.task_queues import TAKE_TIMEOUT_S, TaskQueue
from distlog.celery.protocol import Action, Delivery, Settle
from distlog.client import Job
from distlog.client.consuming.job import ACCEPTED
from distlog.client.queues.session import QueueSession
from distlog.errors import DistlogError, OutcomeUnknown


class Subscription:
    """Takes jobs from a task queue or a private queue, and gives each one a tag."""

    def __init__(self, consumer_id: int, revocations: Revocations, tags: Iterator[int]) -> None:
        self._consumer_id = consumer_id
        self._revocations = revocations
        self._tags = tags
        # Set by `open`.
        self._queue: TaskQueue | PrivateQueue
        self._source: QueueSession | PrivateQueue
        # By tag, in the order of delivery.
        self.held: dict[int, Job | PrivateJob] = {}
        # Notified when a job may wait, when `held` has shrunk, and when the locks have changed.
        self.changes: Listeners[[Subscription]] = Listeners()
        self._changed = asyncio.Event()
        # Whether the consumer gets its messages without asking for each one.
        self._consumes = False
        self._is_stopped = False
        self._is_cancelled = False

    async def open(
        self, queue: TaskQueue | PrivateQueue, *, consumes: bool, is_one_of_many: bool
    ) -> None:
        self._queue = queue
        self._consumes = consumes
        if isinstance(queue, TaskQueue):
            await self._revocations.load()
            self._source = await queue.open_session(
                self._notify, reads_ahead=consumes, is_one_of_many=is_one_of_many
            )
        else:
            self._source = queue
            if consumes:
                queue.consumers.append(self._notify)

    def _notify(self) -> None:
        self._changed.set()
        self.changes.notify(self)

    @property
    def is_finished(self) -> bool:
        return self._is_cancelled and not self.held

    @property
    def failure(self) -> Exception | None:
        """The error after which no more jobs come."""
        if self._is_stopped:
            return None
        source = self._source
        return source.status.failure if isinstance(source, QueueSession) else source.failure

    @property
    def has_lost_lock(self) -> bool:
        return isinstance(self._source, QueueSession) and self._source.locks.has_lost_lock

    @property
    def has_doubt(self) -> bool:
        """Whether another worker may get a job that this consumer has."""
        session = self._source
        if not isinstance(session, QueueSession) or not session.locks.has_doubt:
            return False
        shards = {job.shard for job in self.held.values() if isinstance(job, Job)}
        return any(map(session.locks.is_in_doubt, shards))

    # --- Taking ---

    def want(self, count: int) -> None:
        """Ask the cluster for this many jobs, instead of the earlier number."""
        if isinstance(self._source, QueueSession):
            self._source.want(count)

    def return_prefetched(self) -> None:
        if isinstance(self._source, QueueSession):
            self._source.outbox.return_prefetched()

    def take(self) -> int | None:
        """Hold a job that has arrived, and return its tag."""
        source = self._source.program if isinstance(self._source, QueueSession) else self._source
        job = None if self._is_stopped else source.take()
        if job is None:
            return None
        tag = next(self._tags)
        self.held[tag] = job
        return tag

    async def get(self) -> int | None:
        """Like `take`, but ask the cluster."""
        if isinstance(self._source, PrivateQueue):
            return self.take()
        # The count must include the jobs that were just requeued.
        await self._source.flush()
        if not (await self._queue.counts()).message_count:
            return None
        self.want(1)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TAKE_TIMEOUT_S):
                    while not self._source.program.should_wake:
                        self._changed.clear()
                        await self._changed.wait()
            return self.take()
        finally:
            self.want(0)

    def delivery(self, tag: int) -> Delivery:
        job = self.held[tag]
        is_revoked = isinstance(job, Job) and self._revocations.covers(job)
        # A null value is no plain `bytes`, which the encoder needs.
        return Delivery(self._consumer_id, tag, job.value or b"", job.attempt, is_revoked)

    # --- Settling ---

    def settle(self, request: Settle) -> None:
        job = self.held.pop(request.tag, None)
        if job is None:
            return
        self._notify()
        match request.action, self._source:
            case Action.ACCEPT | Action.ACCEPT_LATE, QueueSession() as session if isinstance(
                job, Job
            ):
                # Unlike `accept`, this waits for no producer: Celery's events are no results.
                session.program.settle(
                    job, ACCEPTED, may_linger=request.action is Action.ACCEPT_LATE
                )
            case Action.ACCEPT | Action.ACCEPT_LATE, _:
                job.accept()
            case Action.REQUEUE, _:
                job.retry(0, request.reason)
            case Action.REJECT, _:
                job.reject(request.reason)
            case Action.GIVE_BACK, _:
                job.give_back()

    def cancel(self, last_tag: int, running_tags: Container[int] = ()) -> None:
        """Deliver nothing more, and give back the jobs after `last_tag` that do not run."""
        self.stop()
        self._is_cancelled = True
        for tag in [each for each in reversed(self.held) if each > last_tag]:
            if tag not in running_tags:
                # A worker that has failed has lost its jobs already.
                with contextlib.suppress(DistlogError):
                    self.held.pop(tag).give_back()
        self._notify()

    def stop(self) -> None:
        if self._is_stopped:
            return
        self._is_stopped = True
        if isinstance(self._source, QueueSession):
            self._source.program.stop()
        elif self._consumes:
            self._source.consumers.remove(self._notify)

    async def store_outcomes(self, goes_on: Callable[[], bool]) -> None:
        """Wait for the end of an outage that holds outcomes back, as long as `goes_on` says so."""
        session = self._source
        while isinstance(session, QueueSession) and not session.has_left and goes_on():
            try:
                await session.flush()
            except OutcomeUnknown:
                continue
            except DistlogError:
                # The session has ended, and has warned of its outcomes.
                pass
            return

    async def close(self) -> None:
        """Leave the queue.  A consumer that still has jobs did not cancel them, so it crashed."""
        self.stop()
        if isinstance(self._source, PrivateQueue):
            self.cancel(last_tag=0)
        elif self.held:
            await self._source.abort()
        else:
            await self._source.close()
