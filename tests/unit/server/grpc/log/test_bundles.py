"""A bundle only saves messages: each of its parts is treated like a request that came alone."""

import pytest

from distlog.api.bundles import BUNDLE_COUNT_MAX, BUNDLE_SIZE_MAX, LARGE_BUNDLE_SIZE_MAX
from distlog.api.log.v1 import log_pb2
from distlog.client.transport.streams import responses_in
from distlog.errors import InvalidRequest
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.requests import FIELD_COUNT_MAX
from distlog.server.grpc.log.bundles import joined
from tests.support.grpc_server import refusal, serve
from tests.support.running import run_by
from tests.unit.server.grpc.producing import bundle, next_responses, request, round_trips

GOOD = request(b"good")
EMPTY_RECORDS = log_pb2.ProduceBatchRequest(records=[{}] * (FIELD_COUNT_MAX // 2))
MALFORMED = {
    "nested": bundle(GOOD, bundle(GOOD)),
    "too many": bundle(*[GOOD] * (BUNDLE_COUNT_MAX + 1)),
    "too large": bundle(GOOD, request(bytes(LARGE_BUNDLE_SIZE_MAX))),
    # Each part alone is within the limit.
    "too many fields": bundle(*[EMPTY_RECORDS] * 3),
    "no request": log_pb2.ProduceBatchRequest(bundle=[GOOD.SerializeToString(), b"\xff"]),
    "beside a block": request(b"x", bundle=[GOOD.SerializeToString()]),
}


async def agreed_stream(server):
    stream = server.log.ProduceBatch()
    await stream.write(request(b"first", wants_bundles=True))
    assert (await stream.read()).takes_bundles
    return stream


@run_by(serve)
async def test_each_stream_agrees_by_itself(server):
    await agreed_stream(server)
    server.node.holding = True
    stream = server.log.ProduceBatch(iter([bundle(GOOD, GOOD), GOOD, GOOD]))
    await server.node.until(lambda: len(server.node.held) == 2)
    server.node.release()
    responses = [response async for response in stream]
    assert [response.record_count for response in responses] == [0, 1, 1]
    assert not any(response.takes_bundles for response in responses)


@run_by(serve)
async def test_refused_part_stops_no_other(server):
    stream = await agreed_stream(server)
    await stream.write(bundle(GOOD, request(b"x", topic="typo"), GOOD))
    responses = await next_responses(stream, 3)
    assert [response.error.reason for response in responses] == ["", "TOPIC_NOT_FOUND", ""]
    assert responses[2].base_offset == 2
    await round_trips(server, 1)
    codes = server.listener.answered["log.v1.Log.ProduceBatch"].codes
    assert (codes["OK"], codes["NOT_FOUND"]) == (3, 1)


@run_by(serve)
async def test_ready_responses_wait_for_no_others(server):
    stream = await agreed_stream(server)
    server.node.holding = True
    await stream.write(bundle(*[GOOD] * 5))
    await server.node.until(lambda: len(server.node.held) == 5)
    for count in (3, 2):
        server.node.release(count)
        assert len((await stream.read()).bundle) == count


@pytest.mark.parametrize(("partition_count", "taken_count"), [(1, 16), (8, 24)])
@run_by(serve, ServerLimits(shared_in_flight_count=24))
async def test_limits_count_parts(server, *, partition_count, taken_count):
    await server.node.create("t", partition_count)
    stream = await agreed_stream(server)
    parts = [request(b"x", topic="t", partition=n % partition_count) for n in range(100)]
    server.node.holding = True
    await stream.write(bundle(*parts))
    await server.node.until(lambda: server.node.held)
    await round_trips(server)
    assert len(server.node.held) == taken_count
    assert server.listener.budget.size == sum(part.ByteSize() for part in parts)
    server.node.holding = False
    server.node.release()
    offsets = [response.base_offset for response in await next_responses(stream, 100)]
    assert offsets == [n // partition_count for n in range(100)]


@run_by(serve)
async def test_large_bundle_leaves_the_budget_for_small_writes_alone(server):
    stream = await agreed_stream(server)
    await stream.write(GOOD)
    assert (await stream.read()).bundle_size_max == LARGE_BUNDLE_SIZE_MAX
    server.node.holding = True
    parts = [request(bytes(20_000))] * 100
    await stream.write(bundle(*parts))
    await server.node.until(lambda: server.node.held)
    budget = server.listener.budget
    assert (budget.small.size, budget.large.size) == (0, 100 * parts[0].ByteSize())
    server.node.holding = False
    server.node.release()
    assert [each.base_offset for each in await next_responses(stream, 100)] == list(range(2, 102))
    assert budget.small.size == 0


@run_by(serve)
async def test_broken_stream_frees_the_parts_that_wait(server):
    stream = await agreed_stream(server)
    server.node.holding = True
    await stream.write(bundle(*[GOOD] * 100))
    await server.node.until(lambda: server.node.held)
    stream.cancel()
    while server.listener.budget.holder_count:
        await round_trips(server, 1)
    assert server.listener.budget.size == 0


@pytest.mark.parametrize("message", MALFORMED.values(), ids=MALFORMED.keys())
@run_by(serve)
async def test_malformed_bundle_ends_the_stream(server, *, message):
    stream = await agreed_stream(server)
    await stream.write(GOOD)
    await stream.write(message)
    assert (await stream.read()).base_offset == 1
    assert isinstance((await refusal(stream.read())).error, InvalidRequest)
    assert server.node.high_watermark() == 2
    assert server.listener.budget.size == 0


def test_responses_keep_their_order_and_the_limits():
    sizes = [0] * 600 + [20_000] * 7 + [BUNDLE_SIZE_MAX, 0]
    responses = [
        log_pb2.ProduceBatchResponse(base_offset=offset, error=log_pb2.Error(text="x" * size))
        for offset, size in enumerate(sizes)
    ]
    messages = list(joined(responses))
    assert [len(message.bundle) for message in messages] == [256, 256, 91, 3, 0, 0, 0]
    assert [part for message in messages for part in responses_in(message)] == responses
