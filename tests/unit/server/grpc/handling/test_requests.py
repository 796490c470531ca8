"""A node counts the fields of a large request before it parses them, and needs a request."""

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.errors import InvalidRequest
from distlog.records.block import VIEW_SIZE_MIN
from distlog.server.grpc.handling.requests import FIELD_COUNT_MAX, parse
from distlog.server.grpc.log.produce_streams import parse_request
from tests.support.grpc_server import Serving, eventually, refusal, serve
from tests.support.running import run_by

HEADER = log_pb2.ProduceRequest(headers=[log_pb2.Header(name="h")]).SerializeToString()


def records(count: int, header_count: int) -> bytes:
    record = log_pb2.NewRecord(value=b"v", headers=[log_pb2.Header(name="h")] * header_count)
    data: bytes = log_pb2.ProduceBatchRequest(records=[record]).SerializeToString()
    return data * count


def test_request_may_have_fields_up_to_the_limit() -> None:
    assert len(parse(log_pb2.ProduceRequest, HEADER * FIELD_COUNT_MAX).headers) == FIELD_COUNT_MAX
    with pytest.raises(InvalidRequest, match="more than 32768 fields"):
        parse(log_pb2.ProduceRequest, HEADER * (FIELD_COUNT_MAX + 1))


def test_headers_of_all_records_count_together() -> None:
    assert len(parse_request(records(1000, 30))[0].records) == 1000
    with pytest.raises(InvalidRequest, match="more than 32768 fields"):
        parse_request(records(1000, 31))


def test_content_of_a_block_does_not_count() -> None:
    block = HEADER * 2 * FIELD_COUNT_MAX
    assert parse_request(log_pb2.ProduceBatchRequest(block=block).SerializeToString())[1] == block


def test_large_request_that_ends_within_a_field_is_refused() -> None:
    data = log_pb2.ProduceRequest(record=bytes(100_000)).SerializeToString()
    with pytest.raises(InvalidRequest, match=r"is not a log\.v1\.ProduceRequest"):
        parse(log_pb2.ProduceRequest, data[:-1])


def test_headers_within_the_appends_of_a_transaction_count() -> None:
    record = log_pb2.NewRecord(headers=[log_pb2.Header()] * (FIELD_COUNT_MAX // 3))
    append = log_pb2.ProduceBatchRequest(records=[record], block=bytes(70_000))
    parse(
        log_pb2.TransactRequest, log_pb2.TransactRequest(appends=[append] * 2).SerializeToString()
    )
    with pytest.raises(InvalidRequest, match="more than 32768 fields"):
        parse(
            log_pb2.TransactRequest,
            log_pb2.TransactRequest(appends=[append] * 3).SerializeToString(),
        )


@pytest.mark.parametrize("size", [0, 100, VIEW_SIZE_MIN - 8, VIEW_SIZE_MIN])
def test_small_and_large_requests_lose_only_their_block(size: int) -> None:
    block = b"b" * size
    data = log_pb2.ProduceBatchRequest(topic="t", block=block).SerializeToString()
    assert parse_request(data) == (log_pb2.ProduceBatchRequest(topic="t"), block)
    with pytest.raises(InvalidRequest, match=r"is not a log\.v1\.ProduceBatchRequest"):
        parse_request(data[:-1])


@run_by(serve)
async def test_call_without_a_request_counts_as_cancelled(server: Serving) -> None:
    calls = server.listener.calls
    produce = server.channel.stream_stream("/log.v1.Log/Produce")
    cancelled = produce()
    await eventually(lambda: calls.running_count)
    cancelled.cancel()
    await eventually(lambda: not calls.running_count)
    assert (await refusal(produce(iter(())).read())).error.field == "request"
    assert +calls.ended["log.v1.Log.Produce"].codes == {"CANCELLED": 2}
    assert not calls.refused
