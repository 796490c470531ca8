"""Transactions of distlog and of Kafka: three nodes of each on this machine, one client, in turns.

commits: a producer commits one small transaction after the other, with one record of 100 B for each
    of 1 or 16 partitions.  Kafka runs with its defaults, so it does not sync its disks; distlog
    does.  Kafka is left out if it is not installed.

reading: a consumer reads a topic without transactions, at both isolation levels.

A whole run takes about three minutes.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from itertools import count

from benchmarks.harness.figures import Figure
from benchmarks.harness.peer_clusters import kafka_cluster, missing_peers
from benchmarks.harness.peer_loads import TIMEOUT_S, KafkaTopicRecords, in_own_process
from benchmarks.harness.program import Bench, run
from distlog import SyncClient

RECORD = bytes(100)
READ_RECORD_SIZE = 1024
PARTITION_COUNTS = (1, 16)
SECONDS = 1.5
WARM_UP_S = 20.0
FILL_S = 2.0
KAFKA = "Kafka"
KAFKA_PROTOCOL = "distlog, Kafka protocol"
GRPC = "distlog, Python"
COMMITTED = "read_committed"
UNCOMMITTED = "read_uncommitted"
# Runs on a quiet machine differ by about this much.
AS_FAST = 0.9
NAMES = (f"transactions-{number}" for number in count())


def commit_rate(commit: Callable[[], None], seconds: float) -> float:
    """Return transactions a second.  The first one, which makes the connections, does not count."""
    commit()
    done_count = 0
    began_at = time.perf_counter()
    while not done_count or time.perf_counter() - began_at < seconds:
        commit()
        done_count += 1
    return done_count / (time.perf_counter() - began_at)


def kafka_commits(addresses: str, topic: str, partition_count: int, seconds: float) -> float:
    """Commit with confluent-kafka."""
    from confluent_kafka import Producer

    settings = {"transactional.id": topic, "linger.ms": 0, "log_level": 0}
    producer = Producer({"bootstrap.servers": addresses, **settings})
    producer.init_transactions(2 * TIMEOUT_S)

    def commit() -> None:
        producer.begin_transaction()
        for partition in range(partition_count):
            producer.produce(topic, RECORD, partition=partition)
        producer.commit_transaction(TIMEOUT_S)

    return commit_rate(commit, seconds)


def python_commits(addresses: str, topic: str, partition_count: int, seconds: float) -> float:
    """Commit with distlog's client."""
    with SyncClient(addresses) as client:

        def commit() -> None:
            with client.transaction() as transaction:
                for partition in range(partition_count):
                    transaction.produce(topic, RECORD, partition=partition)

        return commit_rate(commit, seconds)


def in_turns(bench: Bench, loads: Mapping[str, Callable[[], float]]) -> dict[str, list[float]]:
    """Measure each load in each run.  Each run begins with another one."""
    names = list(loads)
    found: dict[str, list[float]] = {name: [] for name in names}
    for number in range(bench.runs):
        for place in range(len(names)):
            name = names[(number + place) % len(names)]
            found[name].append(loads[name]())
    return found


def commits(bench: Bench) -> list[Figure]:
    """Measure small transactions."""
    ours = bench.cluster.addresses("kafka")
    seconds = bench.size(0.01, SECONDS)
    figures = []
    systems = {
        KAFKA_PROTOCOL: partial(kafka_commits, ours),
        GRPC: partial(python_commits, bench.cluster.addresses()),
    }
    with ExitStack() as stack:
        topic = next(NAMES)
        KafkaTopicRecords(ours, topic, partition_count=max(PARTITION_COUNTS))
        if remedy := missing_peers().get(KAFKA):
            print(f"Kafka is not installed: {remedy}", file=sys.stderr)
        else:
            (bench.directory / "kafka").mkdir()
            brokers = stack.enter_context(kafka_cluster(bench.directory / "kafka")).brokers
            KafkaTopicRecords(brokers, topic, partition_count=max(PARTITION_COUNTS))
            systems[KAFKA] = partial(kafka_commits, brokers)
            in_own_process(
                systems[KAFKA], topic, max(PARTITION_COUNTS), bench.size(0.01, WARM_UP_S)
            )
        for partition_count in PARTITION_COUNTS:
            arguments = topic, partition_count, seconds
            loads = {
                name: partial(in_own_process, each, *arguments) for name, each in systems.items()
            }
            found = in_turns(bench, loads)
            baseline = found.pop(KAFKA, [])
            where = "1 partition" if partition_count == 1 else f"{partition_count} partitions"
            figures += [
                Figure(
                    f"transactions over {where}: {name}",
                    "commits/s",
                    runs,
                    baseline,
                    KAFKA,
                    at_least=2.0 if baseline else None,
                )
                for name, runs in found.items()
            ]
    return figures


def reading(bench: Bench) -> list[Figure]:
    """Measure what the filter for aborted records costs where there are none."""
    topic = KafkaTopicRecords(bench.cluster.addresses("kafka"), next(NAMES))
    in_own_process(topic.produce, READ_RECORD_SIZE, bench.size(0.01, FILL_S))
    loads = {
        level: partial(in_own_process, topic.consume, level) for level in (COMMITTED, UNCOMMITTED)
    }
    found = in_turns(bench, loads)
    return [
        Figure(
            f"{COMMITTED} of 1 KiB records, beside {UNCOMMITTED}",
            "records/s",
            found[COMMITTED],
            found[UNCOMMITTED],
            UNCOMMITTED,
            at_least=AS_FAST,
        )
    ]


SECTIONS = {"commits": commits, "reading": reading}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
