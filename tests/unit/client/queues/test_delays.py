"""Delayed jobs: every way to write one, and the refusals of the client and of the leader."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import distlog
from distlog import NewRecord, SyncClient
from distlog.cluster.queues import capacity
from distlog.errors import InvalidRequest, TooManyDelayedJobs
from distlog.records.delays import DELIVER_AT

DAY_S = 86_400


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SyncClient]:
    with distlog.open(tmp_path_factory.mktemp("log"), durability="os") as opened:
        opened.create_topic("short", retention_age_ms=1000 * DAY_S)
        yield opened


def header(delay_s: float) -> dict[str, bytes]:
    return {DELIVER_AT: b"%d" % (1000 * (time.time() + delay_s))}


def test_no_job_comes_early(log: SyncClient) -> None:
    log.create_topic("jobs")
    due_s = time.time() + 0.3
    log.produce("jobs", b"client", delay_s=0.3, headers={"own": b"1"})
    log.produce("jobs", b"at", deliver_at_ms=int(1000 * due_s) + 1)
    with log.producer("jobs") as producer:
        producer.produce(b"producer", delay_s=0.3)
        producer.produce_nowait(b"nowait", delay_s=0.3)
    with log.transaction() as t:
        t.produce("jobs", b"transaction", delay_s=0.3)
    log.produce("jobs", b"now")
    seen: dict[bytes, float] = {}
    log.queue("jobs", group="g", until_empty=True).run(
        lambda job: seen.setdefault(job.value, time.time())
    )
    del seen[b"now"]
    assert len(seen) == 5
    assert min(seen.values()) >= due_s
    assert log.read(0, topic="jobs").headers[0] == ("own", b"1")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"delay_s": 31 * DAY_S}, "30 days"),
        ({"delay_s": float("inf")}, "30 days"),
        ({"delay_s": -1}, "0 seconds or more"),
        ({"deliver_at_ms": 1_800_000_000}, "give milliseconds"),
        ({"delay_s": 1, "deliver_at_ms": 1}, "not both"),
        ({"headers": header(40 * DAY_S)}, "more than 30"),
        ({"delay_s": 2 * DAY_S}, "lengthen its retention"),
        ({"delay_s": 2 * DAY_S, "expected_offset": 0}, "lengthen its retention"),
        ({"delay_s": 2 * DAY_S, "timestamp_ms": 1}, "lengthen its retention"),
        ({"delay_s": 2 * DAY_S, "timestamp_ms": 1, "expected_offset": 0}, "lengthen its retention"),
    ],
)
def test_refused_delay(log: SyncClient, options: dict[str, Any], words: str) -> None:
    with pytest.raises(InvalidRequest, match=words):
        log.produce("short", b"late", **options)
    with pytest.raises(InvalidRequest, match=words), log.transaction() as t:
        t.produce("short", b"late", **options)
    assert log.describe_topic("short").high_watermark == 0


@pytest.mark.parametrize("compression", [None, "zstd"])
def test_delay_is_found_in_a_batch(log: SyncClient, compression: Any) -> None:
    records = [b"job" * 20] * 300 + [NewRecord(b"late", headers=header(2 * DAY_S))]
    producer = log.producer("short", compression=compression)
    with pytest.raises(InvalidRequest, match="retention"):
        producer.produce_batch(records).result()
    producer.abort()


def test_only_a_header_delays(log: SyncClient) -> None:
    log.produce(DELIVER_AT.encode() + b"\x12\x0d9999999999999", key=b"k")
    assert log.produce(b"", headers={DELIVER_AT: b"tomorrow"}) == 1


async def test_full_queue_refuses_only_delays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capacity, "DELAYED_COUNT_MAX", 18)
    async with distlog.open(tmp_path, durability="os") as log, log.queue(group="g") as jobs:
        for number in range(18):
            await log.produce(b"", delay_s=100 + number)
        await log.produce(b"now")
        await (await anext(jobs)).accept()
        late, usual = await asyncio.gather(
            log.produce(b"", delay_s=100), log.produce(b""), return_exceptions=True
        )
        assert (type(late), usual) == (TooManyDelayedJobs, 19)
        assert await log.produce("default.dead", b"", delay_s=100) == 0
