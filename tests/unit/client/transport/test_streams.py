"""The stream that carries blocks: each call gets its own response, a refusal, or nothing."""

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.client.producing import single_records
from distlog.client.transport.streams import WANTS_BUNDLES, ProduceStream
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
        request = request.removesuffix(WANTS_BUNDLES)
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


class BundlingCall(FakeCall):
    """A call whose responses come from the test."""

    async def write(self, request: bytes) -> None:
        if len(log_pb2.ProduceBatchRequest.FromString(request).bundle) == CALL_COUNT:
            self.has_all.set()

    def answer(self, **fields: Any) -> None:
        self.gate.set()
        self._answers.put_nowait(log_pb2.ProduceBatchResponse(**fields))

    async def begin_calls(self) -> list[asyncio.Task[Any]]:
        stream = stream_of(self)
        self.answer(takes_bundles=True, bundle_size_max=64 << 10)
        await stream.call(b"", 20)
        return [
            asyncio.create_task(stream.call(b"", 20, is_alone=False)) for _ in range(CALL_COUNT)
        ]


@pytest.mark.parametrize("turn_count", [1, 5], ids=["unsent", "sent"])
@pytest.mark.parametrize("abandoned", range(CALL_COUNT))
async def test_bundled_calls_outlive_an_abandoned_one(abandoned: int, turn_count: int) -> None:
    call = BundlingCall()
    calls = dict(enumerate(await call.begin_calls()))
    for _ in range(turn_count):
        await asyncio.sleep(0)
    calls.pop(abandoned).cancel()
    for offset in range(CALL_COUNT):
        call.answer(base_offset=offset)
    outcomes = await asyncio.gather(*calls.values(), return_exceptions=True)
    if abandoned == CALL_COUNT - 1:
        assert set(map(type, outcomes)) == {OutcomeUnknown}
    else:
        assert [outcome.base_offset for outcome in outcomes] == list(calls)


async def test_malformed_bundle_leaves_the_rest_in_doubt() -> None:
    call = BundlingCall()
    first, *others = await call.begin_calls()
    await call.has_all.wait()
    call.answer(base_offset=7)
    assert (await first).base_offset == 7
    call.answer(bundle=[b"", b"\xff"])
    for other in others:
        with pytest.raises(OutcomeUnknown, match="malformed bundle"):
            await other


async def test_idle_stream_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(single_records, "IDLE_S", 0.0)
    async with FakeCluster(node_count=1) as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        await client.list_topics()
        await client.produce(b"b")
        assert cluster.nodes[0].calls.count("ProduceBatch") == 2
