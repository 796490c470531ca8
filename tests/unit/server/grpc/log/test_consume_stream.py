"""ConsumeStream: its records, its waits, its cost, and how it ends."""

import asyncio
from typing import Any

import grpc
import grpc.aio
import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.records.block import ATTRIBUTE_STRUCTURED
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.log.rendering import READ_SIZE
from tests.support.grpc_server import Serving, refusal, serve, serving
from tests.support.one_node import OneNode, one_node
from tests.support.running import run_by
from tests.unit.server.grpc.consuming import RECORD, RECORD_COUNT, fill, read, settled, tail

LOCAL = log_pb2.CONSISTENCY_LOCAL


@run_by(serve)
async def test_parity_b10_consume_stream_yields_records(server: Serving) -> None:
    requests = [log_pb2.ProduceRequest(record=record) for record in (b"first", b"second")]
    produced = [answer.offset async for answer in server.log.ProduceStream(iter(requests))]
    assert produced == [0, 1]
    assert await read(tail(server), 2) == [(0, b"first"), (1, b"second")]


@run_by(serve)
async def test_stream_continues_with_new_appends(server: Serving) -> None:
    await server.node.append(b"0")
    stream = tail(server)
    assert await read(stream, 1) == [(0, b"0")]
    for offset in (1, 2):
        await server.node.until(lambda: server.node.waiting_count == 1)
        await server.node.append(b"%d" % offset)
        assert await read(stream, 1) == [(offset, b"%d" % offset)]


@run_by(serve)
async def test_stream_on_empty_log_waits(server: Serving) -> None:
    stream = tail(server)
    await server.node.until(lambda: server.node.waiting_count == 1)
    await server.node.append(b"")
    assert await read(stream, 1) == [(0, b"")]


@run_by(serve)
async def test_batches_split_into_records_from_offset(server: Serving) -> None:
    await server.node.append(b"a", b"", b"ccc")
    await server.node.append(b"d")
    await server.node.append(
        log_pb2.Record(key=b"k", value=b"e").SerializeToString(),
        log_pb2.Record(value=b"f").SerializeToString(),
        attributes=ATTRIBUTE_STRUCTURED,
    )
    everything = [(0, b"a"), (1, b""), (2, b"ccc"), (3, b"d"), (4, b"e"), (5, b"f")]
    for offset in range(6):
        assert await read(tail(server, offset), 6 - offset) == everything[offset:]


@run_by(serve)
async def test_a_stream_carries_keys_headers_and_times(server: Serving) -> None:
    header = log_pb2.Header(name="trace", value=b"7")
    await server.log.Produce(log_pb2.ProduceRequest(record=b"v", key=b"k", headers=[header]))
    response = await tail(server).read()
    assert (response.key, list(response.headers), response.record) == (b"k", [header], b"v")
    assert response.timestamp_ms == server.node.batches()[0].timestamp_ms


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
    assert await read(stream, 1) == [(1, b"1")]
    assert server.node.calls["reads.confirm"].count == 0


@run_by(serve)
async def test_local_records_need_no_leader(server: Serving) -> None:
    await server.node.append(b"x")
    server.node.read_index.hold()
    assert await read(tail(server), 1) == [(0, b"x")]


@run_by(serve)
async def test_trimmed_stream_is_out_of_range(server: Serving) -> None:
    await server.node.append(b"x")
    stream = tail(server)
    assert await read(stream, 1) == [(0, b"x")]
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
    waiting = tail(server, 1, topic="a")
    reading = tail(server, topic="a")
    await server.node.until(lambda: server.node.waiting_count == 2)
    assert await read(reading, 1) == [(0, b"old")]
    await server.node.recreate("a")
    await server.node.append(b"new", topic="a")
    await server.node.append(b"newer", topic="a")
    for stream in (waiting, reading):
        refused = await refusal(stream.read())
        assert refused.code == grpc.StatusCode.NOT_FOUND


@run_by(serve)
async def test_topic_replaced_by_empty_one_ends_stalled_stream(server: Serving) -> None:
    await server.node.create("a")
    await fill(server.node, "a")
    stream = tail(server, topic="a")
    await stream.read()
    await settled(server, lambda: len(server.node.read_sizes))
    await server.node.recreate("a")
    refused = await refusal(read(stream, RECORD_COUNT))
    assert refused.code == grpc.StatusCode.NOT_FOUND


@run_by(serve)
async def test_topic_replaced_during_send_ends_stream(server: Serving) -> None:
    await server.node.create("a")
    await fill(server.node, "a")
    stream = tail(server, topic="a")
    await stream.read()
    # The stream sees only the old topic and a new one with the same records.
    reads = server.node.calls["reads.read"]
    reads.hold()
    await server.node.recreate("a")
    await fill(server.node, "a")
    reads.restore()
    refused = await refusal(read(stream, RECORD_COUNT))
    assert refused.code == grpc.StatusCode.NOT_FOUND


@run_by(serve)
async def test_topic_replaced_before_a_read_sends_no_new_record(server: Serving) -> None:
    await server.node.create("a")
    await server.node.append(b"old", topic="a")
    # The tail has seen the old topic, and then waits, as it does for room in the budget.
    reads = server.node.calls["reads.read"]
    reads.hold()
    stream = tail(server, topic="a")
    await server.node.until(lambda: reads.count)
    await server.node.recreate("a")
    await server.node.append(b"new", topic="a")
    reads.restore()
    assert (await refusal(stream.read())).code == grpc.StatusCode.NOT_FOUND


@run_by(serve)
async def test_slow_reader_holds_one_read_at_most(server: Serving) -> None:
    await fill(server.node)
    stream = tail(server)
    await stream.read()
    count = await settled(server, lambda: len(server.node.read_sizes))
    assert sum(server.node.read_sizes) < RECORD_COUNT * len(RECORD) / 2
    assert max(server.node.read_sizes) <= READ_SIZE
    # The stream resumes as soon as the client reads.
    assert [offset for offset, _ in await read(stream, RECORD_COUNT - 1)] == list(
        range(1, RECORD_COUNT)
    )
    assert len(server.node.read_sizes) > count


@run_by(serve, ServerLimits(tail_count_max=2))
async def test_tails_are_limited_per_node(server: Serving) -> None:
    first = tail(server)
    second = tail(server)
    await server.node.until(lambda: server.node.waiting_count == 2)
    refused = await refusal(tail(server).read())
    assert refused.code == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert isinstance(refused.error, errors.Overloaded)
    assert refused.error.limit == 2
    assert server.listener.tail_count == 2
    first.cancel()
    await server.node.until(lambda: server.node.waiting_count == 1)
    third = tail(server)
    await server.node.until(lambda: server.node.waiting_count == 2)
    await server.node.append(b"x")
    assert await read(second, 1) == await read(third, 1) == [(0, b"x")]


class CountingLoop(asyncio.SelectorEventLoop):
    """An event loop that counts its scheduled callbacks."""

    def __init__(self) -> None:
        super().__init__()
        self.callback_count = 0

    def call_soon(self, callback: Any, *args: Any, **kwargs: Any) -> asyncio.Handle:
        self.callback_count += 1
        return super().call_soon(callback, *args, **kwargs)

    def call_soon_threadsafe(self, callback: Any, *args: Any, **kwargs: Any) -> asyncio.Handle:
        self.callback_count += 1
        return super().call_soon_threadsafe(callback, *args, **kwargs)

    def call_at(self, when: float, callback: Any, *args: Any, **kwargs: Any) -> asyncio.TimerHandle:
        self.callback_count += 1
        return super().call_at(when, callback, *args, **kwargs)


@pytest.mark.slow
def test_a_thousand_idle_tails_cost_no_cpu() -> None:
    """While other calls are served, the tails make no calls, wake no tasks and set no timers."""
    tail_count = 1000
    call_count = 50

    def calls_of_readers(node: OneNode) -> list[int]:
        # GetServers asks for the status, and the replica calls the log on its timer.
        return [
            each.count for name, each in node.calls.items() if name.startswith(("reads.", "tails."))
        ]

    async def callbacks_of_calls(server: Serving, loop: CountingLoop) -> int:
        ask = server.channel.unary_unary("/log.v1.Log/GetServers")
        await ask(b"")
        before = loop.callback_count
        for _ in range(call_count):
            await ask(b"")
        return loop.callback_count - before

    async def body() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, CountingLoop)
        async with asyncio.timeout(60), one_node() as node, serving(node) as server:
            without_tails = await callbacks_of_calls(server, loop)
            channels = [server.open_channel() for _ in range(tail_count // 100)]
            tails = [
                channel.unary_stream("/log.v1.Log/ConsumeStream")(b"")
                for channel in channels
                for _ in range(100)
            ]
            await server.node.until(lambda: server.node.waiting_count == tail_count)
            # The client shares the loop, so its callbacks for the headers must be over too.
            await asyncio.gather(*(stream.initial_metadata() for stream in tails))
            asked = calls_of_readers(node)
            with_tails = await callbacks_of_calls(server, loop)
            assert calls_of_readers(node) == asked
            # Any work per tail would add a thousand callbacks.
            assert with_tails < without_tails + tail_count / 2
            await server.node.append(b"wake up")
            for stream in tails:
                assert log_pb2.ConsumeResponse.FromString(await stream.read()).record == b"wake up"
            for channel in channels:
                await channel.close()

    with asyncio.Runner(loop_factory=CountingLoop) as runner:
        runner.run(body())
