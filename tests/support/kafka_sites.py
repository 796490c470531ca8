"""One side of a move between Kafka and distlog, as its clients see it.

The programs that copy use librdkafka.  So records are read with aiokafka, which shares no code
with that library.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import aiokafka
from aiokafka.admin import AIOKafkaAdminClient
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from tests.applications.topics import TIMEOUT_S, Topics
from tests.support.process_cluster import until


class WholeRecord(NamedTuple):
    offset: int
    timestamp: int
    timestamp_type: int
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]]


class Log(NamedTuple):
    """A partition, as a `read_committed` reader sees it."""

    start: int
    end: int
    records: list[WholeRecord]


class Site(Topics):
    def __init__(self, bootstrap: str) -> None:
        super().__init__(bootstrap)
        self.bootstrap = bootstrap

    def create(self, name: str, partition_count: int = 1, configs: dict | None = None) -> None:
        super().create(name, partition_count, configs)
        # Kafka's controller answers before the broker knows the topic.
        wait_for(lambda: name in self.names(), f"{name} exists")

    def names(self) -> set[str]:
        return set(self.admin.list_topics(timeout=TIMEOUT_S).topics)

    def groups(self) -> set[str]:
        return {each.group_id for each in self.admin.list_consumer_groups().result(TIMEOUT_S).valid}

    def producer(self, settings: dict[str, Any] | None = None) -> Producer:
        ordered = {"max.in.flight": 1, "message.max.bytes": 64 << 20}
        return Producer(self.settings | ordered | (settings or {}))

    def append(
        self, topic: str, records: Iterable[dict[str, Any]], producer: Producer | None = None
    ) -> None:
        """Write records, which are arguments of `produce`.  The default partition is 0."""
        if producer is None:
            producer = self.producer()
        errors = []
        defaults = {"partition": 0, "on_delivery": lambda error, _: errors.append(error)}
        # Otherwise librdkafka may look for the topic only after a second.
        producer.list_topics(topic, TIMEOUT_S)
        for record in records:
            producer.produce(topic, **defaults | record)
        assert producer.flush(TIMEOUT_S) == 0
        assert not any(errors), next(filter(None, errors))

    def begin(self, topic: str, records: Iterable[dict[str, Any]]) -> Producer:
        """Write records in a transaction, and return the producer that can end it."""
        producer = self.producer({"transactional.id": topic, "transaction.timeout.ms": 600_000})
        producer.list_topics(topic, TIMEOUT_S)
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        self.append(topic, records, producer)
        return producer

    def trim(self, topic: str, offset: int) -> None:
        (answer,) = self.admin.delete_records([TopicPartition(topic, 0, offset)]).values()
        answer.result(TIMEOUT_S)

    def member(self, group: str) -> Consumer:
        settings = {"group.id": group, "enable.auto.commit": False, "auto.offset.reset": "error"}
        return Consumer(self.settings | settings)

    def commit(self, group: str, topic: str, offset: int, metadata: str = "") -> None:
        """Commit in partition 0.  Unlike confluent-kafka, aiokafka adds no NUL to the metadata."""
        place = aiokafka.TopicPartition(topic, 0)

        async def commit() -> None:
            async with self._reader(place, group) as member:
                await member.commit({place: (offset, metadata)})

        asyncio.run(commit())

    def committed(self, group: str, topic: str) -> tuple[int, str] | None:
        """Return a group's offset and metadata in partition 0."""

        async def ask() -> dict:
            admin = AIOKafkaAdminClient(bootstrap_servers=self.bootstrap)
            await admin.start()
            try:
                return await admin.list_consumer_group_offsets(group)
            finally:
                await admin.close()

        return asyncio.run(ask()).get((topic, 0))

    def next_value(self, group: str, topic: str) -> bytes:
        """Return the first value that a new member of the group gets."""
        with self.member(group) as member:
            member.subscribe([topic])
            found = member.poll(TIMEOUT_S)
            if found.error():
                raise KafkaException(found.error())
            return found.value()

    def log(self, topic: str, partition: int = 0) -> Log:
        place = aiokafka.TopicPartition(topic, partition)

        async def read() -> Log:
            async with self._reader(place) as reader:
                start = (await reader.beginning_offsets([place]))[place]
                end = (await reader.end_offsets([place]))[place]
                reader.seek(place, start)
                found = []
                while await reader.position(place) < end:
                    found += (await reader.getmany(timeout_ms=50)).get(place, [])
            return Log(start, end, [_whole(each) for each in found])

        return asyncio.run(read())

    def search(self, topic: str, times_ms: Iterable[int]) -> dict[int, int | None]:
        """Return the offset that a search finds for each time, in partition 0."""
        place = aiokafka.TopicPartition(topic, 0)

        async def search() -> dict[int, int | None]:
            offsets = {}
            async with self._reader(place) as reader:
                for time_ms in times_ms:
                    found = (await reader.offsets_for_times({place: time_ms}))[place]
                    offsets[time_ms] = found.offset if found else None
            return offsets

        return asyncio.run(search())

    @asynccontextmanager
    async def _reader(
        self, place: aiokafka.TopicPartition, group: str | None = None
    ) -> AsyncIterator[aiokafka.AIOKafkaConsumer]:
        reader = aiokafka.AIOKafkaConsumer(
            bootstrap_servers=self.bootstrap,
            group_id=group,
            enable_auto_commit=False,
            isolation_level="read_committed",
            fetch_max_wait_ms=10,
        )
        async with asyncio.timeout(TIMEOUT_S), reader:
            reader.assign([place])
            yield reader


def _whole(record: aiokafka.ConsumerRecord) -> WholeRecord:
    return WholeRecord(*(getattr(record, field) for field in WholeRecord._fields))


def numbered(label: str, count: int, **fields: Any) -> list[dict[str, Any]]:
    """Return records with the values "LABEL 0", "LABEL 1" and so on."""
    return [{"value": f"{label} {number}", **fields} for number in range(count)]


def wait_for(condition: Callable[[], bool], what: str) -> None:
    asyncio.run(until(lambda: asyncio.to_thread(condition), what, timeout_s=TIMEOUT_S))
