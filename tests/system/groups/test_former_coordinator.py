"""librdkafka gets its committed offsets although it first asks a former leader.

A consumer with `assign` sends no heartbeats, so only its OffsetFetch can find the leader change.
"""

import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from distlog import SyncClient

TIMEOUT_S = 20


@pytest.fixture
def former_leader(distlog_cluster):
    return distlog_cluster.leader


@pytest.fixture
def partitions(distlog_cluster):
    """Return two partitions with the records b"old", b"next" and b"last"."""
    topic = f"{distlog_cluster.topic}-2"
    with SyncClient(distlog_cluster.address) as log:
        log.create_topic(topic, partition_count=2)
        for number in range(2):
            for value in b"old", b"next", b"last":
                log.produce(topic, value, partition=number)
    return [TopicPartition(topic, number) for number in range(2)]


@pytest.fixture
def consumer(distlog_cluster, former_leader, partitions):
    """Yield a consumer that has committed the offsets 1, and whose coordinator no longer leads."""
    settings = {
        "bootstrap.servers": distlog_cluster.kafka_address,
        "group.id": distlog_cluster.topic,
        "enable.auto.commit": False,
    }
    with closing(Consumer(settings)) as found:
        offsets = [TopicPartition(each.topic, each.partition, 1) for each in partitions]
        found.commit(offsets=offsets, asynchronous=False)
        with SyncClient(distlog_cluster.address) as log:
            assert log.transfer_leadership() != former_leader
        yield found


def first_messages(consumer, partition_count):
    """Return the first value of each partition, and the errors on the way."""
    values = {}
    errors = []
    deadline = time.monotonic() + TIMEOUT_S
    while len(values) < partition_count and time.monotonic() < deadline:
        message = consumer.poll(0.1)
        if message is not None and message.error():
            errors.append(message.error())
        elif message is not None:
            values.setdefault(message.partition(), message.value())
    return values, errors


def test_consumer_resumes_at_its_offsets(consumer, partitions):
    consumer.assign(partitions)
    assert first_messages(consumer, 2) == ({0: b"next", 1: b"next"}, [])


def test_assignment_changes_during_the_request(
    distlog_cluster, former_leader, consumer, partitions
):
    distlog_cluster.pause(former_leader)
    for each in partitions:
        consumer.incremental_assign([each])
    distlog_cluster.resume(former_leader)
    values, errors = first_messages(consumer, 2)
    assert values == {0: b"next", 1: b"next"}, errors


def test_committed_finds_the_new_leader(consumer, partitions):
    assert [each.offset for each in consumer.committed(partitions, TIMEOUT_S)] == [1, 1]
