"""Encodes the rows of a frame with a registered schema, and checks that a scan restores them."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import pyarrow as pa
from pyarrow import types

from distlog.client.frames.avro_values import event_branches
from distlog.client.frames.column_types import (
    BRANCH_FIELD,
    JSON_TEXT,
    VALUE_FIELD,
    Fields,
    portable,
    scalars_of,
)
from distlog.client.frames.conversion import REFUSALS, Rules, scalar_converter, shown
from distlog.client.frames.merging import fields_of
from distlog.client.frames.protobuf_values import protobuf_fields
from distlog.client.frames.registered import fields_of_payload, object_of_payload, record_name
from distlog.client.frames.typed_values import (
    Named,
    counted,
    key_text,
    meaning_of,
    temporal_of_text,
)
from distlog.client.frames.writing import Encoding, json_scalars, objects_of, types_header
from distlog.errors import InvalidRequest, SchemaMismatch
from distlog.schemas.avro.names import kind_of
from distlog.schemas.json_values import load_json
from distlog.schemas.source import AVRO, JSON, PROTOBUF, Schema
from distlog.schemas.wire import frame, unframe

# The rules that convert a decoded value back to the frame's type, without cutting any digits.
RETURN_RULES = Rules(has_chosen_type=True, has_registered_schema=True)

# Takes a value of the frame and the typed value that a scan would read.  Tells if they are equal.
Compare = Callable[[Any, Any], bool]


def schema_encoding(schema_id: int, schema: Schema) -> Encoding:
    """Return an encoding whose values all name a schema."""
    return Encoding(
        partial(_encoded_rows, schema_id, schema), partial(_encoded_value, schema_id, schema)
    )


def _encoded_value(schema_id: int, schema: Schema, value: bytes, headers: Any) -> bytes:
    """Encode a JSON value, unless it names a schema already.  Raises ValueError."""
    if unframe(value, headers):
        return value
    try:
        return frame(schema_id, schema.encode(load_json(value)))
    except (ValueError, ArithmeticError, RecursionError, SchemaMismatch) as error:
        raise ValueError(
            f"{value!r:.60} is not JSON that fits schema {schema_id}: {error}"
        ) from None


def _encoded_rows(
    schema_id: int, schema: Schema, rows: pa.RecordBatch
) -> tuple[list[bytes], list[tuple[str, bytes]]]:
    objects = objects_of(rows, partial(_encoder_scalars, schema.type))
    given = {each.name: portable(each.type) for each in rows.schema}
    encoder = _RowEncoder(schema, given)
    try:
        payloads = list(map(encoder.encode, objects))
    except SchemaMismatch as error:
        raise InvalidRequest(
            f"column {error.field!r}", f"does not fit schema {schema_id}: {error.problem}"
        ) from None
    if schema.type != JSON:
        _check_return(schema, payloads, rows, given)
    headers = types_header(rows) if schema.type == JSON else []
    return [frame(schema_id, each) for each in payloads], headers


def _encoder_scalars(schema_type: str, array: pa.Array) -> list[Any]:
    if array.type == JSON_TEXT:
        return [None if each is None else load_json(each) for each in array.to_pylist()]
    # Avro gets the bytes themselves: a union would take their base64 for its string branch.
    if schema_type == AVRO and types.is_binary(array.type):
        return list(array.to_pylist())
    return json_scalars(array)


class _RowEncoder:
    """Encodes rows with one schema, and undoes the changes that a scan makes to its values."""

    def __init__(self, schema: Any, given: Fields) -> None:
        self._schema = schema
        self._given = given
        self._branches = event_branches(schema) if schema.type == AVRO else {}
        self._temporal_names = [
            name for name, each in given.items() if any(map(types.is_temporal, scalars_of(each)))
        ]
        self._stated = cache(self._stated_fields)

    def _stated_fields(self, message: str) -> Fields:
        """Return the fields of the schema.  `message` names a Protobuf message; "" is the first."""
        if not message:
            return fields_of_payload(self._schema, b"\0")
        try:
            return protobuf_fields(self._schema.file.pool.FindMessageTypeByName(message))
        except KeyError, TypeError:
            raise SchemaMismatch(BRANCH_FIELD, f"there is no message {message!r:.60}") from None

    def encode(self, row: dict[str, Any]) -> bytes:
        """Return the payload of a row.  Raises SchemaMismatch."""
        schema = self._schema
        if schema.type == JSON:
            return bytes(schema.encode(row))
        message = ""
        if schema.type == PROTOBUF and row.get(BRANCH_FIELD) and self._names_message:
            message = row.pop(BRANCH_FIELD)
            # Raises for an unknown message, and names the column.
            self._stated(message)
        for name in self._temporal_names:
            if (stated := self._stated(message).get(name)) is not None:
                row[name] = _respelled(schema.type == AVRO, row[name], self._given[name], stated)
        if schema.type == PROTOBUF:
            return bytes(schema.encode(row, message))
        return bytes(schema.encode(self._avro_value(row)))

    @property
    def _names_message(self) -> bool:
        """Whether the column `_branch` names the message, and is not one of its fields."""
        return BRANCH_FIELD not in self._schema.read(b"\0").DESCRIPTOR.fields_by_name

    def _avro_value(self, row: dict[str, Any]) -> Any:
        if not self._branches:
            if BRANCH_FIELD in row and (own := record_name(self._schema, b"")):
                name = row.pop(BRANCH_FIELD)
                if name not in (None, own):
                    raise SchemaMismatch(BRANCH_FIELD, f"{name!r:.60} is not {own}")
            is_bare = list(row) == [VALUE_FIELD] and not _has_record(self._schema)
            return row[VALUE_FIELD] if is_bare else row
        name = row.pop(BRANCH_FIELD, None)
        # The columns of the other branches are null.
        filled = {field: each for field, each in row.items() if each is not None}
        if name is None:
            return filled
        if type(name) is not str or name not in self._branches:
            problem = f"{name!r:.60} is none of {', '.join(self._branches)}"
            raise SchemaMismatch(BRANCH_FIELD, problem)
        branch = self._branches[name]
        if kind_of(branch) != "record":
            return (name, row.get(VALUE_FIELD))
        nulls = {each["name"]: None for each in branch["fields"] if each["name"] in row}
        return (name, nulls | filled)


def _has_record(schema: Any) -> bool:
    """Tell whether an Avro schema is a record, or a union that contains a record."""
    nodes = schema.resolved if isinstance(schema.resolved, list) else [schema.resolved]
    named = (schema.types.get(each, each) if type(each) is str else each for each in nodes)
    return any(kind_of(each) == "record" for each in named)


def _respelled(is_avro: bool, value: Any, given: pa.DataType, stated: pa.DataType) -> Any:
    """Return a value with Protobuf's durations as texts, and Avro's nanoseconds as numbers."""
    if value is None:
        return None
    respelled = partial(_respelled, is_avro)
    if types.is_struct(given) and types.is_struct(stated):
        own = fields_of(stated)
        for field in given:
            if field.name in own:
                value[field.name] = respelled(value[field.name], field.type, own[field.name])
    elif types.is_list(given) and types.is_list(stated):
        return [respelled(each, given.value_type, stated.value_type) for each in value]
    elif types.is_map(given) and types.is_map(stated):
        return {
            key: respelled(each, given.item_type, stated.item_type) for key, each in value.items()
        }
    elif types.is_duration(given) and types.is_duration(stated):
        return str(counted(given, value))
    elif is_avro and types.is_timestamp(given) and types.is_timestamp(stated):
        is_number = stated.unit == "ns" and meaning_of(given) == meaning_of(stated)
        return temporal_of_text(value).nanoseconds if is_number else value
    return value


def _check_return(
    schema: Schema, payloads: list[bytes], rows: pa.RecordBatch, given: Fields
) -> None:
    """Decode the payloads again, and raise InvalidRequest for a column whose values have changed.

    Encoders silently round floats, cut times, and turn nulls into zeros.
    """
    stated = fields_of_payload(schema, payloads[0])
    comparisons = {
        name: _comparison(each, stated[name], schema.type)
        for name, each in given.items()
        if name in stated and name != BRANCH_FIELD
    }
    for number, row in enumerate(objects_of(rows, _stored_scalars)):
        try:
            back = object_of_payload(schema, payloads[number])
        except SchemaMismatch as error:
            raise InvalidRequest("frame", f"would not come back: {error}") from None
        for name, is_equal in comparisons.items():
            if not is_equal(row[name], back.get(name)):
                (written,) = objects_of(rows.select([name]).slice(number, 1), json_scalars)
                change = f"{written[name]!r:.60} comes back as {shown(back.get(name))}"
                raise InvalidRequest(f"column {name!r}", f"would change with this schema: {change}")


def _stored_scalars(array: pa.Array) -> list[Any]:
    """Return the values of an array as `scalar_converter` gives them."""
    if types.is_temporal(array.type):
        array = array.cast(pa.int32() if array.type.bit_width == 32 else pa.int64())
    elif types.is_string(array.type):
        array = array.cast(pa.binary())
    return list(array.to_pylist())


def _comparison(given: pa.DataType, stated: pa.DataType, schema_type: str) -> Compare:
    inner = _comparison_of_values(given, stated, schema_type)

    def is_equal(value: Any, back: Any) -> bool:
        if value is None or back is None:
            return value is back
        try:
            return inner(value, back.value if type(back) is Named else back)
        except (*REFUSALS, AttributeError):
            return False

    return is_equal


def _comparison_of_values(given: pa.DataType, stated: pa.DataType, schema_type: str) -> Compare:
    # Some values cannot be compared.  JSON text has no types to keep.  Protobuf's JSON form omits
    # zeros, and an enum comes back as its name.
    is_enum = types.is_integer(given) and stated == pa.string()
    if given == JSON_TEXT or (schema_type == PROTOBUF and (stated == JSON_TEXT or is_enum)):
        return lambda _value, _back: True
    if types.is_list(given):
        element = stated.value_type if types.is_list(stated) else JSON_TEXT
        item = _comparison(given.value_type, element, schema_type)
        return lambda value, back: (
            len(value) == len(back) and all(map(item, value, back, strict=False))
        )
    if types.is_nested(given):

        @cache
        def member(name: str) -> Compare:
            own = given.item_type if types.is_map(given) else given.field(name).type
            other = stated.item_type if types.is_map(stated) else JSON_TEXT
            if types.is_struct(stated):
                if name not in stated.names:
                    # Protobuf's encoder also takes a field under its name in JSON.
                    return lambda _value, _back: True
                other = stated.field(name).type
            return _comparison(own, other, schema_type)

        return partial(_has_equal_members, member)
    convert = scalar_converter(pa.float64() if types.is_floating(given) else given, RETURN_RULES)

    def is_equal(value: Any, back: Any) -> bool:
        found = convert(back)
        # NaN does not equal itself, but its text does.
        return bool(found == value) or repr(found) == repr(value)

    return is_equal


def _has_equal_members(member: Callable[[str], Compare], value: Any, back: Any) -> bool:
    by_name = {key_text(key): each for key, each in back.items()}
    return all(member(name)(each, by_name.get(name)) for name, each in value.items())
