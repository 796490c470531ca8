"""Transactions leave a part of the table of windows to other producers."""

import asyncio
from datetime import timedelta

import pytest

from distlog.server.kafka.wire.error_codes import Code
from distlog.state.kafka_producers import KafkaProducerLimits, KafkaProducerTable
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import Serving, serve, until
from tests.support.running import run_by

LIMITS = KafkaProducerLimits(window_count_max=4, reserved_share=0.5)
TRY_LATER = Code.NOT_ENOUGH_REPLICAS


class Transaction:
    """An open transaction of a new producer, with a connection of its own."""

    async def begin(self, server: Serving, name: str) -> Transaction:
        self.client = await server.connect()
        self.name = name
        values = {"transactional_id": name, "transaction_timeout": timedelta(hours=1)}
        opened = await self.client.call(Key.INIT_PRODUCER_ID, 1, values)
        self.producer = opened.producer_id, opened.producer_epoch
        values = {
            "v3_and_below_transactional_id": name,
            "v3_and_below_producer_id": opened.producer_id,
            "v3_and_below_producer_epoch": opened.producer_epoch,
            "v3_and_below_topics": [{"name": "default", "partitions": [0]}],
        }
        await self.client.call(Key.ADD_PARTITIONS_TO_TXN, 3, values)
        return self

    async def write(self, sequence: int = 0) -> int:
        batch = kafka_batch([b"x"], producer=(*self.producer, sequence), is_transactional=True)
        return (await self.client.produce("default", batch, transactional_id=self.name)).error_code


async def three_transactions(server: Serving) -> list[Transaction]:
    server.node.state.kafka_producers = KafkaProducerTable(LIMITS)
    return [await Transaction().begin(server, name) for name in "abc"]


async def write_plainly(server: Serving, producer_id: int) -> int:
    client = await server.connect()
    batch = kafka_batch([b"x"], producer=(1 << 62 | producer_id, 0, 0))
    return (await client.produce("default", batch)).error_code


def test_plain_producers_get_the_reserve(caplog: pytest.LogCaptureFixture):
    async def story(server: Serving) -> None:
        first, second, third = await three_transactions(server)
        assert [await each.write() for each in (first, second, third)] == [0, 0, TRY_LATER]
        # The batch behind the refused one must not end its producer.
        assert await third.write(1) == TRY_LATER
        assert [await write_plainly(server, number) for number in range(3)] == [0, 0, TRY_LATER]
        # A retry, and the next batch.
        assert [await first.write(sequence) for sequence in (0, 1)] == [0, 0]
        assert server.node.high_watermark() == 5

    serve(story)
    of_transaction, of_plain = [each for each in caplog.messages if "refused a new" in each]
    assert "POOLING" in of_transaction
    assert of_transaction.endswith("transactional_id='c' limit=2")
    assert of_plain.endswith("transactional_id='' limit=4")


@run_by(serve)
async def test_windows_in_flight_count(server: Serving):
    first, second, third = await three_transactions(server)
    server.node.holding = True
    writes = [asyncio.create_task(each.write()) for each in (first, second)]
    await until(lambda: server.node.log.writes.proposals.window_count == 2)
    assert await third.write() == TRY_LATER
    first.client = await server.connect()
    count = server.node.appends.count
    writes.append(asyncio.create_task(first.write()))
    await until(lambda: server.node.appends.count > count)
    server.node.release()
    assert await asyncio.gather(*writes) == [0, 0, 0]
    assert server.node.high_watermark() == 2


@run_by(serve)
async def test_room_returns_without_any_write(server: Serving):
    first, second, third = await three_transactions(server)
    assert [await each.write() for each in (first, second, third)] == [0, 0, TRY_LATER]
    clock = server.node.log.clock
    later_ms = clock.wall_ms() + LIMITS.retry_ms_max + 1000
    clock.wall_ms = lambda: later_ms
    assert await third.write() == 0
