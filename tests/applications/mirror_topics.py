"""Topics of a real Kafka broker that are hard to copy.  Each function creates one."""

import asyncio
import random
import time

from aiokafka import AIOKafkaProducer

from tests.support.kafka_sites import TIMEOUT_S, Site, numbered, wait_for

HOUR_MS = 3_600_000
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
# Each setting that the command copies, with a value that is nobody's default.
CONFIGS = {
    "cleanup.policy": "compact,delete",
    "retention.ms": "86400001",
    "retention.bytes": "10000000001",
    "max.message.bytes": "500001",
    "delete.retention.ms": "7200001",
    "min.compaction.lag.ms": "60001",
    "max.compaction.lag.ms": "86400002",
    "min.cleanable.dirty.ratio": "0.25",
    "message.timestamp.type": "LogAppendTime",
    "message.timestamp.before.max.ms": "86400003",
    "message.timestamp.after.max.ms": "60002",
}


def now_ms() -> int:
    return int(1000 * time.time())


def transactional(kafka: Site, name: str) -> None:
    """It begins and ends with a gap, and has plain records within an aborted transaction."""
    kafka.create(name)
    kafka.begin(name, numbered("aborted", 5)).abort_transaction(TIMEOUT_S)
    kafka.begin(name, numbered("committed", 20)).commit_transaction(TIMEOUT_S)
    transaction = kafka.begin(name, numbered("aborted", 5))
    kafka.append(name, numbered("plain", 5))
    kafka.append(name, numbered("aborted", 5), transaction)
    transaction.abort_transaction(TIMEOUT_S)


def only_aborted(kafka: Site, name: str) -> None:
    # A gap has no time, so distlog's retention would move the start past it after the promotion.
    kafka.create(name, configs={"retention.ms": "-1"})
    kafka.begin(name, numbered("aborted", 70_000)).abort_transaction(TIMEOUT_S)


def compacted(kafka: Site, name: str) -> None:
    """Kafka has cleaned it, and it has tombstones."""
    eager = {"segment.ms": "60000", "min.cleanable.dirty.ratio": "0"}
    kafka.create(name, configs={"cleanup.policy": "compact"} | eager)
    generator = random.Random(0)
    keys = [str(generator.randrange(300)) for _ in range(1000)] + ["hot"] * 70_000
    old = {"timestamp": now_ms() - HOUR_MS}
    records = [{"key": key, "value": str(number)} | old for number, key in enumerate(keys)]
    kafka.append(name, records + [{"key": key} | old for key in keys[:10]])
    # This record is so much newer that it begins a segment, and Kafka cleans the previous one.
    kafka.append(name, [{"key": "last", "value": "new"}])
    wait_for(lambda: len(kafka.values(name)) == len(set(keys)) + 1, "Kafka compacts")
    assert None in kafka.values(name)


def trimmed(kafka: Site, name: str) -> None:
    """It starts within a batch."""
    kafka.create(name)
    kafka.append(name, numbered("record", 100))
    kafka.trim(name, 37)


def wholly_trimmed(kafka: Site, name: str) -> None:
    trimmed(kafka, name)
    kafka.trim(name, 100)


def empty(kafka: Site, name: str) -> None:
    kafka.create(name, 3, CONFIGS)


def append_time(kafka: Site, name: str) -> None:
    """Its first records have the producer's time, and the others the broker's."""
    kafka.create(name)
    kafka.append(name, numbered("created", 3))
    kafka.configure(name, "message.timestamp.type", "LogAppendTime")
    wait_for(lambda: "LogAppendTime" in kafka.configs(name).values(), "the setting applies")
    for _ in range(4):
        kafka.append(name, numbered("appended", 3, timestamp=1))
    assert {each.timestamp_type for each in kafka.log(name).records} == {0, 1}


def unordered_times(kafka: Site, name: str) -> None:
    """Its times jump back and forth, over several batches, and the last is in the future."""
    kafka.create(name, configs={"retention.ms": "-1"})
    generator = random.Random(0)
    hours = [number + generator.randrange(20) - 200 for number in range(100)]
    times = [-1, 1, *(now_ms() + HOUR_MS * each for each in hours), -1, now_ms() + HOUR_MS // 2]
    kafka.append(name, [{"value": bytes(20_000), "timestamp": each} for each in times])


def codecs(kafka: Site, name: str) -> None:
    kafka.create(name)
    for codec in CODECS:
        kafka.append(name, numbered(codec * 50, 50), kafka.producer({"compression.type": codec}))


def odd_fields(kafka: Site, name: str) -> None:
    kafka.create(name)
    parts = None, b"", b"\x00\xff"
    kafka.append(name, [{"key": key, "value": value} for key in parts for value in parts])
    headers = [
        [("a", b"1"), ("b", b"2"), ("a", b"1"), ("a", b"3")],
        [("null", None), ("empty", b""), ("", b"no name"), ("größe ☃", b"\x00\xff")],
        [(str(number), b"") for number in range(2000)],
        [("n" * 40_000, bytes(100_000))],
    ]
    kafka.append(name, [{"value": "v", "headers": each} for each in headers])


def zero_time(kafka: Site, name: str) -> None:
    """librdkafka cannot write this time."""

    async def write() -> None:
        async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap) as producer:
            await producer.send_and_wait(name, b"v", timestamp_ms=0)

    kafka.create(name, configs={"retention.ms": "-1"})
    asyncio.run(write())


def big(kafka: Site, name: str) -> None:
    """Its records exceed a batch of the command, and the default limit of a node."""
    kafka.create(name, configs={"max.message.bytes": str(10 << 20)})
    sizes = 10, 300_000, 10, 1 << 20, 6 << 20, 10
    kafka.append(name, [{"value": random.Random(size).randbytes(size)} for size in sizes])


def big_when_unpacked(kafka: Site, name: str) -> None:
    """Its record fits the topic's limit only while it is compressed."""
    kafka.create(name)
    kafka.append(name, [{"value": bytes(5 << 20)}], kafka.producer({"compression.type": "zstd"}))


def stricter_now(kafka: Site, name: str) -> None:
    """Its records break rules that were set after they were written."""
    kafka.create(name)
    kafka.append(name, numbered("x" * 5000, 3, timestamp=now_ms() - HOUR_MS))
    kafka.configure(name, "max.message.bytes", "2000")
    kafka.configure(name, "message.timestamp.before.max.ms", "1000")
    kafka.configure(name, "min.compaction.lag.ms", str(24 * HOUR_MS))
    kafka.configure(name, "cleanup.policy", "compact")


KINDS = (
    transactional,
    only_aborted,
    compacted,
    trimmed,
    wholly_trimmed,
    empty,
    append_time,
    unordered_times,
    codecs,
    odd_fields,
    zero_time,
    big,
    big_when_unpacked,
    stricter_now,
)
