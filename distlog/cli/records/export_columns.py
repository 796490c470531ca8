"""The columns of an export, and how they change from file to file.

Readers combine the files by the names of their columns.  So a column only gets a type that pandas,
Polars and DuckDB can mix with its earlier types.  For any other type, the field gets a new column.

A field that has had no value has the type null, which Iceberg refuses.  Files omit such a field.
They cannot omit the items of an empty list, so they guess that these are texts.
"""

import json
import shlex

import pyarrow as pa
from pyarrow import types

from distlog.cli.common.terminal import print_remark
from distlog.cli.records.export_files import Settings
from distlog.client.frames.column_types import (
    JSON_TEXT,
    Fields,
    given_fields,
    name_of,
    readable,
)
from distlog.client.frames.decoding import FieldDecoder, column_names
from distlog.client.frames.merging import (
    common,
    differences,
    fields_of,
    merged,
    merged_fields,
    wider,
)

# Readers derive a column of this name from the directory `partition=P`.  It would hide a field of
# the same name.
DIRECTORY_COLUMN = "partition"


def decoder_of(settings: Settings) -> FieldDecoder:
    """Return the decoder of an export's present columns."""
    fields = given_fields(settings.columns)
    return FieldDecoder(fields, chosen=settings.chosen, names=_names(settings))


def _names(settings: Settings) -> dict[str, str]:
    return column_names(settings.columns, settings.moved, (DIRECTORY_COLUMN, *settings.retired))


def file_schema(settings: Settings) -> pa.Schema:
    """Return the columns of the next file."""
    return FieldDecoder(
        _typed_fields(given_fields(settings.columns)), names=_names(settings)
    ).schema


def note_guesses(settings: Settings) -> bool:
    """Note the types that the next file guesses.  Return whether the settings have changed."""
    fields = given_fields(settings.columns)
    guesses = {name: kind for name, kind in _typed_fields(fields).items() if kind != fields[name]}
    old = given_fields(settings.guessed)
    new = merged_fields(old, guesses, lambda earlier, _: earlier)
    settings.guessed = {name: name_of(kind) for name, kind in new.items()}
    return new != old


def _typed_fields(fields: Fields) -> Fields:
    """Return fields without the type null, at any depth."""
    return {name: _typed(kind) for name, kind in fields.items() if not types.is_null(kind)}


def _typed(given: pa.DataType) -> pa.DataType:
    if types.is_struct(given):
        # Parquet has no struct without fields.
        return pa.struct(_typed_fields(fields_of(given)) or {given[0].name: pa.string()})
    if types.is_map(given):
        return pa.map_(given.key_type, _typed(given.item_type))
    if types.is_list(given):
        return pa.list_(_typed(given.value_type))
    return pa.string() if types.is_null(given) else given


def choose_types(settings: Settings, chosen: Fields) -> list[str]:
    """Give fields the types of --column.  Return a remark for each changed column."""
    remarks = []
    for name, new in chosen.items():
        old = given_fields(settings.columns).get(name, pa.null())
        guessed = given_fields(settings.guessed).get(name, old)
        if _can_follow(old, new) and _can_follow(guessed, new):
            new = merged(old, new, lambda _, each: each)
        else:
            _move(settings, name)
        settings.columns[name] = name_of(new)
        if old not in (new, pa.null()):
            remarks.append(_remark(settings, name, new))
        if name not in settings.chosen:
            settings.chosen.append(name)
    return remarks


def _move(settings: Settings, name: str) -> None:
    """Give a field a new column."""
    names = _names(settings)
    settings.retired.append(names.pop(name))
    # The other fields keep their columns, even if one of them has the next free name.
    names = column_names(settings.columns, names, (DIRECTORY_COLUMN, *settings.retired))
    settings.moved = {field: each for field, each in names.items() if field != each}
    settings.guessed.pop(name, None)


def _remark(settings: Settings, name: str, new: pa.DataType) -> str:
    return (
        f"later files have the field {name!r} as {_type_text(new)}, "
        f"in the column {_names(settings)[name]!r}"
    )


def _can_follow(old: pa.DataType, new: pa.DataType) -> bool:
    """Tell whether readers can mix the files of a column with these two types."""
    return all(_can_mix(*pair) for pair in differences(old, new))


def _can_mix(old: pa.DataType, new: pa.DataType) -> bool:
    if new in (pa.string(), JSON_TEXT):
        return not (types.is_nested(old) or types.is_binary(old) or types.is_duration(old))
    return bool(wider(old, new) == new)


def widen(settings: Settings, found: Fields) -> bool:
    """Add fields to the columns, and widen the types that the user has not chosen.

    Return whether the columns have changed.
    """
    old = given_fields(settings.columns)
    found = readable(found)
    new = merged_fields(old, found, wider)
    for name in old.keys() & found.keys() & set(settings.chosen):
        new[name] = merged(old[name], found[name], lambda each, _: each)
    settings.columns = {name: name_of(each) for name, each in new.items()}
    for name, guessed in given_fields(settings.guessed).items():
        if name in new and not _can_follow(guessed, new[name]):
            _move(settings, name)
            print_remark(_remark(settings, name, new[name]))
    return new != old


def advice(name: str, column: pa.DataType, found: pa.DataType) -> str | None:
    """Return advice for a field whose values have another type; None if no type helps."""
    suggested = readable({name: merged(column, found, _replacement)})[name]
    if suggested == column:
        return None
    flag = shlex.quote(f"{name}={_type_text(suggested)}")
    return (
        f"the field {name!r} has values that do not fit {_type_text(column)}, and are only in "
        f"_value. If its type has changed, run the export again with --column {flag}: "
        "it goes on in the same directory"
    )


def _replacement(old: pa.DataType, new: pa.DataType) -> pa.DataType:
    """Return the type to suggest for a column of type `old` that gets values of type `new`."""
    both = common(old, new)
    if old == JSON_TEXT or types.is_decimal(both) or types.is_integer(both):
        return both
    return old if both == old and types.is_floating(old) else new


def _type_text(given: pa.DataType) -> str:
    """Return a type as --column takes it."""
    name = name_of(given)
    return name if isinstance(name, str) else json.dumps(name, ensure_ascii=False)
