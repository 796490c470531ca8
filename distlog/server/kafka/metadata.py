"""Metadata, DescribeTopicPartitions and ListConfigResources: the brokers, the topics, and their leader.

Each node is a *broker* with a number, a host and a port.  The leader of the cluster leads every partition.

If a client asks for a topic that does not exist, and may administer it, the node creates the topic, as Kafka does by default.  A follower
has the leader create it.
"""

from __future__ import annotations

import asyncio
import re
import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from distlog.base.addresses import host_and_port
from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.cluster.replica.status import ClusterNodes
from distlog.errors import DistlogError, NoLeader, TopicExists
from distlog.records.block import crc32c
from distlog.security.operations import Operation
from distlog.server.common.deadlines import catch_up, confirm, confirm_if_possible, write_deadline
from distlog.server.common.gate import DONE, QUESTIONS_PER_STEP, Access
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT8, INT16, INT32, NO_THROTTLE, Encoding
from distlog.server.kafka.error_codes import Code, code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.pacing import paced
from distlog.server.kafka.permission import refusal_of
from distlog.server.kafka.reading import (
    ConfigResource,
    DescribeTopicPartitions,
    ListConfigResources,
    Metadata,
)

NUMBER_AT_END = re.compile(r"[0-9]+\Z")
BROKER_ID_MAX = (1 << 31) - 1
# There is no such broker.
NOBODY = -1


@dataclass(frozen=True, slots=True)
class Broker:
    """A node that Kafka clients can reach."""

    broker_id: int
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Brokers:
    """All members by their numbers."""

    # Members with a known address for Kafka clients.
    reachable: tuple[Broker, ...]
    # The numbers of all members, and of those with a connection to this node.
    ids: tuple[int, ...]
    connected_ids: tuple[int, ...]
    # The leader of every partition; NOBODY: it is unknown, or has no address for Kafka clients.
    leader_id: int
    # The epoch of every partition.
    leader_epoch: int


def brokers_of(nodes: ClusterNodes, node_id: str) -> Brokers:
    """Return the members of a cluster as brokers.

    node_id: the node that answers.  Other nodes with the same address listen on the loopback of their own machines, so the client cannot
    reach them.
    """
    ids = broker_ids(node.node_id for node in nodes.members)
    own = [node.kafka_address for node in nodes.members if node.node_id == node_id]
    reachable = []
    for node in nodes.members:
        address = host_and_port(node.kafka_address)
        if address is not None and (node.node_id == node_id or node.kafka_address not in own):
            reachable.append(Broker(ids[node.node_id], *address))
    leader_id = ids.get(nodes.leader_id, NOBODY)
    return Brokers(
        tuple(reachable),
        tuple(ids.values()),
        tuple(ids[node.node_id] for node in nodes.members if node.connected),
        leader_id if any(broker.broker_id == leader_id for broker in reachable) else NOBODY,
        min(nodes.term, BROKER_ID_MAX),
    )


def broker_ids(node_ids: Iterable[str]) -> dict[str, int]:
    """Return the number of each node: the number at the end of its name, as 1 for n1.

    If a name has none, or two names have the same, every node gets a checksum of its name instead.  All nodes compute the same numbers.
    """
    names = sorted(node_ids)
    found = [NUMBER_AT_END.search(name) for name in names]
    numbers = [int(each[0]) if each else BROKER_ID_MAX + 1 for each in found]
    if len(set(numbers)) < len(names) or max(numbers, default=0) > BROKER_ID_MAX:
        numbers = []
        for name in names:
            number = crc32c(name.encode()) & BROKER_ID_MAX
            while number in numbers:
                number = (number + 1) & BROKER_ID_MAX
            numbers.append(number)
    return dict(zip(names, numbers, strict=True))


# --- Requests --------------------------------------------------------------------------------------

# error i16, partition i32, leader i32
PARTITION = struct.Struct(">hii")
# Topics have no ids here.
NO_ID = bytes(16)
# The client has not asked for its permissions, or does not get them.
OPERATIONS_UNKNOWN = INT32.pack(-(1 << 31))
# Partitions that are described in one step of the event loop.
PARTITIONS_PER_STEP = 2000
# The most partitions in one answer to a DescribeTopicPartitions, whatever the client asks for.
PARTITION_COUNT_MAX = 2000
# A missing structure, and the byte before an existing one.
NO_CURSOR, CURSOR = b"\xff", b"\1"
# Topics that are created for one request.  A client that wants more asks again.
CREATED_COUNT_MAX = 100


class MetadataService:
    """Answers Metadata, DescribeTopicPartitions and ListConfigResources."""

    def __init__(
        self, log: ReplicatedLog, node_id: str, limits: KafkaLimits, *, creates_topics: bool
    ) -> None:
        self._log = log
        self._node_id = node_id
        self._limits = limits
        self._creates_topics = creates_topics

    async def reply(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a Metadata request."""
        body: Metadata = request.body
        if body.names is None and request.caller.is_node_behind:
            # The response cannot say "try again", and clients would take an empty list for the truth.
            with suppress(DistlogError):
                await catch_up(self._log, self._limits.read_timeout_s)
        access = request.caller.enter(request.api)
        if body.names is None:
            topics = await self._all_topics(access)
        else:
            topics = await self._look(body.names, access)
            missing = [each for each in topics if each.code == Code.UNKNOWN_TOPIC_OR_PARTITION]
            if missing:
                may_create = self._creates_topics and body.creates_topics
                await self._find_or_create(request, missing, may_create=may_create)
        for each in topics:
            request.note(each.code)
        brokers = known_brokers(self._log, self._node_id)
        return await metadata_answer(request, brokers, cluster_id_of(self._log), topics)

    async def describe_topic_partitions(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a DescribeTopicPartitions: topics by name, and the start of the next answer."""
        body: DescribeTopicPartitions = request.body
        first_topic, first_partition = body.cursor or ("", 0)
        await confirm_if_possible(self._log, self._limits.read_timeout_s)
        access = request.caller.enter(request.api)
        if body.names is None:
            topics = await self._all_topics(access)
        else:
            topics = await self._look(sorted(set(body.names)), access)
            missing = [each for each in topics if each.code == Code.UNKNOWN_TOPIC_OR_PARTITION]
            if missing:
                await self._find_or_create(request, missing, may_create=False)
        topics = sorted(
            (topic for topic in topics if (topic.name or "") >= first_topic),
            key=lambda topic: topic.name or "",
        )
        for each in topics:
            request.note(each.code)
        brokers = known_brokers(self._log, self._node_id)
        partition_count = max(1, min(body.count_max, PARTITION_COUNT_MAX))
        first = first_partition if topics and topics[0].name == first_topic else 0
        return _described_partitions(request, brokers, topics, max(first, 0), partition_count)

    async def list_config_resources(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a ListConfigResources: all topics and nodes."""
        encoding, version = request.encoding, request.version
        body: ListConfigResources = request.body
        found: list[tuple[str, ConfigResource]] = []
        await confirm_if_possible(self._log, self._limits.read_timeout_s)
        if not body.kinds or ConfigResource.TOPIC in body.kinds:
            topics = await self._all_topics(request.caller.enter(request.api))
            found += [(each.name or "", ConfigResource.TOPIC) for each in topics]
        if not body.kinds or ConfigResource.BROKER in body.kinds:
            brokers = known_brokers(self._log, self._node_id).reachable
            found += [(str(each.broker_id), ConfigResource.BROKER) for each in brokers]
        parts = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
        parts += INT16.pack(Code.NONE), encoding.count(len(found))
        for name, kind in found:
            parts += encoding.text(name), INT8.pack(kind) if version else b"", encoding.end
        return (b"".join((*parts, encoding.end)),)

    async def _all_topics(self, access: Access | None) -> list[KnownTopic]:
        """Return the topics that the client may describe."""
        found = []
        try:
            for count, (name, partition_count) in enumerate(self._log.partition_counts().items()):
                if access is not None and count % QUESTIONS_PER_STEP == 0:
                    await asyncio.sleep(0)
                if access is None or access.allows(name):
                    found.append(KnownTopic(name, partition_count))
        except NoLeader:
            # This node has no state yet, or does not know the policy.  The client sees no leader, and asks again.
            return []
        return found

    async def _look(self, names: Iterable[str | None], access: Access | None) -> list[KnownTopic]:
        topics = []
        async for name in paced(names):
            topic = KnownTopic(name)
            if name is None:
                topic.code = Code.UNKNOWN_TOPIC_ID
            elif refusal := refusal_of(name, access):
                topic.code = refusal.code
            else:
                self._look_again(topic)
            topics.append(topic)
        return topics

    def _look_again(self, topic: KnownTopic) -> None:
        assert topic.name is not None, "a topic is looked up by its name"
        try:
            topic.partition_count, topic.code = self._log.partition_count(topic.name), 0
        except DistlogError as error:
            topic.code = metadata_code_of(error)

    async def _find_or_create(
        self, request: Request, missing: Sequence[KnownTopic], *, may_create: bool
    ) -> None:
        """Create missing topics if the client wants that.  Confirm first that the cluster does not have them."""
        try:
            await request.caller.catch_up(confirm(self._log, self._limits.read_timeout_s))
            # The node may have got other rules, too.
            access = request.caller.enter(request.api)
            async for topic in paced(missing):
                if access is None or access.allows(topic.name or ""):
                    self._look_again(topic)
                else:
                    topic.code = Code.TOPIC_AUTHORIZATION_FAILED
            if not may_create:
                return
            created_count = 0
            for topic in missing:
                if topic.code == Code.UNKNOWN_TOPIC_OR_PARTITION:
                    created_count += 1
                    if created_count > CREATED_COUNT_MAX:
                        topic.code = Code.LEADER_NOT_AVAILABLE
                    else:
                        await self._create(request, topic)
        except DistlogError as error:
            for topic in missing:
                topic.code = topic.code and metadata_code_of(error)

    async def _create(self, request: Request, topic: KnownTopic) -> None:
        assert topic.name is not None, "a topic is created by its name"
        access = request.caller.enter(request.api, Operation.CREATE_TOPIC)
        if access is not None and (refusal := refusal_of(topic.name, access)):
            topic.code = refusal.code
            return
        outcome = DONE
        try:
            async with write_deadline(self._limits.write_timeout_s):
                await self._log.create_topic_by_leader(topic.name)
            # The leader has the topic, and this node will have it soon.
            await confirm(self._log, self._limits.read_timeout_s)
        except TopicExists:
            # Another client was faster.
            pass
        except DistlogError as error:
            topic.code, outcome = metadata_code_of(error), error.reason
            return
        finally:
            if access is not None:
                access.ended(outcome)
        self._look_again(topic)


class KnownTopic:
    """One topic of an answer."""

    __slots__ = ("code", "name", "partition_count")

    def __init__(self, name: str | None, partition_count: int = 0) -> None:
        self.name = name
        self.partition_count = partition_count
        self.code = 0


def metadata_code_of(error: DistlogError) -> int:
    """Return the error of a topic.  Metadata has its own code for an unknown leader."""
    code = code_of(error)
    return Code.LEADER_NOT_AVAILABLE if code == Code.NOT_LEADER_OR_FOLLOWER else code


def known_brokers(log: ReplicatedLog, node_id: str) -> Brokers:
    """Return the members as this node knows them; none while it has no state."""
    try:
        return brokers_of(log.nodes(), node_id)
    except DistlogError:
        return Brokers((), (), (), NOBODY, 0)


def cluster_id_of(log: ReplicatedLog) -> str:
    return log.status(with_topics=False).cluster_id


async def metadata_answer(
    request: Request, brokers: Brokers, cluster_id: str, topics: Sequence[KnownTopic]
) -> Sequence[bytes]:
    """Return the answer to a Metadata request, without its size."""
    version, encoding = request.version, request.encoding
    parts = [INT32.pack(request.correlation_id), encoding.end]
    parts += NO_THROTTLE if version >= 3 else b"", encoding.count(len(brokers.reachable))
    for broker in brokers.reachable:
        parts += INT32.pack(broker.broker_id), encoding.text(broker.host), INT32.pack(broker.port)
        parts += encoding.text_or_null(None) if version >= 1 else b"", encoding.end
    if version >= 2:
        parts.append(encoding.text_or_null(cluster_id))
    if version >= 1:
        parts.append(INT32.pack(brokers.leader_id))
    parts.append(encoding.count(len(topics)))
    partition_end = _end_of_partition(version, encoding, brokers)
    code = 0 if brokers.leader_id != NOBODY else Code.LEADER_NOT_AVAILABLE
    count = 0
    for topic in topics:
        parts += INT16.pack(topic.code), encoding.text_or_null(topic.name)
        parts += NO_ID if version >= 10 else b"", b"\0" if version >= 1 else b""
        parts.append(encoding.count(topic.partition_count))
        for partition in range(topic.partition_count):
            parts += PARTITION.pack(code, partition, brokers.leader_id), partition_end
        parts += OPERATIONS_UNKNOWN if version >= 8 else b"", encoding.end
        count += 1 + topic.partition_count
        if count >= PARTITIONS_PER_STEP:
            count = 0
            await asyncio.sleep(0)
    parts += OPERATIONS_UNKNOWN if 8 <= version <= 10 else b"", encoding.end
    return (b"".join(parts),)


def _end_of_partition(version: int, encoding: Encoding, brokers: Brokers) -> bytes:
    """Return the fields that are the same for all partitions: every member has a copy of each."""
    parts = [INT32.pack(brokers.leader_epoch) if version >= 7 else b""]
    parts += _ids(encoding, brokers.ids), _ids(encoding, brokers.connected_ids)
    parts.append(_ids(encoding, _offline_ids(brokers)) if version >= 5 else b"")
    return b"".join((*parts, encoding.end))


def _ids(encoding: Encoding, ids: Sequence[int]) -> bytes:
    return b"".join((encoding.count(len(ids)), *map(INT32.pack, ids)))


def _offline_ids(brokers: Brokers) -> Sequence[int]:
    return sorted(set(brokers.ids) - set(brokers.connected_ids))


def _described_partitions(
    request: Request,
    brokers: Brokers,
    topics: Sequence[KnownTopic],
    first: int,
    partition_count: int,
) -> Sequence[bytes]:
    """Return the answer to a DescribeTopicPartitions, without its size.

    first: the first partition of the first topic.  partition_count: the most partitions in the answer.
    """
    encoding = request.encoding
    code = 0 if brokers.leader_id != NOBODY else Code.LEADER_NOT_AVAILABLE
    # The two lists of eligible leaders are empty and not null: Kafka's own tools fail at null.
    ends = (
        *(INT32.pack(brokers.leader_epoch), _ids(encoding, brokers.ids)),
        *(_ids(encoding, brokers.connected_ids), encoding.count(0), encoding.count(0)),
        *(_ids(encoding, _offline_ids(brokers)), encoding.end),
    )
    partition_end = b"".join(ends)
    rows: list[bytes] = []
    topic_count, next_cursor = 0, NO_CURSOR
    for topic in topics:
        if not partition_count:
            next_cursor = CURSOR + encoding.text(topic.name or "") + INT32.pack(0) + encoding.end
            break
        last = min(topic.partition_count, first + partition_count)
        shown = range(first, last)
        rows += INT16.pack(topic.code), encoding.text_or_null(topic.name), NO_ID, b"\0"
        rows.append(encoding.count(len(shown)))
        for partition in shown:
            rows += PARTITION.pack(code, partition, brokers.leader_id), partition_end
        rows += OPERATIONS_UNKNOWN, encoding.end
        topic_count += 1
        partition_count -= len(shown)
        first = 0
        if last < topic.partition_count:
            name = encoding.text(topic.name or "")
            next_cursor = CURSOR + name + INT32.pack(last) + encoding.end
            break
    head = INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE
    return (b"".join((*head, encoding.count(topic_count), *rows, next_cursor, encoding.end)),)
