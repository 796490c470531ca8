"""The write budget: connections take turns, and small writes have their own share.

A stream is read only when it has budget.
"""

import asyncio
from random import Random
from typing import Any

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.errors import OutcomeUnknown
from distlog.node.embedded.channel import InProcessStreamContext, Pipe
from distlog.server.common.limits import MIB, ServerLimits
from distlog.server.common.write_budget import BudgetShare, WriteBudget
from distlog.server.grpc.handling import stream_budget
from distlog.server.grpc.handling.stream_budget import StreamBudget
from tests.support.grpc_server import Serving, eventually, serve
from tests.support.running import run_by
from tests.support.virtual_loop import VirtualLoop
from tests.unit.server.grpc.producing import answers, request, round_trips


@pytest.mark.seeds(20)
def test_connections_get_budget_in_request_order(seed: int) -> None:
    random = Random(seed)
    share = BudgetShare(100)
    asked: list[int] = []
    granted: list[int] = []
    sizes = [random.choice([1, 10, 50, 100, 150]) for _ in range(200)]
    for number, size in enumerate(sizes):
        asked.append(number)
        if share.ask(size, lambda number=number: granted.append(number)):  # type: ignore[misc]
            granted.append(number)
        if granted and random.random() < 0.5:
            share.release(sizes[granted[0]])
            asked.remove(granted.pop(0))
        held = [sizes[each] for each in granted]
        assert share.size == sum(held)
        assert share.size <= 100 or len(held) == 1
        assert asked[: len(granted)] == granted
    while granted:
        share.release(sizes[granted.pop(0)])
    assert (share.size, share.is_full) == (0, False)


@run_by(serve, ServerLimits(record_size_max=4 * MIB, writes_size_max=12 * MIB))
async def test_exhausted_budget_blocks_only_large_writes(server: Serving) -> None:
    node = server.node
    node.holding = True
    large = bytes(4 * MIB - 100)
    first = server.log.ProduceBatch(iter([request(large)] * 3))
    await node.until(lambda: len(node.proposed) == 3)
    second = server.log.ProduceBatch(iter([request(b"second")]))
    small = asyncio.ensure_future(server.log.Produce(log_pb2.ProduceRequest(record=b"small")))
    await node.until(lambda: len(node.proposed) == 4)
    await round_trips(server)
    assert len(node.proposed) == 4
    node.release(1)
    await node.until(lambda: len(node.proposed) == 5)
    node.holding = False
    node.release()
    assert (await small).offset == 3
    assert await answers(first) == [(0, 1), (1, 1), (2, 1)]
    assert await answers(second) == [(4, 1)]
    assert server.listener.budget.size == 0


class Silent:
    """The context of a stream whose client sends nothing."""

    async def read(self) -> Any:
        await asyncio.get_running_loop().create_future()


async def test_idle_stream_returns_its_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_budget, "READ_TIME_MAX_S", 0)
    budget = WriteBudget(MIB, MIB)
    async with asyncio.timeout(20):
        readers = [asyncio.create_task(StreamBudget(budget).read(Silent())) for _ in range(5)]
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        await asyncio.sleep(0)
        assert not budget.large.ask(MIB, lambda: granted.set_result(None))
        await granted
        for reader in readers:
            reader.cancel()
        await asyncio.wait(readers)
        budget.large.release(MIB)
        assert budget.size == 0


class Eager:
    """The context of a stream whose client always has another message of 1 MiB."""

    async def read(self) -> Any:
        return bytes(MIB)


async def test_stream_over_share_awaits_own_responses() -> None:
    budget = WriteBudget(MIB, 7 * MIB)
    early = StreamBudget(budget)
    late = StreamBudget(budget)
    async with asyncio.timeout(20):
        for _ in range(5):
            await early.read(Eager())
        await late.read(Eager())
        reading = asyncio.create_task(early.read(Eager()))
        await late.read(Eager())
        assert not reading.done()
        early.answered()
        await reading
        early.close()
        late.close()
    assert (budget.size, budget.holder_count) == (0, 0)


def test_line_of_idle_streams_passes_in_about_a_second() -> None:
    async def story() -> float:
        loop = asyncio.get_running_loop()
        budget = WriteBudget(16 * MIB, 32 * MIB)
        idle = [asyncio.create_task(StreamBudget(budget).read(Silent())) for _ in range(3000)]
        await asyncio.sleep(0)
        began_s = loop.time()
        await asyncio.create_task(StreamBudget(budget).read(Eager()))
        for reader in idle:
            reader.cancel()
        return loop.time() - began_s

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(story()) < 1.5


class DeafClient(InProcessStreamContext):
    """Sends requests whenever the node reads, and takes no response."""

    def __init__(self) -> None:
        super().__init__("deaf", Pipe(), Pipe(), ())
        self.is_behind = asyncio.Event()

    async def read(self) -> bytes:
        await asyncio.sleep(0)
        return log_pb2.ProduceRequest(record=b"unread").SerializeToString()

    async def write(self, _response: Any) -> None:
        self.is_behind.set()
        await asyncio.Event().wait()


@pytest.mark.parametrize("ends_with_error", [False, True])
@run_by(serve, ServerLimits(shared_in_flight_count=0))
async def test_unread_responses_hold_no_budget(server: Serving, *, ends_with_error: bool) -> None:
    budget = server.listener.budget
    client = DeafClient()
    server.node.holding = True
    handler = server.listener.services.handler_of("/log.v1.Log/ProduceStream")
    call = asyncio.ensure_future(handler(None, client))
    await server.node.until(lambda: len(server.node.held) == 16)
    server.node.release(1)
    await client.is_behind.wait()
    if ends_with_error:
        server.node.held[0].future.set_exception(OutcomeUnknown("the leader has changed"))
    else:
        server.node.holding = False
        server.node.release()
    await eventually(lambda: not budget.size)
    proposed_count = len(server.node.proposed)
    await round_trips(server)
    assert len(server.node.proposed) == proposed_count
    assert not call.done()
    call.cancel()
