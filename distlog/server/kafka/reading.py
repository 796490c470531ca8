"""Reads the bodies of requests: each becomes a value with the fields that a node needs.

There is a type and a function for each request, by topic: topics and records, consumer groups, and security.  Produce reads its requests
itself (produce.py).

A short name can stand for a large response, as that of a topic with 10,000 partitions does.  The readers of such requests merge repeated
names, so a response never holds more than the cluster stores, plus a few fields for each name.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from distlog.cluster.replica.group_coordinator import NewOffset
from distlog.server.kafka import apis
from distlog.server.kafka.acl_view import Acl, AclFilter
from distlog.server.kafka.encoding import Flexible, MalformedRequest, RequestFields

if TYPE_CHECKING:
    from distlog.server.kafka.connection import Request

Key = TypeVar("Key")
Item = TypeVar("Item")
UUID_SIZE = 16
# The operation that gives a setting a value.
SET = 0


class ConfigResource(IntEnum):
    """The types of resources with settings."""

    TOPIC = 2
    BROKER = 4
    BROKER_LOGGER = 8
    CLIENT_METRICS = 16
    GROUP = 32


class FetchedPartition(NamedTuple):
    partition: int
    offset: int
    size_max: int


class FetchRequest(NamedTuple):
    max_wait_s: float
    size_min: int
    size_max: int
    # 0: the client has no session.
    session_id: int
    topics: list[tuple[str, list[FetchedPartition]]]


class Metadata(NamedTuple):
    # None: all topics.  A topic without a name has an id instead.
    names: list[str | None] | None
    creates_topics: bool


class PartitionNumbers(NamedTuple):
    """Partitions by topic, each with a number.

    It is a time for ListOffsets, a leader epoch for OffsetForLeaderEpoch, and an offset for DeleteRecords.
    """

    topics: list[tuple[str, list[tuple[int, int]]]]


class InitProducerId(NamedTuple):
    transactional_id: str | None


class ConfigChange(NamedTuple):
    """The change of one setting.  operation: a `configs.ConfigOperation`."""

    name: str
    operation: int
    value: str | None


class NewTopic(NamedTuple):
    name: str
    partition_count: int
    replica_count: int
    has_assignment: bool
    settings: list[ConfigChange]


class DescribedResource(NamedTuple):
    kind: int
    name: str
    # Names of settings; None: all.
    names: list[str] | None


class DescribeConfigs(NamedTuple):
    resources: list[DescribedResource]
    # The client wants the source of each value, and a description of each setting.
    has_synonyms: bool
    has_documentation: bool


class AlteredResource(NamedTuple):
    kind: int
    name: str
    changes: list[ConfigChange]


class AlterConfigs(NamedTuple):
    """An AlterConfigs, which resets all settings that it does not name, or an IncrementalAlterConfigs."""

    resources: list[AlteredResource]
    validate_only: bool


class CreateTopics(NamedTuple):
    topics: list[NewTopic]
    validate_only: bool


class CreatePartitions(NamedTuple):
    # Name, number of partitions, and whether the client assigns them to nodes.
    topics: list[tuple[str, int, bool]]
    validate_only: bool


class DeleteTopics(NamedTuple):
    # None: the topic has an id instead.
    names: list[str | None]


class DescribeTopicPartitions(NamedTuple):
    # None: all topics.
    names: list[str] | None
    # Partitions in the answer.
    count_max: int
    # The first topic and partition of the answer; None: the first ones of all.
    cursor: tuple[str, int] | None


class DescribeLogDirs(NamedTuple):
    # Partitions by topic; None: all.
    topics: list[tuple[str, list[int]]] | None


class ListConfigResources(NamedTuple):
    # Types of resources; none: all.
    kinds: list[int]


def read_body(request: Request, frame: memoryview, element_count_max: int) -> Any:
    """Return the body of any request but a Produce, which `produce.py` reads.

    element_count_max: the limit of topics, partitions and other elements together.  Raises MalformedRequest.
    """
    read = READERS.get(request.api.key)
    if read is None or not request.is_known:
        # A node needs nothing from it, or does not know the format of a newer version.
        return None
    is_flexible = request.encoding is Flexible
    fields = RequestFields(frame, request.body_position, element_count_max, is_flexible=is_flexible)
    try:
        return read(fields, request.version)
    except (IndexError, struct.error, UnicodeDecodeError) as error:
        raise MalformedRequest(f"the request is malformed ({error})") from None


def _merged(pairs: Iterable[tuple[Key, list[Item] | None]]) -> dict[Key, list[Item] | None]:
    """Join the lists of equal keys.  None stands for all items, so it replaces any list."""
    found: dict[Key, list[Item] | None] = {}
    for key, items in pairs:
        known = found.setdefault(key, [])
        if known is None or items is None:
            found[key] = None
        else:
            known += items
    return found


def _distinct(items: Iterable[Key]) -> list[Key]:
    return list(dict.fromkeys(items))


def _read_fetch(fields: RequestFields, version: int) -> FetchRequest:
    # Before the offset: the leader's epoch.  After it: the epoch of the last record, and the start of a follower's log.
    before = 4 if version >= 9 else 0
    behind = (4 if version >= 12 else 0) + (8 if version >= 5 else 0)

    def partition() -> FetchedPartition:
        number = fields.int32()
        fields.skip(before)
        offset = fields.int64()
        fields.skip(behind)
        found = FetchedPartition(number, offset, fields.int32())
        fields.end()
        return found

    def topic() -> tuple[str, list[FetchedPartition]]:
        found = fields.text(), fields.array(partition)
        fields.end()
        return found

    # The id of a follower.
    fields.skip(4)
    max_wait_s, size_min, size_max = fields.seconds(), fields.int32(), fields.int32()
    # The isolation level for transactions.
    fields.skip(1)
    session_id = fields.int32() if version >= 7 else 0
    fields.skip(4 if version >= 7 else 0)
    # As in Kafka, the last mention of a partition counts.
    topics = [
        (name, list({each.partition: each for each in partitions or ()}.values()))
        for name, partitions in _merged(fields.array(topic)).items()
    ]
    return FetchRequest(max_wait_s, size_min, size_max, session_id, topics)


def _read_metadata(fields: RequestFields, version: int) -> Metadata:
    def name() -> str | None:
        fields.skip(UUID_SIZE if version >= 10 else 0)
        found = fields.text_or_null()
        fields.end()
        return found

    names = fields.array_or_null(name)
    if version == 0 and not names:
        # This version has no null: an empty list means all topics.
        names = None
    return Metadata(names and _distinct(names), fields.flag() if version >= 4 else True)


def _numbers(
    fields: RequestFields, skipped: int, number: Callable[[], int]
) -> list[tuple[str, list[tuple[int, int]]]]:
    """Read topics with partitions, `skipped` bytes, and a number for each."""

    def partition() -> tuple[int, int]:
        index = fields.int32()
        fields.skip(skipped)
        found = index, number()
        fields.end()
        return found

    def topic() -> tuple[str, list[tuple[int, int]]]:
        found = fields.text(), fields.array(partition)
        fields.end()
        return found

    return fields.array(topic)


def _read_list_offsets(fields: RequestFields, version: int) -> PartitionNumbers:
    # The id of a follower, and the isolation level for transactions.
    fields.skip(5 if version >= 2 else 4)
    return PartitionNumbers(_numbers(fields, 4 if version >= 4 else 0, fields.int64))


def _read_offset_for_leader_epoch(fields: RequestFields, version: int) -> PartitionNumbers:
    fields.skip(4 if version >= 3 else 0)
    return PartitionNumbers(_numbers(fields, 4, fields.int32))


def _read_init_producer_id(fields: RequestFields, version: int) -> InitProducerId:
    return InitProducerId(fields.text_or_null())


def _read_create_topics(fields: RequestFields, version: int) -> CreateTopics:
    def assignment() -> None:
        fields.skip(4)
        fields.array(fields.int32)
        fields.end()

    def setting() -> ConfigChange:
        found = ConfigChange(fields.text(), SET, fields.text_or_null())
        fields.end()
        return found

    def topic() -> NewTopic:
        name, partition_count, replica_count = fields.text(), fields.int32(), fields.int16()
        has_assignment = bool(fields.array(assignment))
        settings = fields.array(setting)
        fields.end()
        return NewTopic(name, partition_count, replica_count, has_assignment, settings)

    topics = fields.array(topic)
    # A timeout.  The node has its own.
    fields.skip(4)
    return CreateTopics(topics, fields.flag())


def _read_create_partitions(fields: RequestFields, version: int) -> CreatePartitions:
    def assignment() -> None:
        fields.array(fields.int32)
        fields.end()

    def topic() -> tuple[str, int, bool]:
        found = fields.text(), fields.int32(), bool(fields.array(assignment))
        fields.end()
        return found

    topics = fields.array(topic)
    fields.skip(4)
    return CreatePartitions(topics, fields.flag())


def _read_delete_topics(fields: RequestFields, version: int) -> DeleteTopics:
    def topic() -> str | None:
        name = fields.text_or_null()
        fields.skip(UUID_SIZE)
        fields.end()
        return name

    return DeleteTopics(fields.array(topic if version >= 6 else fields.text))


def _read_describe_configs(fields: RequestFields, version: int) -> DescribeConfigs:
    def resource() -> tuple[tuple[int, str], list[str] | None]:
        found = (fields.int8(), fields.text()), fields.array_or_null(fields.text)
        fields.end()
        return found

    named, has_synonyms = _merged(fields.array(resource)), fields.flag()
    resources = [DescribedResource(*key, names) for key, names in named.items()]
    return DescribeConfigs(resources, has_synonyms, fields.flag() if version >= 3 else False)


def _read_alter_configs(fields: RequestFields, version: int) -> AlterConfigs:
    def change() -> ConfigChange:
        found = ConfigChange(fields.text(), SET, fields.text_or_null())
        fields.end()
        return found

    return _altered(fields, change)


def _read_incremental_alter_configs(fields: RequestFields, version: int) -> AlterConfigs:
    def change() -> ConfigChange:
        found = ConfigChange(fields.text(), fields.int8(), fields.text_or_null())
        fields.end()
        return found

    return _altered(fields, change)


def _altered(fields: RequestFields, change: Callable[[], ConfigChange]) -> AlterConfigs:
    def resource() -> AlteredResource:
        found = AlteredResource(fields.int8(), fields.text(), fields.array(change))
        fields.end()
        return found

    return AlterConfigs(fields.array(resource), fields.flag())


def _read_delete_records(fields: RequestFields, version: int) -> PartitionNumbers:
    return PartitionNumbers(_numbers(fields, 0, fields.int64))


def _read_describe_topic_partitions(fields: RequestFields, version: int) -> DescribeTopicPartitions:
    def name() -> str:
        found = fields.text()
        fields.end()
        return found

    names, count_max = fields.array(name), fields.int32()
    # A byte tells whether the structure exists.
    cursor = (fields.text(), fields.int32()) if fields.int8() >= 0 else None
    return DescribeTopicPartitions(names or None, count_max, cursor)


def _read_describe_log_dirs(fields: RequestFields, version: int) -> DescribeLogDirs:
    def topic() -> tuple[str, list[int]]:
        found = fields.text(), fields.array(fields.int32)
        fields.end()
        return found

    return DescribeLogDirs(fields.array_or_null(topic))


def _read_list_config_resources(fields: RequestFields, version: int) -> ListConfigResources:
    # Version 0 lists only subscriptions to client metrics.
    return ListConfigResources(
        fields.array(fields.int8) if version else [ConfigResource.CLIENT_METRICS]
    )


# --- Consumer groups -------------------------------------------------------------------------------

# The number, the offset and the leader epoch of a partition.
COMMITTED, COMMITTED_WITHOUT_EPOCH = struct.Struct(">iqi"), struct.Struct(">iq")


class FindCoordinator(NamedTuple):
    # The type of the keys: a `groups.KeyType`.
    key_type: int
    keys: list[str]


class JoinGroup(NamedTuple):
    group: str
    session_s: float
    rebalance_s: float
    # "": the member has none yet.
    member_id: str
    # "": it is not a static member.
    instance_id: str
    protocol_type: str
    protocols: tuple[tuple[str, bytes], ...]
    client_id: str


class SyncGroup(NamedTuple):
    group: str
    generation: int
    member_id: str
    instance_id: str
    # By member id; only the leader of the group sends them.
    assignments: dict[str, bytes]


class Heartbeat(NamedTuple):
    group: str
    generation: int
    member_id: str
    instance_id: str


class LeaveGroup(NamedTuple):
    group: str
    # Id and instance id of each.
    members: list[tuple[str, str]]


class OffsetCommit(NamedTuple):
    group: str
    generation: int
    member_id: str
    instance_id: str
    topics: list[tuple[str, list[NewOffset]]]


class FetchedGroup(NamedTuple):
    group: str
    # Partitions by topic; None: all that the group has committed.
    topics: list[tuple[str, list[int]]] | None


class OffsetFetch(NamedTuple):
    groups: list[FetchedGroup]


class OffsetDelete(NamedTuple):
    group: str
    topics: list[tuple[str, list[int]]]


class ListGroups(NamedTuple):
    # Only groups in these states; empty: all.
    states: list[str]
    types: list[str]


class NamedGroups(NamedTuple):
    """The groups of a DescribeGroups or a DeleteGroups."""

    names: list[str]


def _read_find_coordinator(fields: RequestFields, version: int) -> FindCoordinator:
    if version >= 4:
        return FindCoordinator(fields.int8(), fields.array(fields.text))
    key = fields.text()
    return FindCoordinator(fields.int8() if version >= 1 else 0, [key])


def _read_join_group(fields: RequestFields, version: int) -> JoinGroup:
    def protocol() -> tuple[str, bytes]:
        found = fields.text(), fields.data()
        fields.end()
        return found

    group, session_s = fields.text(), fields.seconds()
    rebalance_s = fields.seconds() if version >= 1 else session_s
    member_id = fields.text()
    instance_id = _instance_id(fields, version >= 5)
    protocol_type, protocols = fields.text(), tuple(fields.array(protocol))
    client_id = fields.client_id()
    return JoinGroup(
        group, session_s, rebalance_s, member_id, instance_id, protocol_type, protocols, client_id
    )


def _read_sync_group(fields: RequestFields, version: int) -> SyncGroup:
    def assignment() -> tuple[str, bytes]:
        found = fields.text(), fields.data()
        fields.end()
        return found

    head = fields.text(), fields.int32(), fields.text(), _instance_id(fields, version >= 3)
    if version >= 5:
        # The type and the name of the protocol, which the members know from this node.
        fields.text_or_null()
        fields.text_or_null()
    return SyncGroup(*head, dict(fields.array(assignment)))


def _read_heartbeat(fields: RequestFields, version: int) -> Heartbeat:
    return Heartbeat(
        fields.text(), fields.int32(), fields.text(), _instance_id(fields, version >= 3)
    )


def _read_leave_group(fields: RequestFields, version: int) -> LeaveGroup:
    def member() -> tuple[str, str]:
        found = fields.text(), fields.text_or_null() or ""
        if version >= 5:
            # The reason.
            fields.text_or_null()
        fields.end()
        return found

    group = fields.text()
    return LeaveGroup(group, fields.array(member) if version >= 3 else [(fields.text(), "")])


def _read_offset_commit(fields: RequestFields, version: int) -> OffsetCommit:
    def topic() -> tuple[str, list[NewOffset]]:
        name = fields.text()

        def partition() -> NewOffset:
            number, offset, *epoch = fields.unpack(layout)
            metadata = fields.text_or_null() or ""
            found = NewOffset(name, number, offset, epoch[0] if epoch else -1, metadata)
            fields.end()
            return found

        partitions = fields.array(partition)
        fields.end()
        return name, partitions

    head = fields.text(), fields.int32(), fields.text(), _instance_id(fields, version >= 7)
    layout = COMMITTED if version >= 6 else COMMITTED_WITHOUT_EPOCH
    # The retention time of the offsets, which the cluster decides.
    fields.skip(8 if version <= 4 else 0)
    return OffsetCommit(*head, fields.array(topic))


def _read_offset_fetch(fields: RequestFields, version: int) -> OffsetFetch:
    def topic() -> tuple[str, list[int]]:
        found = fields.text(), fields.array(fields.int32)
        fields.end()
        return found

    def group() -> FetchedGroup:
        name = fields.text()
        if version >= 9:
            # The id and the epoch of a member with the newer protocol.
            fields.text_or_null()
            fields.skip(4)
        found = FetchedGroup(name, fields.array_or_null(topic))
        fields.end()
        return found

    if version >= 8:
        groups = fields.array(group)
    else:
        groups = [FetchedGroup(fields.text(), fields.array_or_null(topic))]
    return OffsetFetch(
        [
            FetchedGroup(name, topics and _distinct_partitions(topics))
            for name, topics in _merged(groups).items()
        ]
    )


def _distinct_partitions(topics: list[tuple[str, list[int]]]) -> list[tuple[str, list[int]]]:
    return [(name, _distinct(numbers or ())) for name, numbers in _merged(topics).items()]


def _read_offset_delete(fields: RequestFields, version: int) -> OffsetDelete:
    def topic() -> tuple[str, list[int]]:
        return fields.text(), fields.array(fields.int32)

    return OffsetDelete(fields.text(), fields.array(topic))


def _read_list_groups(fields: RequestFields, version: int) -> ListGroups:
    states = fields.array(fields.text) if version >= 4 else []
    return ListGroups(states, fields.array(fields.text) if version >= 5 else [])


def _read_names(fields: RequestFields, version: int) -> NamedGroups:
    return NamedGroups(_distinct(fields.array(fields.text)))


def _instance_id(fields: RequestFields, has_one: bool) -> str:
    return (fields.text_or_null() or "") if has_one else ""


# --- Logins, users and access control lists --------------------------------------------------------


class SaslHandshake(NamedTuple):
    mechanism: str


class SaslAuthenticate(NamedTuple):
    message: bytes


class DescribeUsers(NamedTuple):
    # None: all.
    names: list[str] | None


class Deletion(NamedTuple):
    """Removes a user's password for a mechanism."""

    user: str
    mechanism: int


class Upsertion(NamedTuple):
    """Sets a user's password for a mechanism, salted."""

    user: str
    mechanism: int
    iterations: int
    salt: bytes
    salted_password: bytes


class AlterUsers(NamedTuple):
    deletions: list[Deletion]
    upsertions: list[Upsertion]


class DescribeAcls(NamedTuple):
    wanted: AclFilter


class NewAcl(NamedTuple):
    """An ACL to add.  It may be for a single host, or deny."""

    acl: Acl
    host: str
    permission: int


class CreateAcls(NamedTuple):
    acls: list[NewAcl]


class DeleteAcls(NamedTuple):
    filters: list[AclFilter]


def _read_sasl_handshake(fields: RequestFields, version: int) -> SaslHandshake:
    return SaslHandshake(fields.text())


def _read_sasl_authenticate(fields: RequestFields, version: int) -> SaslAuthenticate:
    return SaslAuthenticate(fields.data())


def _read_describe_users(fields: RequestFields, version: int) -> DescribeUsers:
    def name() -> str:
        found = fields.text()
        fields.end()
        return found

    return DescribeUsers(fields.array_or_null(name))


def _read_alter_users(fields: RequestFields, version: int) -> AlterUsers:
    def deletion() -> Deletion:
        found = Deletion(fields.text(), fields.int8())
        fields.end()
        return found

    def upsertion() -> Upsertion:
        user, mechanism, iterations = fields.text(), fields.int8(), fields.int32()
        found = Upsertion(user, mechanism, iterations, fields.data(), fields.data())
        fields.end()
        return found

    return AlterUsers(fields.array(deletion), fields.array(upsertion))


def _filter(fields: RequestFields) -> AclFilter:
    return AclFilter(
        fields.int8(),
        fields.text_or_null(),
        fields.int8(),
        fields.text_or_null(),
        fields.text_or_null(),
        fields.int8(),
        fields.int8(),
    )


def _read_describe_acls(fields: RequestFields, version: int) -> DescribeAcls:
    return DescribeAcls(_filter(fields))


def _read_create_acls(fields: RequestFields, version: int) -> CreateAcls:
    def acl() -> NewAcl:
        place, principal = (fields.int8(), fields.text(), fields.int8()), fields.text()
        host, operation = fields.text(), fields.int8()
        found = NewAcl(Acl(*place, principal, operation), host, fields.int8())
        fields.end()
        return found

    return CreateAcls(fields.array(acl))


def _read_delete_acls(fields: RequestFields, version: int) -> DeleteAcls:
    def wanted() -> AclFilter:
        found = _filter(fields)
        fields.end()
        return found

    return DeleteAcls(fields.array(wanted))


READERS: dict[int, Callable[[RequestFields, int], Any]] = {
    apis.FETCH: _read_fetch,
    apis.LIST_OFFSETS: _read_list_offsets,
    apis.METADATA: _read_metadata,
    apis.CREATE_TOPICS: _read_create_topics,
    apis.DELETE_TOPICS: _read_delete_topics,
    apis.INIT_PRODUCER_ID: _read_init_producer_id,
    apis.OFFSET_FOR_LEADER_EPOCH: _read_offset_for_leader_epoch,
    apis.CREATE_PARTITIONS: _read_create_partitions,
    apis.DELETE_RECORDS: _read_delete_records,
    apis.DESCRIBE_CONFIGS: _read_describe_configs,
    apis.ALTER_CONFIGS: _read_alter_configs,
    apis.INCREMENTAL_ALTER_CONFIGS: _read_incremental_alter_configs,
    apis.DESCRIBE_TOPIC_PARTITIONS: _read_describe_topic_partitions,
    apis.DESCRIBE_LOG_DIRS: _read_describe_log_dirs,
    apis.LIST_CONFIG_RESOURCES: _read_list_config_resources,
    apis.FIND_COORDINATOR: _read_find_coordinator,
    apis.JOIN_GROUP: _read_join_group,
    apis.SYNC_GROUP: _read_sync_group,
    apis.HEARTBEAT: _read_heartbeat,
    apis.LEAVE_GROUP: _read_leave_group,
    apis.OFFSET_COMMIT: _read_offset_commit,
    apis.OFFSET_FETCH: _read_offset_fetch,
    apis.OFFSET_DELETE: _read_offset_delete,
    apis.LIST_GROUPS: _read_list_groups,
    apis.DESCRIBE_GROUPS: _read_names,
    apis.DELETE_GROUPS: _read_names,
    apis.SASL_HANDSHAKE: _read_sasl_handshake,
    apis.SASL_AUTHENTICATE: _read_sasl_authenticate,
    apis.DESCRIBE_ACLS: _read_describe_acls,
    apis.CREATE_ACLS: _read_create_acls,
    apis.DELETE_ACLS: _read_delete_acls,
    apis.DESCRIBE_USER_SCRAM_CREDENTIALS: _read_describe_users,
    apis.ALTER_USER_SCRAM_CREDENTIALS: _read_alter_users,
}
