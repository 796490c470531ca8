"""Kafka connections: split and pipelined requests, ordered responses, and limits on bad clients."""

import asyncio
import logging
import socket
import struct
from dataclasses import replace
from random import Random

import pytest

from distlog.errors import StorageFull
from distlog.server.common.write_budget import WriteBudget
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.table import APIS
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values, produce_values, request
from tests.support.kafka_server import TIMEOUT_S, Client, Serving, serve, until
from tests.support.running import run_by
from tests.unit.server.kafka.group_requests import OUTSIDE, committing

SOFTWARE = {"client_software_name": "test", "client_software_version": "1"}
API_VERSIONS = request(Key.API_VERSIONS, 3, SOFTWARE)


def produce(value: bytes, **values: object) -> dict[str, object]:
    return produce_values({"default": {0: kafka_batch([value])}}, **values)


async def base_offset(client: Client) -> int:
    answer = await client.receive(Key.PRODUCE, 9)
    return int(answer.responses[0].partition_responses[0].base_offset)


# --- Order ---


@run_by(serve)
async def test_requests_may_be_split_or_coalesced(server: Serving) -> None:
    client = await server.connect()
    data = API_VERSIONS * 3
    for position in range(0, len(data), 7):
        client.writer.write(data[position : position + 7])
        await client.writer.drain()
        await asyncio.sleep(0)
    for _ in range(3):
        await client.receive(Key.API_VERSIONS, 3)


@run_by(serve)
async def test_request_may_exceed_shared_buffer(server: Serving) -> None:
    client = await server.connect()
    values = [b"x" * 300_000, b"y" * 900_000, b"z"]
    for value in values:
        client.send(Key.PRODUCE, 9, produce(value))
    assert [await base_offset(client) for _ in values] == [0, 1, 2]
    stored = server.node.frames()
    assert stored == [kafka_batch([value]) for value in values]
    assert server.listener.budget.size == 0


@run_by(serve)
async def test_pipelined_produces_are_answered_in_order(server: Serving) -> None:
    server.node.holding = True
    client = await server.connect()
    ids = [client.send(Key.PRODUCE, 9, produce(b"%d" % each)) for each in range(20)]
    await server.node.until(lambda: len(server.node.held) == 20)
    await server.node.settle()
    # The last ones are settled first, and the node has time to answer them too early.
    for held in reversed(server.node.held[10:]):
        held.release()
    del server.node.held[10:]
    await (await server.connect()).call(Key.API_VERSIONS, 3, SOFTWARE)
    server.node.release()
    for each in ids:
        await client.receive(Key.PRODUCE, 9, each)


@run_by(serve)
async def test_large_and_small_batches_keep_order(server: Serving) -> None:
    client = await server.connect()
    values = [bytes([each]) * (200_000 if each % 2 else 10) for each in range(10)]
    for value in values:
        client.send(Key.PRODUCE, 9, produce(value))
    assert [await base_offset(client) for _ in values] == list(range(10))
    stored = server.node.frames()
    assert stored == [kafka_batch([value]) for value in values]


@run_by(serve)
async def test_long_fetch_delays_only_later_requests(server: Serving) -> None:
    client = await server.connect()
    other = await server.connect()
    before = client.send(Key.PRODUCE, 9, produce(b"a"))
    fetch = client.send(Key.FETCH, 12, fetch_values({"default": {0: 1}}, max_wait_s=20))
    behind = client.send(Key.API_VERSIONS, 3, SOFTWARE)
    await client.receive(Key.PRODUCE, 9, before)
    await server.node.until(lambda: server.node.waiting_count == 1)
    await other.produce("default", kafka_batch([b"b"]))
    answer = await client.receive(Key.FETCH, 12, fetch)
    assert answer.responses[0].partitions[0].high_watermark == 2
    await client.receive(Key.API_VERSIONS, 3, behind)


@run_by(serve)
async def test_request_sees_effects_of_earlier_ones(server: Serving) -> None:
    server.node.holding = True
    client = await server.connect()
    client.send(Key.PRODUCE, 9, produce(b"a"))
    client.send(Key.FETCH, 12, fetch_values({"default": {0: 0}}))
    await server.node.until(lambda: len(server.node.held) == 1)
    server.node.release()
    assert await base_offset(client) == 0
    answer = await client.receive(Key.FETCH, 12)
    assert answer.responses[0].partitions[0].high_watermark == 1


@run_by(serve)
async def test_refusal_for_room_reaches_a_client_that_keeps_sending(server: Serving) -> None:
    server.node.appends.refuse(StorageFull(path="/data"))
    client = await server.connect()
    # These are more bytes than the sockets hold, so some are unread when the node closes.
    for _ in range(40):
        client.send(Key.PRODUCE, 9, produce(bytes(500_000)))
    assert await base_offset(client) == -1
    server.node.appends.restore()
    async with asyncio.timeout(TIMEOUT_S):
        await client.writer.drain()
        await client.reader.read()
    assert not server.node.proposed
    assert (await (await server.connect()).produce("default", kafka_batch([b"a"]))).base_offset == 0


@run_by(serve)
async def test_half_closed_client_gets_responses(server: Serving) -> None:
    server.node.holding = True
    client = await server.connect()
    client.send(Key.PRODUCE, 9, produce(b"a"))
    client.writer.write_eof()
    await server.node.until(lambda: len(server.node.held) == 1)
    server.node.release()
    assert await base_offset(client) == 0
    assert await client.is_closed()


# --- Invalid requests -----------------------------------------------------------------------------

TLS_HELLO = bytes.fromhex("16030100c8010000c4")


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (struct.pack(">i", (1 << 31) - 1), "a request of 2147483647 bytes, and 33554432 is"),
        (struct.pack(">i", -1), "a request of -1 bytes"),
        (struct.pack(">i", 3), "a request of 3 bytes"),
        (TLS_HELLO, "the client speaks TLS and this port does not"),
        (b"GET / HTTP/1.1\r\n\r\n", "the client speaks HTTP"),
        (struct.pack(">ihhih", 10, 999, 0, 1, -1), "API 999 is not supported"),
        (struct.pack(">ihhih", 10, Key.FETCH, 99, 1, -1), "version 99 of Fetch is not"),
        (struct.pack(">ihhih", 10, Key.FETCH, 3, 1, -1), "version 3 of Fetch is not"),
        (struct.pack(">ihhih", 10, Key.METADATA, 1, 1, 50), "ends within its header"),
        (struct.pack(">ihhih", 10, Key.METADATA, 12, 1, -1), "ends within its header"),
        (struct.pack(">ihhih", 10, Key.METADATA, 4, 1, -1), "the request is malformed"),
        (struct.pack(">ihhih", 10, Key.PRODUCE, 3, 1, -1), "the request is malformed"),
        (
            struct.pack(">ihhih", (2 << 20) + 10, Key.METADATA, 4, 1, -1) + bytes(2 << 20),
            "a Metadata of 2097162 bytes",
        ),
    ],
    ids=lambda value: value[:24].strip("a ") if isinstance(value, str) else "",
)
def test_invalid_request_closes_and_is_logged(
    data: bytes, problem: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(server: Serving) -> None:
        client = await server.connect()
        client.writer.write(data)
        assert await client.is_closed()
        assert server.listener.stats.refusals == {"malformed": 1}
        assert server.listener.budget.size == 0

    with caplog.at_level(logging.WARNING):
        serve(body)
    (line,) = [each.getMessage() for each in caplog.records]
    assert line.startswith("closed a Kafka connection address=127.0.0.1:")
    assert problem in line


@run_by(serve)
async def test_too_new_api_versions_gets_version_0(server: Serving) -> None:
    client = await server.connect()
    for _ in range(2):
        frame = struct.pack(">hhih", Key.API_VERSIONS, 99, 5, -1) + b"\0\xff\xff"
        client.writer.write(struct.pack(">i", len(frame)) + frame)
        answer = await client.receive(Key.API_VERSIONS, 0, 5)
        assert answer.error_code == Code.UNSUPPORTED_VERSION
        assert len(answer.api_keys) == len(APIS)


# --- Limits ---


@run_by(serve, limits=KafkaLimits(connection_count_max=1))
async def test_excess_connections_are_closed(server: Serving) -> None:
    first = await server.connect()
    await first.call(Key.API_VERSIONS, 3, SOFTWARE)
    second = await server.connect()
    assert await second.is_closed()
    assert server.listener.stats.refusals == {"too_many": 1}
    first.writer.close()
    await first.writer.wait_closed()
    await server.node.until(lambda: not server.listener.connection_count)
    await (await server.connect()).call(Key.API_VERSIONS, 3, SOFTWARE)


@pytest.mark.parametrize(
    "limits",
    [
        KafkaLimits(in_flight_count_max=3),
        KafkaLimits(in_flight_size_max=2 * len(request(Key.PRODUCE, 9, produce(b"0"))) - 7),
    ],
)
def test_produces_in_flight_are_limited(limits: KafkaLimits) -> None:
    async def body(server: Serving) -> None:
        server.node.holding = True
        client = await server.connect()
        for each in range(10):
            client.send(Key.PRODUCE, 9, produce(b"%d" % each))
        await server.node.until(lambda: len(server.node.held) == 3)
        # The node has handled a later request, and still has not accepted more produces.
        await (await server.connect()).call(Key.API_VERSIONS, 3, SOFTWARE)
        assert len(server.node.held) == 3
        server.node.holding = False
        server.node.release()
        assert [await base_offset(client) for _ in range(10)] == list(range(10))

    serve(body, limits=limits)


def test_only_large_requests_wait_for_memory() -> None:
    async def body(server: Serving) -> None:
        large = request(Key.PRODUCE, 9, produce(b"x" * 600_000))
        first, second, third = [await server.connect() for _ in range(3)]
        await first.call(Key.API_VERSIONS, 3, SOFTWARE)
        first.writer.write(large[:200_000])
        await until(lambda: server.listener.budget.size)
        second.writer.write(large)
        await until(lambda: server.listener.budget.large.is_full)
        await third.call(Key.API_VERSIONS, 3, SOFTWARE)
        assert len(server.node.proposed) == 0
        first.writer.write(large[200_000:])
        assert [await base_offset(first), await base_offset(second)] == [0, 1]
        await until(lambda: not server.listener.budget.size)

    serve(body, budget=WriteBudget(1_000_000, 1_000_000))


def test_closed_connection_frees_its_memory() -> None:
    async def body(server: Serving) -> None:
        large = request(Key.PRODUCE, 9, produce(b"x" * 600_000))
        first = await server.connect()
        second = await server.connect()
        first.writer.write(large[:200_000])
        await until(lambda: server.listener.budget.size)
        second.writer.write(large)
        await until(lambda: server.listener.budget.large.is_full)
        first.writer.close()
        assert await base_offset(second) == 0

    serve(body, budget=WriteBudget(1_000_000, 1_000_000))


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_tiny_memory_budget_starves_no_request(seed: int) -> None:
    random = Random(seed)
    sizes = [[random.choice([10, 30_000, 70_000, 200_000]) for _ in range(10)] for _ in range(20)]

    async def write(client: Client, sizes: list[int]) -> None:
        for size in sizes:
            client.send(Key.PRODUCE, 9, produce(bytes(size)))
        for _ in sizes:
            await base_offset(client)

    async def body(server: Serving) -> None:
        clients = [await server.connect() for _ in sizes]
        await asyncio.gather(*map(write, clients, sizes, strict=False))
        assert server.listener.budget.size == 0

    serve(body, budget=WriteBudget(100_000, 300_000))


@pytest.mark.parametrize("order", ["pc", "cp", "pcp", "cpc"])
def test_pipelined_commits_leave_no_holder_of_room(order: str) -> None:
    requests = {
        "p": (Key.PRODUCE, 9, produce(b"a")),
        "c": (Key.OFFSET_COMMIT, 9, committing({"default": {0: 0}}, OUTSIDE)),
    }

    async def body(server: Serving) -> None:
        server.node.holding = True
        client = await server.connect()
        client.writer.write(b"".join(request(*requests[each]) for each in order))
        await server.node.until(lambda: len(server.node.held) == order.count("p"))
        assert server.listener.budget.holder_count == 1
        server.node.release()
        for each in order:
            await client.receive(*requests[each][:2])
        assert server.listener.budget.holder_count == 0

    serve(body)


QUICK = KafkaLimits(request_timeout_s=0, idle_timeout_s=0, unread_timeout_s=0)


@pytest.mark.parametrize(
    ("limits", "data", "refusals"),
    [
        # The client sends nothing, sends half a request, or goes idle.
        (KafkaLimits(request_timeout_s=0), b"", {"late": 1}),
        (KafkaLimits(request_timeout_s=0), API_VERSIONS + API_VERSIONS[:9], {"late": 1}),
        (KafkaLimits(idle_timeout_s=0), API_VERSIONS, {}),
    ],
)
@pytest.mark.slow
def test_silent_connection_is_closed(
    limits: KafkaLimits, data: bytes, refusals: dict[str, int]
) -> None:
    async def body(server: Serving) -> None:
        client = await server.connect()
        client.writer.write(data)
        if data:
            await client.receive(Key.API_VERSIONS, 3)
        assert await client.is_closed()
        assert server.listener.stats.refusals == refusals

    serve(body, limits=limits)


@run_by(serve, limits=replace(KafkaLimits(), unread_timeout_s=0))
async def test_client_that_never_reads_is_disconnected(server: Serving) -> None:
    client = await server.connect()
    for _ in range(8):
        await client.produce("default", kafka_batch([b"x" * 1_000_000]))
    client.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(10):
        client.send(Key.FETCH, 12, fetch_values({"default": {0: 0}}, partition_max_bytes=8 << 20))
    await server.node.until(lambda: not server.listener.connection_count)
    assert server.listener.stats.refusals == {"unread": 1}
    assert server.listener.stats.unread_size == 0


@run_by(serve)
async def test_slow_reader_stays_while_it_makes_progress(server: Serving) -> None:
    client = await server.connect()
    for _ in range(4):
        await client.produce("default", kafka_batch([b"x" * 1_000_000]))
    (connection,) = server.listener._connections.open
    # Small buffers in the kernel, so that most of the response waits in the node.
    for end, option in (
        (connection._transport, socket.SO_SNDBUF),
        (client.writer, socket.SO_RCVBUF),
    ):
        end.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, option, 1 << 16)
    client.send(Key.FETCH, 12, fetch_values({"default": {0: 0}}, partition_max_bytes=8 << 20))
    await until(lambda: server.listener.stats.unread_size)
    now_s = asyncio.get_running_loop().time()
    for _ in range(2):
        await client.reader.readexactly(1_000_000)
        now_s += server.listener.limits.unread_timeout_s + 1
        connection.check_timeouts(now_s)
        assert server.listener.stats.refusals == {}
    connection.check_timeouts(now_s + server.listener.limits.unread_timeout_s + 1)
    assert server.listener.stats.refusals == {"unread": 1}


# --- Shutdown -------------------------------------------------------------------------------------


@run_by(serve)
async def test_stop_answers_accepted_requests(server: Serving) -> None:
    # An earlier client has come and gone.
    before = await server.connect()
    await before.call(Key.API_VERSIONS, 3, SOFTWARE)
    before.writer.close()
    await server.node.until(lambda: not server.listener.connection_count)
    # Only the stop may end the Fetch, so it reads another topic.
    await server.node.create("quiet")
    server.node.holding = True
    producer, consumer, idle = [await server.connect() for _ in range(3)]
    await idle.call(Key.API_VERSIONS, 3, SOFTWARE)
    producer.send(Key.PRODUCE, 9, produce(b"a"))
    consumer.send(Key.FETCH, 12, fetch_values({"quiet": {0: 0}}, max_wait_s=3600))
    await server.node.until(lambda: len(server.node.held) == server.node.waiting_count == 1)
    stopping = asyncio.create_task(server.listener.stop(TIMEOUT_S))
    assert await idle.is_closed()
    async with asyncio.timeout(TIMEOUT_S / 2):
        await consumer.receive(Key.FETCH, 12)
    assert await consumer.is_closed()
    server.node.release()
    assert await base_offset(producer) == 0
    assert await producer.is_closed()
    await stopping


@run_by(serve)
async def test_stop_has_a_timeout(server: Serving) -> None:
    server.node.holding = True
    client = await server.connect()
    client.send(Key.PRODUCE, 9, produce(b"a"))
    await server.node.until(lambda: len(server.node.held) == 1)
    await server.listener.stop(0.01)
    assert await client.is_closed()
    server.node.release()
