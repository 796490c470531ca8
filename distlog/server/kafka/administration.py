"""CreateTopics, CreatePartitions, DeleteTopics and DeleteRecords.

Clients send DeleteRecords to the leader of the partition, and the others to the *controller*.  Both are the leader of the cluster.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import DistlogError, TopicExists, TopicNotFound
from distlog.records.partitions import TopicPartition
from distlog.server.kafka.configs import change_of, cluster_of, topic_entries
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT8, INT16, INT32, NO_THROTTLE
from distlog.server.kafka.error_codes import Code, code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.pacing import paced
from distlog.server.kafka.reading import (
    CreatePartitions,
    CreateTopics,
    DeleteTopics,
    NewTopic,
    PartitionNumbers,
)
from distlog.server.kafka.topic_changes import TopicChanges, TopicRefused, together
from distlog.state.settings import TopicConfiguration

# Topics have no ids here.
NO_ID = bytes(16)
# Partitions i32, replicas i16.
CREATED = struct.Struct(">ih")
# partition i32, start offset i64, error i16
DELETED = struct.Struct(">iqh")
# As the offset to delete up to: the end of the log.  As a start offset: unknown.
END = UNKNOWN = -1
# A setting that can be changed and is no secret.
WRITABLE = PUBLIC = b"\0"
# The client leaves this number to the cluster.
DEFAULT = -1


class AdministrationService:
    """Answers these four requests."""

    def __init__(self, log: ReplicatedLog, limits: KafkaLimits) -> None:
        self._log = log
        self._limits = limits
        self._changes = TopicChanges(log, limits)

    async def create_topics(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a CreateTopics."""
        body: CreateTopics = request.body
        encoding, version = request.encoding, request.version
        repeated = _repeated(topic.name for topic in body.topics)
        member_count, cluster = self._member_count(), cluster_of(self._log, self._limits)
        rows: list[bytes] = []
        async for topic in paced(body.topics):
            count = 1 if topic.partition_count == DEFAULT else topic.partition_count
            configuration = TopicConfiguration()

            async def create(topic: NewTopic = topic, count: int = count) -> None:
                nonlocal configuration
                if topic.name in repeated:
                    raise TopicRefused(Code.INVALID_REQUEST, "the request names this topic twice")
                _check_new_topic(topic, count, member_count)
                configuration = change_of(topic.settings, cluster).applied_to(configuration)
                if body.validate_only:
                    self._check_absent(topic.name)
                else:
                    limits, retention, others = configuration
                    await self._log.create_topic(topic.name, limits, retention, count, others)

            code, problem = await self._changes.carry_out(request, topic.name, create)
            numbers = (count, member_count) if not code else (DEFAULT, DEFAULT)
            rows += encoding.text(topic.name), NO_ID if version >= 7 else b""
            rows += INT16.pack(code), encoding.text_or_null(problem)
            if version >= 5:
                entries = () if code else topic_entries(configuration, cluster)
                rows += CREATED.pack(*numbers), encoding.count(len(entries))
                for entry in entries:
                    rows += encoding.text(entry.name), encoding.text(entry.value), WRITABLE
                    rows += INT8.pack(entry.source), PUBLIC, encoding.end
            rows.append(encoding.end)
        return _answer(request, len(body.topics), rows)

    async def create_partitions(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a CreatePartitions."""
        body: CreatePartitions = request.body
        encoding = request.encoding
        rows: list[bytes] = []
        async for name, count, has_assignment in paced(body.topics):

            async def grow(
                name: str = name, count: int = count, has_assignment: bool = has_assignment
            ) -> None:
                if has_assignment:
                    raise TopicRefused(Code.INVALID_REPLICA_ASSIGNMENT, EVERYWHERE)
                present = self._log.partition_count(name)
                if count <= present:
                    problem = f"the topic has {present} partitions, and can only get more"
                    raise TopicRefused(Code.INVALID_PARTITIONS, problem)
                if not body.validate_only:
                    await self._log.add_partitions(name, count)

            code, problem = await self._changes.carry_out(request, name, grow)
            rows += encoding.text(name), INT16.pack(code), encoding.text_or_null(problem)
            rows.append(encoding.end)
        return _answer(request, len(body.topics), rows)

    async def delete_topics(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a DeleteTopics."""
        body: DeleteTopics = request.body
        encoding, version = request.encoding, request.version
        rows: list[bytes] = []
        async for name in paced(body.names):
            code, problem = await self._delete(request, name)
            rows += encoding.text_or_null(name), NO_ID if version >= 6 else b"", INT16.pack(code)
            rows += encoding.text_or_null(problem) if version >= 5 else b"", encoding.end
        return _answer(request, len(body.names), rows)

    async def _delete(self, request: Request, name: str | None) -> tuple[int, str | None]:
        if name is None:
            problem = "topics have no ids here: use the name"
            return request.note(Code.UNKNOWN_TOPIC_ID), problem

        async def delete() -> None:
            await self._log.delete_topic(name)

        return await self._changes.carry_out(request, name, delete)

    async def delete_records(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a DeleteRecords."""
        body: PartitionNumbers = request.body
        encoding = request.encoding
        rows: list[bytes] = []
        async for name, partitions in paced(body.topics):
            found = await self._trim(request, name, partitions)
            rows += encoding.text(name), encoding.count(len(partitions))
            for (partition, _), (start_offset, code) in zip(partitions, found, strict=True):
                rows += DELETED.pack(partition, start_offset, code), encoding.end
            rows.append(encoding.end)
        return _answer(request, len(body.topics), rows)

    async def _trim(
        self, request: Request, topic: str, partitions: Sequence[tuple[int, int]]
    ) -> Sequence[tuple[int, int]]:
        """Delete the records of each partition before an offset; return its start offset and its error."""
        found: Sequence[tuple[int, int]] = ()

        async def trim_one(partition: int, offset: int) -> tuple[int, int]:
            try:
                if partition < 0:
                    return UNKNOWN, Code.UNKNOWN_TOPIC_OR_PARTITION
                log = TopicPartition(topic, partition)
                wanted = self._log.extent(log).high_watermark if offset == END else offset
                if wanted < 0:
                    return UNKNOWN, Code.OFFSET_OUT_OF_RANGE
                return (await self._log.trim_topic(log, wanted)).start_offset, Code.NONE
            except DistlogError as error:
                return UNKNOWN, code_of(error)

        async def trim() -> None:
            nonlocal found
            found = await together(trim_one, partitions)
            refused = next((code for _, code in found if code), None)
            if refused is not None:
                # For the audit log; each partition has its own answer.
                raise TopicRefused(Code(refused), "")

        # After NOT_LEADER, the client asks the leader.
        code, _ = await self._changes.carry_out(request, topic, trim, code_of_error=code_of)
        return found or [(UNKNOWN, code)] * len(partitions)

    def _member_count(self) -> int:
        try:
            return len(self._log.nodes().members)
        except DistlogError:
            return 1

    def _check_absent(self, topic: str) -> None:
        try:
            self._log.partition_count(topic)
        except TopicNotFound:
            return
        raise TopicExists(topic=topic)


EVERYWHERE = "every member has a copy of every partition: leave the assignment out"


def _check_new_topic(topic: NewTopic, partition_count: int, member_count: int) -> None:
    """Raise TopicRefused for an impossible number of partitions or replicas."""
    if topic.has_assignment:
        raise TopicRefused(Code.INVALID_REPLICA_ASSIGNMENT, EVERYWHERE)
    if partition_count < 1:
        raise TopicRefused(Code.INVALID_PARTITIONS, "a topic has at least one partition")
    if topic.replica_count != DEFAULT and not 1 <= topic.replica_count <= member_count:
        problem = f"the cluster has {member_count} members, and each has a copy of every topic"
        raise TopicRefused(Code.INVALID_REPLICATION_FACTOR, problem)


def _answer(request: Request, count: int, rows: Sequence[bytes]) -> Sequence[bytes]:
    """Return an answer with an array of `count` topics."""
    encoding = request.encoding
    head = INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE, encoding.count(count)
    return (b"".join((*head, *rows, encoding.end)),)


def _repeated(names: Iterable[str]) -> set[str]:
    seen: set[str] = set()
    return {name for name in names if name in seen or seen.add(name)}  # type: ignore[func-returns-value]
