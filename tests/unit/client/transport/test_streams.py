"""The stream that carries blocks: each call gets its own response, a refusal, or nothing."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.client.producing import single_records
from distlog.client.transport.streams import ProduceStream
from distlog.errors import OutcomeUnknown
from tests.support.fake_cluster import FakeCluster
from tests.unit.client.quick_clients import client_of

pytestmark = pytest.mark.usefixtures("each_channel")

CALL_COUNT = 3


class FakeCall:
    """A fake gRPC call.

    When the test allows it, it answers each request with the request's size as the offset.
    """

    def __init__(self) -> None:
        self.is_cancelled = False
        self.gate = asyncio.Event()
        self.has_all = asyncio.Event()
        self._answers: asyncio.Queue[Any] = asyncio.Queue()

    def done(self) -> bool:
        return self.is_cancelled

    async def wait_for_connection(self) -> None:
        return

    async def write(self, request: bytes) -> None:
        await asyncio.sleep(0)
        self._answers.put_nowait(log_pb2.ProduceBatchResponse(base_offset=len(request)))
        if self._answers.qsize() == CALL_COUNT:
            self.has_all.set()

    async def read(self) -> Any:
        await self.gate.wait()
        return await self._answers.get()

    def cancel(self) -> None:
        self.is_cancelled = True
        self.gate.set()
        self._answers.put_nowait(grpc.aio.EOF)


def stream_of(call: FakeCall) -> ProduceStream:
    connections = SimpleNamespace(heard=lambda _: None, doubt=lambda *_: None)
    node: Any = SimpleNamespace(title="n1", connections=connections, produce_batch=lambda: call)
    return ProduceStream(node)


async def test_concurrent_calls_get_own_responses() -> None:
    call = FakeCall()
    stream = stream_of(call)
    call.gate.set()
    answers = await asyncio.gather(*(stream.call(bytes(size), 20) for size in range(1, 20)))
    assert [answer.base_offset for answer in answers] == list(range(1, 20))


@pytest.mark.parametrize("abandoned", [0, 1])
async def test_response_of_abandoned_call_is_dropped(abandoned: int) -> None:
    call = FakeCall()
    stream = stream_of(call)
    calls = [asyncio.create_task(stream.call(bytes(size), 20)) for size in range(1, CALL_COUNT + 1)]
    await call.has_all.wait()
    calls[abandoned].cancel()
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(outcomes.pop(abandoned), asyncio.CancelledError)
    # The first call was already waiting for its own response.
    *others, last = outcomes
    assert isinstance(last, OutcomeUnknown)
    assert abandoned == 0 or others[0].base_offset == 1  # type: ignore[union-attr]
    assert stream.is_over


async def test_idle_stream_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(single_records, "IDLE_S", 0.0)
    async with FakeCluster(node_count=1) as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        await client.list_topics()
        await client.produce(b"b")
        assert cluster.nodes[0].calls.count("ProduceBatch") == 2
