"""Continues an export that 0.4.0 began, if its columns keep their meaning."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pyarrow as pa
from pyarrow import types

from distlog.cli.records.export_columns import DIRECTORY_COLUMN
from distlog.cli.records.export_files import SETTINGS_VERSION, Settings
from distlog.client.frames.calls import JsonValues
from distlog.client.frames.column_types import JSON_TEXT, Fields, given_fields, scalars_of
from distlog.client.frames.merging import differences
from distlog.client.frames.registered import (
    RegisteredValues,
    fields_of_payload,
    object_of_payload,
)
from distlog.client.frames.typed_values import Named, parts_of
from distlog.errors import InvalidRequest, SchemaMismatch
from distlog.schemas.source import AVRO, PROTOBUF

# An untyped value fits a column of these kinds only if the user has chosen the column's type.
CHOSEN_KINDS = (types.is_temporal, types.is_binary, types.is_decimal)


async def upgrade(
    settings: Settings, values: JsonValues | RegisteredValues, sample: pa.Table, url: str
) -> None:
    """Bring the settings to this version.  Raises InvalidRequest, which names a changed column.

    Args:
        sample: Raw records of the topic, both exported and new ones.
    """
    old = given_fields(settings.columns)
    changes = [
        (name, "was hidden by the name of the directory")
        for name in old
        if name.lower() == DIRECTORY_COLUMN and name not in settings.moved
    ]
    if isinstance(values, RegisteredValues):
        for schema, payload in (await values.payloads(sample)).values():
            with suppress(SchemaMismatch):
                changes += _changes(old, schema, payload)
            if changes:
                break
    if changes:
        name, change = changes[0]
        problem = f"was begun by distlog 0.4.0, in whose files the column {name!r} {change}"
        raise InvalidRequest(url, f"{problem}: export to another place")
    # 0.4.0 did not note which types came from --column.
    found = await values.fields(sample)
    for name in old:
        if name not in settings.chosen and _is_chosen(old[name], found.get(name, pa.null())):
            settings.chosen.append(name)
    settings.version = SETTINGS_VERSION


def _changes(old: Fields, schema: Any, payload: bytes) -> Iterator[tuple[str, str]]:
    """Yield each column that this value would fill differently than 0.4.0 did, and the change."""
    if schema.type == AVRO:
        for name, value in object_of_payload(schema, payload).items():
            is_text = name in old and JSON_TEXT in scalars_of(old[name])
            if is_text and Named in map(type, parts_of(value)):
                yield name, "does not name the branch of its union"
    elif schema.type == PROTOBUF:
        for name, stated in fields_of_payload(schema, payload).items():
            for column, own in differences(old.get(name, stated), stated):
                if change := _protobuf_change(column, own):
                    yield name, change


def _protobuf_change(column: pa.DataType, stated: pa.DataType) -> str | None:
    if types.is_temporal(column) and types.is_timestamp(stated):
        return None if getattr(column, "unit", "") == "ns" else "has wrong times"
    if column == JSON_TEXT and any(map(types.is_timestamp, scalars_of(stated))):
        return "has times as numbers"
    if column == JSON_TEXT and stated in (pa.int64(), pa.uint64()):
        return "has numbers in quotes"
    if column == pa.string() and types.is_boolean(stated):
        return "has the keys True and False"
    return None


def _is_chosen(column: pa.DataType, found: pa.DataType) -> bool:
    """Tell whether a column's type must come from --column, because inference finds another."""
    if types.is_null(found):
        return any(is_kind(each) for each in scalars_of(column) for is_kind in CHOSEN_KINDS)
    return any(
        is_kind(one) != is_kind(other)
        for one, other in differences(column, found)
        for is_kind in CHOSEN_KINDS
        if other != JSON_TEXT
    )
