"""The declared messages, their reader and their writer, against two other implementations."""

import json
import re
import struct
from collections.abc import Iterator
from dataclasses import is_dataclass
from datetime import datetime, timedelta
from importlib import import_module, resources
from pkgutil import iter_modules
from random import Random
from typing import Any
from uuid import UUID

import pytest
from kio.index import load_request_schema, load_response_schema
from kio.schema.index import api_key_map, schema_name_map

from distlog.server.kafka import messages
from distlog.server.kafka.messages.delete_groups import DeleteGroupsRequest
from distlog.server.kafka.messages.describe_log_dirs import DescribeLogDirsRequest
from distlog.server.kafka.messages.list_groups import ListedGroup, ListGroupsResponse
from distlog.server.kafka.messages.sasl_authenticate import SaslAuthenticateRequest
from distlog.server.kafka.wire.codec import MalformedRequest, decode, encode, encode_array
from distlog.server.kafka.wire.schema import ZERO_UUID, Field, Message, Schema
from tests.support.bounded_memory import bounded_memory
from tests.support.kafka_messages import bytes_of, random_message

SCHEMAS: list[Schema[Any, Any]] = [
    getattr(import_module(f"{messages.__name__}.{each.name}"), each.name.upper())
    for each in iter_modules(messages.__path__)
]
SAMPLE_COUNT = 4
LIMIT = 1000


def kio_versions(schema: Schema[Any, Any]) -> list[int]:
    return sorted(schema_name_map[api_key_map[schema.key]])


def converted(kind: type[Message], message: Any, *, is_request: bool) -> Any:
    """Return our message with the values of kio's."""
    values = {}
    for field in kind.FIELDS:
        names = (field.name, field.name.removesuffix("_ms"))
        if name := next((each for each in names if hasattr(message, each)), None):
            values[field.name] = _converted(field, getattr(message, name), is_request=is_request)
        elif is_request:
            assert field.default is not None or field.is_nullable, field
            values[field.name] = field.default
    return kind(**values)


def _converted(field: Field, value: Any, *, is_request: bool) -> Any:
    if isinstance(value, tuple):
        return [_converted(field, each, is_request=is_request) for each in value] or (
            [] if is_request else ()
        )
    if is_dataclass(value):
        is_default = field.tag is not None and not field.is_array and _is_default(value)
        return None if is_default else converted(field.kind, value, is_request=is_request)
    if value is None:
        return {"uuid": ZERO_UUID, "int64": -1, "bytes": b"" if is_request else None}.get(
            field.kind
        )
    if isinstance(value, timedelta):
        return value // timedelta(milliseconds=1)
    if isinstance(value, datetime):
        return int(value.timestamp()) * 1000
    return value.bytes if isinstance(value, UUID) else value


def _is_default(structure: Any) -> bool:
    return structure == type(structure)()


@pytest.mark.parametrize("schema", SCHEMAS, ids=lambda schema: schema.name)
@pytest.mark.slow
def test_codec_agrees_with_kio(schema: Schema[Any, Any]) -> None:
    random = Random(schema.key)
    assert schema.last == kio_versions(schema)[-1]
    for version in kio_versions(schema) * SAMPLE_COUNT:
        is_flexible = version >= schema.flexible_from
        request = random_message(load_request_schema(schema.key, version), random)
        found = decode(schema.request, version, is_flexible, bytes_of(request), LIMIT)
        assert found == converted(schema.request, request, is_request=True), version
        response = random_message(load_response_schema(schema.key, version), random)
        ours = converted(schema.response, response, is_request=False)
        assert encode(ours, version, is_flexible) == bytes_of(response), version


def our_layout(kind: type[Message], version: int) -> Iterator[Any]:
    for field in kind.FIELDS:
        if field.first <= version <= field.last:
            inner = (
                field.kind if isinstance(field.kind, str) else [*our_layout(field.kind, version)]
            )
            yield field.name.replace("_", ""), field.is_array, inner


def kafka_layout(fields: list[dict[str, Any]], version: int) -> Iterator[Any]:
    for field in fields:
        first, *last = map(int, field["versions"].rstrip("+").split("-"))
        if first <= version and (field["versions"][-1] == "+" or version <= max(first, *last, 0)):
            kind = field["type"].removeprefix("[]").replace("records", "bytes")
            inner = [*kafka_layout(field["fields"], version)] if "fields" in field else kind
            yield field["name"].lower(), field["type"].startswith("[]"), inner


def test_dropped_versions_agree_with_kafka_python() -> None:
    declarations = resources.files("kafka.protocol.schemas.resources")
    compared = 0
    for schema in SCHEMAS:
        for kind in (schema.request, schema.response):
            path = declarations / f"{kind.__name__}.json"
            for version in range(kio_versions(schema)[0] if path.is_file() else 0):
                declared = json.loads(re.sub(r"(?m)^\s*//.*", "", path.read_text("utf-8")))
                expected = [*kafka_layout(declared["fields"], version)]
                assert [*our_layout(kind, version)] == expected, (kind.__name__, version)
                compared += 1
    assert compared >= 42


@pytest.mark.parametrize("schema", SCHEMAS, ids=lambda schema: schema.name)
def test_truncated_request_is_refused(schema: Schema[Any, Any]) -> None:
    for version in (kio_versions(schema)[0], kio_versions(schema)[-1]):
        data = bytes_of(random_message(load_request_schema(schema.key, version), Random(1)))
        for end in {*range(min(len(data), 30)), *range(len(data))[-30:]}:
            with pytest.raises(MalformedRequest):
                decode(schema.request, version, version >= schema.flexible_from, data[:end], LIMIT)


def test_element_limit_counts_all_arrays() -> None:
    topic = b"\0\1t" + struct.pack(">iii", 2, 0, 1)
    data = struct.pack(">i", 2) + topic * 2
    assert len(decode(DescribeLogDirsRequest, 1, False, data, 6).topics or ()) == 2
    with pytest.raises(MalformedRequest, match="more topics and partitions"):
        decode(DescribeLogDirsRequest, 1, False, data, 5)


@pytest.mark.parametrize("kind", [DeleteGroupsRequest, SaslAuthenticateRequest])
def test_claimed_size_allocates_nothing(kind: type[Message]) -> None:
    with bounded_memory(64 << 20), pytest.raises(MalformedRequest):
        decode(kind, 0, False, struct.pack(">i", (1 << 31) - 1) + bytes(100), 1 << 31)


@pytest.mark.parametrize(
    ("data", "names"),
    [
        pytest.param(b"\0\0", [], id="null array"),
        pytest.param(b"\2\2g\0rest", ["g"], id="bytes after the last field"),
        pytest.param(b"\2\2g\2\7\3abc\x80\1\0", ["g"], id="unknown tagged fields"),
    ],
)
def test_reader_accepts(data: bytes, names: list[str]) -> None:
    assert decode(DeleteGroupsRequest, 2, True, data, LIMIT).groups_names == names


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"\2\0\0", id="null string"),
        pytest.param(b"\2\2\xff\0", id="not UTF-8"),
        pytest.param(b"\x80\x80\x80\x80\x80\0\0", id="long varint"),
        pytest.param(b"\1\1\0\5ab", id="tagged field beyond the end"),
    ],
)
def test_reader_refuses(data: bytes) -> None:
    with pytest.raises(MalformedRequest):
        decode(DeleteGroupsRequest, 2, True, data, LIMIT)


@pytest.mark.parametrize(("version", "is_flexible"), [(0, False), (5, True)])
def test_encoded_array_has_the_same_bytes(version: int, is_flexible: bool) -> None:
    groups = [ListedGroup(group_id=str(each), protocol_type="consumer") for each in range(20_000)]
    encoded = encode_array([encode(each, version, is_flexible) for each in groups], is_flexible)
    plain = ListGroupsResponse(groups=groups)
    early = ListGroupsResponse(groups=encoded)
    assert encode(early, version, is_flexible) == encode(plain, version, is_flexible)
