"""The flow, the limits and the ends of relayed calls, between two real gRPC servers."""

import asyncio
import gc
import tracemalloc
import weakref
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import ClusterStub, LogStub
from distlog.cluster.pipes import WRITE_RESERVE_SIZE
from distlog.errors import NotRelayed, Overloaded, ShuttingDown
from distlog.server.common.limits import MIB, ServerLimits
from distlog.server.grpc.listen import Listener
from distlog.server.grpc.relaying import target as target_module
from tests.support.grpc_server import drain_calls, eventually, open_channel, refusal
from tests.support.one_node import one_node
from tests.support.relayed import Wire, routed
from tests.unit.server.grpc.matrix import outcome

RECORD = log_pb2.ProduceRequest(record=b"one")


@asynccontextmanager
async def relayed(entry_limits=None, target_limits=None):
    """Yield an entry and a target, with a stub for relayed calls and one for direct calls."""
    wire = Wire()
    now = asyncio.get_running_loop().time
    shared = {"host": "127.0.0.1", "port": 0, "insecure": False, "random_bytes": bytes, "now": now}
    async with one_node() as other, one_node() as node:
        entry = Listener(other.log, limits=entry_limits, relaying=wire.at_entry, **shared)
        target = Listener(node.log, limits=target_limits, relaying=wire.at_target, **shared)
        async with (
            routed(open_channel(await entry.start())) as channel,
            open_channel(await target.start()) as direct,
        ):
            try:
                yield SimpleNamespace(
                    node=node,
                    wire=wire,
                    entry=entry,
                    target=target,
                    channel=channel,
                    log=LogStub(channel),
                    direct=LogStub(direct),
                )
            finally:
                await entry.stop(0)
                await target.stop(0)
        await drain_calls()
    for hub in (wire.entry.hub, wire.target.hub):
        assert not hub.held_size
        assert not any(hub.open_counts.values())


async def open_tail(pair):
    tail = pair.log.ConsumeStream(log_pb2.ConsumeRequest())
    await tail.initial_metadata()
    assert pair.target.tail_count == 1
    return tail


async def held_write(pair):
    """Return a call whose record the target has proposed, but does not answer until `release`."""
    pair.node.holding = True
    call = pair.log.Produce(RECORD)
    await pair.node.until(lambda: pair.node.appends.count)
    return call


async def check_outcome_unknown(call, words):
    failure = await refusal(call)
    assert (failure.code, failure.error) == (grpc.StatusCode.UNAVAILABLE, None)
    assert words in failure.text


async def test_streams_keep_their_order():
    records = [bytes([at]) * size for at, size in enumerate([1, 300_000, 0, 5000, 65_530] * 4)]
    async with relayed() as pair:
        requests = [log_pb2.ProduceRequest(record=each) for each in records]
        offsets = [each.offset async for each in pair.log.ProduceStream(iter(requests))]
        assert offsets == list(range(len(records)))
        tail = await open_tail(pair)
        assert [(await tail.read()).record for _ in records] == records
        tail.cancel()
        await eventually(lambda: not pair.target.tail_count)


@pytest.mark.parametrize("metadata", [(), (("distlog-record-size", "900000"),)])
async def test_large_unary_calls_pass(metadata):
    record = bytes(range(250)) * 3600
    async with relayed() as pair:
        await pair.log.Produce(log_pb2.ProduceRequest(record=record), metadata=metadata)
        assert (await pair.log.Consume(log_pb2.ConsumeRequest())).record == record


async def test_status_passes_unchanged():
    async with relayed() as pair:
        request = log_pb2.ConsumeRequest(topic="nowhere")
        one = pair.log.Consume(request)
        other = pair.direct.Consume(request)
        assert repr(await refusal(one)) == repr(await refusal(other))
        assert await one.trailing_metadata() == await other.trailing_metadata()
        unknown = pair.channel.unary_unary("/log.v1.Log/Newer")
        assert (await refusal(unknown(b""))).code is grpc.StatusCode.UNIMPLEMENTED


async def test_health_and_reflection_ignore_the_header():
    async with relayed() as pair:
        pair.wire.close()
        assert (await outcome(pair.channel, "Check", "")).status
        assert (await outcome(pair.channel, "ServerReflectionInfo", "")).ByteSize()


async def test_target_charges_the_quota_of_the_client():
    async with relayed() as pair:
        quota = log_pb2.Quota(client_id="app", producer_byte_rate=MIB)
        await ClusterStub(pair.channel).SetQuota(log_pb2.SetQuotaRequest(quota=quota))
        await pair.log.Produce(RECORD, metadata=[("client-id", "app")])
        (usage,) = (each for each in pair.target.calls.meters.usage() if each.client_id == "app")
        assert usage.totals[0] == RECORD.ByteSize()


async def test_slow_reader_holds_up_only_its_own_call():
    async with relayed() as pair:
        for _ in range(16):
            await pair.node.append(bytes(500_000))
        tail = await open_tail(pair)
        await eventually(lambda: pair.wire.entry.hub.held_size)
        for _ in range(20):
            await pair.log.Produce(RECORD)
            assert pair.wire.entry.hub.held_size < MIB
        assert pair.target.unread_size
        tail.cancel()


async def test_lost_connection_leaves_the_outcome_unknown():
    async with relayed() as pair:
        call = await held_write(pair)
        pair.wire.close()
        await check_outcome_unknown(call, "connection to n1 has closed")
        assert isinstance((await refusal(pair.log.Produce(RECORD))).error, NotRelayed)
        assert pair.node.appends.count == 1
        assert not pair.target.calls.running_count


async def test_stopping_entry_cuts_streams_and_finishes_other_calls():
    async with relayed() as pair:
        tail = await open_tail(pair)
        call = await held_write(pair)
        stopping = asyncio.create_task(pair.entry.stop(20))
        await check_outcome_unknown(read_all(tail), "this node stops")
        assert (await refusal(pair.log.Produce(RECORD))).error.problem == "n2 stops"
        pair.node.release()
        assert (await call).offset == 0
        await stopping


async def read_all(stream):
    return [each async for each in stream]


async def test_stopping_target_speaks_for_itself():
    async with relayed() as pair:
        tail = await open_tail(pair)
        call = await held_write(pair)
        await pair.target.services.stop(0)
        assert isinstance((await refusal(read_all(tail))).error, ShuttingDown)
        await pair.target.stop(0)
        await check_outcome_unknown(call, "n1 has cancelled it")


@pytest.mark.parametrize("end", ["entry", "target"])
async def test_call_without_room_ends_without_a_reason(end):
    async with relayed() as pair:
        hub = getattr(pair.wire, end).hub
        hub.held_size_max = 100_000
        # An empty budget would take any message.
        hub.change("another client", 1)
        large = log_pb2.ProduceRequest(record=bytes(200_000))
        await check_outcome_unknown(pair.log.Produce(large), "has no room")
        hub.change("another client", -1)
        assert hub.no_room_count == 1
        assert (await pair.log.Produce(RECORD)).offset == 0


async def test_target_enforces_its_message_size():
    request = log_pb2.ProduceRequest(record=bytes(ServerLimits().message_size_max))
    async with relayed(entry_limits=ServerLimits(record_size_max=16 * MIB)) as pair:
        for call in (pair.log.Produce(request), pair.log.ProduceStream(iter([request])).read()):
            failure = await refusal(call)
            assert failure.code is grpc.StatusCode.RESOURCE_EXHAUSTED
            assert "message larger than max" in failure.text
        assert not pair.node.appends.count


async def test_relayed_calls_count_at_both_nodes():
    single = ServerLimits(call_count_max=1)
    async with relayed(target_limits=single) as pair:
        tail = await open_tail(pair)
        for stub in (pair.log, pair.direct):
            assert isinstance((await refusal(stub.Produce(RECORD))).error, Overloaded)
        tail.cancel()
    async with relayed(entry_limits=single) as pair:
        tail = await open_tail(pair)
        assert (await refusal(pair.log.Produce(RECORD))).code is grpc.StatusCode.RESOURCE_EXHAUSTED
        tail.cancel()


@pytest.mark.sampled
@pytest.mark.parametrize("end", ["refused", "not relayed", "cancelled"])
@pytest.mark.slow
async def test_ended_calls_free_their_requests_without_a_collection(end):
    request = log_pb2.ConsumeRequest(topic="nowhere" if end == "refused" else "")
    # Each of these pairs is a field of a later version.
    data = request.SerializeToString() + b"\x78\x00" * 100_000
    async with relayed() as pair:
        if end == "not relayed":
            pair.wire.close()
        gc.disable()
        tracemalloc.start()
        try:
            for _ in range(10):
                call = pair.channel.unary_stream("/log.v1.Log/ConsumeStream")(data)
                if end == "cancelled":
                    await call.initial_metadata()
                    call.cancel()
                await call.code()
            await eventually(lambda: not pair.target.calls.running_count)
            kept = [each for each in tracemalloc.take_snapshot().traces if each.size >= len(data)]
        finally:
            tracemalloc.stop()
            gc.enable()
        assert len(kept) < 5


async def test_ended_call_frees_its_task_without_a_collection():
    async with relayed() as pair:
        gc.disable()
        try:
            tail = await open_tail(pair)
            tasks = weakref.WeakSet(pair.target._target.tasks._tasks)
            assert tasks
            tail.cancel()
            await eventually(lambda: not tasks)
        finally:
            gc.enable()


async def test_paused_client_starves_no_other(monkeypatch):
    monkeypatch.setattr(target_module, "ENTRY_UNREAD_SIZE_MAX", MIB)
    async with relayed() as pair:
        hub = pair.wire.entry.hub
        hub.held_size_max = WRITE_RESERVE_SIZE + MIB
        for _ in range(30):
            await pair.node.append(bytes(500_000))

        def tails_of(address):
            metadata = [("x-forwarded-for", address)]
            request = log_pb2.ConsumeRequest()
            return [pair.log.ConsumeStream(request, metadata=metadata) for _ in range(4)]

        async def read(tail):
            return [(await tail.read()).offset for _ in range(30)]

        paused = tails_of("192.0.2.1")
        await eventually(lambda: hub.held_size > 1_000_000 and pair.target.tail_count == 4)
        for tails in tails_of("192.0.2.2"), paused:
            assert await asyncio.gather(*map(read, tails)) == [list(range(30))] * 4
            for each in tails:
                each.cancel()
        assert not hub.no_room_count
