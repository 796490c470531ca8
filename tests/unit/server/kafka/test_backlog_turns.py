"""Consumers that are behind share the node's time and memory."""

import asyncio

from distlog.server.common import backlog_turns
from distlog.server.common.backlog_turns import TURN_COUNT, BacklogTurns
from distlog.server.kafka.apis import fetch as fetch_api
from distlog.server.kafka.handling.limits import KafkaLimits
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values
from tests.support.kafka_server import Client, Serving, serve, until
from tests.support.running import run_by

BATCH = kafka_batch([bytes(40_000)])


async def fetch(client: Client, offset: int = 0, **values) -> int:
    """Return the number of batches in the response."""
    answer = await client.call(Key.FETCH, 12, fetch_values({"default": {0: offset}}, **values))
    (partition,) = answer.responses[0].partitions
    assert not partition.error_code
    return len(partition.records) // len(BATCH)


async def fill(server: Serving) -> Client:
    client = await server.connect()
    for _ in range(4):
        await client.produce("default", BATCH)
    return client


async def waiting_crowd(server: Serving) -> list[asyncio.Task[int]]:
    """Use up the memory, and return ten fetches from the start that wait for it."""
    server.listener.stats.unread_size = server.listener.limits.backlog_unread_size_max
    crowd = [asyncio.create_task(fetch(await server.connect())) for _ in range(10)]
    await until(lambda: server.listener._context.backlog_turns.waiting_count == len(crowd))
    return crowd


@run_by(serve)
async def test_live_consumer_passes_the_line(server: Serving) -> None:
    live = await fill(server)
    assert await fetch(live) == 4
    crowd = await waiting_crowd(server)
    await live.produce("default", BATCH)
    assert await fetch(live, 4) == 1
    assert not any(each.done() for each in crowd)
    server.listener.stats.unread_size = 0
    assert all(await asyncio.gather(*crowd))


@run_by(serve)
async def test_shortest_turn_delivers_one_batch(server: Serving, *, monkeypatch) -> None:
    monkeypatch.setattr(fetch_api, "STEP_S", 0)
    monkeypatch.setattr(backlog_turns, "ROUND_S", 0)
    await fill(server)
    crowd = await waiting_crowd(server)
    server.listener.stats.unread_size = 0
    assert set(await asyncio.gather(*crowd)) == {1}


@run_by(serve, limits=KafkaLimits(unread_size_max=4 * len(BATCH)))
async def test_unfinished_response_counts(server: Serving) -> None:
    client = await fill(server)
    stats = server.listener.stats
    patient = await server.connect()
    waiting = asyncio.create_task(fetch(patient, min_bytes=1 << 20, max_wait_s=30))
    await until(lambda: stats.unread_size == 4 * len(BATCH))
    assert await fetch(client) == 1
    await client.produce("default", BATCH)
    assert await waiting == 4
    await until(lambda: stats.unread_size == 0)


@run_by(serve, limits=KafkaLimits(read_timeout_s=0.01))
async def test_fetch_without_memory_is_empty_and_keeps_no_turn(server: Serving) -> None:
    client = await fill(server)
    server.listener.stats.unread_size = server.listener.limits.backlog_unread_size_max
    for _ in range(TURN_COUNT):
        assert await fetch(client) == 0
    server.listener.stats.unread_size = 0
    assert await fetch(client) == 4


async def test_crowd_reads_in_order_and_not_in_one_step() -> None:
    turns = BacklogTurns()
    served = []

    async def read(number: int) -> None:
        assert await turns.take(30)
        served.append(number)
        turns.release()

    crowd = asyncio.gather(*map(read, range(20)))
    await asyncio.sleep(0)
    assert len(served) == TURN_COUNT
    await crowd
    assert served == list(range(20))
