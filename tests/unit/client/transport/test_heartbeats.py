"""A reader leaves a silent stream, although its connection and all other calls work."""

import asyncio

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.client import Client
from distlog.client.consuming import partition_reader
from distlog.client.transport import streams, timeouts
from distlog.client.transport.lines import Line
from distlog.server.grpc.handling.context import encoded
from distlog.server.grpc.log import consume, heartbeats
from tests.support.grpc_server import serve
from tests.support.kafka_server import until
from tests.support.running import run_by

TIMEOUT_S = 0.6
pytestmark = pytest.mark.usefixtures("each_channel")


@pytest.fixture(autouse=True)
def short_times(monkeypatch):
    monkeypatch.setattr(heartbeats, "INTERVAL_S", 0.02)
    monkeypatch.setattr(streams, "HEARTBEAT_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(timeouts, "RECHECK_S", 0.05)


def client_at(server, failures):
    address = f"127.0.0.1:{server.port}"
    server.node.log.peers.client_address = address
    return Client(address, on_retry=failures.append)


def freeze_first(monkeypatch, owner, name):
    """Let the first call of a function hang.  Return an event that is set when it does."""
    original = getattr(owner, name)
    is_frozen = asyncio.Event()

    async def frozen(*_):
        monkeypatch.setattr(owner, name, original)
        is_frozen.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(owner, name, frozen)
    return is_frozen


@pytest.mark.parametrize("moment", ["before the headers", "after a heartbeat"])
@run_by(serve)
async def test_reader_leaves_a_silent_stream(server, *, monkeypatch, moment):
    if moment == "before the headers":
        is_frozen = freeze_first(monkeypatch, consume.StartCheck, "check")
    else:
        is_frozen = freeze_first(monkeypatch, consume.BatchTail, "run")
        freeze_first(monkeypatch, heartbeats, "_send_for_ever")
    failures = []
    async with client_at(server, failures) as client, client.consume() as records:
        waiting = asyncio.ensure_future(anext(records))
        await is_frozen.wait()
        await server.node.append(b"new")
        assert (await waiting).value == b"new"
    assert "no heartbeat" in str(failures[0])


@pytest.mark.slow
@run_by(serve)
async def test_reader_keeps_a_live_stream(server):
    failures = []
    async with client_at(server, failures) as client, client.consume() as records:
        waiting = asyncio.ensure_future(anext(records))
        await until(lambda: server.node.waiting_count)
        await asyncio.wait([waiting], timeout=2 * TIMEOUT_S)
        await server.node.append(b"new")
        assert (await waiting).value == b"new"
    assert not failures


@run_by(serve)
async def test_only_a_stream_that_asks_gets_heartbeats(server):
    plain = server.log.ConsumeBatch(log_pb2.ConsumeBatchRequest())
    await plain.initial_metadata()
    asking = server.log.ConsumeBatch(log_pb2.ConsumeBatchRequest(wants_signs_of_life=True))
    for _ in range(3):
        assert await asking.read() == log_pb2.ConsumeBatchResponse(is_sign_of_life=True)
    await server.node.append(b"new")
    assert (await plain.read()).record_count == 1
    plain.cancel()
    asking.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("end", [None, "latest"])
@run_by(serve)
async def test_reader_gets_a_batch_that_holds_up_the_heartbeats(server, *, monkeypatch, end):
    def slow_heartbeats(write_all):
        async def write_slowly(messages):
            for message in map(encoded, messages):
                if len(message) > 100:
                    await is_prolonged.wait()
                await write_all([message])

        return heartbeats.heartbeats(write_slowly)

    def watch_delay(stream, timeout_s, late_s):
        is_explained = explains_delay(stream, timeout_s, late_s)
        if is_explained:
            is_prolonged.set()
        return is_explained

    # The batch arrives only on a stream that waits beyond its usual timeout.
    is_prolonged = asyncio.Event()
    explains_delay = streams.BatchStream._explains_delay
    monkeypatch.setattr(streams.BatchStream, "_explains_delay", watch_delay)
    monkeypatch.setattr(consume, "heartbeats", slow_heartbeats)
    monkeypatch.setattr(partition_reader, "HEARTBEAT_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(Line, "explains_delay", lambda *_: False)
    await server.node.append(bytes(200))
    async with client_at(server, []) as client:
        records = client.consume(end=end, record_timeout_s=0.7 * TIMEOUT_S)
        assert (await anext(records)).value == bytes(200)


@run_by(serve)
async def test_reader_does_without_runs_that_are_too_slow(server, *, monkeypatch):
    def slow_heartbeats(write_all):
        async def write_small(messages):
            for message in map(encoded, messages):
                if len(message) > 300:
                    await asyncio.Event().wait()
                await write_all([message])

        return heartbeats.heartbeats(write_small)

    monkeypatch.setattr(consume, "heartbeats", slow_heartbeats)
    monkeypatch.setattr(heartbeats, "INTERVAL_S", 60)
    monkeypatch.setattr(Line, "explains_delay", lambda *_: False)
    for _ in range(3):
        await server.node.append(bytes(200))
    failures = []
    async with client_at(server, failures) as client:
        records = client.consume(end="latest", record_timeout_s=TIMEOUT_S, outage_timeout_s=5)
        assert [record.offset async for record in records] == [0, 1, 2]
    assert failures
