"""A listener on a free port over a real log, with a client, for the length of a `with` block."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import grpc
import grpc.aio
from grpc.aio._call import StreamStreamCall

from distlog.api.log.v1.log_pb2_grpc import ClusterStub, GroupsStub, LogStub
from distlog.api.status import DETAILS_KEY, error_from_status
from distlog.client.transport.streams import write_request
from distlog.cluster.discovery.view import DiscoveredNode
from distlog.errors import DistlogError
from distlog.node.synced_mark import keep_synced_mark
from distlog.server.common.gate import Gate
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.admin.node_facts import NodeFacts
from distlog.server.grpc.listen import Listener
from tests.support.one_node import TIMESTAMP_MS, OneNode, one_node
from tests.support.process_cluster import until

# Each channel has its own connections, accepts messages of any size, and never retries.
CHANNEL_OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    # This fixes the receive buffer of an idle reader.
    # Otherwise gRPC sizes it by machine and load, up to tens of MiB.
    ("grpc.http2.bdp_probe", 0),
]
# The headers of a call, for a client that writes HTTP/2's frames itself.
HEADERS = {
    ":method": "POST",
    ":scheme": "http",
    ":authority": "node",
    ":path": "/log.v1.Log/Produce",
    "te": "trailers",
    "content-type": "application/grpc",
}
INCIDENT_BYTES = bytes.fromhex("00112233445566778899")


@dataclass
class Serving:
    node: OneNode
    # The node's own description, as given to its listener; None early in its start.
    itself: DiscoveredNode | None
    listener: Listener
    port: int
    channel: grpc.aio.Channel

    @cached_property
    def log(self) -> Any:
        return LogStub(self.channel)

    @cached_property
    def cluster(self) -> Any:
        return ClusterStub(self.channel)

    @cached_property
    def groups(self) -> Any:
        return GroupsStub(self.channel)

    def open_channel(self) -> grpc.aio.Channel:
        return open_channel(self.port)


class StatusKeepingCall(StreamStreamCall):
    """A stream that writes as the client does, so that a write never hides the node's refusal.

    Only `read` reports the end.
    """

    async def _write(self, request: Any) -> None:
        await self._metadata_sent.wait()
        if not self.done():
            serialize = self._request_serializer
            await write_request(self, serialize(request) if serialize else request)


def keeping_statuses(channel: Any) -> grpc.aio.Channel:
    """Make each stream of `channel` a StatusKeepingCall, even if it writes from an iterator."""
    method_at = channel.stream_stream

    def begin(method: Any, *arguments: Any, **options: Any) -> Any:
        call = method(*arguments, **options)
        call.__class__ = StatusKeepingCall
        return call

    channel.stream_stream = lambda *path, **options: partial(begin, method_at(*path, **options))
    return channel


def open_channel(port: int) -> grpc.aio.Channel:
    return keeping_statuses(grpc.aio.insecure_channel(f"127.0.0.1:{port}", CHANNEL_OPTIONS))


async def eventually(condition: Callable[[], object]) -> None:
    """Return when a condition on the server's state holds."""
    await until(lambda: asyncio.sleep(0, bool(condition())), "the state of the server")


async def drain_calls() -> None:
    """Let both ends of every call notice that it has ended.

    A completion that gRPC delivers after its event loop has closed would be reported in a later
    test.
    """
    others: set[Any] = asyncio.all_tasks() - {asyncio.current_task()}
    # The node outlives its listener, and keeps its mark until it stops.
    calls = {each for each in others if keep_synced_mark.__name__ not in repr(each)}
    if calls:
        await asyncio.wait(calls, timeout=10)


@asynccontextmanager
async def serving(
    node: OneNode,
    limits: ServerLimits | None = None,
    gate: Gate | None = None,
) -> AsyncIterator[Serving]:
    """Serve `node`; stop without grace at the end."""
    listener = Listener(
        node.log,
        host="127.0.0.1",
        port=0,
        insecure=False,
        random_bytes=lambda size: INCIDENT_BYTES[:size],
        now=asyncio.get_running_loop().time,
        gate=gate,
        limits=limits,
        facts=NodeFacts(itself=lambda: served.itself),
    )
    port = await listener.start()
    node.log.peers.client_address = f"127.0.0.1:{port}"
    async with open_channel(port) as channel:
        try:
            served = Serving(node, None, listener, port, channel)
            yield served
        finally:
            await listener.stop(timeout_s=0)
    await drain_calls()


def serve(
    body: Callable[[Serving], Awaitable[None]],
    limits: ServerLimits | None = None,
    gate: Gate | None = None,
) -> None:
    """Run an async test body against a server of its own."""

    async def run() -> None:
        async with (
            asyncio.timeout(30),
            one_node(TIMESTAMP_MS) as node,
            serving(node, limits, gate) as server,
        ):
            await body(server)

    asyncio.run(run())


@dataclass(frozen=True)
class Refusal:
    """How a call failed: its code, its text, and the error in its details.

    The error is None if the transport failed.
    """

    code: grpc.StatusCode
    text: str
    error: DistlogError | None


async def refusal(call: Awaitable[Any]) -> Refusal:
    """Await a call that must fail."""
    try:
        answer = await call
    except grpc.aio.AioRpcError as error:
        trailers = error.trailing_metadata() or ()
        details = next((value for key, value in trailers if key == DETAILS_KEY), None)
        return Refusal(error.code(), error.details() or "", error_from_status(details))
    raise AssertionError(f"the call should fail, it answered {answer!r}")
