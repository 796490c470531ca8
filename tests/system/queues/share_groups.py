"""A share group with jobs and a topic for dead letters, for the tests with real clients."""

import time
from collections.abc import Iterator

from confluent_kafka import AcknowledgeType, ShareConsumer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourceType,
)

from tests.support.kafka_clients import TIMEOUT_S, confluent_write

CONFIGS = {
    "share.auto.offset.reset": "earliest",
    "share.delivery.count.limit": "2",
    "errors.deadletterqueue.topic.name": "dead",
    "errors.deadletterqueue.copy.record.enable": "true",
}
JOBS = [b"%d" % each for each in range(60)]


def prepare(address: str, name: str = "workers", configs: dict[str, str] | None = None) -> None:
    """Create the topics and the group, and write the jobs."""
    admin = AdminClient({"bootstrap.servers": address})
    dead = NewTopic("dead", 1, config={"errors.deadletterqueue.group.enable": "true"})
    for each in admin.create_topics([NewTopic("jobs", 2), dead]).values():
        each.result()
    entries = [
        ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET)
        for key, value in (CONFIGS | (configs or {})).items()
    ]
    group = ConfigResource(ResourceType.GROUP, name, incremental_configs=entries)
    admin.incremental_alter_configs([group])[group].result()
    confluent_write(address, "jobs", [b"bad", *JOBS], "lz4")


def confirmed_jobs(consumer: ShareConsumer) -> Iterator[bytes]:
    """Accept all jobs but the bad one.

    Yield those whose accept was confirmed, and b"" for the bad one's last delivery.
    """
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        messages = list(consumer.poll(1))
        assert len(messages) <= 10
        for each in messages:
            is_bad = each.value() == b"bad"
            consumer.acknowledge(
                each, AcknowledgeType.RELEASE if is_bad else AcknowledgeType.ACCEPT
            )
        failed = {each.partition for each, error in consumer.commit_sync().items() if error}
        for each in messages:
            if each.partition() not in failed and each.value() != b"bad":
                yield each.value()
            elif each.partition() not in failed and each.delivery_count() == 2:
                yield b""
    raise AssertionError("some jobs did not come")
