"""Builds and sends the Kafka requests that several test files need."""

from typing import Any

import pytest

from distlog.server.kafka.steps.acl_view import AclOperation as Operation
from distlog.server.kafka.steps.acl_view import AclResource as Resource
from distlog.server.kafka.steps.acl_view import Pattern
from distlog.server.kafka.table import APIS
from tests.support.kafka_protocol import Key, kio_versions
from tests.support.kafka_server import Client


def versions_of(key: int) -> Any:
    return pytest.mark.parametrize("version", kio_versions(APIS[key]))


def new_topic(name: str, count: int = -1, **values: Any) -> dict[str, Any]:
    """Return the CreateTopics entry for one topic."""
    fields = {"replication_factor": -1, "assignments": (), "configs": ()}
    return {"name": name, "num_partitions": count, **fields, **values}


async def metadata(client: Client, *names: str | None, creates: bool = True) -> dict[Any, Any]:
    """Request topics; return the metadata of each."""
    values = {
        "topics": [{"name": name, "topic_id": None} for name in names],
        "allow_auto_topic_creation": creates,
        "include_topic_authorized_operations": False,
    }
    answer = await client.call(Key.METADATA, 12, values)
    return {topic.name: topic for topic in answer.topics}


def creation(operation: Operation, **values: Any) -> dict[str, Any]:
    return {
        "resource_type": Resource.TOPIC,
        "resource_name": "orders",
        "resource_pattern_type": Pattern.LITERAL,
        "principal": "User:alice",
        "host": "*",
        "operation": operation,
        "permission_type": 3,
        **values,
    }


def wanted(**values: Any) -> dict[str, Any]:
    return {
        "resource_type_filter": Resource.ANY,
        "resource_name_filter": None,
        "pattern_type_filter": Pattern.ANY,
        "principal_filter": None,
        "host_filter": None,
        "operation": Operation.ANY,
        "permission_type": 1,
        **values,
    }
