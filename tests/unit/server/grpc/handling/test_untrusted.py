"""A caller without a right holds little memory, and none that the writers need."""

import asyncio

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import LogStub
from distlog.api.record_size import size_metadata
from distlog.errors import InvalidRequest, NotAuthorized, Overloaded
from distlog.security.policy import Permission
from distlog.server.common.limits import MIB
from distlog.server.grpc.handling import untrusted
from distlog.server.grpc.listen import Listener
from tests.support import kafka_server
from tests.support.grpc_server import eventually, open_channel, refusal
from tests.support.kafka_protocol import SIZE
from tests.support.relayed import Wire, routed
from tests.support.secured_server import secured

RULES = (Permission("writer", "default", "produce"), Permission("reader", "default", "consume"))
RECORD = log_pb2.ProduceRequest(record=b"one")
PRODUCE = "/log.v1.Log/Produce"
GET_SERVERS = "/log.v1.Log/GetServers"
REFLECT = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"


def reading_count(listener):
    """Return the number of calls whose next message the core receives."""
    return sum(call._arrival is not None for call in listener._server.calls)


async def open_silent(listener, channel, path, count, metadata=()):
    """Begin calls that send nothing, and return them when the server has them all."""
    before = len(listener._server.calls)
    calls = [channel.stream_stream(path)(metadata=metadata) for _ in range(count)]
    await eventually(lambda: len(listener._server.calls) == before + count)
    return calls


@pytest.mark.parametrize(
    "path",
    [
        PRODUCE,
        "/log.v1.Log/Transact",
        "/log.v1.Log/ProduceStream",
        "/log.v1.Log/ProduceBatch",
        "/log.v1.Cluster/AppendMirrored",
        GET_SERVERS,
        REFLECT,
    ],
)
async def test_caller_without_the_right_reads_in_turns_and_reserves_nothing(path):
    async with secured(RULES) as server:
        listener = server.listener
        announced = size_metadata(12 * MIB)
        calls = await open_silent(listener, server.channel("reader"), path, 5, announced)
        await eventually(lambda: reading_count(listener))
        assert (await LogStub(server.channel("writer")).Produce(RECORD)).offset == 0
        assert reading_count(listener) == 1
        assert listener.budget.size == 0
        for call in calls:
            call.cancel()
        await eventually(lambda: not listener.calls.intake._lines)


async def test_writer_reads_at_once_and_reserves():
    async with secured(RULES) as server:
        listener = server.listener
        calls = await open_silent(
            listener, server.channel("writer"), PRODUCE, 5, size_metadata(MIB)
        )
        await eventually(lambda: reading_count(listener) == len(calls))
        assert listener.budget.size == 5 * MIB


async def test_untrusted_caller_gets_its_ordinary_refusals():
    large = log_pb2.ProduceRequest(record=bytes(MIB))
    async with secured(RULES) as server:
        log = LogStub(server.channel("stranger"))
        refusals = await asyncio.gather(*(refusal(log.Produce(large)) for _ in range(10)))
    assert {(type(each.error), each.error.resource) for each in refusals} == {
        (NotAuthorized, "default")
    }


async def test_stalled_request_yields_its_turn(monkeypatch):
    monkeypatch.setattr(untrusted, "READ_TIME_MAX_S", 0.05)
    async with secured(RULES) as server:
        channel = server.channel("stranger")
        (stalled,) = await open_silent(server.listener, channel, GET_SERVERS, 1)
        await LogStub(channel).GetServers(log_pb2.GetServersRequest())
        assert isinstance((await refusal(stalled.read())).error, Overloaded)


async def test_idle_reflection_stream_delays_no_call(monkeypatch):
    monkeypatch.setattr(untrusted, "READ_TIME_MAX_S", 0)
    async with secured(RULES) as server:
        channel = server.channel("stranger")
        (idle,) = await open_silent(server.listener, channel, REFLECT, 1)
        await LogStub(channel).GetServers(log_pb2.GetServersRequest())
        assert not idle.done()


async def test_call_without_login_refuses_a_large_request():
    async with secured(RULES) as server:
        health = health_pb2_grpc.HealthStub(server.channel("stranger"))
        call = health.Watch(health_pb2.HealthCheckRequest(service="x" * MIB))
        assert isinstance((await refusal(call.read())).error, InvalidRequest)


async def test_stream_writes_once_a_rule_allows_it():
    request = log_pb2.ProduceBatchRequest(records=[log_pb2.NewRecord(value=b"one")])
    async with secured(RULES) as server:
        stream = LogStub(server.channel("late")).ProduceBatch()
        await stream.write(request)
        assert (await stream.read()).error.code == grpc.StatusCode.PERMISSION_DENIED.value[0]
        server.node.put_rules([*RULES, Permission("late", "default", "produce")])
        for offset in range(2):
            await stream.write(request)
            assert (await stream.read()).base_offset == offset
        assert not server.listener.calls.intake._lines
        stream.cancel()
        await eventually(lambda: not server.listener.budget.size)
        assert not server.listener.budget.holder_count


@pytest.mark.parametrize("first_rules", [(), RULES])
async def test_late_request_meets_the_new_rules(first_rules):
    async with secured(first_rules) as server:
        (call,) = await open_silent(server.listener, server.channel("writer"), PRODUCE, 1)
        server.node.put_rules([Permission("another", "*", "*")])
        await call.write(RECORD.SerializeToString())
        assert isinstance((await refusal(call.read())).error, NotAuthorized)
        assert server.node.high_watermark() == 0


async def test_entry_reads_only_what_the_target_asks_for():
    wire = Wire()
    now = asyncio.get_running_loop().time
    place = {"host": "127.0.0.1", "port": 0, "insecure": False, "random_bytes": bytes, "now": now}
    async with secured(RULES) as server:
        shared = {"gate": server.gate, **place}
        Listener(server.node.log, relaying=wire.at_target, **shared)
        entry = Listener(server.node.log, relaying=wire.at_entry, **shared)
        async with routed(open_channel(await entry.start())) as channel:
            calls = await open_silent(entry, channel, PRODUCE, 10)
            # One call reads unasked, and another one has the turn at the target.
            await eventually(lambda: wire.target.hub.open_counts["target"] == 9)
            await eventually(lambda: reading_count(entry) == 2)
            for call in calls:
                await call.write(RECORD.SerializeToString())
            errors = [(await refusal(call.read())).error for call in calls]
            assert all(isinstance(error, NotAuthorized) for error in errors)
            await entry.stop(0)


async def test_untrusted_kafka_client_reserves_nothing_of_the_writers():
    async with (
        secured(RULES) as secured_server,
        kafka_server.serving(secured_server.node, gate=secured_server.gate) as server,
    ):
        for _ in range(3):
            (await server.connect()).writer.write(SIZE.pack(30 * MIB))
        share = server.listener._connections.untrusted_share
        await eventually(lambda: share.waiting_count == 2)
        assert server.listener.budget.size == 0
        for client in server.clients:
            client.writer.close()
        await eventually(lambda: not share.size and not share.waiting_count)
