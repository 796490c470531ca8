"""gRPC clients read Kafka clients' records, even clients that predate Kafka batches."""

from typing import Any

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.records.block import ATTRIBUTE_KAFKA, ATTRIBUTE_STRUCTURED, Block, crc32c, split_frames
from distlog.server.grpc.log import rendering
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.one_node import TIMESTAMP_MS, OneNode
from tests.support.record_batches import ENCODERS, InputRecord, encoded
from tests.support.running import run_by

FIRST = [InputRecord(5_000, b"k", b"a", [("h", b"1"), ("n", None)]), InputRecord(4_000, None, None)]
SECOND = [InputRecord(6_000 + at, None, b"%d" % at * 20) for at in range(100)]


async def fill(node: OneNode, codec: int = 0) -> None:
    """Append a gRPC client's record, a stored batch of two Kafka batches, and one more record."""
    await node.append(b"before")
    batches = [encoded(ENCODERS["aiokafka"], given, codec) for given in (FIRST, SECOND)]
    await node.append_blocks(map(Block.from_kafka, batches))
    node.clock.now_ms += 103
    await node.append(b"after")


def responses() -> list[log_pb2.ConsumeResponse]:
    """The responses that a reader of single records gets."""
    kafka = [
        log_pb2.ConsumeResponse(
            record=each.value or b"",
            offset=offset,
            key=each.key,
            headers=[
                log_pb2.Header(name=name, value=value, is_null=value is None)
                for name, value in each.headers
            ],
            is_null=each.value is None,
            timestamp_ms=each.timestamp_ms,
        )
        for offset, each in enumerate([*FIRST, *SECOND], 1)
    ]
    before = log_pb2.ConsumeResponse(record=b"before", timestamp_ms=TIMESTAMP_MS)
    after = log_pb2.ConsumeResponse(record=b"after", offset=103, timestamp_ms=TIMESTAMP_MS + 103)
    return [before, *kafka, after]


@pytest.mark.parametrize("codec", [0, 4])
@run_by(serve)
async def test_records_are_read_one_by_one(server: Serving, *, codec: int) -> None:
    await fill(server.node, codec)
    expected = responses()
    for offset in (0, 1, 2, 3, 4, 102, 50, 103, 2):
        request = log_pb2.ConsumeRequest(offset=offset)
        assert await server.log.Consume(request) == expected[offset]
    for start in 0, 2, 60:
        stream = server.log.ConsumeStream(log_pb2.ConsumeRequest(offset=start))
        assert [await stream.read() for _ in expected[start:]] == expected[start:]


@run_by(serve)
async def test_consume_takes_only_its_record_from_the_log(server: Serving) -> None:
    await fill(server.node)
    await server.node.append_blocks([Block.from_records([b"a", b"bb", b"c"])])
    response = await server.log.Consume(log_pb2.ConsumeRequest(offset=105))
    assert (response.offset, response.record) == (105, b"bb")
    assert server.node.log.reads.served.record_count == 1


@run_by(serve)
async def test_new_client_gets_kafka_batches_as_stored(server: Serving) -> None:
    await fill(server.node, 4)
    stored = server.node.batches()[1]
    # A Kafka batch that ends before the offset is left out.
    for offset, frame in zip((2, 50), stored.split(), strict=True):
        request = log_pb2.ConsumeBatchRequest(offset=offset, attributes_known=ATTRIBUTE_KAFKA)
        response = await server.log.ConsumeBatch(request).read()
        assert response.base_offset == frame.base_offset
        assert response.base_offset + response.record_count == 103
        assert response.attributes == ATTRIBUTE_KAFKA
        assert response.frames == stored.frames[frame.position :]


async def read_converted(stream: Any, count: int) -> list[tuple[int, log_pb2.Record]]:
    """Return records as a client of the first version reads them."""
    found: list[tuple[int, log_pb2.Record]] = []
    while len(found) < count:
        batch = await stream.read()
        assert batch.data_crc32c == crc32c(batch.frames)
        records = list(split_frames(batch.frames))
        assert len(records) == batch.record_count
        assert batch.attributes in (0, ATTRIBUTE_STRUCTURED)
        for offset, data in enumerate(records, batch.base_offset):
            record = log_pb2.Record(value=data)
            found.append((offset, log_pb2.Record.FromString(data) if batch.attributes else record))
    return found


@pytest.mark.parametrize("block_size_max", [1 << 20, 100])
def test_client_without_bit_1_gets_converted_blocks(
    monkeypatch: pytest.MonkeyPatch, block_size_max: int
) -> None:
    monkeypatch.setattr(rendering, "BLOCK_SIZE_MAX", block_size_max)

    async def body(server: Serving) -> None:
        await fill(server.node, 4)
        expected = responses()
        for start in 3, 60:
            stream = server.log.ConsumeBatch(log_pb2.ConsumeBatchRequest(offset=start))
            found = await read_converted(stream, len(expected) - start)
            assert [offset for offset, _ in found] == list(range(start, 104))
            for (_, record), response in zip(found, expected[start:], strict=True):
                assert (record.value, record.key) == (response.record, response.key)
                assert list(record.headers) == list(response.headers)

    serve(body)


@run_by(serve)
async def test_converted_blocks_end_before_a_tombstone(server: Serving) -> None:
    await fill(server.node)
    stream = server.log.ConsumeBatch(log_pb2.ConsumeBatchRequest())
    _, (offset, record) = await read_converted(stream, 2)
    assert (offset, record.key, record.value) == (1, b"k", b"a")
    assert [header.is_null for header in record.headers] == [False, True]
    assert "tombstone at offset 2" in str((await refusal(stream.read())).error)
