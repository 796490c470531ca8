"""The read budget bounds the memory of stalled consumers, and active consumers are still served."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress

import grpc
import pytest

from distlog import errors
from distlog.api.log.v1.log_pb2 import ConfigureQueueRequest, ConsumeRequest, TakeJobsRequest
from distlog.api.log.v1.log_pb2_grpc import QueuesStub
from distlog.errors import Overloaded
from distlog.server.common.backlog_turns import TURN_COUNT
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.read_budget import ProxiedClient, ReadBudget
from distlog.server.grpc.log.rendering import READ_SIZE
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.kafka_server import until
from tests.support.running import run_by
from tests.unit.server.grpc.consuming import RECORD_COUNT, fill, read, settled, tail

LIMITS = ServerLimits(
    connection_unread_size_max=100, unread_size_max=150, unread_timeout_s=float("inf")
)


def run(body: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(10):
            await body()

    asyncio.run(main())


async def steps() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


@run_by(run)
async def test_readers_of_a_connection_wait_for_each_other() -> None:
    read_budget = ReadBudget(LIMITS)
    with read_budget.reader("a") as first, read_budget.reader("a") as second:
        await first.room_for(70)
        waiting = asyncio.create_task(second.room_for(40))
        await steps()
        assert not waiting.done()
        first.release()
        await waiting
        assert read_budget.size == 40
    assert read_budget.size == 0


@run_by(run)
async def test_freed_budget_wakes_all_waiting_readers() -> None:
    read_budget = ReadBudget(LIMITS)
    with (
        read_budget.reader("a") as first,
        read_budget.reader("a") as second,
        read_budget.reader("a") as third,
    ):
        await first.room_for(90)
        waiting = [asyncio.create_task(each.room_for(40)) for each in (second, third)]
        await steps()
        first.release()
        await asyncio.gather(*waiting)
        assert read_budget.size == 80


@run_by(run)
async def test_returning_reader_queues_behind_waiters() -> None:
    read_budget = ReadBudget(LIMITS)
    with (
        read_budget.reader("a") as fast,
        read_budget.reader("a") as second,
        read_budget.reader("a") as third,
    ):
        await fast.room_for(100)
        waiting = [asyncio.create_task(each.room_for(100)) for each in (second, third)]
        await steps()

        async def read_on() -> None:
            fast.release()
            await fast.room_for(100)

        again = asyncio.create_task(read_on())
        await waiting[0]
        second.release()
        await waiting[1]
        assert not again.done()
        third.release()
        await again


@run_by(run)
async def test_idle_connection_always_gets_budget() -> None:
    read_budget = ReadBudget(LIMITS)
    with (
        read_budget.reader("a") as a,
        read_budget.reader("b") as b,
        read_budget.reader("c") as c,
    ):
        await a.room_for(500)
        await b.room_for(100)
        await c.room_for(100)
        assert read_budget.size == 700


@run_by(run)
async def test_second_reader_waits_at_total_limit() -> None:
    read_budget = ReadBudget(LIMITS)
    with (
        read_budget.reader("a") as a,
        read_budget.reader("b") as b,
        read_budget.reader("b") as second,
    ):
        await a.room_for(100)
        await b.room_for(10)
        waiting = asyncio.create_task(second.room_for(60))
        await steps()
        assert not waiting.done()
        a.release()
        await waiting


@run_by(run)
async def test_read_larger_than_budget_is_not_held() -> None:
    read_budget = ReadBudget(LIMITS)
    with read_budget.reader("a") as first, read_budget.reader("a") as second:
        await first.room_for(50)
        await second.room_for(50)
        assert not second.try_resize(51)
        assert read_budget.size == 50
        assert first.try_resize(60)
        assert read_budget.size == 60


@run_by(run)
async def test_wait_timeout_names_its_cause() -> None:
    limits = ServerLimits(connection_unread_size_max=100, unread_timeout_s=0)
    read_budget = ReadBudget(limits)
    with read_budget.reader("a") as first, read_budget.reader("a") as second:
        await first.room_for(100)
        with pytest.raises(Overloaded, match="have not read"):
            await second.room_for(1)
        first.release()
        await second.room_for(1)


@run_by(serve, ServerLimits(connection_unread_size_max=READ_SIZE, unread_size_max=READ_SIZE))
async def test_stalled_tails_spare_other_connections(server: Serving) -> None:
    await fill(server.node)
    stuck = [tail(server)]
    await stuck[0].read()
    stuck += [tail(server) for _ in range(2)]
    await settled(server, lambda: len(server.node.read_sizes))
    async with server.open_channel() as channel:
        other = channel.unary_stream("/log.v1.Log/ConsumeStream")(b"")
        for _ in range(RECORD_COUNT):
            assert await other.read() is not grpc.aio.EOF
        other.cancel()
    for each in stuck:
        each.cancel()


@run_by(serve, ServerLimits(connection_unread_size_max=1, unread_timeout_s=0.05))
async def test_starved_tail_ends_with_overloaded(server: Serving) -> None:
    await fill(server.node)
    stuck = tail(server)
    await stuck.read()
    await settled(server, lambda: len(server.node.read_sizes))
    refused = await refusal(tail(server).read())
    assert isinstance(refused.error, errors.Overloaded)
    # The tail that holds the budget continues.
    assert len(await read(stuck, 20)) == 20
    stuck.cancel()


@run_by(serve, ServerLimits(connection_unread_size_max=1))
async def test_takes_of_jobs_need_room(server: Serving) -> None:
    await fill(server.node)
    queues = QueuesStub(server.channel)
    request = TakeJobsRequest(group="q", count_max=1)
    await queues.ConfigureQueue(ConfigureQueueRequest(group="q"))
    stuck = tail(server)
    await stuck.read()
    await settled(server, lambda: len(server.node.read_sizes))
    assert isinstance((await refusal(queues.TakeJobs(request))).error, errors.Overloaded)
    async with server.open_channel() as channel:
        for offset in range(2):
            (job,) = (await QueuesStub(channel).TakeJobs(request)).jobs[0].jobs
            assert (job.offset, job.delivery_count) == (offset, 1)
            await settled(server, lambda: 0)
    stuck.cancel()


@run_by(run)
async def test_cancelled_reader_passes_its_room_on() -> None:
    read_budget = ReadBudget(LIMITS)
    with (
        read_budget.reader("a") as first,
        read_budget.reader("a") as second,
        read_budget.reader("a") as third,
    ):
        await first.room_for(100)
        cancelled, last = (asyncio.create_task(each.room_for(90)) for each in (second, third))
        await steps()
        first.release()
        await asyncio.sleep(0)
        assert read_budget.size == 90
        cancelled.cancel()
        await last
        assert read_budget.size == 90


@run_by(serve)
async def test_only_tails_that_are_behind_take_turns(server: Serving) -> None:
    await server.node.append(b"old")
    reads = server.node.calls["reads.read"]
    reads.hold()
    crowd = [tail(server) for _ in range(10)]
    await until(lambda: server.listener.unread_size == len(crowd) * READ_SIZE)
    assert reads.count == TURN_COUNT
    live = tail(server, 1)
    await until(lambda: server.node.waiting_count)
    await server.node.append(b"new")
    await until(lambda: reads.count > TURN_COUNT)
    assert reads.count == TURN_COUNT + 1
    reads.restore()
    assert await read(live, 1) == [(1, b"new")]
    for each in crowd:
        assert await read(each, 2) == [(0, b"old"), (1, b"new")]
    for each in (live, *crowd):
        each.cancel()


@run_by(run)
async def test_worker_can_claim_the_room_that_it_has_just_released() -> None:
    read_budget = ReadBudget(LIMITS)
    with read_budget.reader("a") as worker, read_budget.reader("a") as other:
        await worker.room_for(100)
        waiting = asyncio.create_task(other.room_for(100))
        await steps()
        worker.release()
        assert worker.try_resize(100)
        worker.release()
        await waiting


@pytest.mark.parametrize("client_ids", ["aaaaaaaa", "aabbccdd", "abcdefgh"])
def test_proxy_leaves_room_for_a_direct_client(client_ids) -> None:
    limits = ServerLimits(
        connection_unread_size_max=100, unread_size_max=200, unread_timeout_s=0.01
    )

    @run_by(run)
    async def scenario() -> None:
        read_budget = ReadBudget(limits)
        with ExitStack() as tails:
            for client_id in client_ids:
                client = ProxiedClient("proxy", ("192.0.2.1",), client_id)
                with suppress(Overloaded):
                    await tails.enter_context(read_budget.reader(client)).room_for(25)
            assert read_budget.size <= 100 + 25 * len(set(client_ids))
            for _ in range(4):
                await tails.enter_context(read_budget.reader("direct")).room_for(25)
            third = tails.enter_context(read_budget.reader("third"))
            await third.room_for(1)
            with pytest.raises(Overloaded):
                await tails.enter_context(read_budget.reader("third")).room_for(1)
        assert read_budget.size == 0

    scenario()


@pytest.mark.parametrize(
    ("size_max", "header"),
    [
        (3 * READ_SIZE, ("client-id", "")),
        (READ_SIZE, ("client-id", "other")),
        (READ_SIZE, ("x-forwarded-for", "192.0.2.2")),
    ],
)
def test_stalled_tails_spare_other_clients_of_a_proxy(size_max, header) -> None:
    forwarded = (("x-forwarded-for", "192.0.2.1"),)

    @run_by(serve, ServerLimits(connection_unread_size_max=size_max, unread_size_max=size_max))
    async def scenario(server: Serving) -> None:
        await fill(server.node)
        stuck = server.log.ConsumeStream(ConsumeRequest(), metadata=forwarded)
        await stuck.read()
        await settled(server, lambda: len(server.node.read_sizes))
        other = server.log.ConsumeStream(ConsumeRequest(), metadata=(*forwarded, header))
        assert len(await read(other, RECORD_COUNT)) == RECORD_COUNT
        stuck.cancel()
        other.cancel()

    scenario()
