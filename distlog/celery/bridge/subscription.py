"""One consumer of a queue, and the jobs that it has not acknowledged yet."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence

from distlog.celery.bridge.failures import failure_of
from distlog.celery.bridge.private_queues import PrivateJob, PrivateQueue
from distlog.celery.bridge.revocations import Revocations
from distlog.celery.bridge.task_queues import TAKE_TIMEOUT_S, TaskQueue
from distlog.celery.protocol import Action, Delivery, Settle, frame
from distlog.client import Job, QueueWorker
from distlog.errors import DistlogError

TAKE_COUNT_MAX = 500
# The limit for a consumer that sets none.  A worker of distlog holds no more jobs either.
PREFETCH_COUNT_MAX = 8000


class Subscription:
    """Delivers the jobs of a task queue's worker, or of a private queue."""

    def __init__(
        self,
        consumer_id: int,
        source: QueueWorker | PrivateQueue,
        revocations: Revocations,
        tags: Iterator[int],
    ) -> None:
        self._consumer_id = consumer_id
        self._source = source
        self._revocations = revocations
        self._tags = tags
        # By tag, in the order of delivery.
        self._held: dict[int, Job | PrivateJob] = {}
        self._prefetch_count = 0
        self._room_changed = asyncio.Event()
        # None if the consumer asks for each message.
        self._pushing: asyncio.Task[None] | None = None
        self._is_cancelled = False

    @property
    def is_finished(self) -> bool:
        return self._is_cancelled and not self._held

    @property
    def _room(self) -> int:
        return max(0, (self._prefetch_count or PREFETCH_COUNT_MAX) - len(self._held))

    def set_prefetch(self, count: int) -> None:
        self._prefetch_count = count
        self._room_changed.set()

    def start(self, tasks: asyncio.TaskGroup, writer: asyncio.StreamWriter) -> None:
        self._pushing = tasks.create_task(self._push(writer))
        if isinstance(self._source, PrivateQueue):
            self._source.consumer_count += 1

    async def _push(self, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                while not self._room:
                    self._room_changed.clear()
                    await self._room_changed.wait()
                jobs = await self._source.take(min(self._room, TAKE_COUNT_MAX))
                # The prefetch count may have shrunk meanwhile.
                for job in jobs[self._room :][::-1]:
                    job.give_back()
                deliveries = await self._hold(jobs[: self._room])
                if writer.is_closing():
                    return
                writer.write(b"".join(map(frame, deliveries)))
                await writer.drain()
        except DistlogError as error:
            if not writer.is_closing():
                writer.write(frame(failure_of(error)))
        except ConnectionError:
            # The session notices the end of its connection too.
            pass

    async def get(self, queue: TaskQueue | PrivateQueue) -> Delivery | None:
        """Return the next job of the queue; None if none waits."""
        deliveries = []
        if isinstance(queue, PrivateQueue):
            deliveries = await self._hold(queue.pop(1))
        elif isinstance(self._source, QueueWorker):
            # The count must include the jobs that were just requeued.
            await self._source.flush()
            if (await queue.counts()).message_count:
                deliveries = await self._hold(await self._source.take(1, timeout_s=TAKE_TIMEOUT_S))
        return deliveries[0] if deliveries else None

    async def _hold(self, jobs: Sequence[Job | PrivateJob]) -> list[Delivery]:
        tagged = {next(self._tags): job for job in jobs}
        self._held.update(tagged)
        if tasks := [job for job in jobs if isinstance(job, Job)]:
            await self._revocations.catch_up(tasks)
        deliveries = []
        for tag, job in tagged.items():
            is_revoked = isinstance(job, Job) and self._revocations.covers(job)
            # A null value is no plain `bytes`, which the encoder needs.
            value = job.value or b""
            deliveries.append(Delivery(self._consumer_id, tag, value, job.attempt, is_revoked))
        return deliveries

    def settle(self, request: Settle) -> None:
        job = self._held.pop(request.tag, None)
        self._room_changed.set()
        if job is None:
            return
        match request.action:
            case Action.ACCEPT:
                job.accept()
            case Action.REQUEUE:
                job.retry(0, request.reason)
            case Action.REJECT:
                job.reject(request.reason)
            case Action.GIVE_BACK:
                job.give_back()

    def cancel(self, last_tag: int) -> None:
        """Deliver nothing more, and give back the jobs after `last_tag`."""
        self._stop()
        for tag in [each for each in reversed(self._held) if each > last_tag]:
            # A worker that has failed has lost its jobs already.
            with contextlib.suppress(DistlogError):
                self._held.pop(tag).give_back()

    def _stop(self) -> None:
        self._is_cancelled = True
        if isinstance(self._source, QueueWorker):
            self._source.stop()
        elif self._pushing is not None:
            self._source.consumer_count -= 1
        if self._pushing is not None:
            self._pushing.cancel()
            self._pushing = None

    async def close(self) -> None:
        """Leave the queue.  A consumer that still has jobs did not cancel them, so it crashed."""
        self._stop()
        if isinstance(self._source, PrivateQueue):
            self.cancel(last_tag=0)
        elif self._held:
            await self._source.abort()
        else:
            await self._source.close()
