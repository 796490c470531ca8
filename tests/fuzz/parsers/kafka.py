"""Kafka requests of each kind, in the oldest and the newest supported version."""

from __future__ import annotations

from datetime import timedelta
from random import Random
from typing import Any, cast

from distlog.server.kafka.apis import APIS, PRODUCE
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import MalformedRequest
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.produce import Produce
from distlog.server.kafka.reading import read_body
from tests.fuzz.parsers.parser import NUMBERS, Parser
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import fetch_values, produce_values, request

SECOND = timedelta(seconds=1)
PARTITION = {
    "partition_index": 0,
    "timestamp": -1,
    "partition": 0,
    "leader_epoch": 1,
    "offset": 5,
}
TOPIC = {
    "name": "orders",
    "topic": "orders",
    "topic_id": None,
    "partitions": [PARTITION],
    "num_partitions": 1,
    "replication_factor": 1,
    "assignments": (),
    "configs": [{"name": "retention.ms", "value": "1"}],
    "count": 2,
}
CHANGE = {"name": "retention.ms", "config_operation": 0, "value": "1"}
RESOURCE = {
    "resource_type": 2,
    "resource_name": "orders",
    "configuration_keys": ("retention.ms",),
    "configs": [CHANGE],
}
# The fields of all requests but those below.
VALUES = {
    "replica_id": -1,
    "isolation_level": 0,
    "topics": [TOPIC],
    "topic_names": ["orders"],
    "timeout": SECOND,
    "validate_only": False,
    "allow_auto_topic_creation": True,
    "include_cluster_authorized_operations": False,
    "include_topic_authorized_operations": False,
    "include_fenced_brokers": False,
    "client_software_name": "a client",
    "client_software_version": "1.0",
    "transactional_id": "t",
    "transaction_timeout": SECOND,
    "cursor": {"topic_name": "orders", "partition_index": 1},
    "components": (),
    "strict": False,
    "state_filters": ("Empty",),
    "producer_id_filters": (1,),
    "resource_types": (2, 4),
    "resources": [RESOURCE],
    "include_synonyms": True,
    "include_documentation": True,
}
MEMBER = {"member_id": "a-1", "group_instance_id": "one", "reason": None}
GROUP = {
    **MEMBER,
    "key": "workers",
    "key_type": 0,
    "coordinator_keys": ("workers", "readers"),
    "group_id": "workers",
    "groups": ["workers"],
    "groups_names": ["workers"],
    "include_authorized_operations": False,
    "generation_id": 1,
    "generation_id_or_member_epoch": 1,
    "session_timeout": SECOND,
    "rebalance_timeout": SECOND,
    "retention_time": SECOND,
    "protocol_type": "consumer",
    "protocol_name": "range",
    "protocols": [{"name": "range", "metadata": b"orders"}],
    "assignments": [{"member_id": "a-1", "assignment": b"0"}],
    "members": [MEMBER],
    "states_filter": ("Stable",),
    "types_filter": ("classic",),
    "topics": [
        {
            "name": "orders",
            "partitions": [
                {
                    "partition_index": 0,
                    "committed_offset": 5,
                    "committed_leader_epoch": 1,
                    "committed_metadata": "",
                }
            ],
        }
    ],
}
FETCHED = {
    "group_id": "workers",
    "topics": [{"name": "orders", "partition_indexes": (0, 1)}],
    "member_id": None,
    "member_epoch": -1,
}
OTHERS = {
    **dict.fromkeys((8, 10, 11, 12, 13, 14, 15, 16, 42, 47), GROUP),
    9: {**FETCHED, "groups": [FETCHED], "require_stable": False},
    0: produce_values({"orders": {0: kafka_batch([b"a", b"b"]), 1: None}}),
    1: fetch_values({"orders": {0: 5, 1: 0}, "bills": {0: 1}}),
    35: {"topics": [{"topic": "orders", "partitions": (0, 1)}]},
}
ACL = {
    "resource_type": 2,
    "resource_name": "orders",
    "resource_pattern_type": 3,
    "principal": "User:alice",
    "host": "*",
    "operation": 3,
    "permission_type": 3,
}
WANTED = {
    "resource_type_filter": 2,
    "resource_name_filter": "orders",
    "pattern_type_filter": 3,
    "principal_filter": "User:alice",
    "host_filter": None,
    "operation": 1,
    "permission_type": 1,
}
PASSWORD = {
    "name": "alice",
    "mechanism": 1,
    "iterations": 4096,
    "salt": b"s",
    "salted_password": b"p",
}
OTHERS |= {
    17: {"mechanism": "SCRAM-SHA-256"},
    36: {"auth_bytes": b"n,,n=alice,r=nonce"},
    29: WANTED,
    30: {"creations": [ACL]},
    31: {"filters": [WANTED]},
    50: {"users": [{"name": "alice"}]},
    51: {"deletions": [{"name": "alice", "mechanism": 2}], "upsertions": [PASSWORD]},
}
# Sizes of big-endian numbers.
SIZES = (1, 2, 4, 8)


def examples() -> list[bytes]:
    """Return requests without their size."""
    return [
        request(api.key, version, OTHERS.get(api.key, VALUES))[4:]
        for api in APIS.values()
        for version in (max(api.first, 3 if api.key == PRODUCE else 0), api.last)
    ]


class Service:
    """The part of a ProduceService that parsing needs."""

    limits = KafkaLimits(element_count_max=100_000)


def read_request(data: bytes) -> object:
    """Read a request as a connection does."""
    frame, nobody = memoryview(data), cast(Any, None)
    read = Request(frame, nobody, 0.0, nobody)
    if read.api.key == PRODUCE:
        return Produce(cast(Any, Service), read, frame, is_kept=False)
    return read_body(read, frame, element_count_max=100_000)


def number_field(data: bytes, source: Random) -> bytes:
    """Put another number somewhere into a request."""
    size = source.choice(SIZES)
    position = source.randrange(len(data) - size)
    number = source.choice(NUMBERS) & ((1 << 8 * size) - 1)
    return data[:position] + number.to_bytes(size, "big") + data[position + size :]


def kafka_parsers() -> list[Parser[bytes]]:
    return [
        Parser(
            "requests of Kafka clients", examples(), read_request, (MalformedRequest,), number_field
        )
    ]
