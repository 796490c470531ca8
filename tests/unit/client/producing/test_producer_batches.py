"""A producer's memory limit and batching."""

import asyncio
from typing import Any

import pytest

from distlog.client import NewRecord
from distlog.client.producing.sender import Sender
from distlog.errors import (
    AnswerInvalid,
    InvalidRequest,
    Overloaded,
    ProducerStopped,
    RecordTooLarge,
)
from tests.support.fake_cluster import RECORD_SIZE_MAX, FakeCluster
from tests.unit.client.quick_clients import client_of, numbered, open_producer, produce_all

# --- Memory ---


async def test_full_producer_blocks_caller() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.gate.clear()
        values = [bytes(1000)] * 9
        # Each record counts with a fixed overhead beyond its bytes.
        producer = await client.producer(memory_size=9 * 1100)
        await produce_all(producer, values)
        waiting = asyncio.create_task(producer.produce(b"last"))
        for _ in range(100):
            await asyncio.sleep(0)
        assert not waiting.done()
        with pytest.raises(Overloaded, match="at its limit of 9900"):
            producer.produce_nowait(b"not taken")
        cluster.gate.set()
        assert await (await waiting) == 9
        await producer.close()
        assert cluster.log == [*values, b"last"]


async def test_block_wakes_only_the_next_waiting_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    waits = []
    wait = Sender.wait_for_change
    monkeypatch.setattr(Sender, "wait_for_change", lambda sender: waits.append(1) or wait(sender))
    values = numbered(200)
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with client.producer(memory_size=1) as producer:
            await asyncio.gather(*(producer.produce_batch([value]) for value in values))
        assert cluster.log == values
    assert len(waits) <= len(values)


async def test_batches_for_one_shard_wait_in_one_line() -> None:
    values = numbered(20)
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with client.producer(memory_size=1) as producer:
            calls = zip(values, [0] * 10 + [None] * 10, strict=True)
            await asyncio.gather(*(producer.produce_batch([v], partition=p) for v, p in calls))
        assert cluster.log == values


async def test_stopping_releases_blocked_callers() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.gate.clear()
        producer = await open_producer(client, delivery_timeout_s=0.1, memory_size=1)
        await producer.produce(b"a")
        with pytest.raises(ProducerStopped):
            await producer.produce(b"b")
        with pytest.raises(ProducerStopped):
            producer.produce_nowait(b"c")
        cluster.gate.set()


# --- Batches ---


async def test_lone_record_is_sent_and_burst_is_batched() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with await open_producer(client, linger_s=0.0) as producer:
            assert await (await producer.produce(b"alone")) == 0
            offsets = [producer.produce_nowait(value) for value in numbered(500)]
            assert await asyncio.gather(*offsets) == list(range(1, 501))
        assert cluster.log == [b"alone", *numbered(500)]
        assert cluster.block_sizes == [1, 500]


async def test_lingering_records_wait_for_others() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        # The linger time exceeds the test's timeout, so it never triggers a send.
        producer = await open_producer(client, linger_s=1000.0, batch_record_count=3)
        offsets = await produce_all(producer, numbered(4))
        assert await asyncio.gather(*offsets[:3]) == [0, 1, 2]
        assert not offsets[3].done()
        await producer.flush()
        assert offsets[3].result() == 3
        await producer.produce(b"4")
        await producer.close()
        assert cluster.block_sizes == [3, 1, 1]
        assert cluster.log == numbered(5)


async def test_linger_time_is_bounded() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with await open_producer(client, linger_s=0.005) as producer:
            for value in numbered(3):
                assert await (await producer.produce(value)) == int(value)
        assert cluster.block_sizes == [1, 1, 1]


async def test_full_memory_ends_linger() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        producer = await open_producer(client, linger_s=1000.0, memory_size=1)
        await producer.produce(b"0")
        assert await producer.produce(b"1") is not None
        await producer.close()
        assert cluster.log == numbered(2)


async def test_plain_value_joins_structured_block() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with await open_producer(client) as producer:
            producer.produce_nowait(b"0")
            producer.produce_nowait(b"1")
            producer.produce_nowait(b"2", key=b"k")
            producer.produce_nowait(b"3", headers=(("h", b"v"),))
            producer.produce_nowait(b"4")
        assert cluster.block_sizes == [2, 3]
        async with client.consume(end=5) as consumer:
            found = [(each.value, each.key, each.headers) async for each in consumer]
        assert found == [
            (b"0", None, ()),
            (b"1", None, ()),
            (b"2", b"k", ()),
            (b"3", None, (("h", b"v"),)),
            (b"4", None, ()),
        ]


async def test_batch_is_atomic_and_returns_offsets() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with await open_producer(client, batch_record_count=2) as producer:
            first = producer.produce_nowait(b"0")
            batch = await producer.produce_batch(numbered(6)[1:])
            keyed = await producer.produce_batch([b"6", NewRecord(b"7", b"k")])
            last = producer.produce_nowait(b"8")
        assert (first.result(), last.result()) == (0, 8)
        assert (batch.result(), keyed.result()) == (range(1, 6), range(6, 8))
        assert cluster.log == numbered(9)
        assert cluster.block_sizes == [1, 5, 2, 1]
        assert cluster.topics["default"].records[7].key == b"k"


@pytest.mark.parametrize("records", [[], [bytes(2 << 20)] * 2], ids=["none", "too large"])
async def test_oversized_batch_is_refused_at_once(records: list[bytes]) -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with await open_producer(client) as producer:
            with pytest.raises(InvalidRequest, match="a batch is one record or more"):
                await producer.produce_batch(records)
            await producer.produce(b"0")
        assert cluster.log == [b"0"]


async def test_a_refused_batch_fails_as_a_whole() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        producer = await client.producer()
        refused = await producer.produce_batch([b"0", bytes(RECORD_SIZE_MAX + 1)])
        behind = await producer.produce_batch([b"1"])
        with pytest.raises(RecordTooLarge):
            await producer.close()
        assert isinstance(refused.exception(), RecordTooLarge)
        assert behind.result() == range(1)
        assert cluster.log == [b"1"]


async def test_many_records_need_no_future_each() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        producer = await open_producer(client, memory_size=50_000)
        await producer.produce_many(numbered(3000))
        await producer.produce_many(iter([b"3000"]))
        await producer.close()
        assert cluster.log == numbered(3001)
        assert (producer.acknowledged_count, producer.last_offset) == (3001, 3000)
        with pytest.raises(ProducerStopped):
            await producer.produce_many([b"x"])


async def test_produce_many_yields_after_each_block() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        turns = 0

        async def count_turns() -> None:
            nonlocal turns
            while True:
                await asyncio.sleep(0)
                turns += 1

        async with await open_producer(client, batch_record_count=10) as producer:
            counting = asyncio.create_task(count_turns())
            await producer.produce_many(numbered(100))
            many = turns
            turns = 0
            for value in numbered(100):
                await producer.produce(value)
            each = turns
            counting.cancel()
        # Ten blocks.
        # There is no yield after the last one, and the task needs one turn to start.
        assert 8 <= many <= 20
        assert 8 <= each <= 20
        assert cluster.log == numbered(100) * 2


async def test_large_record_fails_alone_at_older_node() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        producer = await client.producer()
        await producer.produce_many([b"0", b"1", bytes(RECORD_SIZE_MAX + 1), b"3"])
        with pytest.raises(RecordTooLarge):
            await producer.close()
        assert cluster.log == [b"0", b"1", b"3"]
        assert (producer.acknowledged_count, producer.complete_count) == (3, 2)


@pytest.mark.parametrize("value", ["text", 5, None])
async def test_non_bytes_value_is_refused_at_once(value: Any) -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with await open_producer(client) as producer:
            with pytest.raises(TypeError):
                await producer.produce(value)
            with pytest.raises(TypeError):
                # With a key, None is a tombstone.
                producer.produce_nowait(value, key=None if value is None else b"k")
            with pytest.raises(TypeError):
                await producer.produce_many([value])
            with pytest.raises(TypeError):
                await producer.produce_batch([b"0", value])
            changing = bytearray(b"0")
            await producer.produce(changing)
            changing[:] = b"x"
        assert cluster.log == [b"0"]


@pytest.mark.parametrize(
    "options",
    [
        {"batch_size": 0},
        {"batch_size": (4 << 20) + 1},
        {"batch_record_count": 0},
        {"memory_size": 0},
    ],
    ids=str,
)
async def test_impossible_limit_is_refused(options: dict[str, int]) -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        with pytest.raises(InvalidRequest, match=next(iter(options))):
            await open_producer(client, **options)


async def test_wrong_record_count_is_reported() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.record_count_error = 1
        producer = await open_producer(client)
        await produce_all(producer, numbered(2))
        with pytest.raises(AnswerInvalid, match="took 3 records of a batch that has 2"):
            await producer.close()


async def test_slow_caller_that_never_waits_still_sends(monkeypatch: pytest.MonkeyPatch) -> None:
    # As if the program blocked its event loop before each record.
    monkeypatch.setattr("distlog.client.producing.admission.YIELD_INTERVAL_S", 0)
    async with FakeCluster() as cluster, client_of(cluster) as client:
        producer = await client.producer(batch_record_count=10**6)
        first = await producer.produce(b"")
        # Too few records to fill a block, which would be sent anyway.
        for _ in range(50_000):
            if first.done():
                break
            await producer.produce(b"")
        assert first.result() == 0
