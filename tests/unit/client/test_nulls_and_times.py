"""Every way to write and read keeps tombstones, null headers and a record's own time."""

import asyncio
import pickle
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kafka.record import MemoryRecords

import distlog
from distlog import NULL, NewRecord, Record
from distlog.client.records import block_of, packer, stored_form
from distlog.errors import InvalidRequest, OffsetMismatch, RecordTooLarge
from distlog.records.kafka import check_batch
from distlog.records.kafka.packing import (
    NO_TIME,
    NUMPY_COUNT_MIN,
    TIME_MAX_MS,
    kafka_block,
    loose_record,
)
from tests.support.fake_cluster import FakeCluster
from tests.support.sample import examples
from tests.unit.client.quick_clients import client_of

THEN = 1_600_000_000_000
LARGE = bytes(100_000)
# Value, key, headers and time; None as the time: the leader's.
WRITTEN: list[tuple[Any, Any, Any, Any]] = [
    (b"plain", None, (), None),
    (None, b"k", (), None),
    (b"", b"k", (), None),
    (b"v", b"", (("null", None), ("empty", b"")), None),
    (b"old", None, (), THEN),
    (None, b"k", (), 0),
    (LARGE, b"k", (("null", None),), THEN - 1),
    (b"after", b"k", (), None),
]


def seen(record: Record) -> tuple[Any, Any, Any, Any]:
    """Return a record as WRITTEN has it."""
    headers = tuple((name, None if value is NULL else value) for name, value in record.headers)
    timestamp_ms = record.timestamp_ms if record.timestamp_ms <= THEN else None
    return None if record.is_null else record.value, record.key, headers, timestamp_ms


def test_every_way_to_write_keeps_nulls_and_times(tmp_path: Path) -> None:
    with distlog.open(str(tmp_path)) as log:
        for value, key, headers, time in WRITTEN:
            log.produce(value, key=key, headers=headers, timestamp_ms=time)
        for offset, (value, key, headers, time) in enumerate(WRITTEN, len(WRITTEN)):
            log.produce(
                value=value, key=key, headers=headers, timestamp_ms=time, expected_offset=offset
            )
        for compression in None, "zstd":
            with log.producer(compression=compression) as producer:
                for value, key, headers, time in WRITTEN:
                    producer.produce(value, key=key, headers=headers, timestamp_ms=time)
        records = list(log.consume(end="latest"))
        assert list(map(seen, records)) == WRITTEN * 4
        assert [seen(log.read(each.offset)) for each in records[: len(WRITTEN)]] == WRITTEN

        # A copy needs no special case.
        log.create_topic("copy")
        with log.producer("copy") as producer:
            copies = [NewRecord(each.value, each.key, each.headers) for each in records]
            producer.produce_batch(copies, timestamps_ms=[each.timestamp_ms for each in records])
            producer.produce_many([pickle.loads(pickle.dumps(NULL)), b""])
        *copied, null, empty = log.consume("copy", end="latest")
        assert copied == records
        assert list(map(seen, copied)) == WRITTEN * 4
        assert (null.is_null, empty.is_null) == (True, False)
        with pytest.raises(OffsetMismatch):
            log.produce(None, key=b"k", expected_offset=0)


async def test_concurrent_calls_keep_their_own_nulls_and_times(tmp_path: Path) -> None:
    async with distlog.open(str(tmp_path)) as log:
        calls = (
            log.produce(value, key=key, headers=headers, timestamp_ms=time)
            for value, key, headers, time in WRITTEN
        )
        assert [seen(await log.read(each)) for each in await asyncio.gather(*calls)] == WRITTEN

        await log.create_topic("changes")
        async with await log.producer("changes") as producer:
            for value in [None, b"v"] * 100:
                producer.produce_nowait(value, key=b"k")
        async with log.consume("changes", end="latest") as records:
            (batch,) = [batch async for batch in records.batches()]
        assert [value is NULL for value in batch.values()] == [True, False] * 100

        await log.create_topic("small", record_size_max=1000)
        producer = await log.producer("small")
        with pytest.raises(RecordTooLarge):
            await producer.produce_batch([NewRecord(None, b"k"), bytes(2000)])
        with pytest.raises(InvalidRequest, match="ahead of the leader's clock"):
            await log.produce("small", b"v", timestamp_ms=TIME_MAX_MS)
        assert (await log.describe_topic("small")).high_watermark == 0


async def test_wrong_times_and_keyless_none_are_refused() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        async with client.producer() as producer:
            with pytest.raises(TypeError, match="a tombstone needs a key"):
                await producer.produce(None)
            with pytest.raises(TypeError, match="timestamp_ms must be a whole number"):
                await producer.produce(b"v", timestamp_ms=1.5)  # type: ignore[arg-type]
            with pytest.raises(InvalidRequest, match="not a time from 1970 to 9999"):
                await producer.produce(b"v", timestamp_ms=-2)
            with pytest.raises(InvalidRequest, match="a time for each of the 2 records"):
                await producer.produce_batch([b"a", b"b"], timestamps_ms=[THEN])
        with pytest.raises(TypeError, match="takes one value"):
            await client.produce(topic="orders", key=b"k")  # type: ignore[call-overload]
        assert cluster.log == []


FIELD = st.none() | st.binary(max_size=70)
HEADERS = st.lists(st.tuples(st.sampled_from(["", "h", "ä"]), FIELD), max_size=2)


@settings(max_examples=examples(20), derandomize=True)
@given(
    st.lists(
        st.tuples(FIELD, st.binary(max_size=3), HEADERS, st.integers(0, TIME_MAX_MS)),
        min_size=1,
        max_size=5,
    ),
    st.sampled_from([None, "gzip"]),
)
def test_kafka_client_reads_the_same_records(
    records: list[tuple[Any, Any, Any, int]], codec: str | None
) -> None:
    records *= 20
    times = [each[3] for each in records]
    block = block_of(*stored_form([NewRecord(*each[:3]) for each in records], times))
    (batch,) = (packer(codec)(block) if codec else block).records()
    checked = check_batch(batch, size_max=1 << 20)
    assert (checked.data, checked.greatest_timestamp) == (batch, max(times))
    read = MemoryRecords(batch).next_batch()
    assert [(each.value, each.key, each.headers, each.timestamp) for each in read] == records


@pytest.mark.parametrize("times_ms", [(NO_TIME,), (THEN, 0, 63, 64, TIME_MAX_MS)])
def test_large_block_is_the_same_with_numpy(
    times_ms: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    records = [
        loose_record(bytes(number), b"k", (), times_ms[number % len(times_ms)])
        for number in range(NUMPY_COUNT_MIN)
    ]
    monkeypatch.setattr("distlog.records.kafka.packing.is_numpy_loaded", lambda: False)
    expected = kafka_block(records).frames
    monkeypatch.setattr("distlog.records.kafka.packing.is_numpy_loaded", lambda: True)
    assert kafka_block(records).frames == expected
