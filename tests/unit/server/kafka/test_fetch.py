"""Fetch: size limits, waiting, and offsets out of range."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from distlog.errors import NotLeader
from distlog.records.block import Block
from distlog.records.partitions import log_name
from distlog.server.kafka.wire.error_codes import Code
from tests.support.gaps import sparse_batch
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values
from tests.support.kafka_server import Client, Serving, serve, until
from tests.support.running import run_by

BATCH = kafka_batch([b"a", b"b"])


async def fetch(client: Client, offset: int = 0, **values: Any) -> Any:
    """Fetch from partition 0 of the default topic; return that partition's response."""
    answer = await client.call(Key.FETCH, 12, fetch_values({"default": {0: offset}}, **values))
    assert answer.error_code == Code.NONE
    return answer.responses[0].partitions[0]


def filled(count: int) -> Any:
    """Return a body that runs with `count` batches of two records in the default topic."""

    def of(story: Any) -> Any:
        async def body(server: Serving) -> None:
            client = await server.connect()
            for _ in range(count):
                await client.produce("default", BATCH)
            await story(server, client)

        return body

    return of


# --- Size limits ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "batch_count"),
    [
        ({}, 5),
        ({"partition_max_bytes": 3 * len(BATCH)}, 3),
        ({"max_bytes": 3 * len(BATCH) + 1}, 3),
        # One batch is always returned, so that a large batch never blocks a consumer.
        ({"partition_max_bytes": 1}, 1),
        ({"max_bytes": 0}, 1),
    ],
)
def test_response_has_whole_batches_up_to_limits(values: dict[str, Any], batch_count: int) -> None:
    @filled(5)
    async def body(server: Serving, client: Client) -> None:
        found = await fetch(client, **values)
        assert len(found.records or b"") == batch_count * len(BATCH)

    serve(body)


@run_by(serve)
async def test_request_limit_spans_all_partitions(server: Serving) -> None:
    await server.node.log.admin.add_partitions("default", 3)
    client = await server.connect()
    for partition in range(3):
        for _ in range(3):
            await server.node.append_block(Block.from_kafka(BATCH), log_name("default", partition))
    values = fetch_values({"default": {0: 0, 1: 0, 2: 0}}, max_bytes=4 * len(BATCH))
    answer = await client.call(Key.FETCH, 12, values)
    sizes = [len(each.records or b"") for each in answer.responses[0].partitions]
    assert sizes == [3 * len(BATCH), len(BATCH), 0]


def test_a_fetch_may_begin_within_a_batch() -> None:
    @filled(3)
    async def body(server: Serving, client: Client) -> None:
        found = await fetch(client, 3)
        assert len(found.records) == 2 * len(BATCH)
        assert found.records[:8] == (2).to_bytes(8, "big")

    serve(body)


@run_by(serve)
async def test_grpc_records_are_fetched_too(server: Serving) -> None:
    client = await server.connect()
    # Enough records for the conversion to run in the worker.
    await server.node.append(*[b"x" * 100] * 2000)
    await server.node.append(b"y")
    found = await fetch(client)
    assert found.records[23:27] == (1999).to_bytes(4, "big")
    assert (await fetch(client, 2000)).records.endswith(b"y\0")


@pytest.mark.parametrize(
    ("is_kafka", "max_bytes", "delivered_count", "read_count"),
    [
        (False, 8 << 20, 20, 20),
        (False, 350_000, 3, 4),
        (False, 1_050_000, 10, 10),
        (True, 8 << 20, 1, 2),
    ],
)
def test_fetch_reads_little_more_than_it_delivers(
    is_kafka: bool, max_bytes: int, delivered_count: int, read_count: int
) -> None:
    """Each partition has one batch that exceeds the limit of a partition."""
    values = [b"x" * 1000] * 100
    block = Block.from_kafka(kafka_batch(values)) if is_kafka else Block.from_records(values)

    async def body(server: Serving) -> None:
        await server.node.log.admin.add_partitions("default", 20)
        for partition in range(20):
            await server.node.append_block(block, log_name("default", partition))
        client = await server.connect()
        wanted = {"default": dict.fromkeys(range(20), 0)}
        fields = fetch_values(wanted, max_bytes=max_bytes, partition_max_bytes=100_000)
        found = (await client.call(Key.FETCH, 12, fields)).responses[0].partitions
        assert sum(bool(each.records) for each in found) == delivered_count
        assert server.node.calls["reads.read"].count == read_count
        assert {(each.error_code, each.high_watermark) for each in found} == {(Code.NONE, 100)}

    serve(body)


@run_by(serve)
async def test_responses_shrink_while_much_is_unread(server: Serving) -> None:
    client = await server.connect()
    for _ in range(3):
        await client.produce("default", kafka_batch([b"x" * 50_000]))
    assert len((await fetch(client)).records) > 150_000
    server.listener.stats.unread_size = server.listener.limits.unread_size_max
    assert len((await fetch(client)).records) < 60_000
    server.listener.stats.unread_size = 0


# --- Waiting --------------------------------------------------------------------------------------


def test_a_fetch_at_the_end_waits_for_more() -> None:
    @filled(1)
    async def body(server: Serving, client: Client) -> None:
        client.send(Key.FETCH, 12, fetch_values({"default": {0: 2}}, max_wait_s=20))
        await server.node.until(lambda: server.node.waiting_count == 1)
        other = await server.connect()
        await other.produce("default", BATCH)
        answer = await client.receive(Key.FETCH, 12)
        assert len(answer.responses[0].partitions[0].records) == len(BATCH)

    serve(body)


def test_response_ends_where_compaction_has_merged_batches() -> None:
    @filled(1)
    async def body(server: Serving, client: Client) -> None:
        client.send(Key.FETCH, 12, fetch_values({"default": {0: 0}}, max_wait_s=20, min_bytes=9999))
        await until(lambda: server.node.calls["tails.wait_for_change"].count == 1)
        (stored,) = server.node.batches()
        merged = Block.from_kafka(sparse_batch({1: (b"k", b"b"), 3: (b"l", b"d")}, 4))
        server.node.calls["reads.read"].answer(
            [replace(stored, record_count=4, frames=merged.frames)]
        )
        await server.node.append_block(Block.from_kafka(BATCH))
        answer = await client.receive(Key.FETCH, 12)
        assert len(answer.responses[0].partitions[0].records) == len(BATCH)

    serve(body)


def test_fetch_awaits_min_bytes_and_reads_once() -> None:
    @filled(1)
    async def body(server: Serving, client: Client) -> None:
        values = fetch_values({"default": {0: 0}}, max_wait_s=20, min_bytes=3 * len(BATCH))
        client.send(Key.FETCH, 12, values)
        other = await server.connect()
        for count in range(1, 3):
            await until(
                lambda: server.node.calls["tails.wait_for_change"].count == count  # noqa: B023
            )
            assert server.node.calls["reads.read"].count == count
            await other.produce("default", BATCH)
        answer = await client.receive(Key.FETCH, 12)
        assert len(answer.responses[0].partitions[0].records) == 3 * len(BATCH)

    serve(body)


def test_timed_out_fetch_returns_available_data() -> None:
    @filled(1)
    async def body(server: Serving, client: Client) -> None:
        found = await fetch(client, 0, max_wait_s=0.01, min_bytes=1 << 20)
        assert len(found.records) == len(BATCH)
        found = await fetch(client, 2, max_wait_s=0.01)
        assert (found.error_code, found.records, found.high_watermark) == (Code.NONE, b"", 2)

    serve(body)


def test_full_response_does_not_wait() -> None:
    @filled(5)
    async def body(server: Serving, client: Client) -> None:
        size = 3 * len(BATCH) - 1
        found = await fetch(client, max_wait_s=20, min_bytes=size, partition_max_bytes=size)
        assert len(found.records) == 2 * len(BATCH)
        assert server.node.calls["tails.wait_for_change"].count == 0

    serve(body)


@run_by(serve)
async def test_a_fetch_waits_for_any_of_its_partitions(server: Serving) -> None:
    await server.node.log.admin.add_partitions("default", 50)
    client = await server.connect()
    values = fetch_values({"default": dict.fromkeys(range(50), 0)}, max_wait_s=20)
    client.send(Key.FETCH, 12, values)
    await server.node.until(lambda: server.node.waiting_count == 50)
    await server.node.append(b"x", topic="default:49")
    answer = await client.receive(Key.FETCH, 12)
    found = [each.partition_index for each in answer.responses[0].partitions if each.records]
    assert found == [49]


# --- Offsets out of range -------------------------------------------------------------------------


def test_out_of_range_needs_confirmed_leader() -> None:
    @filled(2)
    async def body(server: Serving, client: Client) -> None:
        await server.node.trim(2)
        for count, offset in enumerate((1, 5, 99, -1), 1):
            found = await fetch(client, offset, max_wait_s=20)
            assert found.error_code == Code.OFFSET_OUT_OF_RANGE
            assert server.node.calls["writes.confirmed_refusal"].count == count
        # A partitioned leader sends the client to its successor, instead of causing an offset
        # reset.
        server.node.read_index.refuse(NotLeader(leader_id="n2", leader_address="h:1"))
        assert (await fetch(client, 99)).error_code == Code.NOT_LEADER_OR_FOLLOWER

    serve(body)


def test_follower_redirects_new_and_waiting_fetches() -> None:
    @filled(1)
    async def body(server: Serving, client: Client) -> None:
        client.send(Key.FETCH, 12, fetch_values({"default": {0: 2}}, max_wait_s=20))
        await server.node.until(lambda: server.node.waiting_count == 1)
        server.node.change_role(is_leader=False, has_leader=True)
        answer = await client.receive(Key.FETCH, 12)
        codes = [answer.responses[0].partitions[0].error_code]
        # The follower lags, so the client's offset is beyond its end.
        codes += [(await fetch(client, offset)).error_code for offset in (0, 2, 99)]
        assert codes == [Code.NOT_LEADER_OR_FOLLOWER] * 4

    serve(body)


@pytest.mark.parametrize("turn_count", range(5))
def test_role_may_change_while_fetch_wakes(turn_count: int) -> None:
    """A deposed leader learns the new term first, and its successor a moment later.

    An exception here stops the node.
    """

    @filled(1)
    async def body(server: Serving, client: Client) -> None:
        client.send(Key.FETCH, 12, fetch_values({"default": {0: 2}}, max_wait_s=20))
        await server.node.until(lambda: server.node.waiting_count == 1)
        server.node.change_role(is_leader=False, has_leader=False)
        for _ in range(turn_count):
            await asyncio.sleep(0)
        server.node.change_role(is_leader=False, has_leader=True)
        (found,) = (await client.receive(Key.FETCH, 12)).responses[0].partitions
        assert found.error_code == Code.NOT_LEADER_OR_FOLLOWER

    serve(body)


def test_deposed_leader_sends_error_without_records() -> None:
    @filled(1)
    async def body(server: Serving, client: Client) -> None:
        values = fetch_values({"default": {0: 0}}, max_wait_s=20, min_bytes=1 << 20)
        client.send(Key.FETCH, 12, values)
        await server.node.until(lambda: server.node.waiting_count == 1)
        server.node.change_role(is_leader=False, has_leader=True)
        (found,) = (await client.receive(Key.FETCH, 12)).responses[0].partitions
        assert (found.error_code, found.records) == (Code.NOT_LEADER_OR_FOLLOWER, b"")

    serve(body)


def test_topic_deleted_during_fetch_is_missing() -> None:
    @filled(1)
    async def body(server: Serving, client: Client) -> None:
        await server.node.create("orders")
        client.send(Key.FETCH, 12, fetch_values({"orders": {0: 0}}, max_wait_s=20))
        await server.node.until(lambda: server.node.waiting_count == 1)
        await server.node.delete("orders")
        answer = await client.receive(Key.FETCH, 12)
        code = answer.responses[0].partitions[0].error_code
        assert (answer.responses[0].topic, code) == ("orders", Code.UNKNOWN_TOPIC_OR_PARTITION)

    serve(body)


@pytest.mark.slow
@pytest.mark.parametrize(("partition_count", "batch_count"), [(3000, 0), (40, 500)])
@run_by(serve)
async def test_large_fetch_yields_to_other_tasks(
    server: Serving, *, partition_count: int, batch_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if batch_count:
        # These steps end by time, and a fast machine reads a partition in less than a real one.
        monkeypatch.setattr("distlog.server.kafka.apis.fetch.STEP_S", 1e-6)
    await server.node.log.admin.add_partitions("default", partition_count)
    block = Block.from_kafka(BATCH)
    for number in range(partition_count if batch_count else 0):
        await server.node.append_blocks([block] * batch_count, log_name("default", number))
    client = await server.connect()
    turns = 0

    async def count_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count_turns())
    client.send(Key.FETCH, 12, fetch_values({"default": dict.fromkeys(range(partition_count), 0)}))
    answer = await client.receive(Key.FETCH, 12)
    counting.cancel()
    assert len(answer.responses[0].partitions) == partition_count
    assert turns > 30
