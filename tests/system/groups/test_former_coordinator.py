"""librdkafka gets its committed offsets from a former leader, and after a refusal.

A consumer with `assign` sends no heartbeats, so only its OffsetFetch can find the leader change.
"""

import time
from contextlib import closing

import pytest
from confluent_kafka import (
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient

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
def software():
    return "confluent-kafka-python"


@pytest.fixture
def committer(distlog_cluster, partitions, software):
    """Yield a consumer that has committed the offsets 1."""
    settings = {
        "bootstrap.servers": distlog_cluster.kafka_address,
        "group.id": distlog_cluster.topic,
        "enable.auto.commit": False,
        "client.software.name": software,
    }
    with closing(Consumer(settings)) as found:
        offsets = [TopicPartition(each.topic, each.partition, 1) for each in partitions]
        found.commit(offsets=offsets, asynchronous=False)
        yield found


@pytest.fixture(params=["follows", "is cut off"])
def consumer(request, distlog_cluster, former_leader, committer):
    """Return that consumer when its coordinator no longer leads."""
    if request.param == "follows":
        with SyncClient(distlog_cluster.address) as log:
            log.transfer_leadership()
    else:
        distlog_cluster.isolate(former_leader)
    assert distlog_cluster.leader != former_leader
    return committer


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


@pytest.mark.parametrize("software", ["another-name"])
def test_assignment_changes_while_offsets_are_unstable(distlog_cluster, committer, partitions):
    settings = {
        "bootstrap.servers": distlog_cluster.kafka_address,
        "transactional.id": distlog_cluster.topic,
    }
    producer = Producer(settings)
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    unstable, stable = partitions
    staged = [TopicPartition(unstable.topic, unstable.partition, 2)]
    producer.send_offsets_to_transaction(staged, committer.consumer_group_metadata(), TIMEOUT_S)
    leader = distlog_cluster.leader
    distlog_cluster.pause(leader)
    committer.incremental_assign([unstable])
    committer.incremental_assign([stable])
    distlog_cluster.resume(leader)
    # This request follows the first one on the same connection.
    committer.committed([stable], TIMEOUT_S)
    producer.commit_transaction(TIMEOUT_S)
    values, errors = first_messages(committer, 2)
    assert values == {0: b"last", 1: b"next"}, errors


def test_admin_client_outlives_its_coordinator(distlog_cluster, former_leader, committer):
    group = distlog_cluster.topic
    admin = AdminClient({"bootstrap.servers": distlog_cluster.kafka_address})

    def offsets():
        answer = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])[group]
        return [each.offset for each in answer.result().topic_partitions]

    assert offsets() == [1, 1]
    with SyncClient(distlog_cluster.address) as log:
        log.transfer_leadership()
    assert distlog_cluster.leader != former_leader
    assert offsets() == [1, 1]
    assert admin.describe_consumer_groups([group])[group].result().state.name == "EMPTY"
    distlog_cluster.isolate(former_leader)
    # After Kafka's own code, this process would crash.
    with pytest.raises(KafkaException, match="REQUEST_TIMED_OUT"):
        offsets()
