"""Serves the requests of one connection, in order."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import socket

from distlog.celery import protocol
from distlog.celery.bridge.broker import Broker, Brokers
from distlog.celery.bridge.failures import NotDeclared, failure_of
from distlog.celery.bridge.private_queues import PrivateQueue
from distlog.celery.bridge.subscription import Subscription
from distlog.celery.protocol import SIZE, Reply, Request, frame
from distlog.client import QueueWorker
from distlog.errors import DistlogError

logger = logging.getLogger("distlog.client.celery")


async def serve(brokers: Brokers, sockets: list[socket.socket]) -> None:
    """Serve the two sockets of a connection until it ends."""
    streams = []
    try:
        for each in sockets:
            streams.append(await asyncio.open_unix_connection(sock=each))
        (requests, replies), (_, deliveries) = streams
        await Session(brokers, deliveries).run(requests, replies)
    except Exception:
        # The other connections keep their tasks, and kombu replaces this one.
        logger.exception("a connection of Celery failed: please report this")
    finally:
        for _, writer in streams:
            writer.transport.abort()


class Session:
    """The bridge's side of one connection."""

    def __init__(self, brokers: Brokers, deliveries: asyncio.StreamWriter) -> None:
        self._brokers = brokers
        self._deliveries = deliveries
        # None before the first request.
        self._broker: Broker | None = None
        # By consumer id.
        self._subscriptions: dict[int, Subscription] = {}
        self._tags = itertools.count(1)
        self._tasks = asyncio.TaskGroup()

    async def run(self, requests: asyncio.StreamReader, replies: asyncio.StreamWriter) -> None:
        """Serve until the other process closes the connection, or dies."""
        async with self._tasks:
            try:
                with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                    while True:
                        (size,) = SIZE.unpack(await requests.readexactly(SIZE.size))
                        number, request = protocol.REQUESTS.decode(await requests.readexactly(size))
                        await self._answer(number, request, replies)
            finally:
                await self._close()

    async def _answer(self, number: int, request: Request, replies: asyncio.StreamWriter) -> None:
        try:
            reply = await self._serve(request)
        except (DistlogError, NotDeclared) as error:
            reply = failure_of(error, has_token_file=self._brokers.has_token_file)
        if number != protocol.NO_REPLY:
            if not replies.is_closing():
                replies.write(frame((number, reply)))
        elif reply is not None and not self._deliveries.is_closing():
            self._deliveries.write(frame(reply))

    async def _serve(self, request: Request) -> Reply:
        if isinstance(request, protocol.Open):
            self._broker = self._brokers.acquire(request)
            await self._broker.connect()
            return None
        broker = self._broker
        assert broker is not None, "a connection begins with Open"
        match request:
            case protocol.Settle() | protocol.SetPrefetch() | protocol.Cancel():
                await self._change_subscription(request)
            case protocol.Publish():
                await broker.publish(request)
            case protocol.Revoke():
                await broker.revocations.add(request)
            case protocol.DeclareExchange(is_passive=True):
                await broker.bindings.kind_of(request.exchange)
            case protocol.DeclareExchange():
                await broker.bindings.declare_exchange(request.exchange, request.kind)
            case protocol.DeleteExchange():
                await broker.bindings.delete_exchange(request.exchange, if_unused=request.if_unused)
            case protocol.DeclareQueue():
                return await broker.declare_queue(request, self)
            case protocol.DeleteQueue():
                await broker.delete_queue(request)
            case protocol.Bind():
                await broker.bind(request)
            case protocol.Purge():
                return await (await broker.queue(request.queue)).purge()
            case protocol.Consume():
                subscription = await self._subscribe(broker, request)
                subscription.set_prefetch(request.prefetch_count)
                subscription.start(self._tasks, self._deliveries)
            case protocol.Get():
                return await self._get(broker, request)
        return None

    async def _subscribe(
        self, broker: Broker, request: protocol.Consume | protocol.Get
    ) -> Subscription:
        queue = await broker.queue(request.queue)
        source: QueueWorker | PrivateQueue
        if isinstance(queue, PrivateQueue):
            queue.owners.add(self)
            source = queue
        else:
            await broker.revocations.load()
            consumes = isinstance(request, protocol.Consume)
            source = await queue.join(reads_ahead=consumes)
            broker.is_worker |= consumes
        subscription = Subscription(request.consumer_id, source, broker.revocations, self._tags)
        self._subscriptions[request.consumer_id] = subscription
        return subscription

    async def _get(self, broker: Broker, request: protocol.Get) -> protocol.Delivery | None:
        subscription = self._subscriptions.get(request.consumer_id)
        subscription = subscription or await self._subscribe(broker, request)
        return await subscription.get(await broker.queue(request.queue))

    async def _change_subscription(
        self, request: protocol.Settle | protocol.SetPrefetch | protocol.Cancel
    ) -> None:
        subscription = self._subscriptions.get(request.consumer_id)
        if subscription is None:
            return
        match request:
            case protocol.Settle():
                subscription.settle(request)
            case protocol.SetPrefetch():
                subscription.set_prefetch(request.prefetch_count)
            case protocol.Cancel():
                subscription.cancel(request.last_tag)
        if subscription.is_finished:
            await self._subscriptions.pop(request.consumer_id).close()

    async def _close(self) -> None:
        await asyncio.gather(*(each.close() for each in self._subscriptions.values()))
        if self._broker is not None:
            self._broker.private.release(self)
            await self._brokers.release(self._broker)
