"""Revoked tasks, in a topic, because Celery's workers forget them when they end."""

import asyncio
import logging
import math
import re
from collections.abc import Iterator, Sequence
from datetime import timedelta

from distlog.celery import protocol
from distlog.celery.bridge.failures import failure_of
from distlog.celery.bridge.topics import ensure_topic, try_correction
from distlog.client import Client, Job, Table
from distlog.errors import DistlogError, TopicNotFound
from distlog.records.delays import DELIVER_AT

logger = logging.getLogger("distlog.client.celery")

# Longer than the longest delay of a task.
KEPT = timedelta(days=35)
# A job has this header for the id of its task, which is also its key, and for each value of each
# stamp.
STAMP_HEADER = "celery-stamp"
# The header has its own time, because a retry or a redrive is a new record.
TIMED_STAMP = re.compile(rb"(\d{1,15}) (.+)")
RETRY_PAUSE_S = 1.0
# A job without a delay may miss a revocation of this age.  A read for each job would cost more than
# a quick task.
AGE_MAX_S = 1.0
# Such jobs wait this long for a read: enough to leave a frozen node.  The queue's own shard may
# work while that of the revocations is down.
WAIT_MAX_S = 15.0


class Revocations:
    """The revoked ids and stamps of one broker.  Only programs that consume tasks load them."""

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self.topic = f"{prefix}.revoked"
        self._table: Table | None = None
        self._loading = asyncio.Lock()
        # The last read for jobs without a delay, and its start on the loop's clock.
        self._reading: asyncio.Task[None] | None = None
        self._began_at = -math.inf

    async def add(self, request: protocol.Revoke) -> None:
        await self.ensure_topic()
        async with self._client.producer(self.topic) as producer:
            for key in (*map(str.encode, request.task_ids), *request.stamps):
                await producer.produce(b"revoked", key=key)

    async def load(self) -> None:
        """Read all revocations so far, and follow the later ones."""
        async with self._loading:
            await try_correction(self.ensure_topic())
            if self._table is None:
                self._table = await self._client.table(self.topic)
            else:
                await self._table.latest(b"any")

    async def catch_up(self, jobs: Sequence[Job]) -> None:
        """Read the revocations before these jobs are delivered.

        After an outage or at a frozen node, a job could otherwise overtake its revocation.
        """
        if any(name == DELIVER_AT for job in jobs for name, _ in job.headers):
            await self._read_latest()
        else:
            await self._read_recent()

    async def _read_recent(self) -> None:
        now = asyncio.get_running_loop().time()
        if self._reading is None or (self._reading.done() and now > self._began_at + AGE_MAX_S):
            self._reading = asyncio.create_task(self._read_latest())
            self._began_at = now
        if not self._reading.done():
            await asyncio.wait([self._reading], timeout=self._began_at + WAIT_MAX_S - now)
        if self._reading.done():
            self._reading.result()

    async def _read_latest(self) -> None:
        """Retry until the cluster answers: a failure would cost the worker its other jobs."""
        assert self._table is not None, "a consumer loads the table first"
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
        # Each revocation of the id counts if the sender has given the id no time.
        times = {job.key: 0} if job.key else {}
        times.update(_stamps_of(job))
        for stamp, sent_ms in times.items():
            revocation = self._table.record(stamp)
            # Programs use ids and stamps again, so a revocation spares the work that begins later.
            if revocation is not None and revocation.timestamp_ms >= sent_ms:
                return True
        return False

    async def ensure_topic(self) -> None:
        await ensure_topic(self._client, self.topic, "compact,delete", KEPT)

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        if self._table is not None:
            self._table.close()


def _stamps_of(job: Job) -> Iterator[tuple[bytes, int]]:
    """Yield the id and each stamp of a job, and when each was first sent."""
    for name, value in job.headers:
        if name == STAMP_HEADER and (found := TIMED_STAMP.fullmatch(value)):
            # The sender's clock may be ahead of the leader's.
            yield found[2], min(int(found[1]), job.timestamp_ms)
