"""The columns of a Protobuf message, and messages as typed values."""

from collections.abc import Iterator
from functools import lru_cache
from operator import attrgetter
from typing import Any

import pyarrow as pa
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict

from distlog.client.frames.column_types import (
    BRANCH_FIELD,
    DEPTH_MAX,
    JSON_TEXT,
    RECORD_COUNT_MAX,
    Fields,
)
from distlog.client.frames.merging import fields_of
from distlog.client.frames.typed_values import SECOND_NS, Unreadable, counted

SCALAR_TYPES = {
    FieldDescriptor.CPPTYPE_INT32: pa.int32(),
    FieldDescriptor.CPPTYPE_INT64: pa.int64(),
    FieldDescriptor.CPPTYPE_UINT32: pa.uint32(),
    FieldDescriptor.CPPTYPE_UINT64: pa.uint64(),
    FieldDescriptor.CPPTYPE_FLOAT: pa.float32(),
    FieldDescriptor.CPPTYPE_DOUBLE: pa.float64(),
    FieldDescriptor.CPPTYPE_BOOL: pa.bool_(),
    FieldDescriptor.CPPTYPE_ENUM: pa.string(),
    FieldDescriptor.CPPTYPE_STRING: pa.string(),
}
TEMPORAL_TYPES = {
    "google.protobuf.Timestamp": pa.timestamp("ns", "UTC"),
    "google.protobuf.Duration": pa.duration("ns"),
}
FIELD_MASK = "google.protobuf.FieldMask"
WRAPPERS_FILE = "google/protobuf/wrappers.proto"
# The number of message types in each cache.
MESSAGE_COUNT_MAX = 256


def protobuf_fields(descriptor: Any) -> Fields:
    """Return the fields of a message."""
    found = _message_type(descriptor, (), iter(range(RECORD_COUNT_MAX)))
    branch = {BRANCH_FIELD: pa.string()} if _has_twin(descriptor) else {}
    return branch | fields_of(found)


def protobuf_object(message: Any) -> dict[str, Any]:
    """Return the typed values of the fields of `protobuf_fields`."""
    descriptor = message.DESCRIPTOR
    found: dict[str, Any] = _typed(message, ())
    if _has_twin(descriptor):
        return {BRANCH_FIELD: descriptor.full_name} | found
    return found


@lru_cache(MESSAGE_COUNT_MAX)
def _has_twin(descriptor: Any) -> bool:
    """Tell whether a sibling message has the same field names, so that their rows look alike."""
    names = set(descriptor.fields_by_name)
    parent = descriptor.containing_type
    siblings = parent.nested_types if parent else descriptor.file.message_types_by_name.values()
    twins = [each for each in siblings if set(each.fields_by_name) == names]
    return len(twins) > 1 and BRANCH_FIELD not in names


def _is_text(descriptor: Any, outer: tuple[str, ...]) -> bool:
    """Tell whether a message stays JSON text: it is recursive, empty, or has its own JSON form."""
    is_special = descriptor.full_name.startswith("google.protobuf.") or not descriptor.fields
    return is_special or descriptor.full_name in outer or 2 * len(outer) >= DEPTH_MAX - 2


def _map_entry(field: Any) -> Any:
    """Return the fields `key` and `value` of a map field, by name; None for any other field."""
    entry = field.message_type
    return entry.fields_by_name if entry and entry.GetOptions().map_entry else None


def _message_type(descriptor: Any, outer: tuple[str, ...], budget: Iterator[int]) -> pa.DataType:
    """Return the Arrow type of a message.

    Args:
        outer: The names of the enclosing messages.
        budget: Has one element for each message that may still be expanded.
    """

    def single(field: Any) -> pa.DataType:
        if field.message_type is not None:
            return _message_type(field.message_type, (*outer, descriptor.full_name), budget)
        return pa.binary() if field.type == field.TYPE_BYTES else SCALAR_TYPES[field.cpp_type]

    def whole(field: Any) -> pa.DataType:
        if entry := _map_entry(field):
            return pa.map_(single(entry["key"]), single(entry["value"]))
        return pa.list_(single(field)) if field.is_repeated else single(field)

    if outer:
        if descriptor.full_name in TEMPORAL_TYPES:
            return TEMPORAL_TYPES[descriptor.full_name]
        if descriptor.full_name == FIELD_MASK:
            return pa.string()
        if descriptor.file.name == WRAPPERS_FILE:
            return single(descriptor.fields_by_name["value"])
        if _is_text(descriptor, outer) or next(budget, None) is None:
            return JSON_TEXT
    return pa.struct([(name, whole(field)) for name, field in _named_fields(descriptor).items()])


@lru_cache(MESSAGE_COUNT_MAX)
def _named_fields(descriptor: Any) -> dict[str, Any]:
    """Return the fields of a message by name.  Extensions have their JSON names."""
    extensions = sorted(
        descriptor.file.pool.FindAllExtensions(descriptor), key=attrgetter("number")
    )
    own = {field.name: field for field in descriptor.fields}
    return own | {f"[{field.full_name}]": field for field in extensions}


def _typed(message: Any, outer: tuple[str, ...]) -> Any:
    """Return a message as a typed value that matches the result of `_message_type`."""
    descriptor = message.DESCRIPTOR
    name = descriptor.full_name
    if outer:
        if name in TEMPORAL_TYPES:
            return counted(TEMPORAL_TYPES[name], message.seconds * SECOND_NS + message.nanos)
        if descriptor.file.name == WRAPPERS_FILE:
            return message.value
        if _is_text(descriptor, outer):
            return _json_form(message)

    def single(field: Any, value: Any) -> Any:
        if field.message_type is not None:
            return _typed(value, (*outer, name))
        if field.enum_type is not None:
            return getattr(field.enum_type.values_by_number.get(value), "name", str(value))
        return value

    found: dict[str, Any] = {}
    for key, field in _named_fields(descriptor).items():
        value = message.Extensions[field] if field.is_extension else getattr(message, key)
        if entry := _map_entry(field):
            found[key] = {each: single(entry["value"], value[each]) for each in sorted(value)}
        elif field.is_repeated:
            found[key] = [single(field, each) for each in value]
        elif not field.has_presence or _is_set(message, field):
            found[key] = single(field, value)
    return found


def _is_set(message: Any, field: Any) -> bool:
    return bool(message.HasExtension(field) if field.is_extension else message.HasField(field.name))


def _json_form(message: Any) -> Any:
    descriptor = message.DESCRIPTOR
    try:
        return MessageToDict(
            message, preserving_proto_field_name=True, descriptor_pool=descriptor.file.pool
        )
    except Exception as error:
        return Unreadable(f"a {descriptor.full_name} has no JSON form: {error}")
