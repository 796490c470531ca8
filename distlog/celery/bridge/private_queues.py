"""The queues of one program: for commands, their replies, events, broadcasts and `rpc://`.

Celery makes such queues all the time, so they exist only in their bridge.  Their messages
go through one topic for each kind of exchange, and every reader picks its own.
"""

import asyncio
import contextlib
import logging
import math
import os
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta

import msgspec

from distlog.base.listeners import Listeners
from distlog.celery.bridge.bindings import matches, texts_in
from distlog.celery.bridge.overflow import Overflow
from distlog.celery.bridge.topics import ensure_topic, raise_size_limit
from distlog.celery.protocol import Counts, DeclareQueue, Publish
from distlog.client import Client, NewRecord, Producer, Record
from distlog.client.client import produce_once
from distlog.client.producing.repeats import RepeatableWrite
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    OffsetOutOfRange,
    RecordTooLarge,
    TopicNotFound,
)

logger = logging.getLogger("distlog.client.celery")

# By the kind of the exchange.
TOPICS = {"fanout": "broadcasts", "topic": "events", "direct": "replies"}
KEPT = timedelta(minutes=10)
# Beyond this size, a queue of results uses a file.  Any other queue drops its oldest messages.
QUEUE_SIZE_MAX = 32 << 20
# Beyond this count, the longest unused queue goes.  `rpc://` declares one for each thread.
QUEUE_COUNT_MAX = 10_000


@dataclass(slots=True)
class PrivateJob:
    """A message of a private queue, with the outcomes of a `Job`."""

    queue: PrivateQueue
    value: bytes
    attempt: int = 1

    def accept(self) -> None:
        """Do nothing: the queue has already forgotten the message."""

    def reject(self, reason: str) -> None:
        """Do nothing: private queues have no dead letters."""

    def retry(self, delay_s: float, reason: str) -> None:
        self.attempt += 1
        self.give_back()

    def give_back(self) -> None:
        self.queue.put_back(self)


class PrivateQueue:
    """The bindings and the waiting messages of one queue."""

    def __init__(self, name: str) -> None:
        self.name = name
        # Pairs of exchange and pattern.
        self.bindings: set[tuple[str, str]] = set()
        # The sessions that use the queue.  It ends with the last of them, unless this process runs.
        self.owners: set[object] = set()
        self.owner_pid: int | None = None
        # One for each consumer.  Notified of each message, and of the failure.
        self.consumers: Listeners[[]] = Listeners()
        self._jobs: deque[PrivateJob] = deque()
        self._size = 0
        # The messages after those in `_jobs`, and how long they stay; 0 for a queue that drops.
        self._overflow = Overflow()
        self.overflow_s = 0.0
        self._has_dropped = False
        # The error for the consumers; None while messages can come.
        self.failure: DistlogError | None = None

    def put(self, value: bytes) -> None:
        is_full = self._size + len(value) > QUEUE_SIZE_MAX
        if self.overflow_s and (is_full or self._overflow.count):
            self._put_in_file(value)
        else:
            while self._jobs and self._size + len(value) > QUEUE_SIZE_MAX:
                self.take()
                if self._is_first_drop():
                    logger.warning("an unread queue drops its oldest messages queue=%r", self.name)
            self._jobs.append(PrivateJob(self, value))
            self._size += len(value)
        self.consumers.notify()

    def _put_in_file(self, value: bytes) -> None:
        now = asyncio.get_running_loop().time()
        self._overflow.drop_before(now - self.overflow_s)
        try:
            self._overflow.append(value, now)
        except OSError as error:
            if self._is_first_drop():
                logger.warning(
                    "unread results are lost, because a temporary file cannot take them: set "
                    "TMPDIR to a directory with space problem=%r",
                    str(error),
                )

    def _is_first_drop(self) -> bool:
        is_first = not self._has_dropped
        self._has_dropped = True
        return is_first

    def put_back(self, job: PrivateJob) -> None:
        self._jobs.appendleft(job)
        self._size += len(job.value)
        self.consumers.notify()

    def take(self) -> PrivateJob | None:
        if self._jobs:
            job = self._jobs.popleft()
            self._size -= len(job.value)
            return job
        return PrivateJob(self, self._overflow.take()) if self._overflow.count else None

    def fail(self, error: DistlogError) -> None:
        self.failure = error
        # A consumer that hears of the failure removes itself.
        Listeners(self.consumers).notify()

    async def counts(self) -> Counts:
        return Counts(await self.unfinished_count(), len(self.consumers))

    async def unfinished_count(self) -> int:
        return len(self._jobs) + self._overflow.count

    async def purge(self) -> int:
        count = await self.unfinished_count()
        self._jobs.clear()
        self._size = 0
        self._overflow.clear()
        return count

    def close(self) -> None:
        self._overflow.clear()


class PrivateQueues:
    """The private queues of one broker in this bridge, and the topics that feed them."""

    def __init__(self, client: Client, prefix: str) -> None:
        self._client = client
        self._topics = {kind: f"{prefix}.{name}" for kind, name in TOPICS.items()}
        # In the order of their last declarations.
        self.by_name: dict[str, PrivateQueue] = {}
        # By the kind of the exchange.
        self._readers: dict[str, asyncio.Task[None]] = {}
        self._events: Producer | None = None
        self._opening = asyncio.Lock()

    def declare(self, request: DeclareQueue, owner: object) -> None:
        name = request.queue
        queue = self.by_name.pop(name, None) or PrivateQueue(name)
        if len(self.by_name) >= QUEUE_COUNT_MAX:
            unused = (each.name for each in self.by_name.values() if not each.consumers)
            self.remove(next(unused, name))
        self.by_name[name] = queue
        queue.owners.add(owner)
        queue.owner_pid = request.owner_pid
        queue.overflow_s = request.overflow_s

    def remove(self, name: str) -> None:
        if (queue := self.by_name.pop(name, None)) is not None:
            queue.close()

    def release(self, owner: object) -> None:
        for queue in list(self.by_name.values()):
            queue.owners.discard(owner)
            if not queue.owners and not _is_running(queue.owner_pid):
                self.remove(queue.name)

    # --- Reading ---

    async def listen(self, kind: str) -> None:
        """Receive all later messages of the exchanges of one kind."""
        async with self._opening:
            if kind not in self._readers:
                await self._ensure_topic(kind)
                end = (await self._client.describe_topic(self._topics[kind])).high_watermark
                self._readers[kind] = asyncio.create_task(self._read(kind, end))

    async def _read(self, kind: str, start: int) -> None:
        try:
            while True:
                start = await self._read_from(kind, start)
        except DistlogError as error:
            # The consumers connect again, and declare their queues anew.
            del self._readers[kind]
            for queue in list(self.by_name.values()):
                queue.fail(error)
                self.remove(queue.name)

    async def _read_from(self, kind: str, start: int) -> int:
        """Read until the retention overtakes the reader.  Return where to continue."""
        topic = self._topics[kind]
        records = self._client.consume(topic, partition=0, start=start, outage_timeout_s=math.inf)
        try:
            async with records:
                while True:
                    self._distribute(kind, await anext(records))
        except OffsetOutOfRange as error:
            # After a restore the topic may also be shorter.  Old commands must not run again.
            return min(max(error.offset, error.start_offset), error.high_watermark)

    def _distribute(self, kind: str, record: Record) -> None:
        match texts_in(record.key or b""):
            case (exchange, routing_key):
                for queue in self._queues_for(exchange, kind, routing_key):
                    queue.put(record.value)

    def _queues_for(self, exchange: str, kind: str, routing_key: str) -> Iterator[PrivateQueue]:
        if exchange:
            for queue in self.by_name.values():
                patterns = (each for source, each in queue.bindings if source == exchange)
                if any(matches(kind, each, routing_key) for each in patterns):
                    yield queue
        elif routing_key in self.by_name:
            yield self.by_name[routing_key]

    # --- Writing ---

    def refuse_undeliverable_task(self, kind: str, request: Publish) -> None:
        """Raise InvalidRequest if a task would wait for its worker in the sender's own memory."""
        if request.task_id is None or kind == "fanout":
            return
        for queue in self._queues_for(request.exchange, kind, request.routing_key):
            if not queue.consumers:
                advice = "declare it without `exclusive`, `auto_delete` and `expires`"
                problem = f"{queue.name!r} lives only in this program, and would lose the task"
                raise InvalidRequest("queue", f"{problem}: {advice}")

    async def publish(self, kind: str, request: Publish, write: RepeatableWrite) -> None:
        topic = self._topics[kind]
        record = NewRecord(request.value, _key(request))
        # Readers create the topic, so without it nobody waits for the message.
        with contextlib.suppress(TopicNotFound):
            try:
                await produce_once(self._client, write, topic, record, partition=0)
            except RecordTooLarge:
                # The topic may be so old that it has no limit of its own.
                found = await self._client.describe_topic(topic)
                if not await raise_size_limit(self._client, found):
                    raise
                await produce_once(self._client, write, topic, record, partition=0)

    async def publish_event(self, request: Publish) -> None:
        """Send a message in order, but do not wait for the cluster, as the worker's loop would."""
        async with self._opening:
            if self._events is None or self._events.failure is not None:
                await self._close_events()
                await self._ensure_topic("topic")
                self._events = await self._client.producer(self._topics["topic"], partition=0)
        await self._events.produce(request.value, key=_key(request))

    async def _ensure_topic(self, kind: str) -> None:
        await ensure_topic(self._client, self._topics[kind], "delete", KEPT)

    async def _close_events(self) -> None:
        producer = self._events
        self._events = None
        try:
            if producer is not None:
                await producer.close()
        except DistlogError as error:
            logger.warning("some of Celery's events were lost problem=%r", str(error))

    async def close(self) -> None:
        for reader in self._readers.values():
            reader.cancel()
        for queue in self.by_name.values():
            queue.close()
        await self._close_events()


def _is_running(pid: int | None) -> bool:
    if pid is None:
        return False
    try:
        os.getpgid(pid)
    except ProcessLookupError:
        return False
    return True


def _key(request: Publish) -> bytes:
    return msgspec.json.encode((request.exchange, request.routing_key))
