"""The node refuses a stream while the client's loop is busy or stopped.

The client's next write must not hide that refusal.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.api.status import status_of
from distlog.backup.node_stream import NodeCall, NodeFailed, NodeStream
from distlog.client.transport.member_name import MemberName
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.streams import ProduceStream
from distlog.errors import LoginExpired, NotAuthenticated
from tests.support.grpc_server import open_channel, refusal

pytestmark = pytest.mark.usefixtures("each_channel")

# gRPC's own write loses the refusal in most rounds, not in all.
ROUND_COUNT = 50


@contextlib.contextmanager
def refusing(
    service: str,
    method: str,
    error: type[NotAuthenticated] = NotAuthenticated,
    answer_count: int = 1,
) -> Iterator[tuple[int, Callable[[], None]]]:
    """Serve streams that answer some requests.

    Yields the port, and a function that blocks until it has ended the open stream.
    """
    asked = threading.Semaphore(0)
    ended = threading.Semaphore(0)

    def serve(requests: Any, context: Any) -> Iterator[bytes]:
        context.add_callback(ended.release)
        for _ in range(answer_count):
            next(requests)
            yield b""
        assert asked.acquire(timeout=20)
        status = status_of(error("the login has ended"))
        context.set_trailing_metadata(status.trailers)
        context.abort(status.code, status.text)

    def end_stream() -> None:
        asked.release()
        assert ended.acquire(timeout=20)

    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        handlers = {method: grpc.stream_stream_rpc_method_handler(serve)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, handlers)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield port, end_stream
        finally:
            server.stop(None).wait()


@pytest.mark.parametrize("answer_count", [0, 1])
def test_producer_gets_the_refusal(answer_count: int) -> None:
    async def scenario() -> None:
        node = RemoteNode(f"127.0.0.1:{port}")
        try:
            for _ in range(ROUND_COUNT):
                stream = ProduceStream(node)
                await stream.connect()
                if answer_count:
                    await stream.call(b"a block", 20)
                end_stream()
                with pytest.raises(NotAuthenticated):
                    await stream.call(b"a block", 20)
        finally:
            await node.close()

    with refusing("log.v1.Log", "ProduceBatch", answer_count=answer_count) as (port, end_stream):
        asyncio.run(scenario())


@pytest.mark.parametrize("error", [NotAuthenticated, LoginExpired])
def test_backup_gets_the_refusal(error: type[NotAuthenticated]) -> None:
    """A backup goes on after LoginExpired, but not after its base class."""
    with (
        refusing("log.v1.Cluster", "Backup", error) as (port, end_stream),
        asyncio.Runner() as runner,
    ):
        node = RemoteNode(f"127.0.0.1:{port}")
        routing: Any = SimpleNamespace(verified_node=lambda _: asyncio.sleep(0, node))
        try:
            for _ in range(ROUND_COUNT):
                with contextlib.closing(
                    NodeStream(runner, NodeCall(routing, MemberName(node.address)))
                ) as stream:
                    stream.ask(log_pb2.BACKUP_STEP_DESCRIBE)
                    end_stream()
                    with pytest.raises(NodeFailed) as failure:
                        stream.ask(log_pb2.BACKUP_STEP_LIST)
                assert type(failure.value.error) is error
        finally:
            runner.run(node.close())


def test_stub_of_the_server_tests_gets_the_refusal() -> None:
    async def scenario() -> None:
        async with open_channel(port) as channel:
            stub: Any = log_pb2_grpc.LogStub(channel)
            for _ in range(ROUND_COUNT):
                stream = stub.ProduceStream()
                await stream.write(log_pb2.ProduceRequest())
                await stream.read()
                end_stream()
                await stream.write(log_pb2.ProduceRequest())
                assert isinstance((await refusal(stream.read())).error, NotAuthenticated)

    with refusing("log.v1.Log", "ProduceStream") as (port, end_stream):
        asyncio.run(scenario())
