"""A generator for each request of Kafka's protocol, by the name of its API.

A generator returns the fields of all versions by kio's names; the encoder leaves out the fields
that a version does not have.
"""

import struct
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from uuid import UUID

from distlog.server.common.topic_configs import CONFIGS
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.steps.group_configs import TIMING_CONFIGS
from distlog.server.kafka.table import APIS
from tests.fuzz.flood.draw import GROUP_NAME_SIZE_MAX, WIDE_TOPIC, Draw, Names
from tests.support.kafka_batches import GZIP, LZ4, NONE, SNAPPY, ZSTD, kafka_batch
from tests.support.kafka_protocol import UuidOf, kio_versions, request

Fields = dict[str, Any]
KEYS = {api.name: api.key for api in APIS.values()}
LIMITS = KafkaLimits()
TIMEOUT = timedelta(seconds=30)
TOPIC = 2
BROKER = 4
GROUP = 32
RULE_COUNT_MAX = 1000


def versions_of(name: str) -> range:
    """Return the versions of an API that the node supports, and that kio can write."""
    return kio_versions(APIS[KEYS[name]])


def kafka_frame(name: str, version: int, draw: Draw, uuid_of: UuidOf) -> bytes:
    """Return a request with its size.

    It has fewer elements than `draw` asks for if the limits of the port require that.
    """
    size_max = LIMITS.request_size_max if name == "Produce" else LIMITS.plain_request_size_max
    while True:
        fields = KAFKA[name](draw)
        excess = _element_count(fields) / LIMITS.element_count_max
        if excess <= 1:
            frame = request(KEYS[name], version, fields, 1, uuid_of)
            excess = len(frame) / size_max
            if excess <= 1:
                return frame
        draw.count = int(0.99 * draw.count / excess)


def _element_count(value: Any) -> int:
    if isinstance(value, dict):
        return sum(map(_element_count, value.values()))
    return len(value) + sum(map(_element_count, value)) if isinstance(value, list) else 0


def _duration(draw: Draw, usual_ms: int) -> timedelta:
    return timedelta(milliseconds=draw.signed(usual_ms))


def _topics(draw: Draw, partition: Callable[[int], Any], key: str = "partitions") -> list[Fields]:
    return [
        {"name": name, "topic": name, key: [partition(number) for number in numbers]}
        for name, numbers in draw.topics()
    ]


# --- Records
# ---------------------------------------------------------------------------------------


def produce(draw: Draw) -> Fields:
    small = kafka_batch([b"record"])

    def partition(number: int) -> Fields:
        if number and draw.count > 10:
            return {"index": number, "records": small}
        batch = kafka_batch(
            [draw.data(b"record", 800_000)] + [None] * draw.choice(0, 1, 200),
            draw.choice(1000, -1, 0, 1 << 62),
            codec=draw.choice(NONE, GZIP, SNAPPY, LZ4, ZSTD),
            producer=draw.choice((-1, -1, -1), (1, 0, 0), ((1 << 63) - 1, 32_767, (1 << 31) - 1)),
        )
        return {"index": number, "records": batch}

    topics = _topics(draw, partition, "partition_data")
    return {"acks": draw.choice(-1, 1), "timeout": _duration(draw, 30_000), "topic_data": topics}


def fetch(draw: Draw) -> Fields:
    def partition(number: int) -> Fields:
        offset = draw.signed(0, 64)
        size_max = draw.signed(1 << 20)
        return {"partition": number, "fetch_offset": offset, "partition_max_bytes": size_max}

    return {
        "max_wait": timedelta(milliseconds=draw.choice(0, -1, 500)),
        "min_bytes": draw.signed(1),
        "max_bytes": draw.signed(50 << 20),
        "topics": _topics(draw, partition),
        "session_id": draw.signed(0),
        "session_epoch": draw.choice(-1, 0, 0, 1),
        "forgotten_topics_data": _topics(draw, lambda number: number),
    }


def list_offsets(draw: Draw) -> Fields:
    def partition(number: int) -> Fields:
        return {"partition_index": number, "timestamp": draw.signed(draw.choice(-1, -3, 1000), 64)}

    topics = _topics(draw, partition)
    return {"replica_id": -1, "isolation_level": 0, "topics": topics, "timeout": TIMEOUT}


def offset_for_leader_epoch(draw: Draw) -> Fields:
    return {"topics": _topics(draw, lambda n: {"partition": n, "leader_epoch": draw.signed(1)})}


def delete_records(draw: Draw) -> Fields:
    topics = _topics(draw, lambda n: {"partition_index": n, "offset": draw.signed(0, 64)})
    return {"topics": topics, "timeout": TIMEOUT}


# --- Topics
# ----------------------------------------------------------------------------------------


def metadata(draw: Draw) -> Fields:
    return {
        "topics": draw.each(lambda number: {"name": draw.topic(number), "topic_id": None}),
        "allow_auto_topic_creation": draw.flag(),
        "include_cluster_authorized_operations": draw.flag(),
        "include_topic_authorized_operations": draw.flag(),
    }


def describe_topic_partitions(draw: Draw) -> Fields:
    cursor = {"topic_name": draw.topic(), "partition_index": draw.signed(1)}
    return {
        "topics": draw.each(lambda number: {"name": draw.topic(number)}),
        "response_partition_limit": draw.signed(2000),
        "cursor": draw.choice(None, cursor),
    }


def _config(draw: Draw) -> Fields:
    name = draw.choice("retention.ms", *CONFIGS, *TIMING_CONFIGS)
    value = draw.choice(
        draw.text(str(draw.signed(1 << 40, 64))), None, "²", "٣", "7340032", "6000", "compact"
    )
    return {"name": draw.text(name), "value": value, "config_operation": draw.signed(0, 8)}


def create_topics(draw: Draw) -> Fields:
    def topic(number: int) -> Fields:
        return {
            "name": draw.new_name(number),
            "num_partitions": draw.signed(1),
            "replication_factor": draw.signed(-1, 16),
            "assignments": draw.choice(
                [], [{"partition_index": 0, "broker_ids": [draw.signed(1)]}]
            ),
            "configs": [_config(draw)],
        }

    return {"topics": draw.each(topic), "validate_only": draw.flag()}


def create_partitions(draw: Draw) -> Fields:
    def topic(number: int) -> Fields:
        count = draw.signed(draw.partition_count + 1)
        return {"name": draw.topic(number), "count": count, "assignments": None}

    return {"topics": draw.each(topic), "timeout": TIMEOUT, "validate_only": not draw.flag()}


def alter_reassignments(draw: Draw) -> Fields:
    def partition(number: int) -> Fields:
        return {"partition_index": number, "replicas": draw.choice([draw.signed(1)], [], None)}

    topics = _topics(draw, partition)
    return {"topics": topics, "allow_replication_factor_change": not draw.flag()}


def delete_topics(draw: Draw) -> Fields:
    names = ["spare", *draw.each(draw.new_name)[1:]]
    topics = [{"name": name, "topic_id": None} for name in names]
    return {"topic_names": tuple(names), "topics": topics, "timeout": TIMEOUT}


def _resource(draw: Draw, number: int) -> Fields:
    return {"resource_type": draw.choice(TOPIC, BROKER, GROUP), "resource_name": draw.topic(number)}


def describe_configs(draw: Draw) -> Fields:
    def resource(number: int) -> Fields:
        keys = draw.choice(None, [draw.text("retention.ms")])
        return _resource(draw, number) | {"configuration_keys": keys}

    resources = draw.each(resource)
    return {"resources": resources, "include_synonyms": True, "include_documentation": True}


def alter_configs(draw: Draw) -> Fields:
    resources = draw.each(lambda number: _resource(draw, number) | {"configs": [_config(draw)]})
    return {"resources": resources, "validate_only": draw.flag()}


# --- Consumer groups
# -------------------------------------------------------------------------------


def _array(elements: list[bytes]) -> bytes:
    return struct.pack(">i", len(elements)) + b"".join(elements)


def _text(text: str) -> bytes:
    return struct.pack(">h", len(text.encode())) + text.encode()


def _sender(draw: Draw) -> Fields:
    generation = draw.signed(draw.member.generation)
    return {
        "group_id": draw.member.group if draw.member.member_id else draw.group(),
        "member_id": draw.text(draw.member.member_id),
        "generation_id": generation,
        "generation_id_or_member_epoch": generation,
    }


def join_group(draw: Draw) -> Fields:
    subscription = b"\0\0" + _array([_text(WIDE_TOPIC)]) + b"\xff" * 4

    def protocol(number: int) -> Fields:
        name = draw.new_name(number, GROUP_NAME_SIZE_MAX) if number else "range"
        return {"name": name, "metadata": draw.data(subscription, 800_000)}

    return {
        "group_id": draw.new_name(0, GROUP_NAME_SIZE_MAX),
        "session_timeout": _duration(draw, draw.choice(10_000, 1000, 1_800_000)),
        "rebalance_timeout": timedelta(milliseconds=draw.choice(1000, 0, -1)),
        "member_id": draw.text(""),
        "group_instance_id": draw.choice(None, draw.text("instance", GROUP_NAME_SIZE_MAX)),
        "protocol_type": draw.text("consumer", GROUP_NAME_SIZE_MAX),
        "protocols": draw.each(protocol),
    }


def sync_group(draw: Draw) -> Fields:
    topics = [
        _text(name) + _array([struct.pack(">i", number) for number in numbers])
        for name, numbers in draw.topics()
    ]
    assignment = b"\0\0" + _array(topics) + b"\xff" * 4
    assignments = [{"member_id": draw.member.member_id, "assignment": assignment}]
    if draw.names is not Names.KNOWN:
        assignments += draw.each(lambda n: {"member_id": draw.new_name(n), "assignment": b""})
    return _sender(draw) | {"assignments": assignments}


def leave_group(draw: Draw) -> Fields:
    def member(number: int) -> Fields:
        return {"member_id": draw.new_name(number) if number else draw.member.member_id}

    return _sender(draw) | {"members": draw.each(member)}


def consumer_group_heartbeat(draw: Draw) -> Fields:
    is_joining = not draw.flag()
    owned = [
        {"topic_id": UUID(int=number + 1), "partitions": list(numbers)}
        for number, (_, numbers) in enumerate(draw.topics())
    ]
    patterns = (None, ".*", "(.*a){100}", "((a{999}){999}){999}", "(" * 4000, draw.text("a", 4096))
    return {
        "group_id": draw.new_name(0, GROUP_NAME_SIZE_MAX),
        "member_id": draw.text("member", 2 * GROUP_NAME_SIZE_MAX),
        "member_epoch": 0 if is_joining else draw.signed(draw.choice(1, -1, -2)),
        "instance_id": draw.choice(None, draw.text("instance", 2 * GROUP_NAME_SIZE_MAX)),
        "rebalance_timeout": _duration(draw, 1000),
        "subscribed_topic_names": [name for name, _ in draw.topics()],
        "subscribed_topic_regex": draw.choice(*patterns),
        "server_assignor": draw.choice(None, draw.text("range")),
        "topic_partitions": [] if is_joining else owned,
    }


def share_member(draw: Draw) -> Fields:
    return {"group_id": draw.choice("queue", draw.group()), "member_id": draw.text("member", 300)}


def share_fetch(draw: Draw) -> Fields:
    epoch = draw.signed(draw.choice(0, 1))

    def partition(number: int) -> Fields:
        offsets = {"first_offset": draw.signed(0, 64), "last_offset": draw.signed(0, 64)}
        batch = offsets | {"acknowledge_types": [draw.signed(1, 8)]}
        return {"partition_index": number, "acknowledgement_batches": [batch] if epoch else []}

    return share_member(draw) | {
        "share_session_epoch": epoch,
        "max_wait": timedelta(milliseconds=draw.choice(0, -1, 500)),
        **{
            name: draw.signed(500)
            for name in ("min_bytes", "max_bytes", "max_records", "batch_size")
        },
        "is_renew_ack": draw.flag(),
        "topics": _topics(draw, partition),
        "forgotten_topics_data": draw.choice([], _topics(draw, int)),
    }


def share_offsets(draw: Draw, partition: Callable[[int], Any] = int) -> Fields:
    topics = [each | {"topic_name": each["name"]} for each in _topics(draw, partition)]
    return {"group_id": draw.choice("idle queue", "queue", draw.group()), "topics": topics}


def streams_group_heartbeat(draw: Draw) -> Fields:
    tasks = ("active_tasks", "standby_tasks", "warmup_tasks", "task_offsets", "task_end_offsets")
    absent = dict.fromkeys((*tasks, "client_tags"))
    return (
        _sender(draw) | absent | {"member_epoch": draw.signed(0), "endpoint_information_epoch": 0}
    )


def offset_commit(draw: Draw) -> Fields:
    def partition(number: int) -> Fields:
        return {
            "partition_index": number,
            "committed_offset": draw.signed(0, 64),
            "committed_leader_epoch": draw.signed(-1),
            "committed_metadata": draw.text("", 4096),
        }

    return _sender(draw) | {"topics": _topics(draw, partition)}


def transaction(draw: Draw) -> Fields:
    """Return the fields of all requests of a transactional producer."""
    producer = {
        "transactional_id": draw.text(draw.producer[0]),
        "producer_id": draw.signed(draw.producer[1], 64),
        "producer_epoch": draw.signed(0, 16),
    }
    older = {f"v3_and_below_{name}": value for name, value in producer.items()}
    return producer | older | {"group_id": draw.group(), "committed": draw.flag()}


def offset_fetch(draw: Draw) -> Fields:
    topics = _topics(draw, int, "partition_indexes")
    groups = [{"group_id": draw.group(), "topics": topics}]
    groups += draw.each(lambda number: {"group_id": draw.group(number), "topics": None})[1:]
    return groups[0] | {"groups": groups}


def offset_delete(draw: Draw) -> Fields:
    return {"group_id": draw.group(), "topics": _topics(draw, lambda n: {"partition_index": n})}


# --- Logins, users and rules
# -----------------------------------------------------------------------


def alter_users(draw: Draw) -> Fields:
    def user(number: int) -> Fields:
        return {
            "name": draw.new_name(number, 255),
            "mechanism": draw.signed(1, 8),
            "iterations": draw.signed(4096),
            "salt": draw.data(bytes(8), 256),
            "salted_password": draw.data(bytes(32), 100_000),
        }

    users = draw.each(user)
    return {"upsertions": users[::2], "deletions": users[1::2]}


def create_acls(draw: Draw) -> Fields:
    def acl(number: int) -> Fields:
        return {
            "resource_type": draw.choice(2, 3, 4, -128),
            "resource_name": draw.new_name(number),
            "resource_pattern_type": draw.choice(3, 4, 127),
            "principal": draw.text("User:" + draw.new_name(number)[:20], 260),
            "host": draw.text("*"),
            "operation": draw.signed(draw.choice(3, 2, 7), 8),
            "permission_type": draw.signed(draw.choice(3, 2), 8),
        }

    return {"creations": draw.each(acl, RULE_COUNT_MAX)}


def acl_filter(draw: Draw, number: int = 0) -> Fields:
    return {
        "resource_type_filter": draw.signed(2, 8),
        "resource_name_filter": draw.new_name(number) if draw.names is Names.NEW else None,
        "pattern_type_filter": draw.signed(1, 8),
        "principal_filter": draw.choice(None, draw.text("User:")),
        "host_filter": None,
        "operation": draw.signed(1, 8),
        "permission_type": draw.signed(1, 8),
    }


def describe_client_quotas(draw: Draw) -> Fields:
    def component(number: int) -> Fields:
        return {"entity_type": "user", "match_type": 0, "match": draw.new_name(number)}

    return {"components": draw.each(component), "strict": draw.flag()}


def alter_client_quotas(draw: Draw) -> Fields:
    def entry(number: int) -> Fields:
        # So high that all requests are metered, and none waits.
        value = draw.choice(1e15, 0.0, -1.0, 1e300)
        return {
            "entity": [
                {"entity_type": "user", "entity_name": draw.choice(draw.new_name(number), None)}
            ],
            "ops": [{"key": "consumer_byte_rate", "value": value, "remove": draw.flag()}],
        }

    return {"entries": draw.each(entry), "validate_only": draw.flag()}


KAFKA: dict[str, Callable[[Draw], Fields]] = {
    "Produce": produce,
    "Fetch": fetch,
    "ListOffsets": list_offsets,
    "OffsetForLeaderEpoch": offset_for_leader_epoch,
    "DeleteRecords": delete_records,
    "InitProducerId": lambda draw: {
        "transactional_id": draw.choice(None, draw.text("id")),
        "transaction_timeout": _duration(draw, 1000),
    },
    "Metadata": metadata,
    "DescribeTopicPartitions": describe_topic_partitions,
    "CreateTopics": create_topics,
    "CreatePartitions": create_partitions,
    "DeleteTopics": delete_topics,
    "DescribeConfigs": describe_configs,
    "AlterConfigs": alter_configs,
    "IncrementalAlterConfigs": alter_configs,
    "ListConfigResources": lambda draw: {"resource_types": draw.each(lambda _: draw.signed(2, 8))},
    "DescribeLogDirs": lambda draw: {"topics": draw.choice(_topics(draw, int), None)},
    "ApiVersions": lambda draw: {
        "client_software_name": draw.text("flood"),
        "client_software_version": draw.text("1"),
    },
    "DescribeCluster": lambda draw: {
        "include_cluster_authorized_operations": draw.flag(),
        "endpoint_type": draw.signed(1, 8),
        "include_fenced_brokers": draw.flag(),
    },
    "DescribeQuorum": lambda draw: {
        "topics": [
            {
                "topic_name": draw.choice("__cluster_metadata", name),
                "partitions": [{"partition_index": n} for n in numbers],
            }
            for name, numbers in draw.topics()
        ]
    },
    "AlterPartitionReassignments": alter_reassignments,
    "ElectLeaders": lambda draw: {
        "election_type": draw.signed(0, 8),
        "topic_partitions": draw.choice(None, _topics(draw, int)),
    },
    "ListPartitionReassignments": lambda draw: {"topics": _topics(draw, int, "partition_indexes")},
    "DescribeClientQuotas": describe_client_quotas,
    "AlterClientQuotas": alter_client_quotas,
    "ListTransactions": lambda draw: {
        "state_filters": draw.choice([], draw.each(draw.new_name)),
        "producer_id_filters": draw.choice([], draw.each(lambda number: number)),
        "duration_filter": draw.signed(-1, 64),
        "transactional_id_pattern": draw.choice(None, draw.text(".*"), "(a{1000}){1000}"),
    },
    "DescribeTransactions": lambda draw: {
        "transactional_ids": [draw.producer[0], *draw.each(draw.new_name)[1:]]
    },
    "DescribeProducers": lambda draw: {
        "topics": _topics(draw, draw.partition, "partition_indexes")
    },
    "FindCoordinator": lambda draw: {
        "key": draw.group(),
        "key_type": draw.signed(0, 8),
        "coordinator_keys": draw.each(draw.group),
    },
    "JoinGroup": join_group,
    "SyncGroup": sync_group,
    "Heartbeat": _sender,
    "LeaveGroup": leave_group,
    "ConsumerGroupHeartbeat": consumer_group_heartbeat,
    "ConsumerGroupDescribe": lambda draw: {
        "group_ids": draw.each(draw.group),
        "include_authorized_operations": draw.flag(),
    },
    "ShareGroupHeartbeat": lambda draw: (
        share_member(draw)
        | {"member_epoch": draw.signed(0), "subscribed_topic_names": draw.each(draw.topic)}
    ),
    "ShareGroupDescribe": lambda draw: {
        "group_ids": ["queue", *draw.each(draw.group)[1:]],
        "include_authorized_operations": draw.flag(),
    },
    "ShareFetch": share_fetch,
    "ShareAcknowledge": share_fetch,
    "DescribeShareGroupOffsets": lambda draw: {"groups": [share_offsets(draw)]},
    "AlterShareGroupOffsets": lambda draw: share_offsets(
        draw, lambda number: {"partition_index": number, "start_offset": draw.signed(0, 64)}
    ),
    "DeleteShareGroupOffsets": share_offsets,
    "StreamsGroupHeartbeat": streams_group_heartbeat,
    "OffsetCommit": offset_commit,
    "OffsetFetch": offset_fetch,
    "AddPartitionsToTxn": lambda draw: (
        transaction(draw) | {"v3_and_below_topics": _topics(draw, int)}
    ),
    "AddOffsetsToTxn": transaction,
    "TxnOffsetCommit": lambda draw: transaction(draw) | offset_commit(draw),
    "EndTxn": transaction,
    "OffsetDelete": offset_delete,
    "ListGroups": lambda draw: {
        "states_filter": draw.each(lambda _: draw.text("Empty")),
        "types_filter": [draw.text("classic")],
    },
    "DescribeGroups": lambda draw: {
        "groups": draw.each(draw.group),
        "include_authorized_operations": draw.flag(),
    },
    "DeleteGroups": lambda draw: {"groups_names": draw.each(draw.group)},
    "SaslHandshake": lambda draw: {"mechanism": draw.text(draw.choice("SCRAM-SHA-256", "PLAIN"))},
    "SaslAuthenticate": lambda draw: {
        "auth_bytes": f"n,,n={draw.text('admin')},r={draw.text('nonce')}".encode()
    },
    "DescribeUserScramCredentials": lambda draw: {
        "users": draw.each(lambda n: {"name": draw.new_name(n) if n else "admin"})
    },
    "AlterUserScramCredentials": alter_users,
    "CreateAcls": create_acls,
    "DescribeAcls": acl_filter,
    "DeleteAcls": lambda draw: {
        "filters": draw.each(lambda number: acl_filter(draw, number), RULE_COUNT_MAX)
    },
}
