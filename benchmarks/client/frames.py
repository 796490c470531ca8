"""Topics as data frames and Parquet.

A Kafka producer writes JSON orders of about 100 B with keys, in four partitions of three nodes.

scan: a million records into a frame of Polars, beside confluent-kafka's `consume(1000)` with
    `json.loads`, which builds no frame.  The scan's time includes its connection and its inference
    of the columns.  The consumer's time begins with its first record.

export: the greatest memory of `distlog export`, for a million records and for ten million.

A whole run takes about two minutes, and 5 GiB of disk.
"""

import json
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from benchmarks.harness.cluster import DISTLOG, TIMEOUT_S, BenchCluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench, in_turns, run
from distlog import SyncClient

PARTITION_COUNT = 4
RECORD_COUNT = 1_000_000
ORDER = (
    b'{"id":%d,"name":"customer %d","price":%d.%02d,"paid":%s,"city":"Lima",'
    b'"at":"2026-01-31T12:00:00Z"}'
)
# Runs a command, and prints its greatest memory in KiB.
# A child of the benchmark itself would inherit the benchmark's peak.
PEAK = (
    "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True); "
    "print(resource.getrusage(-1).ru_maxrss)"
)


def fill(cluster: BenchCluster, topic: str, numbers: range) -> None:
    settings = {"linger.ms": 50, "enable.idempotence": True, "queue.buffering.max.messages": 0}
    producer = Producer({"bootstrap.servers": cluster.addresses("kafka"), **settings})
    for number in numbers:
        customer = number * 7919 % 10_007
        is_paid = b"true" if number % 3 else b"false"
        producer.produce(
            topic, ORDER % (number, customer, number % 997, number % 100, is_paid), b"%d" % customer
        )
        if number % 200_000 == 0:
            producer.flush(TIMEOUT_S)
    assert producer.flush(TIMEOUT_S) == 0, "the cluster takes no records"


def scan_rate(cluster: BenchCluster, topic: str, count: int) -> float:
    import polars

    with SyncClient(cluster.addresses()) as log:
        began_at = time.perf_counter()
        frame = polars.DataFrame(log.scan(topic, format="json"))
        duration_s = time.perf_counter() - began_at
    assert frame["id"].sum() == sum(range(count))
    return count / duration_s


def consumer_rate(cluster: BenchCluster, topic: str, count: int) -> float:
    # With the default of a second, the consumer would pause whenever its queue was full.
    settings = {"group.id": "frames", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    consumer = Consumer({"bootstrap.servers": cluster.addresses("kafka"), **settings})
    consumer.assign(
        [TopicPartition(topic, each, OFFSET_BEGINNING) for each in range(PARTITION_COUNT)]
    )
    rows = [json.loads(each.value()) for each in consumer.consume(1, TIMEOUT_S)]
    began_at = time.perf_counter()
    while len(rows) < count:
        messages = consumer.consume(min(1000, count - len(rows)), TIMEOUT_S)
        assert messages, "the consumer gets no records"
        rows += [json.loads(each.value()) for each in messages]
    duration_s = time.perf_counter() - began_at
    consumer.close()
    return count / duration_s


def scan(bench: Bench) -> list[Figure]:
    cluster = bench.cluster
    count = bench.size(100, RECORD_COUNT)
    with cluster.topic(PARTITION_COUNT) as topic:
        fill(cluster, topic, range(count))
        loads = {
            "scan": partial(scan_rate, cluster, topic, count),
            "consumer": partial(consumer_rate, cluster, topic, count),
        }
        # The first scan imports the libraries.
        loads["scan"]()
        rates = in_turns(bench, loads)
    return [
        Figure(
            "scan of JSON into Polars",
            "records/s",
            rates["scan"],
            rates["consumer"],
            "confluent-kafka",
            at_least=3,
        )
    ]


def export_peak_mb(bench: Bench, topic: str, count: int) -> float:
    command = [
        sys.executable,
        *DISTLOG,
        "export",
        topic,
        str(bench.directory / f"export-{time.time_ns()}"),
    ]
    flags = ["--format", "json", "--json", "--server", bench.cluster.addresses()]
    summary, peak_kib = subprocess.check_output(
        [sys.executable, "-c", PEAK, *command, *flags]
    ).splitlines()
    assert json.loads(summary)["records"] == count
    return int(peak_kib) * 1024 / 1e6


def export(bench: Bench) -> list[Figure]:
    count = bench.size(100, RECORD_COUNT)
    peaks = []
    bench.require_space(5000 * count)
    with bench.cluster.topic(PARTITION_COUNT) as topic:
        for numbers in (range(count), range(count, 10 * count)):
            fill(bench.cluster, topic, numbers)
            peaks.append([export_peak_mb(bench, topic, numbers.stop) for _ in range(bench.runs)])
    return [
        Figure(
            f"memory of an export of {10 * count:,} records",
            "MB",
            peaks[1],
            peaks[0],
            f"{count:,} records",
        )
    ]


SECTIONS = {"scan": scan, "export": export}


def main(arguments: Sequence[str] | None = None) -> None:
    run(__doc__, SECTIONS, arguments)


if __name__ == "__main__":
    main()
