"""The exchanges and queues under one prefix, which is what AMQP calls a virtual host."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable

from distlog.base.listeners import Listeners
from distlog.celery import protocol
from distlog.celery.bridge.bindings import Bindings
from distlog.celery.bridge.failures import NotDeclared
from distlog.celery.bridge.private_queues import PrivateQueue, PrivateQueues
from distlog.celery.bridge.revocations import Revocations
from distlog.celery.bridge.runs import Runs
from distlog.celery.bridge.sends import Sends, Writes
from distlog.celery.bridge.task_queues import TaskQueue, record_of
from distlog.celery.bridge.topics import FOREVER, ensure_topic, try_correction
from distlog.client import Client
from distlog.client.topic_admin import shards_of_topic
from distlog.errors import DistlogError, InvalidRequest, TopicNotFound

logger = logging.getLogger("distlog.client.celery")

# The pause between two checks of the queues' settings.  A shard may have been down at a queue's
# declaration, or another program may have created a deleted topic again.
CHECK_INTERVAL_S = 60.0
# Checks run together, because each one of a shard that is down waits for its timeout.
CHECK_COUNT_MAX = 64


class Broker:
    """Shared by the sessions with the same settings.  The methods raise NotDeclared."""

    def __init__(self, client: Client, settings: protocol.BrokerSettings, sends: Sends) -> None:
        self.client = client
        self.settings = settings
        self._sends = sends
        self.session_count = 0
        # Another cluster answers at the client's addresses, so the sessions must end.
        self.is_replaced = False
        # Ends the sessions, with a reason.
        self.endings: Listeners[[str]] = Listeners()
        # The program has begun to consume a task queue.
        self.is_worker = False
        self._bindings_topic = f"{settings.prefix}.bindings"
        # The last check found settings that can lose bindings, and could not correct them.
        self._is_unsafe = False
        self.revocations = Revocations(client, settings.prefix)
        self.runs = Runs(client, settings.prefix, sends, self._deliver)
        self.private = PrivateQueues(client, settings.prefix)
        self._bindings: Bindings | None = None
        self._task_queues: dict[str, TaskQueue] = {}
        # The task queues that this program has declared.
        self._declared: set[str] = set()
        self._opening = asyncio.Lock()
        self._checking: asyncio.Task[None] | None = None

    async def connect(self) -> None:
        """Check that the cluster answers, and read the bindings."""
        await self._check_bindings_topic()
        async with self._opening:
            is_first = self._bindings is None
            if is_first:
                table = await self.client.table(self._bindings_topic)
                self._bindings = Bindings(self.client, table)
                self._bindings.growths.append(self._note_growth)
                self._checking = asyncio.create_task(self._check_topics())
        if not is_first:
            # After a refused login, lookups fail until the table has read again.
            await self.bindings.refresh()

    def _note_growth(self, queue: str) -> None:
        if queue in self._task_queues:
            self._task_queues[queue].follow_topics()

    async def _ensure_bindings_topic(self) -> None:
        await ensure_topic(self.client, self._bindings_topic, "compact", FOREVER)

    async def _check_bindings_topic(self) -> None:
        self._is_unsafe = not await try_correction(self._ensure_bindings_topic())

    async def _check_topics(self) -> None:
        room = asyncio.Semaphore(CHECK_COUNT_MAX)

        async def run(check: Callable[[], Awaitable[None]]) -> None:
            try:
                async with room:
                    await check()
            except DistlogError as error:
                logger.warning("cannot check or correct a topic's settings problem=%r", str(error))

        await asyncio.sleep(CHECK_INTERVAL_S)
        while True:
            checks = [self._check_bindings_topic, self.revocations.ensure_topic, self.runs.check]
            checks += [queue.check for queue in self._task_queues.values()]
            await asyncio.gather(asyncio.sleep(CHECK_INTERVAL_S), *map(run, checks))

    @property
    def bindings(self) -> Bindings:
        assert self._bindings is not None, "a session connects first"
        return self._bindings

    async def queue(self, name: str) -> TaskQueue | PrivateQueue:
        if name in self.private.by_name:
            return self.private.by_name[name]
        if not await self.bindings.has_queue(name):
            raise NotDeclared(f"queue {name!r}")
        return self._task_queue(name)

    def _task_queue(self, name: str) -> TaskQueue:
        if name not in self._task_queues:
            queue = TaskQueue(self.client, self.settings, self.bindings, name, self._is_worker)
            self._task_queues[name] = queue
        return self._task_queues[name]

    def _is_worker(self) -> bool:
        return self.is_worker

    async def declare_queue(self, request: protocol.DeclareQueue, owner: object) -> protocol.Counts:
        name = request.queue
        if request.is_passive:
            pass
        elif request.is_private or name in self.private.by_name:
            # Nobody addresses a worker's queue of commands by its name, and workers should not
            # read the replies of all others.
            if not name.endswith(protocol.CONTROL_SUFFIX):
                await self.private.listen("direct")
            self.private.declare(request, owner)
        else:
            await self.bindings.refresh()
            await self._task_queue(name).ensure()
            await self.bindings.add("queue", name)
            self._declared.add(name)
            # Each sender and worker declares its queues at its start, and ignores the counts.
            return await self._task_queue(name).counts_or_zeros()
        return await (await self.queue(name)).counts()

    async def delete_queue(self, request: protocol.DeleteQueue) -> int:
        try:
            queue = await self.queue(request.queue)
        except NotDeclared:
            return 0
        if request.if_unused and (await queue.counts()).consumer_count:
            raise InvalidRequest("queue", f"{request.queue!r} has consumers")
        count = 0
        # An operator may have deleted the topic already.
        with contextlib.suppress(TopicNotFound):
            count = await queue.unfinished_count()
        if request.if_empty and count:
            raise InvalidRequest("queue", f"{request.queue!r} is not empty")
        if isinstance(queue, PrivateQueue):
            self.private.remove(queue.name)
        else:
            await queue.delete()
            self._task_queues.pop(request.queue, None)
            await self.bindings.delete_queue(request.queue)
        return count

    async def bind(self, request: protocol.Bind) -> None:
        exchange = request.exchange
        kind = await self.bindings.kind_of(exchange)
        queue = await self.queue(request.queue)
        if isinstance(queue, TaskQueue):
            change = self.bindings.add if request.is_bound else self.bindings.remove
            await change("binding", exchange, request.pattern, request.queue)
        elif request.is_bound:
            await self.private.listen(kind)
            await self.bindings.add("private", exchange)
            queue.bindings.add((exchange, request.pattern))
        else:
            queue.bindings.discard((exchange, request.pattern))

    async def publish(self, request: protocol.Publish) -> None:
        """Write a message to its queues.  As in AMQP, a message without any queue is dropped."""
        with self._sends.attempt(request) as writes:
            await self._deliver(request, writes)

    async def publish_run(self, request: protocol.Publish, run: protocol.ClaimRun) -> str:
        """Write a task if its claim succeeds.  Return the entry's claim."""
        name = request.routing_key
        if not request.exchange and not self._is_unsafe and await self.bindings.has_queue(name):
            # The topic may have been deleted or moved.  An ordinary send copes with both.
            with contextlib.suppress(TopicNotFound, InvalidRequest):
                topic = await self._task_queue(name).topic_for(request)
                # A transaction writes to one shard, and the claims are on shard 0.
                if not any(await shards_of_topic(self.client, topic)):
                    return await self.runs.claim(run, (topic, record_of(request)))
        return await self.runs.claim_and_send(run, request)

    async def _deliver(self, request: protocol.Publish, writes: Writes) -> None:
        if self._is_unsafe and request.task_id is not None and not self.is_worker:
            await self._ensure_bindings_topic()
            self._is_unsafe = False
        if request.exchange:
            await self._route(request, writes)
        else:
            await self._publish_by_name(request.routing_key, request, writes)

    async def _publish_by_name(self, name: str, request: protocol.Publish, writes: Writes) -> None:
        if name in self._declared:
            # kombu declares a queue only once.  If someone has deleted it since, it comes back, so
            # that no acknowledged task is dropped.
            await self.bindings.add("queue", name)
        elif not await self.bindings.has_queue(name):
            self.private.refuse_undeliverable_task("direct", request)
            await self.private.publish("direct", request, writes[""])
            return
        await self._task_queue(name).publish(request, writes[name])

    async def _route(self, request: protocol.Publish, writes: Writes) -> None:
        kind = await self.bindings.kind_of(request.exchange)
        is_event = request.is_transient and kind == "topic"
        if not is_event:
            # A queue that another program has just bound must get the message.
            await self.bindings.refresh()
        names = self.bindings.queues_for(request.exchange, kind, request.routing_key)
        if not names:
            self.private.refuse_undeliverable_task(kind, request)
        for name in names:
            await self._task_queue(name).publish(request, writes[name])
        if not self.bindings.has("private", request.exchange):
            if not names and request.task_id is not None:
                logger.warning(
                    "dropped a task, because no queue is bound id=%r exchange=%r routing_key=%r",
                    request.task_id,
                    request.exchange,
                    request.routing_key,
                )
            return
        if is_event:
            await self.private.publish_event(request)
        else:
            await self.private.publish(kind, request, writes[""])

    async def close(self) -> None:
        if self._checking is not None:
            self._checking.cancel()
        if self._bindings is not None:
            self._bindings.close()
        for queue in self._task_queues.values():
            queue.close()
        self.revocations.close()
        self.runs.close()
        await self.private.close()
