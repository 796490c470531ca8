"""The queues that workers share.  Each is a topic, and a queue of distlog with the same name."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import math
import re
from collections.abc import AsyncIterator, Callable
from functools import partial

from distlog.celery.bridge.revocations import STAMP_HEADER
from distlog.celery.bridge.topics import adopt_topic, matches_retention, try_correction
from distlog.celery.protocol import Counts, Open, Publish
from distlog.client import Client, QueueDescription, QueueWorker
from distlog.client.admin import shards_of_topic
from distlog.errors import (
    GroupNotEmpty,
    GroupNotFound,
    InvalidRequest,
    NotAuthorized,
    ShardUnavailable,
    TopicNotFound,
)

logger = logging.getLogger("distlog.client.celery")

UNUSUAL = re.compile(r"[^A-Za-z0-9._-]")
NAME_LENGTH_MAX = 150
# The prefetch counts of all workers add up, so a queue gets the highest limit of locks.
LOCK_COUNT_MAX = 10_000
# Celery acknowledges tasks one by one, and a request for each would cost more than a quick task.
LINGER_S = 0.02
PURGE_STEP_COUNT = 2000
# How long to wait for a job that the leader has counted.  A new leader holds jobs back for 3 s.
TAKE_TIMEOUT_S = 4.0
# How long a step of a declaration or a join waits for further shards.
SHARD_TIMEOUT_S = 2.0
TRIMS_FINISHED = "distlog.trim.finished.enable"


class TaskQueue:
    """One queue.  Its tasks and their progress are in the cluster."""

    def __init__(
        self, client: Client, settings: Open, name: str, is_worker: Callable[[], bool]
    ) -> None:
        self._is_worker = is_worker
        self._client = client
        self._settings = settings
        self._topic = f"{settings.prefix}.queue.{topic_part(name)}"
        self._dead_letters = f"{settings.prefix}.dead.{topic_part(name)}"
        # The configs that each topic needs, whatever the app asks for.
        self._needed_configs = {
            self._dead_letters: {"errors.deadletterqueue.group.enable": "true"},
            # While the nodes do not know the queue, any consumer group of the topic could otherwise
            # have the waiting tasks trimmed.
            self._topic: {"distlog.trim.finished.queue": self._topic},
        }
        # The last check found settings that can lose tasks, and could not correct them.
        self._is_unsafe = False

    async def ensure(self) -> None:
        """Create the topics and the queue if they are missing, and correct their settings."""
        if await self._is_missing(self._topic):
            await self._create(self._dead_letters)
            await self._create(self._topic)
        async with self._unless_a_shard_is_down():
            await self._correct_settings()
            # Join once, so that counts and alerts also cover a queue that never had a worker.
            with contextlib.suppress(NotAuthorized):
                if await self._describe() is None:
                    worker = await self.join()
                    await worker.close()

    async def _correct_settings(self) -> None:
        """Make the existing topics keep their records, or log why this program cannot."""
        self._is_unsafe = not await try_correction(self._correct_topic(self._topic))
        await try_correction(self._correct_topic(self._dead_letters))

    async def check(self) -> None:
        """Correct the settings, and restore a deleted topic of dead letters."""
        await self._correct_settings()
        if not await self._is_missing(self._topic):
            await self._restore_dead_letters()

    async def _restore_dead_letters(self) -> None:
        # Operators delete this topic to discard the letters.  The client would create it again, but
        # with the nodes' default retention.
        if await self._is_missing(self._dead_letters):
            async with self._unless_a_shard_is_down():
                await self._create(self._dead_letters)

    @contextlib.asynccontextmanager
    async def _unless_a_shard_is_down(self) -> AsyncIterator[None]:
        """Leave the body with a warning if a further shard of the queue does not answer."""
        has_shards = any(await shards_of_topic(self._client, self._topic))
        try:
            async with asyncio.timeout(SHARD_TIMEOUT_S if has_shards else None):
                yield
        except (TimeoutError, ShardUnavailable):
            logger.warning(
                "a shard does not answer: see `distlog shard list` queue=%s", self._topic
            )

    async def _describe(self) -> QueueDescription | None:
        """Describe the queue; None if the nodes do not know that it reads the topic."""
        try:
            queue = await self._client.describe_queue(self._topic)
        except GroupNotFound:
            return None
        return queue if queue.partitions else None

    async def _is_missing(self, topic: str) -> bool:
        try:
            await shards_of_topic(self._client, topic)
        except TopicNotFound:
            return True
        return False

    async def _create(self, topic: str) -> None:
        await self._client.create_topic(
            topic,
            partition_count=self._settings.partition_count,
            # The nodes' default retention would delete waiting tasks.
            retention_age_ms=0,
            retention_size=0,
            configs=self._configs_of(topic),
            exist_ok=True,
        )

    async def _correct_topic(self, topic: str) -> None:
        with contextlib.suppress(TopicNotFound):
            found = await self._client.describe_topic(topic)
            has_configs = self._needed_configs[topic].items() <= found.configs.items()
            if has_configs and matches_retention(found):
                return
            was_set_up = has_configs and TRIMS_FINISHED in found.configs
            if not was_set_up:
                await adopt_topic(self._client, topic, self._configs_of(topic))
            elif topic == self._topic:
                # Operators may change its other settings, and the retention of the dead letters.
                await adopt_topic(self._client, topic, {})

    def _configs_of(self, topic: str) -> dict[str, str]:
        given = dict(self._settings.topic_configs)
        if topic == self._dead_letters:
            # After the queue's deletion, any reader of the letters would have them trimmed.
            given[TRIMS_FINISHED] = "false"
        return {TRIMS_FINISHED: "true", **given, **self._needed_configs[topic]}

    async def publish(self, request: Publish) -> None:
        """Store a task.  Outside workers, raises InvalidRequest if the topic could lose it."""
        if self._is_unsafe and not self._is_worker():
            await self._correct_topic(self._topic)
            self._is_unsafe = False
        produce = partial(
            self._client.produce,
            self._topic,
            request.value,
            key=request.task_id.encode() if request.task_id else None,
            headers=[(STAMP_HEADER, each) for each in request.stamps],
            deliver_at_ms=request.due_ms,
        )
        try:
            await produce()
        except TopicNotFound:
            await self.ensure()
            await produce()

    async def join(self, *, reads_ahead: bool = False) -> QueueWorker:
        """Return a new worker, which keeps its jobs for as long as it reaches the cluster."""
        await self._restore_dead_letters()
        worker = self._client.queue(
            self._topic,
            group=self._topic,
            dead_letters=self._dead_letters,
            attempts=self._settings.attempts,
            lock_s=self._settings.lock_s,
            time_limit_s=math.inf,
            outage_timeout_s=math.inf,
            prefetch=None if reads_ahead else 0,
            linger_s=LINGER_S,
            configs={"share.partition.max.record.locks": LOCK_COUNT_MAX},
        )
        try:
            return await worker.__aenter__()
        except InvalidRequest as error:
            if error.field == "dead letters":
                # The nodes name only one wrong setting.  This error has the whole command.
                await self._correct_topic(self._dead_letters)
            raise

    async def counts(self) -> Counts:
        if queue := await self._describe():
            return Counts(queue.waiting_count, queue.worker_count)
        return Counts((await self._client.describe_topic(self._topic)).record_count, 0)

    async def counts_or_zeros(self) -> Counts:
        """Return zeros if a further shard of the queue does not answer."""
        async with self._unless_a_shard_is_down():
            return await self.counts()
        return Counts(0, 0)

    async def unfinished_count(self) -> int:
        if queue := await self._describe():
            return queue.waiting_count + queue.delayed_count + queue.locked_count
        return (await self.counts()).message_count

    async def purge(self) -> int:
        """Finish the waiting tasks, and without workers also the delayed ones.  Return how many.

        A trim would be simpler, but would lose the tasks that workers have and then requeue.
        """
        count = await self.unfinished_count()
        if not count:
            return 0
        try:
            await self._client.configure_queue(self._topic)
            await self._client.reset_queue(self._topic, "latest", topic=self._topic)
        except (GroupNotEmpty, NotAuthorized):
            return await self._accept_waiting()
        return count

    async def _accept_waiting(self) -> int:
        found = await self._client.describe_topic(self._topic)
        ends = {each.partition: each.high_watermark for each in found.partitions}
        async with await self.join() as worker:
            while (await self.counts()).message_count:
                jobs = await worker.take(PURGE_STEP_COUNT, timeout_s=TAKE_TIMEOUT_S)
                # The end of the block gives back the tasks that were sent during the purge.
                old = [job for job in jobs if job.offset < ends.get(job.partition, 0)]
                if not old:
                    break
                for job in old:
                    job.accept()
                await worker.flush()
        return worker.confirmed_count

    async def delete(self) -> None:
        """Delete the tasks, but keep the dead letters."""
        with contextlib.suppress(TopicNotFound):
            await self._client.delete_topic(self._topic)
        with contextlib.suppress(GroupNotFound, GroupNotEmpty):
            await self._client.delete_queue(self._topic)


def topic_part(queue: str) -> str:
    """Return a queue's name in a form that topics allow.  Different names stay different."""
    plain = UNUSUAL.sub("_", queue)[:NAME_LENGTH_MAX]
    if plain == queue:
        return queue
    return f"{plain}-{hashlib.sha256(queue.encode()).hexdigest()[:12]}"
