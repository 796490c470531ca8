"""The connections to one node: opens as many as the calls need, and drops any that seem dead.

HTTP/2 limits the calls on a connection, and gRPC silently queues further calls until one ends.
Consumers and producers keep their calls open, so a call that would have to wait gets a new
connection.

A connection that a router has dropped looks healthy, but its data is lost.  Moreover, gRPC resolves
a name at most every 30 s, and less often while that fails.  So after a call fails without a
response from the node, new calls use a new connection, which resolves the name again.  Streams on
the old connection continue until keepalive finds that it is dead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import grpc
import grpc.aio

from distlog.api.shards import KNOWS_SHARDS
from distlog.api.status import DETAILS_KEY
from distlog.client.forks import FORKS
from distlog.client.monkey_patches import is_wall_clock_patched
from distlog.client.transport.attempts import read_error
from distlog.client.transport.login import NO_LOGIN, Login
from distlog.errors import InvalidRequest

MESSAGE_SIZE_MAX = 64 << 20
# How long the client waits for a connection.
CONNECT_TIMEOUT_S = 2.0
# Concurrent calls on one connection.  A node accepts 100; a proxy may accept fewer.
CALL_COUNT_MAX = 80
# A machine that lost power closes no connection, so the client sends a ping after this long without
# data.  A node treats more than one ping in 10 s as an attack.
PING_AFTER_S = 15.0
# The node must answer the ping in this time.  On a slow link, earlier data delays the ping.
PING_TIMEOUT_S = 10.0
# A call that times out sooner than this is no sign of a dead connection.
SILENCE_MIN_S = 0.9
# This call needs no login, and finds the nodes also while the issuer of tokens is down.
GET_SERVERS = "/log.v1.Log/GetServers"
# Without KNOWS_SHARDS, a node does not refuse these calls, but places partitions differently.
PLACING = {f"/log.v1.Cluster/{each}" for each in ("CreateTopic", "AddPartitions", "ConfigureTopic")}


def channel_options() -> list[tuple[str, int | str]]:
    """Return the options of every channel to a node."""
    return [
        # Only this package retries calls, because it knows which records the log may already hold.
        ("grpc.enable_retries", 0),
        ("grpc.enable_http_proxy", 0),
        # Clients of one process share no connections.
        ("grpc.use_local_subchannel_pool", 1),
        # The client finds a restarted node at once, instead of after gRPC's two minutes.
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.max_reconnect_backoff_ms", 1000),
        # In spite of its name, this is the timeout for connecting.
        ("grpc.min_reconnect_backoff_ms", round(1000 * CONNECT_TIMEOUT_S)),
        ("grpc.dns_min_time_between_resolutions_ms", 1000),
        ("grpc.max_receive_message_length", MESSAGE_SIZE_MAX),
        ("grpc.max_send_message_length", MESSAGE_SIZE_MAX),
        ("grpc.keepalive_time_ms", round(1000 * PING_AFTER_S)),
        # The first option sets the kernel's timeout for sent data; only the second one limits a
        # ping.
        ("grpc.keepalive_timeout_ms", round(1000 * PING_TIMEOUT_S)),
        ("grpc.http2.ping_timeout_ms", round(1000 * PING_TIMEOUT_S)),
        ("grpc.http2.max_pings_without_data", 0),
    ]


@dataclass(slots=True, eq=False)
class ClientConnection:
    """A gRPC channel with its state."""

    channel: Any
    call_count: int = 0
    # When the node answered last, on the loop's clock.
    heard_at: float = float("-inf")
    # Whether new calls use another connection.
    is_given_up: bool = False
    # The channel's callable for each method, by path.
    methods: dict[str, Any] = field(default_factory=dict)


class Connections:
    """Replaces the channel in the generated stubs, and chooses a connection for each call.

    A unary call returns a coroutine; a stream returns gRPC's call object.
    """

    def __init__(self, open_channel: Callable[[], Any], login: Login = NO_LOGIN) -> None:
        """Begin without a connection.

        Args:
            open_channel: Returns a new `grpc.aio.Channel` to the node.
            login: The metadata that goes with each call.
        """
        self._login = login
        self._open_channel = open_channel
        # Whether unary calls leave out KNOWS_SHARDS, which costs time.  Streams always have it,
        # because they may be open when the cluster gains a shard.
        self.assumes_no_shards = False
        # Connections for new calls.  The first one with room gets the next call.
        self._connections: list[ClientConnection] = []
        # The connection of each stream, also after its end.
        self._streams: WeakKeyDictionary[Any, ClientConnection] = WeakKeyDictionary()
        # Abandoned connections that still carry streams.
        self._given_up: set[ClientConnection] = set()
        # The tasks that close connections.
        self._closing: set[asyncio.Task[None]] = set()

    @property
    def is_ready(self) -> bool:
        """Whether there is an established connection for new calls."""
        states = (connection.channel.get_state() for connection in self._connections)
        return grpc.ChannelConnectivity.READY in states

    async def close(self) -> None:
        """Close every connection, and end its calls."""
        connections = [*self._connections, *self._given_up]
        self._connections = []
        self._given_up = set()
        await asyncio.gather(
            *(connection.channel.close() for connection in connections),
            *self._closing,
            return_exceptions=True,
        )
        FORKS.closed(self)

    def forked(self) -> None:
        """Keep the channels: gRPC cannot close them in a forked child process."""

    # --- What the stubs call ---

    def unary_unary(self, path: str, *serializers: Any, **options: Any) -> Callable[..., Any]:
        async def call(*arguments: Any, **given: Any) -> Any:
            if self._login.is_due and path != GET_SERVERS:
                await self._login.renew()
            began_at = asyncio.get_running_loop().time()
            knows_shards = not self.assumes_no_shards or path in PLACING
            settings = self._with_metadata(given, knows_shards=knows_shards)
            connection = self._take()
            try:
                method = self._method(connection, "unary_unary", path, serializers, options)
                if is_wall_clock_patched():
                    response = await _with_own_timer(method, *arguments, **settings)
                else:
                    response = await method(*arguments, **settings)
            except grpc.aio.AioRpcError as failure:
                self._learn_from(failure, connection, began_at)
                if knows_shards or not _is_refused_as_older(failure):
                    raise
                # The cluster has just gained a shard.  The refused call had no effect.
                self.assumes_no_shards = False
                return await call(*arguments, **given)
            except asyncio.CancelledError:
                task = asyncio.current_task()
                if task is None or task.cancelling():
                    raise
                # gRPC's task for the call was cancelled, not the caller.
                raise cancelled_elsewhere() from None
            else:
                connection.heard_at = asyncio.get_running_loop().time()
                return response
            finally:
                self._release(connection)

        return call

    def unary_stream(self, path: str, *serializers: Any, **options: Any) -> Callable[..., Any]:
        return self._stream("unary_stream", path, serializers, options)

    def stream_unary(self, path: str, *serializers: Any, **options: Any) -> Callable[..., Any]:
        return self._stream("stream_unary", path, serializers, options)

    def stream_stream(self, path: str, *serializers: Any, **options: Any) -> Callable[..., Any]:
        return self._stream("stream_stream", path, serializers, options)

    def _stream(self, kind: str, path: str, serializers: Any, options: Any) -> Callable[..., Any]:
        def call(*arguments: Any, **settings: Any) -> Any:
            settings = self._with_metadata(settings, knows_shards=True)
            connection = self._take()
            try:
                method = self._method(connection, kind, path, serializers, options)
                stream = method(*arguments, **settings)
            except BaseException:
                self._release(connection)
                raise
            self._streams[stream] = connection
            stream.add_done_callback(self._ended)
            return stream

        return call

    def _with_metadata(self, settings: dict[str, Any], *, knows_shards: bool) -> dict[str, Any]:
        added = self._login.metadata + self._login.client_id
        if knows_shards:
            added += (KNOWS_SHARDS,)
        if not added:
            return settings
        return {**settings, "metadata": (*(settings.get("metadata") or ()), *added)}

    def _ended(self, stream: Any) -> None:
        self._release(self._streams[stream])

    # --- Which connection ---

    def doubt(self, stream: Any, silent_s: float = 0.0) -> None:
        """Stop using the connection of `stream`, which failed or is silent, for new calls.

        Args:
            silent_s: Keep the connection if the node answered any call on it within this time.
        """
        self._doubt(self._streams[stream], asyncio.get_running_loop().time() - silent_s)

    def has_given_up(self, stream: Any) -> bool:
        """Return whether the connection of `stream` seems dead."""
        return self._streams[stream].is_given_up

    def heard(self, stream: Any) -> None:
        """Record that the node has sent a message on `stream`."""
        self._streams[stream].heard_at = asyncio.get_running_loop().time()

    def learn_from(self, stream: Any, failure: grpc.aio.AioRpcError) -> None:
        """Stop using the connection of `stream` if the stream's failure suggests it is dead."""
        now = asyncio.get_running_loop().time()
        self._learn_from(failure, self._streams[stream], now)

    def _learn_from(
        self, failure: grpc.aio.AioRpcError, connection: ClientConnection, began_at: float
    ) -> None:
        now = asyncio.get_running_loop().time()
        trailers = failure.trailing_metadata()
        is_refusal = trailers is not None and trailers.get(DETAILS_KEY) is not None
        is_late = failure.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        is_unavailable = failure.code() is grpc.StatusCode.UNAVAILABLE
        if is_refusal or not (is_unavailable or is_late):
            connection.heard_at = now
        elif not is_late or now - began_at >= SILENCE_MIN_S:
            self._doubt(connection, began_at)

    def _doubt(self, connection: ClientConnection, silent_since: float) -> None:
        if not connection.is_given_up and connection.heard_at <= silent_since:
            connection.is_given_up = True
            self._connections.remove(connection)
            self._given_up.add(connection)
            self._close_unused(connection)

    def _take(self) -> ClientConnection:
        for connection in self._connections:
            if connection.call_count < CALL_COUNT_MAX:
                break
        else:
            FORKS.opened(self)
            with FORKS.beginning():
                connection = ClientConnection(self._open_channel())
            self._connections.append(connection)
        connection.call_count += 1
        return connection

    def _release(self, connection: ClientConnection) -> None:
        connection.call_count -= 1
        self._close_unused(connection)

    def _close_unused(self, connection: ClientConnection) -> None:
        if connection in self._given_up and not connection.call_count:
            self._given_up.remove(connection)
            closing = asyncio.get_running_loop().create_task(connection.channel.close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    @staticmethod
    def _method(
        connection: ClientConnection, kind: str, path: str, serializers: Any, options: Any
    ) -> Any:
        if path not in connection.methods:
            make = getattr(connection.channel, kind)
            connection.methods[path] = make(path, *serializers, **options)
        return connection.methods[path]


def _is_refused_as_older(failure: grpc.aio.AioRpcError) -> bool:
    """Return whether a node took the caller for a client that knows no shards."""
    refusal = read_error(failure, "")
    return isinstance(refusal, InvalidRequest) and refusal.field == "client"


async def _with_own_timer(
    method: Any, *arguments: Any, timeout: float | None = None, **settings: Any
) -> Any:
    """Make a call with a timer of the event loop instead of gRPC's deadline.

    gRPC adds the timeout to `time.time`, which a test has patched, and compares the sum with the
    real time.
    """
    try:
        async with asyncio.timeout(timeout):
            return await method(*arguments, **settings)
    except TimeoutError:
        code = grpc.StatusCode.DEADLINE_EXCEEDED
        nothing = grpc.aio.Metadata()
        raise grpc.aio.AioRpcError(code, nothing, nothing, details="Deadline Exceeded") from None


def cancelled_elsewhere() -> grpc.aio.AioRpcError:
    """Return the failure of a call whose task was cancelled by code outside the client."""
    details = "somebody cancelled the task of the call"
    nothing = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(grpc.StatusCode.CANCELLED, nothing, nothing, details=details)
