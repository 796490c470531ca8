"""A consumer group member in its own process, which a test may kill.

Usage: python -m tests.system.groups.kafka_group_member CLIENT ADDRESS GROUP TOPIC SESSION_MS

It commits the records that it reads, and prints each event with its time: `assigned`,
`read PARTITION OFFSET VALUE`, and `committed PARTITION OFFSET` once the cluster confirms.
On SIGTERM it leaves the group cleanly.
confluent-kafka also prints `owns PARTITION` and `drops PARTITION`.
"""

import asyncio
import signal
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

RECORDS_AT_ONCE = 100
WAIT_MAX_S = 0.2


class Stop:
    """Set by SIGTERM."""

    def __init__(self) -> None:
        self.is_set = False
        signal.signal(signal.SIGTERM, self._set)

    def _set(self, *_: object) -> None:
        self.is_set = True


def say(*words: object) -> None:
    print(time.monotonic(), *words, flush=True)


def say_read(partition: int, offset: int, value: bytes, ends: dict[int, int]) -> None:
    say("read", partition, offset, value.decode())
    ends[partition] = offset + 1


def say_committed(ends: Mapping[int, int]) -> None:
    for partition, offset in ends.items():
        say("committed", partition, offset)


def confluent(
    address: str, group: str, topic: str, session_ms: int, stop: Stop, protocol: str = "classic"
) -> None:
    from confluent_kafka import Consumer, KafkaException, TopicPartition

    def owns(_: object, partitions: list[TopicPartition]) -> None:
        say("assigned")
        for each in partitions:
            say("owns", each.partition)

    def drops(_: object, partitions: list[TopicPartition]) -> None:
        for each in partitions:
            say("drops", each.partition)

    # With the consumer protocol, these are up to the cluster.
    classic = {
        "session.timeout.ms": session_ms,
        "heartbeat.interval.ms": session_ms // 4,
        "partition.assignment.strategy": "range",
    }
    consumer = Consumer(
        {
            "bootstrap.servers": address,
            "group.id": group,
            "group.protocol": protocol,
            **(classic if protocol == "classic" else {}),
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "log_level": 0,
        }
    )
    consumer.subscribe([topic], on_assign=owns, on_revoke=drops)
    while not stop.is_set:
        ends: dict[int, int] = {}
        for message in consumer.consume(RECORDS_AT_ONCE, WAIT_MAX_S):
            if message.error() is None:
                say_read(message.partition(), message.offset(), message.value(), ends)
        if ends:
            # If the commit fails, the next owner reads the record again.
            with suppress(KafkaException):
                offsets = [TopicPartition(topic, *each) for each in ends.items()]
                done = consumer.commit(offsets=offsets, asynchronous=False)
                say_committed({each.partition: each.offset for each in done if not each.error})
    consumer.close()


def kafka_python(address: str, group: str, topic: str, session_ms: int, stop: Stop) -> None:
    from kafka import ConsumerRebalanceListener, KafkaConsumer, TopicPartition
    from kafka.coordinator.assignors.range import RangePartitionAssignor
    from kafka.errors import KafkaError
    from kafka.structs import OffsetAndMetadata

    class Listener(ConsumerRebalanceListener):  # type: ignore[misc]
        def on_partitions_revoked(self, revoked: object) -> None: ...

        def on_partitions_assigned(self, assigned: object) -> None:
            say("assigned")

    consumer = KafkaConsumer(
        bootstrap_servers=address,
        group_id=group,
        session_timeout_ms=session_ms,
        heartbeat_interval_ms=session_ms // 4,
        partition_assignment_strategy=(RangePartitionAssignor,),
        auto_offset_reset="earliest",
        enable_auto_commit=False,
    )
    consumer.subscribe([topic], listener=Listener())
    while not stop.is_set:
        ends: dict[int, int] = {}
        found = consumer.poll(timeout_ms=int(WAIT_MAX_S * 1000), max_records=RECORDS_AT_ONCE)
        for record in (each for records in found.values() for each in records):
            say_read(record.partition, record.offset, record.value, ends)
        if ends:
            with suppress(KafkaError):
                consumer.commit(
                    {
                        TopicPartition(topic, partition): OffsetAndMetadata(end, "", -1)
                        for partition, end in ends.items()
                    }
                )
                say_committed(ends)
    consumer.close()


def aiokafka(address: str, group: str, topic: str, session_ms: int, stop: Stop) -> None:
    from aiokafka import AIOKafkaConsumer, ConsumerRebalanceListener, TopicPartition
    from aiokafka.coordinator.assignors.range import RangePartitionAssignor
    from aiokafka.errors import KafkaError

    class Listener(ConsumerRebalanceListener):  # type: ignore[misc]
        def on_partitions_revoked(self, revoked: object) -> None: ...

        def on_partitions_assigned(self, assigned: object) -> None:
            say("assigned")

    async def consume() -> None:
        consumer = AIOKafkaConsumer(
            bootstrap_servers=address,
            group_id=group,
            session_timeout_ms=session_ms,
            heartbeat_interval_ms=session_ms // 4,
            partition_assignment_strategy=(RangePartitionAssignor,),
            auto_offset_reset="earliest",
            enable_auto_commit=False,
        )
        consumer.subscribe([topic], listener=Listener())
        async with consumer:
            while not stop.is_set:
                ends: dict[int, int] = {}
                found = await consumer.getmany(
                    timeout_ms=int(WAIT_MAX_S * 1000), max_records=RECORDS_AT_ONCE
                )
                for record in (each for records in found.values() for each in records):
                    say_read(record.partition, record.offset, record.value, ends)
                if ends:
                    with suppress(KafkaError):
                        await consumer.commit(
                            {TopicPartition(topic, each): end for each, end in ends.items()}
                        )
                        say_committed(ends)

    asyncio.run(consume())


CLIENTS: dict[str, Callable[[str, str, str, int, Stop], Any]] = {
    "confluent-kafka": confluent,
    "confluent-kafka consumer": partial(confluent, protocol="consumer"),
    "kafka-python": kafka_python,
    "aiokafka": aiokafka,
}


if __name__ == "__main__":
    client, address, group, topic, session_ms = sys.argv[1:]
    CLIENTS[client](address, group, topic, int(session_ms), Stop())
