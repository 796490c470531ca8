"""ProduceStream: order, pipelining, its limits, and how it ends."""

import asyncio
import logging
from random import Random
from typing import Any

import grpc
import grpc.aio
import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.base.config_names import KEY_INDEX
from distlog.server.common.limits import ServerLimits
from distlog.state.commands import ProducerStamp
from distlog.state.configs import TopicConfigs
from distlog.state.machine import DEFAULT_LIMITS
from distlog.state.results import AppendResult
from distlog.state.settings import TopicSettings
from tests.support.grpc_server import Serving, eventually, refusal, serve
from tests.support.running import run_by

NOT_LEADER = errors.NotLeader(leader_id="n2", leader_address="127.0.0.1:8410")


def request(record: bytes, **fields: Any) -> log_pb2.ProduceRequest:
    return log_pb2.ProduceRequest(record=record, **fields)


async def answers(stream: Any) -> list[int]:
    """Return the offsets of the remaining responses.  The stream must end without error."""
    return [response.offset async for response in stream]


async def round_trips(server: Serving, count: int = 10) -> None:
    """Let the server run its pending work, by making calls on the same connection."""
    for _ in range(count):
        await server.log.GetServers(log_pb2.GetServersRequest())


@run_by(serve)
async def test_parity_b10_produce_stream_yields_0_and_1(server: Serving) -> None:
    stream = server.log.ProduceStream(iter([request(b"first"), request(b"second")]))
    assert await answers(stream) == [0, 1]
    assert await stream.code() == grpc.StatusCode.OK
    stored = [held.block.frames[8:] for held in server.node.proposed]
    assert stored == [b"first", b"second"]


@run_by(serve)
async def test_empty_stream_ends_normally(server: Serving) -> None:
    assert await answers(server.log.ProduceStream(iter(()))) == []


@run_by(serve)
async def test_responses_keep_request_order(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceStream(iter([request(b"a"), request(b"b"), request(b"c")]))
    await server.node.until(lambda: len(server.node.held) == 3)
    for offset in (2, 1, 0):
        server.node.held[offset].future.set_result(AppendResult(offset, 1, False))
        await round_trips(server, 2)
    assert await answers(stream) == [0, 1, 2]


def held_count(server):
    """Return the number of records that were proposed, and wait for their answers."""
    held = server.node.proposed[-len(server.node.held) :] if server.node.held else ()
    return sum(each.block.record_count for each in held)


@run_by(serve, ServerLimits(shared_in_flight_count=100))
async def test_plain_stream_has_its_share_in_flight(server: Serving) -> None:
    server.node.holding = True
    values = [b"%d" % number for number in range(300)]
    stream = server.log.ProduceStream(map(request, values))
    await server.node.until(lambda: held_count(server) == 100)
    await round_trips(server)
    assert held_count(server) == 100
    server.node.holding = False
    server.node.release()
    assert await answers(stream) == list(range(300))
    assert server.node.frames() == values


@pytest.mark.parametrize("kind", ["producer", "condition"])
@run_by(serve)
async def test_checked_request_keeps_16_in_flight(server: Serving, *, kind: str) -> None:
    producer = await server.node.log.writes.open_producer()
    stamp = {"producer_id": producer.producer_id, "producer_epoch": producer.epoch}
    first = request(b"", **(stamp if kind == "producer" else {"expected_offset": 0}))
    server.node.holding = True
    stream = server.log.ProduceStream(iter([first] + [request(b"")] * 99))
    await server.node.until(lambda: held_count(server) == 16)
    await round_trips(server)
    assert held_count(server) == 16
    server.node.release(1)
    await server.node.until(lambda: held_count(server) == 99)
    server.node.holding = False
    server.node.release()
    assert await answers(stream) == list(range(100))


def drawn_request(random, number):
    fields = random.choice([{}, {}, {}, {"key": b"k"}, {"topic": "other"}, {"partition_count": 1}])
    return request(b"%d " % number + bytes(random.choice([0, 0, 0, 40_000])), **fields)


@pytest.mark.seeds(8, sample=2)
def test_joined_records_keep_their_offsets_and_end_at_a_refusal(seed: int) -> None:
    random = Random(seed)
    requests = [drawn_request(random, number) for number in range(300)]
    refused = random.randrange(100, 300)
    requests[refused].topic = "nowhere"

    async def story(server: Serving) -> None:
        await server.node.create("other")
        server.node.holding = True
        stream = server.log.ProduceStream(iter(requests))
        await server.node.until(lambda: held_count(server) == refused)
        await round_trips(server)
        server.node.release()
        for sent in requests[:refused]:
            offset = (await stream.read()).offset
            read = log_pb2.ConsumeRequest(topic=sent.topic, offset=offset)
            stored = await server.log.Consume(read)
            assert (stored.record, stored.key) == (sent.record, sent.key)
        assert isinstance((await refusal(stream.read())).error, errors.TopicNotFound)
        assert server.node.high_watermark() + server.node.high_watermark("other") == refused

    serve(story)


@run_by(serve, ServerLimits(shared_in_flight_count=50))
async def test_misplaced_key_refuses_no_earlier_request(server: Serving) -> None:
    # The cluster level rises with the first entries.
    await server.node.append(b"first")
    indexed = TopicSettings(configs=TopicConfigs(((KEY_INDEX, "true"),)))
    admin = server.node.log.admin
    await admin.create_topic("t", DEFAULT_LIMITS, partition_count=12, settings=indexed)
    # The key "k" belongs to partition 8, and "id" to partition 7.
    keys = [b"k"] * 54 + [b"id"]
    server.node.holding = True
    stream = server.log.ProduceStream()
    for key in keys:
        await stream.write(request(b"", topic="t", partition=8, key=key))
    await server.node.until(lambda: held_count(server) == 50)
    await round_trips(server)
    # The last requests are waiting, so the node reads them in one step, behind a backlog.
    server.node.release(10)
    await server.node.until(lambda: len(server.node.appends.arguments) > len(server.node.proposed))
    server.node.release()
    assert [(await stream.read()).offset for _ in range(54)] == list(range(54))
    assert "belongs to partition 7" in str((await refusal(stream.read())).error)


@run_by(serve, ServerLimits(shared_in_flight_count=0))
async def test_at_most_16_requests_are_in_flight(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceStream(iter([request(b"%d" % number) for number in range(40)]))
    await server.node.until(lambda: len(server.node.held) == 16)
    await round_trips(server)
    assert len(server.node.held) == 16
    server.node.release(1)
    await server.node.until(lambda: len(server.node.proposed) == 17)
    await round_trips(server)
    assert len(server.node.held) == 16
    server.node.holding = False
    server.node.release()
    assert await answers(stream) == list(range(40))


@run_by(serve, ServerLimits(stream_in_flight_size_max=1000))
async def test_in_flight_bytes_are_limited(server: Serving) -> None:
    server.node.holding = True
    records = [bytes(400), bytes(400), bytes(5000), bytes(10)]
    stream = server.log.ProduceStream(iter([request(record) for record in records]))
    for proposed in (2, 3, 4):
        await server.node.until(lambda proposed=proposed: len(server.node.proposed) == proposed)
        await round_trips(server)
        assert len(server.node.proposed) == proposed
        server.node.release()
    assert await answers(stream) == [0, 1, 2, 3]


@run_by(serve)
async def test_refusal_ends_stream_after_earlier_responses(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceStream()
    for record in (b"a", b"b"):
        await stream.write(request(record))
    await server.node.until(lambda: len(server.node.held) == 2)
    server.node.appends.refuse(NOT_LEADER, once=True)
    for record in (b"refused", b"later"):
        await stream.write(request(record))
    await round_trips(server)
    server.node.release()
    assert [(await stream.read()).offset for _ in range(2)] == [0, 1]
    refused = await refusal(stream.read())
    assert isinstance(refused.error, errors.NotLeader)
    assert refused.error.leader_address == "127.0.0.1:8410"
    assert [held.block.frames[8:] for held in server.node.proposed] == [b"a", b"b"]
    # Two requests got responses.  The refusal is the stream's own status.
    answered = server.listener.answered["log.v1.Log.ProduceStream"]
    assert (answered.codes["OK"], answered.durations.count) == (2, 2)
    ended = server.listener.calls.ended["log.v1.Log.ProduceStream"].codes
    assert (ended["FAILED_PRECONDITION"], ended["OK"]) == (1, 0)


@pytest.mark.parametrize(
    ("bad", "error"),
    [
        (request(bytes(101)), errors.RecordTooLarge),
        (request(b"x", topic="typo"), errors.TopicNotFound),
        (request(b"x", sequence=4), errors.InvalidRequest),
    ],
    ids=["too large", "unknown topic", "half a stamp"],
)
@run_by(serve, ServerLimits(record_size_max=100))
async def test_bad_request_ends_stream_and_later_writes(
    server: Serving, *, bad: log_pb2.ProduceRequest, error: type[errors.DistlogError]
) -> None:
    stream = server.log.ProduceStream(iter([request(b"good"), bad, request(b"later")]))
    assert (await stream.read()).offset == 0
    assert isinstance((await refusal(stream.read())).error, error)
    assert len(server.node.proposed) == server.node.high_watermark() == 1


@run_by(serve)
async def test_garbage_ends_stream_with_clear_error(server: Serving) -> None:
    call = server.channel.stream_stream("/log.v1.Log/ProduceStream")
    refused = await refusal(call(iter([b"\xff\xff\xff"])).read())
    assert isinstance(refused.error, errors.InvalidRequest)


def test_late_failure_ends_stream_with_its_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def body(server: Serving) -> None:
        server.node.holding = True
        stream = server.log.ProduceStream()
        for record in (b"a", b"b", b"c"):
            await stream.write(request(record))
        await server.node.until(lambda: len(server.node.held) == 3)
        held = server.node.held
        held[0].future.set_result(AppendResult(0, 1, False))
        for lost in held[1:]:
            lost.future.set_exception(errors.OutcomeUnknown(cause="leadership was lost"))
        assert (await stream.read()).offset == 0
        assert isinstance((await refusal(stream.read())).error, errors.OutcomeUnknown)

    with caplog.at_level(logging.ERROR):
        serve(body)
    # Nothing retrieved the third request's error, and that must not be logged.
    assert caplog.records == []


MOVING = errors.ShardUnavailable(shard=0, problem="the partition moves", retry_delay_s=0.1)
NOT_FOUND = errors.TopicNotFound("default")
MISMATCH = errors.OffsetMismatch(expected=0, actual=1)
UNKNOWN = errors.OutcomeUnknown(cause="leadership was lost")
STORED = AppendResult(0, 1, False)


@pytest.mark.parametrize(
    ("first", "last", "expected"),
    [
        (MOVING, STORED, errors.OutcomeUnknown),
        (NOT_FOUND, STORED, errors.OutcomeUnknown),
        (NOT_FOUND, UNKNOWN, errors.OutcomeUnknown),
        (NOT_FOUND, NOT_FOUND, errors.TopicNotFound),
        (MISMATCH, STORED, errors.OffsetMismatch),
    ],
)
@run_by(serve)
async def test_late_refusal_hides_no_stored_request(
    server: Serving, *, first: Exception, last: Any, expected: type
) -> None:
    server.node.holding = True
    stream = server.log.ProduceStream(iter([request(b"a"), request(b"b"), request(b"c")]))
    await server.node.until(lambda: len(server.node.held) == 3)
    futures = [held.future for held in server.node.held]
    futures[0].set_exception(first)
    futures[1].set_exception(first)
    await round_trips(server)
    if not futures[2].cancelled():
        (futures[2].set_result if last is STORED else futures[2].set_exception)(last)
    assert isinstance((await refusal(stream.read())).error, expected)


@run_by(serve, ServerLimits(write_timeout_s=0.05))
async def test_each_response_has_a_deadline(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceStream(iter([request(b"a")]))
    refused = await refusal(stream.read())
    assert isinstance(refused.error, errors.OutcomeUnknown)


def test_client_disconnect_stops_stream(caplog: pytest.LogCaptureFixture) -> None:
    async def body(server: Serving) -> None:
        server.node.holding = True
        stream = server.log.ProduceStream()
        for _ in range(3):
            await stream.write(request(b"x"))
        await server.node.until(lambda: len(server.node.held) == 3)
        stream.cancel()
        await asyncio.wait([held.future for held in server.node.held], timeout=10)
        assert all(held.future.cancelled() for held in server.node.held)

    with caplog.at_level(logging.ERROR):
        serve(body)
    assert caplog.records == []


@run_by(serve)
async def test_immediate_disconnect_stops_stream(server: Serving) -> None:
    stream = server.log.ProduceStream()
    await stream.write(request(b"x"))
    assert (await stream.read()).offset == 0
    stream.cancel()
    await round_trips(server)
    assert (await server.log.Produce(request(b"y"))).offset == 1


@run_by(serve)
async def test_stream_carries_producer_stamps(server: Serving) -> None:
    producer_id = (await server.node.log.writes.open_producer()).producer_id
    for _ in range(2):
        await server.node.log.writes.open_producer(producer_id)
    stream = server.log.ProduceStream(
        iter(
            [
                request(b"a", producer_id=producer_id, producer_epoch=2, sequence=0),
                request(b"b", producer_id=producer_id, producer_epoch=2, sequence=1),
                request(b"a", producer_id=producer_id, producer_epoch=2, sequence=0),
            ]
        )
    )
    found = [(response.offset, response.duplicate) async for response in stream]
    assert found == [(0, False), (1, False), (0, True)]
    assert server.node.proposed[1].producer == ProducerStamp(producer_id, 2, 1)


@run_by(serve)
async def test_stop_answers_in_flight_requests_first(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceStream()
    await stream.write(request(b"in flight"))
    await server.node.until(lambda: len(server.node.held) == 1)
    stopping = asyncio.ensure_future(server.listener.stop(timeout_s=20))
    # The stop has begun, so new calls are refused.
    refused = await refusal(server.log.Produce(request(b"new")))
    assert isinstance(refused.error, errors.ShuttingDown)
    server.node.release()
    assert (await stream.read()).offset == 0
    refused = await refusal(stream.read())
    assert refused.code == grpc.StatusCode.UNAVAILABLE
    assert isinstance(refused.error, errors.ShuttingDown)
    await stopping


@run_by(serve)
async def test_cancelled_backlog_frees_its_budget(server: Serving, *, caplog) -> None:
    server.node.holding = True
    stream = server.log.ProduceStream(iter([request(b"")] * 100))
    await server.node.until(lambda: held_count(server) == 100)
    server.node.held[-1].future.set_exception(errors.OutcomeUnknown("the leader has changed"))
    stream.cancel()
    await eventually(lambda: not server.listener.calls.running_count)
    assert (server.listener.budget.size, server.listener.budget.holder_count) == (0, 0)
    server.node.held.clear()
    server.node.appends.arguments.clear()
    assert not caplog.records
