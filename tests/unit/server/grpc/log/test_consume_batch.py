"""ConsumeBatch sends whole stored batches from the requested offset's batch, and then new ones."""

import asyncio
from typing import Any

import grpc
import grpc.aio
import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.records.block import ATTRIBUTE_STRUCTURED, split_frames
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.log.rendering import READ_SIZE
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.running import run_by
from tests.unit.server.grpc.consuming import RECORD, RECORD_COUNT, fill, settled

LOCAL = log_pb2.CONSISTENCY_LOCAL


def tail(server: Serving, offset: int = 0, **fields: Any) -> Any:
    return server.log.ConsumeBatch(log_pb2.ConsumeBatchRequest(offset=offset, **fields))


async def read(stream: Any, count: int) -> list[tuple[int, list[bytes]]]:
    """Return the next `count` batches, each with its base offset."""
    found = []
    for _ in range(count):
        response = await stream.read()
        records = list(split_frames(response.frames))
        assert len(records) == response.record_count
        found.append((response.base_offset, records))
    return found


@run_by(serve)
async def test_batches_arrive_as_stored(server: Serving) -> None:
    await server.node.append(b"a", b"", b"ccc")
    record = log_pb2.Record(key=b"k", value=b"v").SerializeToString()
    await server.node.append(record, attributes=ATTRIBUTE_STRUCTURED)
    stream = tail(server)
    for batch in server.node.batches():
        response = await stream.read()
        assert response == log_pb2.ConsumeBatchResponse(
            base_offset=batch.base_offset,
            record_count=batch.record_count,
            attributes=batch.attributes,
            timestamp_ms=batch.timestamp_ms,
            data_crc32c=batch.data_crc32c,
            frames=batch.frames,
        )


@run_by(serve)
async def test_the_first_batch_may_begin_before_the_offset(server: Serving) -> None:
    batches = [(0, [b"a", b"b", b"c"]), (3, [b"d"]), (4, [b"e", b"f"])]
    for _, records in batches:
        await server.node.append(*records)
    for offset, first in enumerate((0, 0, 0, 1, 2, 2)):
        assert await read(tail(server, offset), 3 - first) == batches[first:]


@run_by(serve)
async def test_stream_continues_with_new_appends(server: Serving) -> None:
    await server.node.append(b"0")
    stream = tail(server)
    assert await read(stream, 1) == [(0, [b"0"])]
    for offset in (1, 2):
        await server.node.until(lambda: server.node.waiting_count == 1)
        await server.node.append(b"%d" % offset)
        assert await read(stream, 1) == [(offset, [b"%d" % offset])]


@run_by(serve)
async def test_stream_on_empty_log_waits(server: Serving) -> None:
    stream = tail(server)
    await server.node.until(lambda: server.node.waiting_count == 1)
    await server.node.append(b"", b"")
    assert await read(stream, 1) == [(0, [b"", b""])]


@run_by(serve)
async def test_produced_blocks_return_as_same_bytes(server: Serving) -> None:
    records = [b"%d" % number for number in range(100)]
    stream = server.log.ProduceStream()
    # One at a time, because records that share an entry become one batch.
    for number, record in enumerate(records):
        await stream.write(log_pb2.ProduceRequest(record=record))
        assert (await stream.read()).offset == number
    await stream.done_writing()
    found = await read(tail(server), 100)
    assert found == [(number, [record]) for number, record in enumerate(records)]


# --- Start offsets --------------------------------------------------------------------------------


@run_by(serve)
async def test_beyond_end_is_out_of_range_once_proven(server: Serving) -> None:
    await server.node.append(b"x")
    refused = await refusal(tail(server, 2).read())
    assert refused.code == grpc.StatusCode.OUT_OF_RANGE
    assert isinstance(refused.error, errors.OffsetOutOfRange)
    assert refused.error.high_watermark == 1
    assert server.node.calls["reads.confirm"].count == 1
    server.node.change_role(is_leader=False, has_leader=False)
    refused = await refusal(tail(server, 2).read())
    assert isinstance(refused.error, errors.NoLeader)


@run_by(serve)
async def test_a_local_stream_beyond_the_end_waits(server: Serving) -> None:
    stream = tail(server, 1, consistency=LOCAL)
    await server.node.until(lambda: server.node.waiting_count == 1)
    await server.node.append(b"0")
    await server.node.append(b"1")
    assert await read(stream, 1) == [(1, [b"1"])]
    assert server.node.calls["reads.confirm"].count == 0


@run_by(serve)
async def test_local_batches_need_no_leader(server: Serving) -> None:
    await server.node.append(b"x")
    server.node.read_index.hold()
    assert await read(tail(server), 1) == [(0, [b"x"])]


@run_by(serve)
async def test_stream_waits_for_minimum_offset(server: Serving) -> None:
    stream = tail(server, 1, min_offset=1)
    await server.node.until(lambda: server.node.waiting_count == 1)
    await server.node.append(b"0", b"1")
    assert await read(stream, 1) == [(0, [b"0", b"1"])]


@run_by(serve, ServerLimits(read_timeout_s=0.05))
async def test_wait_for_minimum_offset_has_deadline(server: Serving) -> None:
    refused = await refusal(tail(server, min_offset=1).read())
    assert isinstance(refused.error, errors.NoLeader)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"topic": "typo"}, errors.TopicNotFound),
        ({"topic": "t" * 250}, errors.InvalidRequest),
        ({"consistency": 7}, errors.InvalidRequest),
    ],
    ids=["unknown topic", "long topic", "unknown consistency"],
)
@run_by(serve)
async def test_a_bad_request_is_refused(
    server: Serving, *, fields: dict[str, Any], error: type[errors.DistlogError]
) -> None:
    assert isinstance((await refusal(tail(server, **fields).read())).error, error)


# --- How it ends ---


@run_by(serve)
async def test_trimmed_stream_is_out_of_range(server: Serving) -> None:
    await server.node.append(b"x")
    stream = tail(server)
    await read(stream, 1)
    await server.node.until(lambda: server.node.waiting_count == 1)
    server.node.calls["reads.read"].hold()
    await server.node.append(*[b"y"] * 3)
    await server.node.trim(3)
    server.node.calls["reads.read"].restore()
    refused = await refusal(stream.read())
    assert isinstance(refused.error, errors.OffsetOutOfRange)
    assert refused.error.start_offset == 3


@run_by(serve)
async def test_stream_ends_when_topic_is_recreated(server: Serving) -> None:
    await server.node.create("a")
    await server.node.append(b"old", topic="a")
    stream = tail(server, 1, topic="a")
    await server.node.until(lambda: server.node.waiting_count == 1)
    await server.node.recreate("a")
    refused = await refusal(stream.read())
    assert refused.code == grpc.StatusCode.NOT_FOUND


@run_by(serve)
async def test_slow_reader_holds_one_read_at_most(server: Serving) -> None:
    await fill(server.node)
    stream = tail(server)
    await stream.read()
    await settled(server, lambda: len(server.node.read_sizes))
    assert sum(server.node.read_sizes) < RECORD_COUNT * len(RECORD) / 2
    assert max(server.node.read_sizes) <= READ_SIZE
    offsets = [offset for offset, _ in await read(stream, RECORD_COUNT - 1)]
    assert offsets == list(range(1, RECORD_COUNT))


@run_by(serve, ServerLimits(tail_count_max=1))
async def test_both_kinds_of_tail_share_one_limit(server: Serving) -> None:
    first = tail(server)
    await server.node.until(lambda: server.node.waiting_count == 1)
    other = server.log.ConsumeStream(log_pb2.ConsumeRequest())
    assert isinstance((await refusal(other.read())).error, errors.Overloaded)
    first.cancel()
    await server.node.until(lambda: not server.node.waiting_count)
    again = tail(server)
    await server.node.until(lambda: server.node.waiting_count == 1)
    await server.node.append(b"x")
    assert await read(again, 1) == [(0, [b"x"])]


@run_by(serve)
async def test_stop_ends_tail_with_shutting_down(server: Serving) -> None:
    stream = tail(server)
    await server.node.until(lambda: server.node.waiting_count == 1)
    stopping = asyncio.ensure_future(server.listener.stop(timeout_s=20))
    assert isinstance((await refusal(stream.read())).error, errors.ShuttingDown)
    await stopping
