"""Kafka's messages as kio encodes them: an independent check of distlog's codec."""

import struct
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from datetime import timedelta
from enum import IntEnum
from functools import cache
from hashlib import sha256
from typing import Any, get_args
from uuid import UUID

from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.schema.index import api_key_map, schema_name_map
from kio.serial import entity_reader, entity_writer

from distlog.server.kafka.handling.request import Api
from distlog.server.kafka.wire.schema import ZERO_UUID

SIZE = struct.Struct(">i")
HEADER = struct.Struct(">hhih")
CLIENT_ID = b"test"
# The key of each API, as in `Key.DELETE_TOPICS`.
Key: Any = IntEnum("Key", {name.upper(): key for key, name in api_key_map.items()})
# The first versions that name topics by UUID, and the fields that list the partitions of a topic.
TOPIC_ID_VERSIONS = {Key.PRODUCE: 13, Key.FETCH: 13, Key.OFFSET_COMMIT: 10, Key.OFFSET_FETCH: 10}
TOPIC_ID_VERSIONS |= {Key.SHARE_FETCH: 1, Key.SHARE_ACKNOWLEDGE: 1}
PARTITION_FIELDS = {"partitions", "partition_data", "partition_indexes"}
# Returns the UUID of a topic; zero if there is no such topic.
UuidOf = Callable[[str], bytes]


def kio_versions(api: Api[Any, Any]) -> range:
    """Return the versions that a node serves and kio knows.

    `tests/compat/kafka_parity` checks the older versions.
    """
    known = schema_name_map[api_key_map[api.key]]
    return range(max(api.first, min(known)), min(api.last, max(known)) + 1)


def request(
    key: int,
    version: int,
    values: dict[str, Any],
    correlation_id: int = 1,
    uuid_of: UuidOf = lambda _name: ZERO_UUID,
) -> bytes:
    """Return a request with its size prefix.

    `values` holds its fields under kio's names; `uuid_of` identifies its topics.
    """
    if version >= TOPIC_ID_VERSIONS.get(key, version + 1):
        values = _identified(values, uuid_of)
    schema = load_request_schema(key, version)
    encoded = Written(HEADER.pack(key, version, correlation_id, len(CLIENT_ID)) + CLIENT_ID)
    encoded += b"\0" if schema.__flexible__ else b""
    entity_writer(schema)(encoded, entity(schema, values))
    return SIZE.pack(len(encoded)) + bytes(encoded)


def _identified(value: Any, uuid_of: UuidOf) -> Any:
    """Add a UUID to each topic that has none.  A missing topic gets an unknown UUID."""
    if isinstance(value, list | tuple):
        return tuple(_identified(each, uuid_of) for each in value)
    if not isinstance(value, dict):
        return value
    if not value.keys() & PARTITION_FIELDS:
        return {field: _identified(each, uuid_of) for field, each in value.items()}
    name = value.get("name", value.get("topic", "orders"))
    uuid = uuid_of(name) if uuid_of(name) != ZERO_UUID else sha256(name.encode()).digest()[:16]
    return value | {"topic_id": value.get("topic_id") or UUID(bytes=uuid)}


def read_response(key: int, version: int, frame: bytes) -> Any:
    """Parse a whole response, without its size prefix, into kio's object."""
    schema = load_response_schema(key, version)
    position = 4 + (schema.__flexible__ and key != Key.API_VERSIONS)
    answer, size = entity_reader(schema)(frame, position)
    assert position + size == len(frame), "there is more behind the answer"
    return answer


class Written(bytearray):
    """The buffer that kio writes to."""

    write = bytearray.extend


def produce_values(topics: dict[str, dict[int, bytes | None]], **values: Any) -> dict[str, Any]:
    """Return the fields of a Produce.  topics: batches by topic and partition."""
    return {
        "transactional_id": None,
        "acks": -1,
        "timeout": timedelta(seconds=values.pop("timeout_s", 30)),
        "topic_data": [
            {
                "name": name,
                "partition_data": [
                    {"index": index, "records": batch} for index, batch in partitions.items()
                ],
            }
            for name, partitions in topics.items()
        ],
        **values,
    }


def fetch_values(topics: dict[str, dict[int, int]], **values: Any) -> dict[str, Any]:
    """Return the fields of a Fetch.  topics: offsets by topic and partition."""
    size_max = values.pop("partition_max_bytes", 1 << 20)
    return {
        "max_wait": timedelta(seconds=values.pop("max_wait_s", 0)),
        "min_bytes": 1,
        "topics": [
            {
                "topic": name,
                "partitions": [
                    {"partition": index, "fetch_offset": offset, "partition_max_bytes": size_max}
                    for index, offset in partitions.items()
                ],
            }
            for name, partitions in topics.items()
        ],
        "forgotten_topics_data": (),
        **values,
    }


def entity(schema: Any, values: Mapping[str, Any]) -> Any:
    """Return kio's object for `values`, omitting the fields that this version lacks."""
    return schema(
        **{name: make(values[name]) for name, make in _fields_of(schema) if name in values}
    )


@cache
def _fields_of(schema: Any) -> tuple[tuple[str, Callable[[Any], Any]], ...]:
    return tuple((field.name, _maker_of(field.type)) for field in fields(schema))


def _maker_of(kind: Any) -> Callable[[Any], Any]:
    """Return the constructor for a field of this type.  Structures are given as mappings."""
    element = _structure_in(kind)
    if element is not None:
        return lambda values: _made(element, values)
    return ErrorCode if kind is ErrorCode else lambda value: value


def _made(element: Any, values: Any) -> Any:
    """Return a structure, or an array of them; either may be null."""
    if values is None or isinstance(values, Mapping):
        return values and entity(element, values)
    return tuple(entity(element, each) for each in values)


def _structure_in(kind: Any) -> Any:
    """Return the element structure of an array type, which may be nullable."""
    for each in get_args(kind):
        if is_dataclass(each):
            return each
        if found := _structure_in(each):
            return found
    return None
