"""ProduceBatch: blocks are checked, written atomically and answered in order.

A refused block does not end the stream.
"""

import asyncio
import logging
from typing import Any

import grpc
import grpc.aio
import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.api.status import CODES, error_from_message
from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    ATTRIBUTE_STRUCTURED,
    HEADER,
    PREFIX,
    Block,
    crc32c,
    kafka_timestamp_ms,
)
from distlog.records.kafka.packing import packed
from distlog.server.common.limits import ServerLimits
from distlog.state.commands import ProducerStamp
from distlog.state.results import AppendResult
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.kafka_batches import ZSTD, kafka_batch
from tests.support.running import run_by
from tests.unit.server.grpc.producing import answers, request, round_trips

METHOD = "log.v1.Log.ProduceBatch"
NOT_LEADER = errors.NotLeader(leader_id="n2", leader_address="127.0.0.1:8410")


def error_of(response: log_pb2.ProduceBatchResponse) -> errors.DistlogError:
    assert response.HasField("error")
    return error_from_message(response.error)


def stored(server: Serving) -> list[list[bytes]]:
    return [list(batch.records()) for batch in server.node.batches()]


# --- Compression ----------------------------------------------------------------------------------


@run_by(serve)
async def test_compressed_block_is_stored_with_node_time(server: Serving) -> None:
    values = [b"a long value" * 10] * 50
    sent = packed(Block.from_records(values), "zstd")
    stream = server.log.ProduceBatch(iter([log_pb2.ProduceBatchRequest(block=sent.encode())]))
    assert await answers(stream) == [(0, 50)]
    (batch,) = server.node.batches()
    assert (batch.attributes, batch.record_count) == (ATTRIBUTE_KAFKA, 50)
    assert kafka_timestamp_ms(batch.frames) == server.node.clock.now_ms


@run_by(serve, ServerLimits(record_size_max=1 << 20))
async def test_unreadable_compressed_block_is_refused(server: Serving) -> None:
    from_the_future = Block.from_kafka(kafka_batch([b"x"], server.node.clock.now_ms + 7_200_000))
    with_producer = Block.from_kafka(kafka_batch([b"x"], -1, producer=(7, 0, 0)))
    broken = bytearray(kafka_batch([b"x"] * 99, -1, codec=ZSTD))
    broken[-1] ^= 1
    too_large = packed(Block.from_records([bytes(2 << 20)]), "gzip")
    blocks = (from_the_future, with_producer, Block.from_kafka(bytes(broken)), too_large)
    requests = [log_pb2.ProduceBatchRequest(block=block.encode()) for block in blocks]
    refused = [error_of(each) async for each in server.log.ProduceBatch(iter(requests))]
    assert [type(error) for error in refused] == [errors.InvalidRequest] * 3 + [
        errors.RecordTooLarge
    ]
    assert server.node.batches() == []


# --- Records instead of a block ---


@run_by(serve)
async def test_records_keep_nulls_and_times(server: Serving) -> None:
    null = log_pb2.Header(name="h", is_null=True)
    records = [
        log_pb2.NewRecord(key=b"k", is_null=True),
        log_pb2.NewRecord(value=b"", headers=[null], timestamp_ms=0),
    ]
    plain = [log_pb2.NewRecord(value=b"v")]
    requests = [log_pb2.ProduceBatchRequest(records=each) for each in (records, plain)]
    assert await answers(server.log.ProduceBatch(iter(requests))) == [(0, 2), (2, 1)]
    await server.log.Produce(log_pb2.ProduceRequest(record=b"w", headers=[null]))
    read = [await server.log.Consume(log_pb2.ConsumeRequest(offset=n)) for n in range(4)]
    assert [(each.is_null, each.record, list(each.headers)) for each in read] == [
        (True, b"", []),
        (False, b"", [null]),
        (False, b"v", []),
        (False, b"w", [null]),
    ]
    assert [each.timestamp_ms for each in read[:2]] == [server.node.clock.now_ms, 0]
    batches = server.node.batches()
    assert [each.attributes for each in batches[:2]] == [ATTRIBUTE_KAFKA, ATTRIBUTE_STRUCTURED]


@run_by(serve, ServerLimits(record_size_max=1000))
async def test_invalid_records_are_refused(server: Serving) -> None:
    new = log_pb2.NewRecord
    block = Block.from_records([b"x"]).encode()
    wrong: dict[str, dict[str, Any]] = {
        "not both": {"records": [new()], "block": block},
        "needs records": {"block": block, "expected_offset": 0},
        "at most 1000": {"records": [new()] * 1001},
        "beside a value": {"records": [new(value=b"v", is_null=True)]},
        "not a time": {"records": [new(timestamp_ms=-2)]},
        "ahead of": {"records": [new(timestamp_ms=server.node.clock.now_ms + 7_200_000)]},
        "the limit is": {"records": [new(value=bytes(2000), timestamp_ms=0)]},
    }
    requests = [log_pb2.ProduceBatchRequest(**fields) for fields in wrong.values()]
    refused = [str(error_of(each)) async for each in server.log.ProduceBatch(iter(requests))]
    for words, error in zip(wrong, refused, strict=True):
        assert words in error
    assert server.node.batches() == []


# --- Writing --------------------------------------------------------------------------------------


@run_by(serve)
async def test_lone_block_becomes_one_batch(server: Serving) -> None:
    requests = [request(b"a", b"", b"ccc"), request(b"d"), request(b"e", b"f")]
    stream = server.log.ProduceBatch()
    found = []
    # One at a time, because blocks that share an entry become one batch.
    for each in requests:
        await stream.write(each)
        response = await stream.read()
        found.append((response.base_offset, response.record_count))
    await stream.done_writing()
    assert found == [(0, 3), (3, 1), (4, 2)]
    assert await stream.read() is grpc.aio.EOF
    assert await stream.code() == grpc.StatusCode.OK
    assert stored(server) == [[b"a", b"", b"ccc"], [b"d"], [b"e", b"f"]]
    # Three requests were measured, and each of them took some time.
    answered = server.listener.answered[METHOD]
    assert (answered.codes["OK"], answered.durations.count) == (3, 3)
    assert answered.durations.total > 0


@run_by(serve)
async def test_a_block_is_stored_as_it_was_framed(server: Serving) -> None:
    record = log_pb2.Record(key=b"k", value=b"v").SerializeToString()
    block = Block.from_records([record, record], ATTRIBUTE_STRUCTURED)
    sent = log_pb2.ProduceBatchRequest(block=block.encode())
    await answers(server.log.ProduceBatch(iter([sent])))
    (batch,) = server.node.batches()
    assert (batch.frames, batch.data_crc32c) == (block.frames, block.data_crc32c)
    assert batch.attributes == ATTRIBUTE_STRUCTURED
    for offset in (0, 1):
        response = await server.log.Consume(log_pb2.ConsumeRequest(offset=offset))
        assert (response.key, response.record) == (b"k", b"v")


@run_by(serve)
async def test_malformed_record_is_read_as_plain_value(server: Serving) -> None:
    sent = request(b"\xff\xff", attributes=ATTRIBUTE_STRUCTURED)
    assert await answers(server.log.ProduceBatch(iter([sent]))) == [(0, 1)]
    response = await server.log.Consume(log_pb2.ConsumeRequest(offset=0))
    assert (response.record, response.HasField("key")) == (b"\xff\xff", False)


@run_by(serve)
async def test_empty_stream_ends_normally(server: Serving) -> None:
    assert await answers(server.log.ProduceBatch(iter(()))) == []


@run_by(serve)
async def test_stream_carries_topics_and_producer_stamps(server: Serving) -> None:
    producer_id = (await server.node.log.writes.open_producer()).producer_id
    for _ in range(2):
        await server.node.log.writes.open_producer(producer_id)
    stamp = {"producer_id": producer_id, "producer_epoch": 2}
    stream = server.log.ProduceBatch(
        iter(
            [
                request(b"a", b"b", **stamp, sequence=0),
                request(b"c", **stamp, sequence=1),
                request(b"a", b"b", **stamp, sequence=0),
            ]
        )
    )
    found = [(each.base_offset, each.record_count, each.duplicate) async for each in stream]
    assert found == [(0, 2, False), (2, 1, False), (0, 2, True)]
    assert server.node.proposed[1].producer == ProducerStamp(producer_id, 2, 1)


# --- Limits ---------------------------------------------------------------------------------------


@run_by(serve)
async def test_responses_keep_request_order(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceBatch(iter([request(b"%d" % number) for number in range(3)]))
    await server.node.until(lambda: len(server.node.held) == 3)
    for offset in (2, 1, 0):
        server.node.held[offset].future.set_result(AppendResult(offset, 1, False))
        await round_trips(server, 2)
    assert await answers(stream) == [(0, 1), (1, 1), (2, 1)]


@run_by(serve)
async def test_at_most_16_blocks_are_in_flight(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceBatch(iter([request(b"%d" % number) for number in range(40)]))
    await server.node.until(lambda: len(server.node.held) == 16)
    await round_trips(server)
    assert len(server.node.held) == 16
    server.node.release(1)
    await server.node.until(lambda: len(server.node.proposed) == 17)
    await round_trips(server)
    assert len(server.node.held) == 16
    server.node.holding = False
    server.node.release()
    assert await answers(stream) == [(number, 1) for number in range(40)]


@run_by(serve, ServerLimits(shared_in_flight_count=40))
async def test_streams_share_the_room_for_further_partitions(server: Serving) -> None:
    await server.cluster.CreateTopic(log_pb2.CreateTopicRequest(topic="t", partition_count=4))
    requests = [request(b"x", topic="t", partition=number % 4) for number in range(60)]
    server.node.holding = True
    streams = []
    for count in (40, 40 + 20, 40 + 20 + 16):
        streams.append(server.log.ProduceBatch(iter(requests)))
        await server.node.until(lambda count=count: len(server.node.held) >= count)
        await round_trips(server)
        assert len(server.node.held) == count
    server.node.holding = False
    server.node.release()
    assert [len(await answers(each)) for each in streams] == [60, 60, 60]


@run_by(serve, ServerLimits(stream_in_flight_size_max=1000))
async def test_in_flight_bytes_are_limited(server: Serving) -> None:
    server.node.holding = True
    records = [bytes(400), bytes(400), bytes(5000), bytes(10)]
    stream = server.log.ProduceBatch(iter([request(record) for record in records]))
    for proposed in (2, 3, 4):
        await server.node.until(lambda proposed=proposed: len(server.node.proposed) == proposed)
        await round_trips(server)
        assert len(server.node.proposed) == proposed
        server.node.release()
    assert await answers(stream) == [(number, 1) for number in range(4)]


@run_by(serve, ServerLimits(batch_size_max=200))
async def test_batch_size_limit_is_exact(server: Serving) -> None:
    fits = request(bytes(84), bytes(100))
    larger = request(bytes(85), bytes(100))
    stream = server.log.ProduceBatch(iter([fits, larger]))
    assert (await stream.read()).record_count == 2
    error = error_of(await stream.read())
    assert isinstance(error, errors.InvalidRequest)
    assert (error.field, "201 bytes, at most 200" in error.problem) == ("block", True)


@run_by(serve, ServerLimits(batch_size_max=200, record_size_max=300))
async def test_a_single_record_may_be_larger_than_a_batch(server: Serving) -> None:
    stream = server.log.ProduceBatch(iter([request(bytes(300)), request(bytes(301))]))
    assert (await stream.read()).record_count == 1
    assert isinstance(error_of(await stream.read()), errors.RecordTooLarge)


def test_largest_batch_fits_into_a_message() -> None:
    async def body(server: Serving) -> None:
        # Empty records have the most length prefixes for their size.
        count = server_limits.batch_size_max // 8
        frames = bytes(8 * count)
        block = Block(0, crc32c(frames), count, bytes(4 * count), frames)
        sent = log_pb2.ProduceBatchRequest(block=block.encode())
        (response,) = [each async for each in server.log.ProduceBatch(iter([sent]))]
        assert response.record_count == count

    server_limits = ServerLimits()
    serve(body, server_limits)


# --- Refusals -------------------------------------------------------------------------------------


def damaged(block: bytes, position: int) -> bytes:
    return block[:position] + bytes([block[position] ^ 1]) + block[position + 1 :]


GOOD = Block.from_records([b"abc", b"defg"]).encode()
TWO_LENGTHS = HEADER.size + 8
BAD_BLOCKS = {
    "none": b"",
    "torn header": GOOD[:5],
    "torn": GOOD[:-1],
    "longer": GOOD + b"x",
    "no record": HEADER.pack(0, 0, 0, 0, 0),
    "record count": damaged(GOOD, 0),
    "attribute": damaged(GOOD, 5),
    "checksum": damaged(GOOD, 8),
    "length": damaged(GOOD, HEADER.size),
    "prefix": damaged(GOOD, TWO_LENGTHS),
    "data": damaged(GOOD, TWO_LENGTHS + PREFIX.size),
}


@pytest.mark.parametrize("block", BAD_BLOCKS.values(), ids=BAD_BLOCKS.keys())
@run_by(serve)
async def test_damaged_block_fails_and_next_is_written(server: Serving, *, block: bytes) -> None:
    requests = [log_pb2.ProduceBatchRequest(block=block), request(b"next")]
    stream = server.log.ProduceBatch(iter(requests))
    refused, written = [each async for each in stream]
    error = error_of(refused)
    assert isinstance(error, errors.InvalidRequest)
    assert error.field == "block"
    assert (written.base_offset, written.record_count) == (0, 1)
    assert stored(server) == [[b"next"]]


@pytest.mark.parametrize(
    ("bad", "error"),
    [
        (request(bytes(10), bytes(101)), errors.RecordTooLarge),
        (request(b"x", topic="typo"), errors.TopicNotFound),
        (request(b"x", topic="t" * 250), errors.InvalidRequest),
        (request(b"x", sequence=4), errors.InvalidRequest),
    ],
    ids=["too large", "unknown topic", "long topic", "half a stamp"],
)
@run_by(serve, ServerLimits(record_size_max=100))
async def test_stream_continues_after_refused_block(
    server: Serving, *, bad: log_pb2.ProduceBatchRequest, error: type[errors.DistlogError]
) -> None:
    stream = server.log.ProduceBatch(iter([request(b"good"), bad, request(b"later")]))
    found = [each async for each in stream]
    assert [each.HasField("error") for each in found] == [False, True, False]
    assert isinstance(error_of(found[1]), error)
    assert found[2].base_offset == 1
    assert server.listener.calls.refused[error.reason] == 1
    codes = server.listener.answered[METHOD].codes
    assert {code: count for code, count in codes.items() if count} == {
        "OK": 2,
        CODES[error].name: 1,
    }
    assert server.listener.answered[METHOD].durations.count == 3


@run_by(serve)
async def test_garbage_gets_error_response(server: Serving) -> None:
    call = server.channel.stream_stream("/log.v1.Log/ProduceBatch")
    stream = call(iter([b"\xff\xff\xff", b"\x0a\x01\xff", request(b"x").SerializeToString()]))
    found = [log_pb2.ProduceBatchResponse.FromString(each) async for each in stream]
    for response in found[:2]:
        error = error_of(response)
        assert isinstance(error, errors.InvalidRequest)
        assert "generate the client" in error.problem
    assert found[2].record_count == 1


@run_by(serve)
async def test_refusal_has_same_details_as_status(server: Serving) -> None:
    server.node.appends.refuse(NOT_LEADER, once=True)
    (response,) = [each async for each in server.log.ProduceBatch(iter([request(b"x")]))]
    error = error_of(response)
    assert isinstance(error, errors.NotLeader)
    assert error.leader_address == "127.0.0.1:8410"
    assert response.error.code == grpc.StatusCode.FAILED_PRECONDITION.value[0]
    assert (response.error.reason, response.error.text) == ("NOT_LEADER", str(NOT_LEADER))


@run_by(serve)
async def test_refusal_waits_for_earlier_responses(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceBatch()
    await stream.write(request(b"a"))
    await server.node.until(lambda: len(server.node.held) == 1)
    server.node.appends.refuse(NOT_LEADER, once=True)
    await stream.write(request(b"refused"))
    await stream.write(request(b"b"))
    await server.node.until(lambda: len(server.node.held) == 2)
    server.node.release()
    await stream.done_writing()
    found = [each async for each in stream]
    assert [each.HasField("error") for each in found] == [False, True, False]
    assert [found[0].base_offset, found[2].base_offset] == [0, 1]


@run_by(serve, ServerLimits(shared_in_flight_count=16))
async def test_unread_refusals_count_as_in_flight(server: Serving) -> None:
    server.node.holding = True
    bad = request(b"x", topic="typo")
    stream = server.log.ProduceBatch(iter([request(b"a"), *[bad] * 100]))
    await server.node.until(lambda: len(server.node.held) == 1)
    while server.node.appends.count < 16:
        await round_trips(server, 1)
    await round_trips(server)
    # The first request has no response yet, so the later ones have none either.
    assert server.node.appends.count == 16
    server.node.release()
    assert len([each async for each in stream]) == 101


@run_by(serve)
async def test_late_failure_gets_error_response(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceBatch(iter([request(b"%d" % number) for number in range(3)]))
    await server.node.until(lambda: len(server.node.held) == 3)
    futures = [held.future for held in server.node.held]
    futures[0].set_result(AppendResult(0, 1, False))
    futures[1].set_exception(errors.OutcomeUnknown(cause="leadership was lost"))
    futures[2].set_exception(errors.OutOfSequence(9, 1, 2))
    found = [each async for each in stream]
    assert found[0].base_offset == 0
    assert isinstance(error_of(found[1]), errors.OutcomeUnknown)
    assert isinstance(error_of(found[2]), errors.OutOfSequence)


@run_by(serve, ServerLimits(write_timeout_s=0.05))
async def test_each_response_has_a_deadline(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceBatch(iter([request(b"a"), request(b"b")]))
    found = [error_of(each) async for each in stream]
    assert [type(error) for error in found] == [errors.OutcomeUnknown] * 2


# --- How it ends ---


def test_bug_ends_stream_with_incident_id(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def body(server: Serving) -> None:
        for mistake in (ZeroDivisionError(), errors.DiskFailed("path", "write", "problem")):
            server.node.holding = True
            stream = server.log.ProduceBatch(iter([request(b"a")]))
            await server.node.until(lambda: len(server.node.held) == 1)
            server.node.held.pop().future.set_exception(mistake)
            assert isinstance((await refusal(stream.read())).error, errors.InternalError)

    with caplog.at_level(logging.ERROR):
        serve(body)
    assert len(caplog.records) == 2


def test_client_disconnect_stops_stream(caplog: pytest.LogCaptureFixture) -> None:
    async def body(server: Serving) -> None:
        server.node.holding = True
        stream = server.log.ProduceBatch()
        for _ in range(3):
            await stream.write(request(b"x"))
        await server.node.until(lambda: len(server.node.held) == 3)
        await stream.write(request(b"x", topic="typo"))
        while server.node.appends.count < 4:
            await round_trips(server, 1)
        stream.cancel()
        await asyncio.wait([held.future for held in server.node.held], timeout=10)
        assert all(held.future.cancelled() for held in server.node.held)

    with caplog.at_level(logging.ERROR):
        serve(body)
    assert caplog.records == []


@run_by(serve)
async def test_stop_answers_in_flight_blocks_first(server: Serving) -> None:
    server.node.holding = True
    stream = server.log.ProduceBatch()
    await stream.write(request(b"in flight"))
    await server.node.until(lambda: len(server.node.held) == 1)
    stopping = asyncio.ensure_future(server.listener.stop(timeout_s=20))
    refused = await refusal(server.log.Produce(log_pb2.ProduceRequest(record=b"new")))
    assert isinstance(refused.error, errors.ShuttingDown)
    server.node.release()
    assert (await stream.read()).base_offset == 0
    refused = await refusal(stream.read())
    assert refused.code == grpc.StatusCode.UNAVAILABLE
    assert isinstance(refused.error, errors.ShuttingDown)
    await stopping
