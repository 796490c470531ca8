"""Go back to Kafka after `distlog mirror --promote`.

Append distlog's newer records to Kafka's old topics, and move the groups to the same records.
Stop all producers and consumers first.  If this program is interrupted, run it again.
"""

import argparse
import sys
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import (
    Consumer,
    ConsumerGroupState,
    ConsumerGroupTopicPartitions,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Producer,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource, OffsetSpec

TIMEOUT_S = 30
# Each copy gets this header: the topic's id in distlog, the record's offset there, and the offset
# that the copy should get in Kafka.  So Kafka's last record tells where to continue.
HEADER = "distlog-origin"
BATCH_SIZE_MAX = 256 << 10
# More than the bytes that HEADER and Kafka's format add to a record.
RECORD_OVERHEAD = 128
CONSUMER = {
    "group.id": "back-to-kafka",
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "isolation.level": "read_committed",
    "auto.offset.reset": "error",
    "check.crcs": True,
    "fetch.wait.max.ms": 10,
    "fetch.queue.backoff.ms": 10,
}
PRODUCER = {
    "enable.idempotence": True,
    # Only `flush` sends, one batch at a time.  So no record overtakes one that Kafka has refused.
    "linger.ms": 60_000,
    "batch.size": 64 << 20,
    "message.max.bytes": 64 << 20,
}


class Record(NamedTuple):
    offset: int
    time_ms: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, Any]]

    def size(self) -> int:
        parts = chain((self.key, self.value), *self.headers)
        return RECORD_OVERHEAD + sum(len(part) for part in parts if part)


class Cluster:
    """Reads distlog or Kafka."""

    def __init__(self, brokers: str, properties: Path | None) -> None:
        self.brokers = brokers
        self.settings: dict[str, Any] = {}
        for line in properties.read_text("utf-8").splitlines() if properties else []:
            key, equals, value = line.strip().partition("=")
            if equals and not key.startswith("#"):
                self.settings[key.strip()] = value.strip()
        self.settings["bootstrap.servers"] = brokers
        self.admin = AdminClient(self.settings)
        self.consumer = Consumer(self.settings | CONSUMER)

    def close(self) -> None:
        self.consumer.close()

    def describe(self, topic: str) -> Any:
        answer = self.admin.describe_topics(TopicCollection([topic]), request_timeout=TIMEOUT_S)
        if error := answer[topic].exception():
            sys.exit(f"cannot find {topic} at {self.brokers}: {error}")
        return answer[topic].result()

    def offsets(self, topic: str, partition: int) -> range:
        """Return a partition's offsets.  Exit if an open transaction hides some of them."""
        place = TopicPartition(topic, partition)
        start, stable_end = self.consumer.get_watermark_offsets(place, TIMEOUT_S)
        answer = self.admin.list_offsets(
            {place: OffsetSpec.latest()},
            isolation_level=IsolationLevel.READ_UNCOMMITTED,
            request_timeout=TIMEOUT_S,
        )
        if answer[place].result().offset != stable_end:
            sys.exit(f"{topic} has a producer or an open transaction at {self.brokers}: end it")
        return range(start, stable_end)

    def records(self, topic: str, partition: int, offset: int) -> Iterator[Record]:
        """Yield the committed records from `offset` to the end."""
        self.consumer.assign([TopicPartition(topic, partition, offset)])
        while True:
            found: Any = self.consumer.poll(TIMEOUT_S)
            if found is None:
                sys.exit(f"no answer from {self.brokers} within {TIMEOUT_S} s")
            if error := found.error():
                if error.code() == KafkaError._PARTITION_EOF:
                    return
                raise KafkaException(error)
            _, time_ms = found.timestamp()
            yield Record(found.offset(), time_ms, found.key(), found.value(), found.headers() or [])

    def last_record(self, topic: str, partition: int) -> Record | None:
        """Search backwards, because transactions leave offsets without records."""
        offsets = self.offsets(topic, partition)
        for power in range(len(offsets).bit_length() + 1):
            start = max(offsets.start, offsets.stop - 2**power)
            if last := deque(self.records(topic, partition, start), maxlen=1):
                return last[0]
        return None


class Partition:
    """One partition in both clusters."""

    def __init__(self, distlog: Cluster, kafka: Cluster, topic: Any, number: int) -> None:
        self.distlog = distlog
        self.kafka = kafka
        self.place: tuple[str, int] = (topic.name, number)
        self.name = f"{topic.name}/{number}"
        self.topic_id = str(topic.topic_id).encode()
        self.foreign_write = f"{self.name}: another program has written to Kafka's topic"
        self.distlog_offsets = distlog.offsets(*self.place)
        self.kafka_end = kafka.offsets(*self.place).stop
        self.next_offset = self.first_missing()

    def origin(self, record: Record) -> int:
        """Return the offset in distlog of one of Kafka's records."""
        header = dict(record.headers).get(HEADER) or b""
        if not header.startswith(self.topic_id):
            return record.offset
        _, origin, expected = header.split()
        if int(expected) != record.offset:
            sys.exit(self.foreign_write)
        return int(origin)

    def first_missing(self) -> int:
        """Return the first offset in distlog that is not in Kafka.  Exit if they have diverged."""
        last = self.kafka.last_record(*self.place)
        origin = self.origin(last) if last else self.kafka_end - 1
        if origin >= self.distlog_offsets.stop:
            sys.exit(self.foreign_write)
        if last and origin in self.distlog_offsets and not self.matches(last, origin):
            sys.exit(self.foreign_write)
        if self.distlog_offsets.start > max(origin + 1, self.kafka_end):
            print(f"{self.name}: distlog has deleted records that Kafka lacks", file=sys.stderr)
        return max(origin + 1, self.distlog_offsets.start)

    def matches(self, record: Record, origin: int) -> bool:
        """Tell whether one of Kafka's records is, or may have been, distlog's at `origin`."""
        original = next(self.distlog.records(*self.place, origin), None)
        if original is None or original.offset != origin:
            return self.is_compacted()
        is_copy = record.headers[:-1] == original.headers and HEADER in dict(record.headers)
        return is_copy or record == original

    def is_compacted(self) -> bool:
        topic = ConfigResource("topic", self.place[0])
        answer = self.distlog.admin.describe_configs([topic], request_timeout=TIMEOUT_S)
        return "compact" in answer[topic].result()["cleanup.policy"].value

    def copy(self, producer: Producer) -> None:
        end = self.kafka_end
        for batch in batches(self.distlog.records(*self.place, self.next_offset)):
            self.append(producer, batch, end)
            end += len(batch)
        if self.kafka.offsets(*self.place).stop != end:
            sys.exit(self.foreign_write)
        print(f"{self.name}: copied {end - self.kafka_end} records", flush=True)

    def append(self, producer: Producer, batch: list[Record], end: int) -> None:
        topic, number = self.place
        errors: list[KafkaError | None] = []
        for expected, record in enumerate(batch, end):
            origin = b"%s %d %d" % (self.topic_id, record.offset, expected)
            producer.produce(
                topic,
                record.value,
                record.key,
                number,
                timestamp=record.time_ms,
                headers=[*record.headers, (HEADER, origin)],
                on_delivery=lambda error, _: errors.append(error),
            )
        if producer.flush(TIMEOUT_S):
            sys.exit(f"{self.name}: Kafka has not taken the records within {TIMEOUT_S} s")
        if error := next(filter(None, errors), None):
            sys.exit(f"{self.name}: Kafka has refused records: {error.str()}")

    def translate(self, committed: TopicPartition) -> TopicPartition:
        """Return the offset in Kafka of the first record that a group has not read."""

        def is_unread(offset: int) -> bool:
            record = next(self.kafka.records(*self.place, offset), None)
            return record is None or self.origin(record) >= committed.offset

        offsets = self.kafka.offsets(*self.place)
        offset = offsets.start + bisect_left(offsets, True, key=is_unread)
        # Leave out the metadata, because confluent-kafka reads beyond its end.
        return TopicPartition(*self.place, offset)


def batches(records: Iterable[Record]) -> Iterator[list[Record]]:
    batch: list[Record] = []
    size = 0
    for record in records:
        if batch and size + record.size() > BATCH_SIZE_MAX:
            yield batch
            batch = []
            size = 0
        batch.append(record)
        size += record.size()
    if batch:
        yield batch


def committed_offsets(distlog: Cluster, topics: list[str]) -> dict[str, list[TopicPartition]]:
    """Return the offsets of each group that has read these topics."""
    listing = distlog.admin.list_consumer_groups(request_timeout=TIMEOUT_S).result()
    if listing.errors:
        sys.exit(f"cannot list the groups: {listing.errors[0]}")
    groups = {}
    for group in listing.valid:
        name = group.group_id
        request = [ConsumerGroupTopicPartitions(name)]
        answer = distlog.admin.list_consumer_group_offsets(request, request_timeout=TIMEOUT_S)
        if offsets := [each for each in checked(answer[name].result()) if each.topic in topics]:
            if group.state != ConsumerGroupState.EMPTY:
                sys.exit(f"the group {name} has members in distlog: stop them")
            groups[name] = offsets
    return groups


def checked(answer: Any) -> list[TopicPartition]:
    for each in answer.topic_partitions:
        if each.error:
            sys.exit(f"cannot move the group {answer.group_id}: {each.error.str()}")
    return list(answer.topic_partitions)


def go_back(distlog: Cluster, kafka: Cluster, topics: list[str]) -> None:
    # Check all groups and partitions before the first write.
    groups = committed_offsets(distlog, topics)
    partitions = {}
    for name in topics:
        topic = distlog.describe(name)
        count = len(topic.partitions)
        if len(kafka.describe(name).partitions) != count:
            sys.exit(f"{name} needs {count} partitions in Kafka, as it has in distlog")
        for number in range(count):
            partitions[name, number] = Partition(distlog, kafka, topic, number)

    producer = Producer(kafka.settings | PRODUCER)
    for partition in partitions.values():
        partition.copy(producer)
    for partition in partitions.values():
        if distlog.offsets(*partition.place).stop != partition.distlog_offsets.stop:
            sys.exit(f"{partition.name} has a producer in distlog: stop it, and run this again")

    for name, committed in groups.items():
        offsets = [partitions[each.topic, each.partition].translate(each) for each in committed]
        request = [ConsumerGroupTopicPartitions(name, offsets)]
        answer = kafka.admin.alter_consumer_group_offsets(request, request_timeout=TIMEOUT_S)
        checked(answer[name].result())
        print(f"moved the group {name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("distlog", help="the Kafka ports of distlog's nodes, with commas")
    parser.add_argument("kafka", help="Kafka's brokers, with commas")
    parser.add_argument("topics", nargs="+")
    for flag in ("--distlog-config", "--kafka-config"):
        parser.add_argument(flag, type=Path, metavar="FILE", help="librdkafka's properties")
    options = parser.parse_args()
    try:
        with (
            closing(Cluster(options.distlog, options.distlog_config)) as distlog,
            closing(Cluster(options.kafka, options.kafka_config)) as kafka,
        ):
            go_back(distlog, kafka, options.topics)
    except (KafkaException, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
