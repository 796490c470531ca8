"""Produce, Consume, OpenProducer and GetServers: their results and their errors."""

import asyncio
import logging
from collections.abc import Awaitable
from typing import Any

import grpc
import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.client import Client
from distlog.cluster.reads.status import MemberStatus
from distlog.records.block import ATTRIBUTE_STRUCTURED
from distlog.server.common.limits import MIB, ServerLimits
from distlog.state.commands import ProducerStamp
from tests.support.grpc_server import INCIDENT_BYTES, Serving, refusal, serve
from tests.support.one_node import TIMESTAMP_MS
from tests.support.running import run_by

SHORT_S = 0.05


def produce(record: bytes = b"", **fields: Any) -> log_pb2.ProduceRequest:
    return log_pb2.ProduceRequest(record=record, **fields)


def consume(offset: int = 0, **fields: Any) -> log_pb2.ConsumeRequest:
    return log_pb2.ConsumeRequest(offset=offset, **fields)


@run_by(serve)
async def test_parity_b10_unary_round_trip(server: Serving) -> None:
    assert (await server.log.Produce(produce(b"hello"))).offset == 0
    server.node.clock.now_ms += 1
    assert (await server.log.Produce(produce(b"world!!!"))).offset == 1
    for offset, record in enumerate((b"hello", b"world!!!")):
        response = await server.log.Consume(consume(offset))
        assert response == log_pb2.ConsumeResponse(
            record=record, offset=offset, timestamp_ms=TIMESTAMP_MS + offset
        )


@run_by(serve)
async def test_parity_b11_past_end_is_out_of_range(server: Serving) -> None:
    await server.node.append(b"hello")
    refused = await refusal(server.log.Consume(consume(1)))
    assert refused.code == grpc.StatusCode.OUT_OF_RANGE
    assert refused.text == "offset 1 is not in [0, 1): choose one in that range"
    assert isinstance(refused.error, errors.OffsetOutOfRange)
    assert refused.error.fields() == {"offset": 1, "start_offset": 0, "high_watermark": 1}


@run_by(serve)
async def test_an_empty_log_has_no_record_at_offset_0(server: Serving) -> None:
    refused = await refusal(server.log.Consume(consume(0)))
    assert isinstance(refused.error, errors.OffsetOutOfRange)
    assert refused.error.high_watermark == 0


@run_by(serve)
async def test_an_empty_record_is_a_record(server: Serving) -> None:
    assert (await server.log.Produce(produce(b""))).offset == 0
    response = await server.log.Consume(consume(0))
    assert (response.record, response.offset) == (b"", 0)


@run_by(serve)
async def test_a_plain_record_is_stored_as_its_value(server: Serving) -> None:
    await server.log.Produce(produce(b"hello"))
    (batch,) = server.node.batches()
    assert batch.attributes == 0
    assert batch.frames == b"\x05\0\0\0\0\0\0\0hello"


@pytest.mark.parametrize(
    "beside",
    [
        {"key": b"k"},
        {"key": b""},
        {"headers": [log_pb2.Header(name="a", value=b"1"), log_pb2.Header(name="a", value=b"2")]},
        {"key": b"k", "headers": [log_pb2.Header(name="trace", value=b"\xff")]},
    ],
    ids=["key", "empty key", "headers", "both"],
)
@run_by(serve)
async def test_key_and_headers_come_back_beside_the_value(
    server: Serving, *, beside: dict[str, Any]
) -> None:
    await server.log.Produce(produce(b"value", **beside))
    assert server.node.batches()[0].attributes == ATTRIBUTE_STRUCTURED
    response = await server.log.Consume(consume(0))
    assert response == log_pb2.ConsumeResponse(
        record=b"value", offset=0, timestamp_ms=TIMESTAMP_MS, **beside
    )


@run_by(serve)
async def test_any_record_of_batch_can_be_read(server: Serving) -> None:
    await server.node.append(b"before")
    await server.node.append(b"", b"a", b"", b"bcd", b"")
    found = [(await server.log.Consume(consume(offset))).record for offset in range(1, 6)]
    assert found == [b"", b"a", b"", b"bcd", b""]


@run_by(serve)
async def test_empty_topic_name_means_default(server: Serving) -> None:
    await server.node.create("other")
    await server.log.Produce(produce(b"in default"))
    await server.log.Produce(produce(b"in other", topic="other"))
    assert (await server.log.Consume(consume(0, topic="default"))).record == b"in default"
    assert (await server.log.Consume(consume(0, topic="other"))).record == b"in other"


@run_by(serve)
async def test_an_unknown_topic_is_not_found(server: Serving) -> None:
    for call in (
        server.log.Produce(produce(b"x", topic="typo")),
        server.log.Consume(consume(0, topic="typo")),
        server.cluster.DescribeTopic(log_pb2.DescribeTopicRequest(topic="typo")),
    ):
        refused = await refusal(call)
        assert refused.code == grpc.StatusCode.NOT_FOUND
        assert isinstance(refused.error, errors.TopicNotFound)
        assert refused.error.topic == "typo"


@run_by(serve)
async def test_name_longer_than_trailer_keeps_details(server: Serving) -> None:
    refused = await refusal(server.log.Consume(consume(0, topic="é" * 100_000)))
    assert refused.code == grpc.StatusCode.INVALID_ARGUMENT
    assert isinstance(refused.error, errors.InvalidRequest)
    assert refused.error.field == "topic"


@pytest.mark.parametrize("size_max", [1 * MIB, 16 * MIB], ids=["default", "configured"])
def test_record_size_limit_is_exact(size_max: int) -> None:
    async def body(server: Serving) -> None:
        assert (await server.log.Produce(produce(bytes(size_max)))).offset == 0
        assert (await server.log.Consume(consume(0))).record == bytes(size_max)
        refused = await refusal(server.log.Produce(produce(bytes(size_max + 1))))
        assert refused.code == grpc.StatusCode.INVALID_ARGUMENT
        assert isinstance(refused.error, errors.RecordTooLarge)
        assert refused.error.fields() == {"size": size_max + 1, "size_max": size_max}
        assert len(server.node.proposed) == 1

    serve(body, ServerLimits(record_size_max=size_max))


@run_by(serve, ServerLimits(record_size_max=100))
async def test_key_and_headers_count_for_the_record_limit(server: Serving) -> None:
    refused = await refusal(server.log.Produce(produce(bytes(90), key=bytes(10))))
    assert isinstance(refused.error, errors.RecordTooLarge)
    assert refused.error.size == 104


@run_by(serve)
async def test_transport_refuses_oversized_message(server: Serving) -> None:
    refused = await refusal(server.log.Produce(produce(bytes(12 * MIB))))
    assert refused.code == grpc.StatusCode.RESOURCE_EXHAUSTED
    # Without details, a client treats the write's outcome as unknown.
    assert refused.error is None


@run_by(serve)
async def test_client_learns_limit_if_transport_refuses(server: Serving) -> None:
    address = f"127.0.0.1:{server.port}"
    async with Client(address) as client:
        for size in (2 * MIB, 13 * MIB, 65 * MIB):
            with pytest.raises(errors.RecordTooLarge) as refused:
                await client.produce(bytes(size))
            assert refused.value.size_max == 1 * MIB
        producer = await client.producer()
        with pytest.raises(errors.RecordTooLarge) as refused:
            await producer.produce(bytes(13 * MIB))
        assert refused.value.size_max == 1 * MIB
    assert not server.node.proposed


@run_by(serve)
async def test_producer_stamp_makes_retry_harmless(server: Serving) -> None:
    opened = await server.log.OpenProducer(log_pb2.OpenProducerRequest())
    again = await server.log.OpenProducer(
        log_pb2.OpenProducerRequest(producer_id=opened.producer_id)
    )
    assert (opened.epoch, again.epoch) == (0, 1)
    request = produce(
        b"once", producer_id=again.producer_id, producer_epoch=again.epoch, sequence=0
    )
    first = await server.log.Produce(request)
    second = await server.log.Produce(request)
    assert (first.offset, first.duplicate) == (0, False)
    assert (second.offset, second.duplicate) == (0, True)
    assert server.node.proposed[0].producer == ProducerStamp(opened.producer_id, 1, 0)


@pytest.mark.parametrize("half", [{"sequence": 1}, {"producer_epoch": 1}])
@run_by(serve)
async def test_partial_producer_stamp_is_refused(server: Serving, *, half: dict[str, int]) -> None:
    refused = await refusal(server.log.Produce(produce(b"x", **half)))
    assert isinstance(refused.error, errors.InvalidRequest)
    assert refused.error.field == "producer_id"
    assert server.node.proposed == []


@pytest.mark.parametrize(
    "error",
    [
        errors.NotLeader(leader_id="n2", leader_address="10.0.0.2:8400"),
        errors.NoLeader(problem="an election is under way", retry_delay_s=0.25),
        errors.Overloaded(queue="bytes of proposals waiting", limit=64 * MIB),
        errors.OutOfSequence(producer_id=7, expected=3, actual=5),
        errors.OutcomeUnknown(cause="leadership was lost"),
    ],
    ids=lambda error: error.reason,
)
@run_by(serve)
async def test_append_error_reaches_caller_with_fields(
    server: Serving, *, error: errors.DistlogError
) -> None:
    server.node.appends.refuse(error, once=True)
    refused = await refusal(server.log.Produce(produce(b"x")))
    assert type(refused.error) is type(error)
    assert refused.error.fields() == error.fields()
    assert refused.text == str(error)
    assert server.listener.calls.refused[error.reason] == 1


@run_by(serve)
async def test_caller_deadline_ends_call_record_may_exist(server: Serving) -> None:
    server.node.holding = True
    writing = asyncio.ensure_future(refusal(server.log.Produce(produce(b"late"), timeout=1)))
    await server.node.until(lambda: len(server.node.held) == 1)
    assert (await writing).code == grpc.StatusCode.DEADLINE_EXCEEDED
    (held,) = server.node.held
    # The server sees the deadline too, and stops waiting.
    await asyncio.wait([held.future], timeout=10)
    assert held.future.cancelled()
    server.node.release()
    assert (await server.log.Consume(consume(0))).record == b"late"


@run_by(serve, ServerLimits(write_timeout_s=SHORT_S))
async def test_write_without_deadline_times_out_unknown(server: Serving) -> None:
    server.node.holding = True
    refused = await refusal(server.log.Produce(produce(b"x")))
    assert refused.code == grpc.StatusCode.ABORTED
    assert isinstance(refused.error, errors.OutcomeUnknown)
    assert refused.error.cause == "no majority confirmed it within 0.05 s"


@run_by(serve, ServerLimits(read_timeout_s=SHORT_S))
async def test_unproven_read_is_unavailable(server: Serving) -> None:
    await server.node.append(b"here")
    server.node.read_index.hold()
    assert (await server.log.Consume(consume(0))).record == b"here"
    for call in (
        server.log.Consume(consume(1)),
        server.cluster.DescribeTopic(log_pb2.DescribeTopicRequest()),
    ):
        refused = await refusal(call)
        assert refused.code == grpc.StatusCode.UNAVAILABLE
        assert isinstance(refused.error, errors.NoLeader)


@run_by(serve)
async def test_a_local_read_answers_without_proof(server: Serving) -> None:
    server.node.read_index.hold()
    request = consume(0, consistency=log_pb2.CONSISTENCY_LOCAL)
    assert (await refusal(server.log.Consume(request))).code == grpc.StatusCode.OUT_OF_RANGE


@run_by(serve)
async def test_an_unknown_consistency_is_refused(server: Serving) -> None:
    refused = await refusal(server.log.Consume(consume(0, consistency=7)))
    assert isinstance(refused.error, errors.InvalidRequest)
    assert refused.error.field == "consistency"


@pytest.mark.parametrize("min_offset", [0, 2])
@run_by(serve)
async def test_read_waits_for_minimum_offset(server: Serving, *, min_offset: int) -> None:
    reading = asyncio.ensure_future(
        server.log.Consume(consume(0, min_offset=min_offset, consistency=log_pb2.CONSISTENCY_LOCAL))
    )
    await server.node.until(lambda: server.node.waiting_count == 1)
    for _ in range(min_offset + 1):
        assert server.node.waiting_count, "it read before the offset was there"
        await server.node.append(b"x")
    assert (await reading).record == b"x"


@run_by(serve)
async def test_garbage_request_gets_clear_error(server: Serving) -> None:
    call = server.channel.unary_unary("/log.v1.Log/Produce")
    refused = await refusal(call(b"\xff\xff\xff"))
    assert isinstance(refused.error, errors.InvalidRequest)
    assert refused.text == (
        "request: is not a log.v1.ProduceRequest: generate the client from log.proto"
    )


@pytest.mark.parametrize(
    "failure",
    [RuntimeError("a secret detail"), errors.DiskFailed("/data", "read", "a secret detail")],
    ids=["bug", "not for callers"],
)
def test_bug_becomes_logged_incident(failure: Exception, caplog: pytest.LogCaptureFixture) -> None:
    async def body(server: Serving) -> None:
        server.node.appends.refuse(failure, once=True)
        codes = server.listener.calls.ended["log.v1.Log.Produce"].codes
        # The counters start at zero.
        # Otherwise a scraper would not see the first error as an increase.
        assert dict(codes) == {"INTERNAL": 0, "DATA_LOSS": 0}
        refused = await refusal(server.log.Produce(produce(b"x")))
        assert refused.code == grpc.StatusCode.INTERNAL
        assert codes["INTERNAL"] == 1
        assert isinstance(refused.error, errors.InternalError)
        assert refused.error.incident_id == INCIDENT_BYTES[:6].hex()
        assert "secret" not in refused.text
        assert "Traceback" not in refused.text

    with caplog.at_level(logging.ERROR):
        serve(body)
    (record,) = caplog.records
    assert record.getMessage() == (
        "internal error: please report it, with the lines below incident_id=001122334455 "
        "method=log.v1.Log.Produce"
    )
    assert record.exc_info is not None
    assert record.exc_info[1] is failure


@run_by(serve)
async def test_get_servers_lists_members_and_leader(server: Serving) -> None:
    server.node.amend_status(
        members=(
            MemberStatus("n1", "127.0.0.1:8400", True, True, 8, 0),
            MemberStatus("n2", "", False, False, None, None),
        )
    )
    response = await server.log.GetServers(log_pb2.GetServersRequest())
    assert list(response.servers) == [
        log_pb2.Server(id="n1", rpc_addr="127.0.0.1:8400", is_leader=True, connected=True),
        log_pb2.Server(id="n2"),
    ]
    # Every client calls this often, and there may be ten thousand topics.
    assert server.node.calls["reads.topics"].count == 0
    assert response.problem == ""
    server.node.change_role(is_leader=False, has_leader=False)
    response = await server.log.GetServers(log_pb2.GetServersRequest())
    assert response.problem == "no leader is heard: an election is under way"


@run_by(serve, ServerLimits(call_count_max=3))
async def test_concurrent_calls_are_limited_per_node(server: Serving) -> None:
    server.node.holding = True
    held: list[Awaitable[Any]] = [server.log.Produce(produce(b"x")) for _ in range(3)]
    await server.node.until(lambda: len(server.node.held) == 3)
    refused = await refusal(server.log.GetServers(log_pb2.GetServersRequest()))
    assert refused.code == grpc.StatusCode.RESOURCE_EXHAUSTED
    server.node.release()
    assert sorted([(await call).offset for call in held]) == [0, 1, 2]


@run_by(serve, ServerLimits(connection_stream_count_max=2))
async def test_concurrent_calls_are_limited_per_connection(server: Serving) -> None:
    server.node.holding = True
    # The client learns the limit with the connection's settings.
    await server.channel.channel_ready()
    first = [server.log.Produce(produce(b"x")) for _ in range(2)]
    await server.node.until(lambda: len(server.node.held) == 2)
    third = server.log.GetServers(log_pb2.GetServersRequest())
    async with server.open_channel() as other:
        # A later call on another connection is answered, so the third call was never sent.
        answer = other.unary_unary("/log.v1.Log/GetServers")
        await answer(b"")
        assert not third.done()
    server.node.release()
    await asyncio.gather(*first, third)
