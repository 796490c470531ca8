"""Revoked tasks, in a topic, because Celery's workers forget them when they end."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from datetime import timedelta

from distlog.celery import protocol
from distlog.celery.bridge.failures import failure_of
from distlog.celery.bridge.topics import ensure_topic
from distlog.client import Client, Job, Table
from distlog.errors import DistlogError, TopicNotFound
from distlog.records.delays import DELIVER_AT

logger = logging.getLogger("distlog.client.celery")

# Longer than the longest delay of a task.
KEPT = timedelta(days=35)
# A job has this header for each value of each stamp of its task.  Its key is the task's id.
STAMP_HEADER = "celery-stamp"
RETRY_PAUSE_S = 1.0


class Revocations:
    """The revoked ids and stamps of one broker.  Only programs that consume tasks load them."""

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._topic = f"{prefix}.revoked"
        self._table: Table | None = None
        self._loading = asyncio.Lock()

    async def add(self, request: protocol.Revoke) -> None:
        await self.ensure_topic()
        async with self._client.producer(self._topic) as producer:
            for key in (*map(str.encode, request.task_ids), *request.stamps):
                await producer.produce(b"revoked", key=key)

    async def load(self) -> None:
        """Read all revocations so far, and follow the later ones."""
        async with self._loading:
            await self.ensure_topic()
            if self._table is None:
                self._table = await self._client.table(self._topic)
            else:
                await self._table.latest(b"any")

    async def catch_up(self, jobs: Sequence[Job]) -> None:
        """Read the latest revocations if a job was delayed.

        After an outage, such a job could otherwise overtake its revocation.  The wait lasts until
        the cluster answers or the consumer ends: a failure would cost the worker its other jobs.
        """
        assert self._table is not None, "a consumer loads the table first"
        if not any(name == DELIVER_AT for job in jobs for name, _ in job.headers):
            return
        while True:
            try:
                await self._table.latest(b"any")
                return
            except TopicNotFound:
                return
            except DistlogError as error:
                if failure_of(error).code != protocol.CONNECTION_FORCED:
                    raise
                logger.warning("cannot read revocations, retrying problem=%r", str(error))
            await asyncio.sleep(RETRY_PAUSE_S)

    def covers(self, job: Job) -> bool:
        """Tell whether a job's task is revoked."""
        assert self._table is not None, "a consumer loads the table first"
        if job.key and self._table.record(job.key) is not None:
            return True
        # Programs use a stamp again, so its revocation spares the tasks that are sent later.
        stamps = (self._table.record(value) for name, value in job.headers if name == STAMP_HEADER)
        return any(each is not None and each.timestamp_ms >= job.timestamp_ms for each in stamps)

    async def ensure_topic(self) -> None:
        await ensure_topic(self._client, self._topic, "compact,delete", KEPT)

    def close(self) -> None:
        if self._table is not None:
            self._table.close()
