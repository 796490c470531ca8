"""The types of fields: the "portable" types that a record can carry, and their names.

Headers, the settings of an export and `schema=` spell a type by Arrow's name for it, such as
"decimal128(10, 2)".  A list is [TYPE], a struct {NAME: TYPE}, and a map ["map", KEY, TYPE], or
["map", TYPE] if its keys are texts.  "json" is any JSON value, which a scan returns as text.
"""

import json
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from distlog.client.frames.columns import RAW
from distlog.errors import InvalidRequest

# Types by the names of their fields.
Fields = dict[str, pa.DataType]

# The columns that a scan has besides the fields of the values.
OWN_COLUMNS = (*RAW.names, "_error")
# The header in which `write_frame` names the types that JSON does not show.
TYPES_HEADER = "distlog-types"
JSON_TEXT = pa.json_()
# Polars and DuckDB read no decimals with more digits.
READABLE_DIGITS_MAX = 38
# The metadata key of a column whose name or Arrow type differs from its field's.
# The metadata holds the field as {NAME: TYPE}.
FIELD_METADATA = b"distlog-field"
# The metadata key of a scan's column whose type comes from a sample.  The metadata names that type.
# A program that passes the column to another scan has not chosen its type, so nothing is rounded.
INFERRED_METADATA = b"distlog-inferred"
# The most fields of a struct.  A nested object with more names is a mapping rather than a record,
# and so stays JSON text.  At the top level, the rarest names get no column.
FIELD_COUNT_MAX = 1000
DEPTH_MAX = 32
# A schema's record type is expanded wherever it is used.  After this many expansions, further
# records stay JSON text.
RECORD_COUNT_MAX = 1000
# In a topic with several record types, this field names the type of each row.
BRANCH_FIELD = "_branch"
# The field for a value that is not a record.
VALUE_FIELD = "value"
ZONED = re.compile(r"timestamp\[(s|ms|us|ns), tz=([\w/+:-]{1,64})\]", re.ASCII)
DECIMAL = re.compile(r"decimal(128|256)?\((\d{1,2}), ?(\d{1,2})\)", re.ASCII)
SCALAR_KINDS = (
    types.is_null,
    types.is_boolean,
    types.is_integer,
    types.is_floating,
    types.is_timestamp,
    types.is_date32,
    types.is_time,
    types.is_duration,
)
LIST_KINDS = (
    types.is_list,
    types.is_large_list,
    types.is_fixed_size_list,
    types.is_list_view,
    types.is_large_list_view,
)
TEXT_TYPES = (pa.string(), pa.large_string(), pa.string_view(), pa.uuid())
BINARY_KINDS = (
    types.is_binary,
    types.is_large_binary,
    types.is_binary_view,
    types.is_fixed_size_binary,
)


def portable(given: pa.DataType, depth: int = 0) -> pa.DataType:
    """Return the type that a record can carry, and that holds the same values as `given`.

    Raises ValueError if there is no such type.
    """
    if depth > DEPTH_MAX:
        raise ValueError(f"it has more than {DEPTH_MAX} levels")
    if types.is_dictionary(given):
        return portable(given.value_type, depth)
    if any(is_kind(given) for is_kind in LIST_KINDS):
        return pa.list_(portable(given.value_type, depth + 1))
    if types.is_struct(given) and 0 < len(given) == len(set(given.names)):
        return pa.struct([(each.name, portable(each.type, depth + 1)) for each in given])
    if types.is_map(given):
        return _map_type(portable(given.key_type, depth + 1), portable(given.item_type, depth + 1))
    if given in TEXT_TYPES:
        return pa.string()
    if any(is_kind(given) for is_kind in BINARY_KINDS):
        return pa.binary()
    if types.is_decimal(given) and given.scale >= 0:
        # Parquet has no scale above the precision.
        precision = max(given.precision, given.scale)
        if precision <= READABLE_DIGITS_MAX:
            return pa.decimal128(precision, given.scale)
        return pa.decimal256(precision, given.scale)
    if isinstance(given, pa.JsonType):
        return JSON_TEXT
    if given == pa.month_day_nano_interval():
        # DuckDB's INTERVAL.  A value with months has no fixed length, and is refused later.
        return pa.duration("ns")
    if any(is_kind(given) for is_kind in SCALAR_KINDS):
        return pa.float32() if given == pa.float16() else given
    if types.is_date64(given):
        return pa.date32()
    raise ValueError(f"a record cannot carry the type {given}: convert it")


def _map_type(key: pa.DataType, item: pa.DataType) -> pa.DataType:
    """Return the type of a map.  Raises ValueError unless its keys can be names in JSON."""
    if types.is_nested(key) or types.is_null(key) or key == JSON_TEXT:
        raise ValueError(f"the keys of a map cannot have the type {key}: convert it")
    return pa.map_(key, item)


def mapped(given: pa.DataType, change: Callable[[pa.DataType], pa.DataType]) -> pa.DataType:
    """Return a portable type with `change` applied to each of its scalar types."""
    if types.is_struct(given):
        return pa.struct([(each.name, mapped(each.type, change)) for each in given])
    if types.is_map(given):
        return pa.map_(change(given.key_type), mapped(given.item_type, change))
    if types.is_list(given):
        return pa.list_(mapped(given.value_type, change))
    return change(given)


def readable(fields: Fields) -> Fields:
    """Return fields that pandas, Polars and DuckDB all read: wide decimals become exact texts."""

    def change(given: pa.DataType) -> pa.DataType:
        return pa.string() if types.is_decimal256(given) else given

    return {name: mapped(each, change) for name, each in fields.items()}


def in_arrow(given: pa.DataType) -> pa.DataType:
    """Return the type of a field's column, in which JSON is text."""
    return mapped(given, lambda each: pa.string() if each == JSON_TEXT else each)


def scalars_of(given: pa.DataType) -> list[pa.DataType]:
    """Return the scalar types in a portable type."""
    if types.is_struct(given):
        return [found for each in given for found in scalars_of(each.type)]
    if types.is_map(given):
        return [given.key_type, *scalars_of(given.item_type)]
    return scalars_of(given.value_type) if types.is_list(given) else [given]


# --- Names ---


def name_of(given: pa.DataType) -> Any:
    """Return the name of a portable type, for JSON."""
    if types.is_struct(given):
        return {each.name: name_of(each.type) for each in given}
    if types.is_map(given):
        key = [] if given.key_type == pa.string() else [name_of(given.key_type)]
        return ["map", *key, name_of(given.item_type)]
    if types.is_list(given):
        return [name_of(given.value_type)]
    return "json" if given == JSON_TEXT else str(given)


def type_of(name: object, depth: int = 0) -> pa.DataType:
    """Return the portable type for a name or an Arrow type.  Raises ValueError."""
    match name if depth <= DEPTH_MAX else None:
        case pa.DataType():
            return portable(name, depth)
        case Mapping() as names if names and all(map(is_column_name, names)):
            return pa.struct([(each, type_of(names[each], depth + 1)) for each in names])
        case ["map", item]:
            return pa.map_(pa.string(), type_of(item, depth + 1))
        case ["map", key, item]:
            return _map_type(type_of(key, depth + 1), type_of(item, depth + 1))
        case [item]:
            return pa.list_(type_of(item, depth + 1))
        case "json":
            return JSON_TEXT
        case "uuid":
            return pa.string()
        case str(text) if found := ZONED.fullmatch(text):
            zoned = pa.timestamp(found[1], found[2])
            # Raises for an unknown zone.
            pc.hour(pa.scalar(0, zoned))
            return zoned
        case str(text) if found := DECIMAL.fullmatch(text):
            return portable(pa.decimal256(int(found[2]), int(found[3])))
        case str(text) if text.isascii():
            with suppress(ValueError):
                return portable(pa.type_for_alias(text))
    raise ValueError(
        f"{name!r:.100} is not a type, such as int64, string, decimal(10, 2) or timestamp[us, "
        "tz=UTC]"
    )


def noted_field(column: pa.Field) -> tuple[str, pa.DataType]:
    """Return the name and the portable type of the field in a scan's column.  Raises ValueError.

    The metadata counts only as far as the program has not changed the column since the scan.
    """
    name = column.name
    kind = portable(column.type)
    with suppress(KeyError, ValueError, AttributeError, RecursionError):
        ((field, type_name),) = json.loads((column.metadata or {})[FIELD_METADATA]).items()
        noted = type_of(type_name)
        if name.rstrip("_") == field.rstrip("_"):
            name = field
        if kind == in_arrow(noted):
            kind = noted
    return name, kind


def as_inferred(column: pa.Field) -> pa.Field:
    """Return a column with the note that its type comes from a sample."""
    return column.with_metadata({**(column.metadata or {}), INFERRED_METADATA: str(column.type)})


def is_inferred(column: pa.Field) -> bool:
    """Tell whether a column still has the type that a scan took from its sample."""
    return (column.metadata or {}).get(INFERRED_METADATA) == str(column.type).encode()


def is_column_name(name: object) -> bool:
    """Tell whether Arrow's C interface can pass this name."""
    return isinstance(name, str) and not re.search("[\0\ud800-\udfff]", name)


def given_fields(schema: Any, ignored: Collection[str] = ()) -> Fields:
    """Return the fields of a schema or a dict of types.  Raises TypeError and InvalidRequest."""
    if hasattr(schema, "__arrow_c_schema__"):
        schema = {each.name: each.type for each in pa.schema(schema)}
    if not isinstance(schema, Mapping) or not all(map(is_column_name, schema)):
        raise TypeError(
            "schema must be a schema of Arrow or Polars, or a dict of names and types, not "
            f"{schema!r}"
        )
    fields = {}
    for name in schema:
        try:
            if name not in ignored:
                fields[name] = type_of(schema[name])
        except ValueError as error:
            raise InvalidRequest(f"column {name!r}", str(error)) from None
    return fields
