"""Builds a sample of any Kafka request, and finds the error codes in any response."""

import uuid
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from datetime import timedelta
from typing import Any, get_args

from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_protocol import _structure_in

REFUSALS = {
    Code.TOPIC_AUTHORIZATION_FAILED,
    Code.GROUP_AUTHORIZATION_FAILED,
    Code.CLUSTER_AUTHORIZATION_FAILED,
    Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
}
# Values for the fields that do not matter.
SAMPLES: dict[str, Any] = {
    "key_type": 0,
    "acks": -1,
    "cursor": None,
    "topology": None,
    "user_endpoint": None,
    "resource_type": 2,
    "principal": "User:x",
    "host": "*",
    "max_wait": timedelta(),
    "member_id": "",
    "group_instance_id": None,
    "topic_id": None,
}


def sample(schema: Any) -> dict[str, Any]:
    """Return values for all fields of a structure.

    Each array has one element, and each topic or group is `orders`.
    """
    return {
        each.name: _field(each.name, each.type)
        for each in fields(schema)
        if "tag" not in each.metadata
    }


def _field(name: str, kind: Any) -> Any:
    if name == "transactional_id" and type(None) in get_args(kind):
        return None
    return SAMPLES[name] if name in SAMPLES else _value(kind)


def _value(kind: Any) -> Any:
    if (element := _structure_in(kind)) is not None:
        return [sample(element)]
    choices = [each for each in get_args(kind) if each is not type(None)]
    if choices:
        return [_value(choices[0])] if ... in choices else _value(choices[0])
    if issubclass(kind, bool):
        return False
    for known, value in (
        (str, "orders"),
        (bytes, b""),
        (uuid.UUID, None),
        (timedelta, timedelta(seconds=9)),
    ):
        if issubclass(kind, known):
            return value
    return 0


def codes_in(answer: Any) -> Iterator[int]:
    """Yield every error code of a response."""
    if isinstance(answer, tuple):
        for each in answer:
            yield from codes_in(each)
    elif is_dataclass(answer):
        for each in fields(answer):
            value = getattr(answer, each.name)
            if each.name in ("error_code", "partition_error_code"):
                yield int(value)
            else:
                yield from codes_in(value)
