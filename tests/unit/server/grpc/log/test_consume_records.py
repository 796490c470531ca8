"""ConsumeRecords sends the records of ConsumeStream, several in each response."""

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.errors import CorruptBatch, OffsetOutOfRange
from distlog.records.block import Block
from distlog.server.grpc.log.rendering import grouped
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.record_batches import ENCODERS, InputRecord, encoded
from tests.support.running import run_by


async def responses(server: Serving, offset: int = 0) -> list[log_pb2.ConsumeRecordsResponse]:
    """Return the responses from an offset to the end of the log."""
    stream = server.log.ConsumeRecords(log_pb2.ConsumeRequest(offset=offset))
    found = [await stream.read()]
    while found[-1].records[-1].offset + 1 < server.node.high_watermark():
        found.append(await stream.read())
    stream.cancel()
    return found


def kafka_block(*values: bytes | None, codec: int = 0) -> Block:
    records = [InputRecord(5_000, b"k", value, [("h", b"1")]) for value in values]
    return Block.from_kafka(encoded(ENCODERS["aiokafka"], records, codec))


@run_by(serve)
async def test_records_equal_those_of_consume(server: Serving) -> None:
    await server.node.append(b"a", b"")
    await server.log.Produce(log_pb2.ProduceRequest(record=b"b", key=b"", headers=[{"name": "h"}]))
    await server.node.append_block(kafka_block(b"c", None))
    # One read unpacks only a part of this stored batch.
    await server.node.append_blocks([kafka_block(bytes(200_000), codec=1)] * 3)
    await server.node.append_block(kafka_block(b"d"))
    await server.node.append(b"e")
    expected = [await server.log.Consume(log_pb2.ConsumeRequest(offset=at)) for at in range(10)]
    for offset in range(10):
        found = [record for each in await responses(server, offset) for record in each.records]
        assert found == expected[offset:]


@run_by(serve)
async def test_response_has_at_most_500_records(server: Serving) -> None:
    await server.node.append(*[b"x"] * 700)
    await server.node.append(*[b"x"] * 301)
    assert [len(each.records) for each in await responses(server)] == [500, 500, 1]


@run_by(serve)
async def test_only_a_single_record_exceeds_a_mebibyte(server: Serving) -> None:
    await server.node.append(bytes(1 << 20), *[bytes(1 << 18)] * 4, bytes(1 << 20))
    found = [(len(each.records), each.ByteSize() > 1 << 20) for each in await responses(server)]
    assert found == [(1, True), (3, False), (1, False), (1, True)]


@run_by(serve)
async def test_small_kafka_batches_share_a_response(server: Serving) -> None:
    for _ in range(5):
        await server.node.append_block(kafka_block(b"x"))
    assert len(server.node.batches()) == 5
    assert [len(each.records) for each in await responses(server)] == [5]


@run_by(serve)
async def test_new_record_comes_alone(server: Serving) -> None:
    stream = server.log.ConsumeRecords(log_pb2.ConsumeRequest())
    await stream.initial_metadata()
    for value in b"a", b"b":
        await server.node.append(value)
        assert [each.record for each in (await stream.read()).records] == [value]


@run_by(serve)
async def test_offset_beyond_the_end_is_refused(server: Serving) -> None:
    stream = server.log.ConsumeRecords(log_pb2.ConsumeRequest(offset=1))
    assert isinstance((await refusal(stream.read())).error, OffsetOutOfRange)


def test_records_before_a_malformed_batch_are_sent() -> None:
    def records():
        yield log_pb2.ConsumeResponse(offset=7)
        raise CorruptBatch.from_metadata({})

    messages = grouped(records())
    response = log_pb2.ConsumeRecordsResponse.FromString(next(messages))
    assert [each.offset for each in response.records] == [7]
    with pytest.raises(CorruptBatch):
        next(messages)
