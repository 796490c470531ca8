"""Serves the requests of one connection, in order.

The bridge *ends* a connection when Celery must drop its reserved tasks, or declare its queues
again.  An ended connection gets no more deliveries, but its running tasks keep their locks, and
their outcomes still count.
"""

import asyncio
import contextlib
import itertools
import logging
import socket

from distlog.celery import protocol
from distlog.celery.bridge.broker import Broker
from distlog.celery.bridge.brokers import REPLACED, Brokers
from distlog.celery.bridge.budget import Budget, Taken
from distlog.celery.bridge.failures import NotDeclared, failure_of
from distlog.celery.bridge.private_queues import PrivateQueue
from distlog.celery.bridge.subscription import Subscription
from distlog.celery.bridge.timeouts import app_timeouts
from distlog.celery.protocol import SIZE, Failure, Reply, Request, frame
from distlog.client import Job
from distlog.errors import DistlogError

logger = logging.getLogger("distlog.client.celery")

# How long tasks with early acknowledgement wait for their locks.  A change of leader is quicker.
DOUBT_MAX_S = 5.0
DOUBT_PAUSE_S = 0.02
IN_DOUBT = f"the cluster has not confirmed the locks of reserved tasks for {DOUBT_MAX_S:g} s"
LOCK_LOST = (
    "the worker was disconnected or its queue has moved, so other workers may have got its tasks"
)
# The further consumers of a connection renew rarely while idle, so they notice a frozen node later.
FEW_CONSUMER_COUNT = 10
# The requests of a send.  They obey the app's timeouts.
OF_SENDERS = (
    protocol.Publish,
    protocol.DeclareExchange,
    protocol.DeclareQueue,
    protocol.Bind,
    protocol.Revoke,
)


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
        # Set by `run`.
        self._replies: asyncio.StreamWriter
        # Set by the first request.
        self._opening: protocol.Open
        self._broker: Broker | None = None
        # By consumer id.
        self._subscriptions: dict[int, Subscription] = {}
        # By id, each with the task that runs it.
        self._budgets: dict[int, tuple[Budget, asyncio.Task[None]]] = {}
        # The subscriptions whose present doubt the program knows.
        self._doubted: set[Subscription] = set()
        # Why the bridge has ended the connection; None until then.
        self._ending: Failure | None = None
        self._tags = itertools.count(1)
        self._tasks = asyncio.TaskGroup()

    async def run(self, requests: asyncio.StreamReader, replies: asyncio.StreamWriter) -> None:
        """Serve until the other process closes the connection, or dies."""
        self._replies = replies
        async with self._tasks:
            try:
                with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                    while True:
                        (size,) = SIZE.unpack(await requests.readexactly(SIZE.size))
                        number, request = protocol.REQUESTS.decode(await requests.readexactly(size))
                        await self._answer(number, request)
            finally:
                await self._close()

    # --- Requests ---

    async def _answer(self, number: int, request: Request) -> None:
        reply: Reply
        try:
            reply = await self._serve(request)
        except (DistlogError, NotDeclared) as error:
            reply = await self._failure_of(error)
        if number == protocol.NO_REPLY:
            if isinstance(reply, Failure):
                self._end(reply.text)
        elif not self._replies.is_closing():
            for line in self._brokers.logs.take():
                self._replies.write(frame((protocol.NO_REPLY, line)))
            self._replies.write(frame((number, reply)))

    async def _failure_of(self, error: DistlogError | NotDeclared) -> Failure:
        if isinstance(error, DistlogError) and await self._is_replaced(error):
            return _final(REPLACED)
        return failure_of(error, has_token_file=self._brokers.has_token_file)

    async def _is_replaced(self, error: DistlogError) -> bool:
        if self._broker is None:
            return False
        return self._broker.is_replaced or await self._brokers.follow_replacement(error)

    async def _serve(self, request: Request) -> Reply:
        match request:
            case protocol.Open():
                await self._open(request)
            case protocol.Settle() | protocol.Cancel():
                await self._change_subscription(request)
            case protocol.SetPrefetch():
                if request.budget_id in self._budgets:
                    budget, _ = self._budgets[request.budget_id]
                    budget.set_prefetch(request.prefetch_count)
            case protocol.ConfirmLocks():
                return await self._confirm_locks(request)
            case protocol.Flush():
                pass
            case _:
                assert self._broker is not None, "a connection begins with Open"
                if self._broker.is_replaced:
                    return _final(REPLACED)
                async with self._timeouts_of(self._broker, request):
                    return await self._ask(self._broker, request)
        return None

    async def _open(self, request: protocol.Open) -> None:
        self._opening = request
        try:
            await self._connect()
        except DistlogError as error:
            if not await self._is_replaced(error):
                raise
            await self._connect()

    async def _connect(self) -> None:
        self._broker = self._brokers.acquire(self._opening.settings)
        async with self._timeouts_of(self._broker, self._opening):
            await self._broker.connect()
        self._broker.endings.append(self._end)

    def _timeouts_of(
        self, broker: Broker, request: Request
    ) -> contextlib.AbstractAsyncContextManager[None]:
        connect_s = self._opening.connect_timeout_s
        timeout_s = self._opening.request_timeout_s
        if isinstance(request, protocol.Publish) and request.timeout_s is not None:
            timeout_s = request.timeout_s
        if (connect_s or timeout_s) and isinstance(request, (*OF_SENDERS, protocol.Open)):
            return app_timeouts(broker.client, connect_timeout_s=connect_s, timeout_s=timeout_s)
        return contextlib.nullcontext()

    async def _ask(self, broker: Broker, request: Request) -> Reply:
        """Serve a request that needs the cluster."""
        match request:
            case protocol.Publish(run=protocol.ClaimRun() as run):
                return await broker.publish_run(request, run)
            case protocol.ClaimRun():
                return await broker.runs.claim(request)
            case protocol.LeaseRun():
                return await broker.runs.lease(request)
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
                return await broker.delete_queue(request)
            case protocol.Bind():
                await broker.bind(request)
            case protocol.Purge():
                return await (await broker.queue(request.queue)).purge()
            case protocol.Consume():
                return self._ending or await self._consume(broker, request)
            case protocol.Get():
                return self._ending or await self._get(broker, request)
        return None

    # --- Consumers ---

    async def _subscribe(
        self, broker: Broker, request: protocol.Consume | protocol.Get
    ) -> Subscription:
        queue = await broker.queue(request.queue)
        consumes = isinstance(request, protocol.Consume)
        subscription = Subscription(request.consumer_id, broker.revocations, self._tags)
        is_one_of_many = len(self._subscriptions) >= FEW_CONSUMER_COUNT
        await subscription.open(queue, consumes=consumes, is_one_of_many=is_one_of_many)
        self._subscriptions[request.consumer_id] = subscription
        if isinstance(queue, PrivateQueue):
            queue.owners.add(self)
        elif consumes:
            broker.is_worker = True
            self._brokers.logs.add_reader(self._deliveries)
        return subscription

    async def _consume(self, broker: Broker, request: protocol.Consume) -> Failure | None:
        subscription = await self._subscribe(broker, request)
        if self._ending is not None:
            self._brokers.logs.remove_reader(self._deliveries)
            return self._ending
        if request.budget_id not in self._budgets:
            budget = Budget(self._deliver)
            self._budgets[request.budget_id] = budget, self._tasks.create_task(self._run(budget))
        budget, _ = self._budgets[request.budget_id]
        budget.set_prefetch(request.prefetch_count)
        subscription.changes.append(self._watch)
        budget.add(subscription)
        return None

    async def _run(self, budget: Budget) -> None:
        try:
            await budget.run()
        except DistlogError as error:
            self._fail(error)
        except ConnectionError:
            # The session notices the end of its connection too.
            pass

    async def _deliver(self, taken: Taken) -> None:
        deliveries = await self._deliveries_of(taken)
        if self._deliveries.is_closing():
            raise ConnectionResetError
        self._deliveries.write(b"".join(map(frame, deliveries)))
        await self._deliveries.drain()

    async def _deliveries_of(self, taken: Taken) -> list[protocol.Delivery]:
        assert self._broker is not None, "a connection begins with Open"
        jobs = [subscription.held[tag] for subscription, tag in taken]
        if tasks := [job for job in jobs if isinstance(job, Job)]:
            await self._broker.revocations.catch_up(tasks)
        # A consumer may have been cancelled meanwhile.
        return [each.delivery(tag) for each, tag in taken if tag in each.held]

    async def _get(self, broker: Broker, request: protocol.Get) -> protocol.Delivery | None:
        subscription = self._subscriptions.get(request.consumer_id)
        subscription = subscription or await self._subscribe(broker, request)
        if (tag := await subscription.get()) is None:
            return None
        (delivery,) = await self._deliveries_of([(subscription, tag)])
        return delivery

    async def _change_subscription(self, request: protocol.Settle | protocol.Cancel) -> None:
        subscription = self._subscriptions.get(request.consumer_id)
        if subscription is None:
            return
        if isinstance(request, protocol.Settle):
            subscription.settle(request)
        else:
            subscription.cancel(request.last_tag, request.running_tags)
        # In an outage, the wait for one queue would hold up the outcomes for the others.
        if subscription.is_finished and self._ending is None:
            for budget_id, (budget, task) in list(self._budgets.items()):
                if budget.is_empty:
                    task.cancel()
                    del self._budgets[budget_id]
            await self._subscriptions.pop(request.consumer_id).close()

    # --- Locks, and the end ---

    def _watch(self, subscription: Subscription) -> None:
        """Tell the program what has happened to a consumer."""
        if subscription.failure is not None:
            self._fail(subscription.failure)
        elif subscription.has_lost_lock:
            self._end_for_lost_lock()
        elif not subscription.has_doubt:
            self._doubted.discard(subscription)
        elif subscription not in self._doubted:
            self._doubted.add(subscription)
            self._push(protocol.Doubt())

    def _end_for_lost_lock(self) -> None:
        if self._ending is None and not self._replies.is_closing():
            # On this socket the notice overtakes the deliveries, which a solo pool would run first.
            self._replies.write(frame((protocol.NO_REPLY, _final(LOCK_LOST))))
        self._end(LOCK_LOST)

    async def _confirm_locks(self, request: protocol.ConfirmLocks) -> Failure | None:
        found = list(filter(None, map(self._subscriptions.get, request.consumer_ids)))
        now = asyncio.get_running_loop().time
        end_at = now() + DOUBT_MAX_S
        while self._ending is None and any(each.has_doubt for each in found):
            if now() >= end_at:
                self._end(IN_DOUBT)
            else:
                await asyncio.sleep(DOUBT_PAUSE_S)
        return self._ending

    def _fail(self, error: Exception) -> None:
        if isinstance(error, DistlogError):
            self._tasks.create_task(self._is_replaced(error))
            self._end(failure_of(error).text)
        else:
            logger.error("a worker of a queue failed: please report this", exc_info=error)
            self._end(repr(error))

    def _end(self, problem: str) -> None:
        """Make kombu replace the connection."""
        if self._ending is None:
            self._push(_final(problem))
            self._ending = _final(problem)
            self._stop()

    def _push(self, notice: protocol.Doubt | Failure) -> None:
        if self._ending is None and not self._deliveries.is_closing():
            self._deliveries.write(frame(notice))

    def _stop(self) -> None:
        self._brokers.logs.remove_reader(self._deliveries)
        for _, task in self._budgets.values():
            task.cancel()
        for subscription in self._subscriptions.values():
            subscription.stop()

    async def _close(self) -> None:
        self._stop()
        if self._broker is not None:
            self._broker.private.release(self)
        await asyncio.gather(*map(self._leave, self._subscriptions.values()))
        if self._broker is not None:
            with contextlib.suppress(ValueError):
                self._broker.endings.remove(self._end)
            await self._brokers.release(self._broker)

    async def _leave(self, subscription: Subscription) -> None:
        if self._ending is not None:
            # The worker goes on with a new connection, and must not run these tasks again.
            await subscription.store_outcomes(lambda: not self._brokers.is_ending)
        await subscription.close()


def _final(problem: str) -> Failure:
    return Failure(problem, protocol.CONNECTION_FORCED, is_final=True)
