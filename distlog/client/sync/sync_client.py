"""The client for programs without `async`: scripts, notebooks and threads.

    SyncClient --> LoopThread: Client
    SyncProducer, SyncConsumer --> the same thread: Producer, Consumer

Each method runs the method of the same name of the async client in the thread of an event loop, and waits for it.  It takes its signature
and docstring from the async method, so nothing is defined twice.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Protocol, Self, TypeVar
from weakref import WeakSet, finalize

from distlog.client.client import Client
from distlog.client.producing.producer import Producer, is_orderly
from distlog.client.sync.loop_thread import LoopThread
from distlog.client.sync.sync_producer import SyncProducer

P = ParamSpec("P")
Result = TypeVar("Result")
Sync = TypeVar("Sync", covariant=True)


def _waiting(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[SyncClient, P], Result]:
    """Return a method that runs a method of the async client, and waits for it."""

    @wraps(method)
    def call(self: SyncClient, /, *arguments: P.args, **options: P.kwargs) -> Result:
        return self._thread.run(method(self._client, *arguments, **options))

    return call


def _writing(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, Producer]],
) -> Callable[Concatenate[SyncClient, P], SyncProducer]:
    @wraps(method)
    def call(self: SyncClient, /, *arguments: P.args, **options: P.kwargs) -> SyncProducer:
        opened = self._thread.run(method(self._client, *arguments, **options))
        producer = SyncProducer(self, self._thread, opened)
        self._producers.add(producer)
        return producer

    return call


class InThread(Protocol[Sync]):
    """A consumer with a counterpart for programs without `async`."""

    def in_thread(self, client: SyncClient, thread: LoopThread) -> Sync: ...


def _reading(
    method: Callable[Concatenate[Client, P], InThread[Sync]],
) -> Callable[Concatenate[SyncClient, P], Sync]:
    @wraps(method)
    def call(self: SyncClient, /, *arguments: P.args, **options: P.kwargs) -> Sync:
        async def open_consumer() -> InThread[Sync]:
            return method(self._client, *arguments, **options)

        return self._thread.run(open_consumer()).in_thread(self, self._thread)

    return call


def _as_async(
    method: Callable[Concatenate[Client, P], None],
) -> Callable[[Callable[..., None]], Callable[Concatenate[SyncClient, P], None]]:
    """Give a method the signature and docstring of one of the async client."""

    def decorate(own: Callable[..., None]) -> Callable[Concatenate[SyncClient, P], None]:
        return wraps(method)(own)

    return decorate


class SyncClient:
    """A connection to a cluster for programs without `async`.  Use it as a context manager, from any number of threads.

        with SyncClient() as log:
            log.produce("orders", b"an order", key=b"customer 7")
            for record in log.consume("orders", end="latest"):
                ...

    Every method blocks until it is done; Ctrl-C interrupts it.  It also works where an event loop is running, as in a notebook.
    """

    @_as_async(Client.__init__)
    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._client = client = Client(*arguments, **options)
        # The program cannot block the event loop of this client.
        client.needs_group_thread = False
        self._thread = thread = LoopThread()
        self._producers = producers = WeakSet[SyncProducer]()

        async def close() -> None:
            for producer in tuple(producers):
                await producer.taken()
            await client.close()

        # Closes the client also if the program forgets it: at exit, or when the client is garbage-collected.
        self._close = finalize(self, thread.end, close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        async def give_up() -> None:
            for producer in tuple(self._producers):
                await producer.give_up()
            await self._client.__aexit__(kind, error, trace)

        if is_orderly(kind):
            self.close()
        else:
            self._close.detach()
            self._thread.end(give_up)

    def close(self) -> None:
        """Wait until all records of open producers are acknowledged, then close every connection.

        Raises the error of a producer that stops meanwhile: the log does not hold all of its records.
        """
        self._close()

    @property
    def record_size_max(self) -> int:
        """The size of the largest record that the cluster accepts, in bytes.  Before a node has answered: the limit of all clusters."""
        return self._client.record_size_max

    produce = _waiting(Client.produce)
    open_producer = _writing(Client.open_producer)
    # Reads better in a `with` statement.
    producer = open_producer

    consume = _reading(Client.consume)
    list_groups = _waiting(Client.list_groups)
    describe_group = _waiting(Client.describe_group)
    reset_group = _waiting(Client.reset_group)
    delete_group = _waiting(Client.delete_group)
    offset_lifetime_ms = _waiting(Client.offset_lifetime_ms)
    set_offset_lifetime = _waiting(Client.set_offset_lifetime)
    read = _waiting(Client.read)
    describe_topic = _waiting(Client.describe_topic)
    offset_for_time = _waiting(Client.offset_for_time)

    list_topics = _waiting(Client.list_topics)
    create_topic = _waiting(Client.create_topic)
    add_partitions = _waiting(Client.add_partitions)
    configure_topic = _waiting(Client.configure_topic)
    trim_topic = _waiting(Client.trim_topic)
    delete_topic = _waiting(Client.delete_topic)

    policy = _waiting(Client.policy)
    change_policy = _waiting(Client.change_policy)
    set_user = _waiting(Client.set_user)
    remove_user = _waiting(Client.remove_user)
    list_users = _waiting(Client.list_users)

    servers = _waiting(Client.servers)
    node_status = _waiting(Client.node_status)
    transfer_leadership = _waiting(Client.transfer_leadership)
    members = _waiting(Client.members)
    membership = _waiting(Client.membership)
    leave = _waiting(Client.leave)
    set_target = _waiting(Client.set_target)
    add_member = _waiting(Client.add_member)
    remove_member = _waiting(Client.remove_member)
