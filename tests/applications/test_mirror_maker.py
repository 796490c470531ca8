"""MirrorMaker copies a real Kafka to three real nodes.

`make test-with PROGRAM=applications` runs this.

The settings are those of docs/reference/kafka.md#mirrormaker.
"""

import re

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from benchmarks.harness.cluster import HOST
from benchmarks.harness.peer_clusters import JARS
from tests.applications.installing import java
from tests.applications.topics import TIMEOUT_S, Topics
from tests.compat.kafka_parity.record import running
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "reference" / "kafka.md"
TOPICS = {
    "orders": {"retention.ms": "86400000"},
    "users": {"cleanup.policy": "compact"},
    "images": {
        "compression.type": "lz4",
        "max.message.bytes": "10485760",
        "segment.bytes": "2147483647",
    },
}
# The topic in which MirrorMaker stores how far it has copied.
POSITIONS = "mm2-offsets.kafka.internal"
SHORTCUTS = {
    "plugin.discovery": "service_load",
    "distlog.plugin.discovery": "service_load",
    "distlog.offset.flush.interval.ms": 1000,
    "distlog.scheduled.rebalance.max.delay.ms": 0,
}


@pytest.fixture
def kafka():
    with running(JARS) as (port, _):
        yield Topics(f"{HOST}:{port}")


def test_mirror_maker_moves_topics_and_groups(kafka, deployment):
    distlog = deployment.topics
    (documented,) = re.findall(r"```properties\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    settings = dict(re.findall(r"^([^#\s]+) = (.*)$", documented, re.MULTILINE)) | SHORTCUTS
    settings["kafka.bootstrap.servers"] = kafka.settings["bootstrap.servers"]
    settings["distlog.bootstrap.servers"] = deployment.bootstrap
    program = java("org.apache.kafka.connect.mirror.MirrorMaker", "connect")
    command = [*program, deployment.properties(settings)]

    def copy_more(label: bytes) -> None:
        for name in TOPICS:
            kafka.write(name, [b"%s %d" % (label, number) for number in range(20)])
        for name in TOPICS:
            deployment.expect(lambda name=name: contents(distlog, name), contents(kafka, name))

    for name, configs in TOPICS.items():
        kafka.create(name, configs=configs)
    # This also makes the offsets of the two clusters differ.
    write_aborted(kafka, "orders")
    deployment.start(command)
    copy_more(b"first")
    for name, configs in TOPICS.items():
        assert configs.items() <= distlog.configs(name).items()
    assert distlog.configs("images")["retention.ms"] == "-1", "Kafka's default is not copied"
    deployment.kill_leader()
    copy_more(b"second")
    kafka.configure("orders", "retention.ms", "172800000")
    deployment.expect(lambda: distlog.configs("orders")["retention.ms"], "172800000")
    deployment.stop()

    deployment.compact(POSITIONS)
    deployment.kill_leader()
    deployment.start(command)
    copy_more(b"third")

    written = kafka.admin.list_topics(timeout=TIMEOUT_S).topics
    assert {name for name in written if not name.startswith("__")} == TOPICS.keys()

    # The switch-over: a group that has read everything in Kafka gets the ends in distlog.
    with member(kafka) as old, member(distlog) as new:
        old.commit(offsets=ends(kafka, "orders"), asynchronous=False)
        wanted = ends(distlog, "orders")
        assert [each.offset for each in wanted] != [each.offset for each in ends(kafka, "orders")]
        deployment.expect(
            lambda: [each.offset for each in new.committed(ends(distlog, "orders"), TIMEOUT_S)],
            [each.offset for each in wanted],
        )


def contents(topics: Topics, name: str) -> list[tuple]:
    return [(each.partition, each.key, each.value) for each in topics.read(name)]


def ends(topics: Topics, name: str) -> list[TopicPartition]:
    last = {each.partition: each.offset for each in topics.read(name)}
    return [TopicPartition(name, partition, offset + 1) for partition, offset in last.items()]


def member(topics: Topics) -> Consumer:
    return Consumer(topics.settings | {"group.id": "billing", "enable.auto.commit": False})


def write_aborted(topics: Topics, name: str) -> None:
    producer = Producer(topics.settings | {"transactional.id": "aborted"})
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    producer.produce(name, b"aborted")
    assert producer.flush(TIMEOUT_S) == 0
    producer.abort_transaction(TIMEOUT_S)
