"""Writes, reads and configures the topics of distlog or of Kafka, with librdkafka."""

import time
from collections.abc import Iterable
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
)

TIMEOUT_S = 60


class Record(NamedTuple):
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None


class Topics:
    def __init__(self, bootstrap: str) -> None:
        self.settings = {"bootstrap.servers": bootstrap, "log_level": 0}
        self.admin = AdminClient(self.settings)
        self._producer = Producer(
            self.settings | {"enable.idempotence": True, "partitioner": "murmur2_random"}
        )
        # All records have one time, so that they are in one window.
        self._timestamp_ms = int(1000 * time.time())

    def create(self, name: str, partition_count: int = 2, configs: dict | None = None) -> None:
        topic = NewTopic(name, partition_count, config=configs or {})
        self.admin.create_topics([topic])[name].result(TIMEOUT_S)

    def configs(self, name: str) -> dict[str, str]:
        resource = ConfigResource("topic", name)
        entries = self.admin.describe_configs([resource])[resource].result(TIMEOUT_S)
        return {key: entry.value for key, entry in entries.items()}

    def configure(self, name: str, key: str, value: str) -> None:
        entry = ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", name, incremental_configs=[entry])
        self.admin.incremental_alter_configs([resource])[resource].result(TIMEOUT_S)

    def write(self, name: str, words: Iterable[bytes]) -> None:
        """Write each word as key and value, and wait until all are acknowledged."""
        errors = []
        for word in words:
            self._producer.produce(
                name,
                word,
                word,
                timestamp=self._timestamp_ms,
                on_delivery=lambda error, _: errors.append(error),
            )
        assert self._producer.flush(TIMEOUT_S) == 0
        assert not any(errors), errors

    def read(self, name: str) -> list[Record]:
        """Return all that a new `read_committed` reader sees, by partition and offset.

        A missing topic is empty.
        """
        settings = {
            "group.id": "unused",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "isolation.level": "read_committed",
            "fetch.wait.max.ms": 10,
        }
        records = []
        with Consumer(self.settings | settings) as consumer:
            topic = consumer.list_topics(timeout=TIMEOUT_S).topics.get(name)
            unread = set(topic.partitions if topic else ())
            consumer.assign([TopicPartition(name, each, OFFSET_BEGINNING) for each in unread])
            while unread:
                found = consumer.poll(TIMEOUT_S)
                assert found is not None, f"the partitions {unread} of {name} do not end"
                if error := found.error():
                    assert error.code() == KafkaError._PARTITION_EOF, error
                    unread.discard(found.partition())
                else:
                    place = found.partition(), found.offset()
                    records.append(Record(*place, found.key(), found.value()))
        return sorted(records)

    def values(self, name: str) -> list[bytes | None]:
        return [record.value for record in self.read(name)]
