"""gRPC's stand-in between the real client and the real services, over simulated connections.

`SimulatedServer` serves a node's log on a simulated host.
`SimulatedRouting` connects a `Producer` to such servers.

All call handling is the product's own: `Calls`, `LogService` and `ProduceStream` in the server;
`Producer`, `Window`, `Routing` and `SingleRecords` in the client.  Only the transport is simulated:
each call has its own connection, with frames of [kind u8][size u32][payload].  A broken or refused
connection gives UNAVAILABLE, and a machine without power is silent.
"""

import asyncio
import contextlib
import sys
from collections.abc import Coroutine, Sequence
from random import Random
from struct import Struct
from types import SimpleNamespace
from typing import Any, NoReturn

import grpc
import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.api.shards import KNOWS_SHARDS
from distlog.api.status import DETAILS_KEY
from distlog.client.transport.member_name import MemberName
from distlog.client.transport.routing import NameOrAddress, Routing
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.security.authorizer import Authorizer
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.common.limits import ServerLimits
from distlog.server.common.write_budget import WriteBudget
from distlog.server.grpc.handling.calls import Calls, OpenStreams
from distlog.server.grpc.handling.context import Origin, StreamContext, encoded
from distlog.server.grpc.handling.intake import Intake
from distlog.server.grpc.log.log_service import LogService
from tests.support.simulated_network import Address, SimulatedHost, SimulatedNetwork

SERVICE = log_pb2.DESCRIPTOR.services_by_name["Log"]
ANSWERS = {method.name: method.output_type.name for method in SERVICE.methods}
# For each call that the last release lacks: the level of the first release with it.
NEWER_CALLS = {
    "ConsumeKey": 12,
    "TransactIf": 12,
}
FRAME = Struct("<BI")
CALL, MESSAGE, STATUS = range(3)
CODES = {code.value[0]: code for code in grpc.StatusCode}
# Replaces the client's own timeout of five seconds, which is too long for a schedule.
RESPONSE_TIMEOUT_S = 1.0
DRAIN_TIMEOUT_S = 1.0


async def read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Return kind and payload.  Raises EOFError or ConnectionError at the end of the connection."""
    kind, size = FRAME.unpack(await reader.readexactly(FRAME.size))
    return kind, await reader.readexactly(size)


def frame(kind: int, payload: bytes) -> bytes:
    return FRAME.pack(kind, len(payload)) + payload


def status_payload(code: grpc.StatusCode, text: str, details: bytes) -> bytes:
    encoded = text.encode()
    return FRAME.pack(code.value[0], len(encoded)) + encoded + details


def error_of(payload: bytes) -> grpc.aio.AioRpcError:
    number, size = FRAME.unpack_from(payload)
    text = payload[FRAME.size : FRAME.size + size].decode()
    details = payload[FRAME.size + size :]
    trailers = grpc.aio.Metadata((DETAILS_KEY, details)) if details else grpc.aio.Metadata()
    return grpc.aio.AioRpcError(CODES[number], trailing_metadata=trailers, details=text)


def lost(code: grpc.StatusCode, text: str) -> grpc.aio.AioRpcError:
    return error_of(status_payload(code, text, b""))


# --- The server ----------------------------------------------------------------------------------


class _Context(StreamContext):
    """The call context that the product's handlers see."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def origin(self) -> Origin:
        return Origin()

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}

    async def read(self) -> Any:
        with contextlib.suppress(EOFError, ConnectionError):
            kind, payload = await read_frame(self._reader)
            return payload if kind == MESSAGE else grpc.aio.EOF
        return await self._cancelled()

    async def write(self, message: Any) -> None:
        self._writer.write(frame(MESSAGE, encoded(message)))
        with contextlib.suppress(ConnectionError):
            await self._writer.drain()
            return
        await self._cancelled()

    async def _cancelled(self) -> Any:
        """Wait for the handler to end.  gRPC cancels it when the client is gone."""
        await asyncio.get_running_loop().create_future()

    def peer(self) -> str:
        """Identify a client's connection, as gRPC does by its address.

        Here each call has its own connection.
        """
        return f"simulated:{id(self)}"

    def invocation_metadata(self) -> Any:
        return (KNOWS_SHARDS,)

    async def send_initial_metadata(self, _metadata: Any) -> None:
        return

    async def abort(self, code: grpc.StatusCode, text: str, trailers: Any) -> NoReturn:
        details = dict(trailers)[DETAILS_KEY]
        self._writer.write(frame(STATUS, status_payload(code, text, details)))
        raise grpc.aio.AbortError


def released_server(kind: type, level: int, log: Any, random: Random) -> Any:
    """Return a release's `SimulatedServer`.

    It shares today's declaration of the service, but must not know the newer calls.
    """

    async def refuse(_request: bytes, context: _Context) -> None:
        await context.abort(
            grpc.StatusCode.UNIMPLEMENTED, "Method not found!", [(DETAILS_KEY, b"")]
        )

    older = [method for method in SERVICE.methods if NEWER_CALLS.get(method.name, 0) <= level]
    module: Any = sys.modules[kind.__module__]
    module.SERVICE = SimpleNamespace(full_name=SERVICE.full_name, methods=older)
    server = kind(log, random)
    known = server._handlers
    unknown = grpc.unary_unary_rpc_method_handler(refuse)
    server._handlers = SimpleNamespace(service=lambda details: known.service(details) or unknown)
    return server


class SimulatedServer:
    """One node's `log.v1.Log` service, running in the process that creates it."""

    def __init__(self, log: ReplicatedLog, random: Random) -> None:
        limits = ServerLimits()
        gate = Gate(Authorizer.open_to_all(), NoAudit(), random.randbytes)
        budget = WriteBudget(16 << 20, 32 << 20)
        intake = Intake(gate, budget, limits)
        now = asyncio.get_running_loop().time
        self._calls = Calls(random.randbytes, now, gate, intake, log.policy.catch_up)
        self._streams = OpenStreams(limits.tail_count_max)
        self._handlers = self._calls.handlers(
            SERVICE, LogService(log, limits, self._streams, budget)
        )
        self._listening: asyncio.AbstractServer | None = None

    async def listen(self, host: SimulatedHost, name: str, port: int) -> None:
        loop = asyncio.get_running_loop()

        def accept() -> asyncio.StreamReaderProtocol:
            reader = asyncio.StreamReader(loop=loop)
            return asyncio.StreamReaderProtocol(reader, self._serve, loop=loop)

        self._listening = await host.listen(accept, name, port)

    async def stop(self) -> None:
        """Stop as the product does: refuse new calls, end streams, and briefly await the rest."""
        self._calls.stopping = True
        self._streams.end_all()
        await self._calls.drain(DRAIN_TIMEOUT_S)
        assert self._listening is not None
        self._listening.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            _, path = await read_frame(reader)
            handler = self._handlers[path.decode()]
            answer = await self._until_gone(handler(None, _Context(reader, writer)), writer)
            if answer is not None:
                writer.write(frame(MESSAGE, encoded(answer)))
            writer.write(frame(STATUS, status_payload(grpc.StatusCode.OK, "", b"")))
        except grpc.aio.AbortError, EOFError, ConnectionError:
            # The refusal was already sent, or the client is gone.
            pass
        finally:
            writer.close()

    async def _until_gone(
        self, handler: Coroutine[Any, Any, Any], writer: asyncio.StreamWriter
    ) -> Any:
        """Run a handler; as gRPC does, cancel it when the connection of its client is gone."""
        task = asyncio.ensure_future(handler)
        gone = asyncio.ensure_future(writer.wait_closed())
        try:
            await asyncio.wait([task, gone], return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                return task.result()
            raise ConnectionResetError("the client is gone")
        finally:
            for each in (task, gone):
                each.cancel()
                # The task's error is already handled, or irrelevant.
                each.add_done_callback(lambda done: done.cancelled() or done.exception())


# --- The client ----------------------------------------------------------------------------------


class _Connection:
    """One call, from the client's side."""

    def __init__(self, node: SimulatedNode, method: str) -> None:
        self._node = node
        self._method = method
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None

    @property
    def is_over(self) -> bool:
        return self._writer is not None and self._writer.transport.is_closing()

    async def open(self) -> None:
        """Connect.  Raises AioRpcError with UNAVAILABLE if nothing listens."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(loop=loop)
        protocol = asyncio.StreamReaderProtocol(reader, loop=loop)
        host, port = self._node.target
        try:
            await self._node.host.connect(lambda: protocol, host, port)
        except OSError as error:
            raise lost(grpc.StatusCode.UNAVAILABLE, str(error)) from None
        transport: Any = protocol._transport  # type: ignore[attr-defined]
        self._reader = reader
        self._writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        self._writer.write(frame(CALL, f"/{SERVICE.full_name}/{self._method}".encode()))

    async def write(self, message: Any) -> None:
        assert self._writer is not None
        try:
            # Large requests are already serialized.
            is_raw = isinstance(message, bytes | bytearray | memoryview)
            payload = bytes(message) if is_raw else message.SerializeToString()
            self._writer.write(frame(MESSAGE, payload))
            await self._writer.drain()
        except ConnectionError as error:
            raise lost(grpc.StatusCode.UNAVAILABLE, str(error)) from None

    async def read(self) -> Any:
        """Return the next response, or EOF.  Raises AioRpcError."""
        assert self._reader is not None
        try:
            kind, payload = await read_frame(self._reader)
        except (EOFError, ConnectionError) as error:
            raise lost(grpc.StatusCode.UNAVAILABLE, f"connection lost: {error}") from None
        if kind == MESSAGE:
            return getattr(log_pb2, ANSWERS[self._method]).FromString(payload)
        if FRAME.unpack_from(payload)[0] == grpc.StatusCode.OK.value[0]:
            return grpc.aio.EOF
        raise error_of(payload)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.transport.abort()


class StreamCall:
    """Stands in for gRPC's bidirectional streaming call."""

    def __init__(self, node: SimulatedNode, method: str) -> None:
        self._connection = _Connection(node, method)
        self._reading: asyncio.Task[Any] | None = None

    def done(self) -> bool:
        return self._connection.is_over

    async def wait_for_connection(self) -> None:
        await self._connection.open()

    async def write(self, message: Any) -> None:
        await self._connection.write(message)

    async def read(self) -> Any:
        self._reading = asyncio.ensure_future(self._connection.read())
        return await self._reading

    def cancel(self) -> None:
        self._connection.close()
        if self._reading is not None:
            self._reading.cancel()


class _LogStub:
    """Stands in for the used part of the generated stub."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node

    def ProduceStream(self) -> StreamCall:
        return StreamCall(self._node, "ProduceStream")

    def __getattr__(self, method: str) -> Any:
        async def call(request: Any, timeout: float, metadata: Any = ()) -> Any:
            connection = _Connection(self._node, method)
            try:
                async with asyncio.timeout(min(timeout, RESPONSE_TIMEOUT_S)):
                    await connection.open()
                    await connection.write(request)
                    return await connection.read()
            except TimeoutError:
                raise lost(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer in time") from None
            finally:
                connection.close()

        return call


class SimulatedConnections:
    """Stands in for `Connections`.

    Each call has its own connection, so one call's failure affects no other.
    """

    def give_up_if_silent(self, _stream: Any, _silent_s: float = 0.0) -> None:
        return

    def explains_delay(self, _stream: Any, _timeout_s: float, _late_s: float) -> bool:
        return False

    def heard(self, _stream: Any) -> None:
        return

    def learn_from(self, _stream: Any, _failure: Exception) -> None:
        return


class SimulatedNode:
    """Stands in for the client's handle to one node."""

    def __init__(self, host: SimulatedHost, address: str) -> None:
        name, _, port = address.rpartition(":")
        self.host = host
        self.address = self.title = address
        self.name = MemberName(address)
        # The client neither probes nor routes.
        self.is_in_process = True
        self.route = None
        self.target: Address = (name, int(port))
        self.log: Any = _LogStub(self)
        self.connections = SimulatedConnections()

    def produce_batch(self) -> StreamCall:
        return StreamCall(self, "ProduceBatch")

    async def close(self) -> None:
        return


class SimulatedRouting(Routing):
    """The client's own routing, over the simulated network."""

    def __init__(
        self, network: SimulatedNetwork, client: str, addresses: Sequence[str], random: Random
    ) -> None:
        super().__init__(addresses, retry_pause_s=0.02, random=random)
        self._host = network.host(client)
        self.attempt_s = RESPONSE_TIMEOUT_S

    def _node(self, target: NameOrAddress) -> Any:
        address = target.address if isinstance(target, MemberName) else target
        known: dict[str, Any] = self.pool.nodes
        if address not in known:
            known[address] = SimulatedNode(self._host, address)
        return known[address]
