"""The format "registry": the fields of values that name a registered schema, and rows as such values.

The columns are those of the subject's latest schema, and of the schemas in the sample.  Avro and Protobuf state their types.  A value with
a JSON Schema is JSON behind the id, so its types are found as for other JSON.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from distlog.api.log.v1 import log_pb2
from distlog.client.frames.column_types import (
    DEPTH_MAX,
    JSON_TEXT,
    Fields,
    header_values,
    inferred_fields,
    portable,
    widened,
)
from distlog.client.frames.decoding import FieldDecoder, Misfit
from distlog.client.frames.writing import Encoding, json_scalars, objects_of, types_header
from distlog.client.schema_admin import SchemaAdmin, SchemaVersion
from distlog.client.schema_values import SchemaCache, parsed
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.routing import Routing
from distlog.client.values import DEFAULT_TOPIC
from distlog.errors import (
    InvalidRequest,
    NotAuthorized,
    SchemaInvalid,
    SchemaMismatch,
    SchemaNotFound,
)
from distlog.schemas.source import AVRO, JSON, Schema
from distlog.schemas.wire import VALUE_HEADER, frame, unframe

# Other bytes may look like ids.  So a table looks up only its most common ones.
LOOKUP_COUNT_MAX = 100
# A type that is used in many places is expanded in each.  After this many records, the others stay JSON text.
RECORD_COUNT_MAX = 1000
TIMESTAMP_MESSAGE = "google.protobuf.Timestamp"
AVRO_TYPES = {
    "null": pa.null(), "boolean": pa.bool_(), "int": pa.int32(), "long": pa.int64(), "float": pa.float32(), "double": pa.float64(),
    "bytes": pa.binary(), "fixed": pa.binary(), "string": pa.string(), "enum": pa.string(),
    "int-date": pa.date32(), "int-time-millis": pa.time32("ms"), "long-time-micros": pa.time64("us"),
    "long-timestamp-millis": pa.timestamp("ms", "UTC"), "long-local-timestamp-millis": pa.timestamp("ms"),
    "long-timestamp-micros": pa.timestamp("us", "UTC"), "long-local-timestamp-micros": pa.timestamp("us"),
}  # fmt: skip
PROTOBUF_TYPES = {
    FieldDescriptor.CPPTYPE_INT32: pa.int32(), FieldDescriptor.CPPTYPE_INT64: pa.int64(), FieldDescriptor.CPPTYPE_UINT32: pa.uint32(),
    FieldDescriptor.CPPTYPE_UINT64: pa.uint64(), FieldDescriptor.CPPTYPE_FLOAT: pa.float32(), FieldDescriptor.CPPTYPE_DOUBLE: pa.float64(),
    FieldDescriptor.CPPTYPE_BOOL: pa.bool_(), FieldDescriptor.CPPTYPE_ENUM: pa.string(), FieldDescriptor.CPPTYPE_STRING: pa.string(),
}  # fmt: skip

# By id or GUID: the schema, or why there is none.
Schemas = dict[int | bytes, Schema | str]


class RegisteredValues:
    """Reads the values of one topic.  Use it in the event loop of its routing."""

    def __init__(self, routing: Routing, topic: str, timeout_s: float) -> None:
        self._admin, self._timeout_s = SchemaAdmin(routing), timeout_s
        self._subject = f"{topic or DEFAULT_TOPIC}-value"
        # Not the client's own cache: that one may belong to another event loop.
        self._cache = SchemaCache(self._get)

    async def _get(self, **which: Any) -> SchemaVersion:
        request = log_pb2.GetSchemaRequest(with_dependencies=True, **which)
        return await self._admin.get(request, Deadline(self._timeout_s))

    async def encoding(self) -> Encoding:
        """Return the `Encoding` with the latest schema of the subject.  Raises SchemaNotFound."""
        latest = await self._get(subject=self._subject)
        return schema_encoding(latest.schema_id, parsed(latest))

    async def _schemas(self, raw: pa.Table) -> Schemas:
        """Return the schemas that these records name."""
        headers = header_values(raw["_headers"], VALUE_HEADER)
        named = [
            (unframe(b"", [(VALUE_HEADER, each["values"])]), each["counts"])
            for each in headers.value_counts().to_pylist()
        ]
        if len(headers) < len(raw) - raw["_value"].null_count:
            starts = pc.binary_slice(raw["_value"].drop_null(), 0, 5).value_counts()
            named += [(unframe(each["values"]), each["counts"]) for each in starts.to_pylist()]
        counts = Counter({framed.schema: count for framed, count in named if framed})
        found: Schemas = {name: known for name in counts if (known := self._cache.known(name))}
        missing = [name for name, _ in counts.most_common() if name not in found]
        for name in missing[:LOOKUP_COUNT_MAX]:
            try:
                found[name] = await self._cache.get(name)
            except (SchemaNotFound, SchemaInvalid, NotAuthorized) as error:
                found[name] = str(error)
        return found

    async def fields(self, sample: pa.Table) -> Fields:
        """Return the fields of the latest schema, and of these raw records."""
        schemas, fields = await self._schemas(sample), Fields()
        with suppress(SchemaNotFound):
            if (latest := parsed(await self._get(subject=self._subject))).type == AVRO:
                fields = _fields(latest, b"")
        texts, seen = [], set()
        for row, (value, headers) in enumerate(
            zip(sample["_value"].to_pylist(), _headers(sample), strict=True)
        ):
            with suppress(Misfit, SchemaMismatch):
                schema, payload = _payload(schemas, value or b"", headers)
                # The first byte of Protobuf is 0 for the first message of the file.  Other messages need more.
                kind = (
                    id(schema),
                    b"" if schema.type == AVRO or payload[:1] == b"\0" else payload[:3],
                )
                if schema.type == JSON:
                    texts.append((row, payload))
                elif kind not in seen:
                    fields = widened(fields, _fields(schema, payload))
                    seen.add(kind)
        if texts:
            rows, payloads = map(list, zip(*texts, strict=True))
            fields = widened(
                fields,
                inferred_fields(
                    pa.table({"_value": payloads, "_headers": sample["_headers"].take(rows)})
                ),
            )
        return fields

    async def step(self, decoder: FieldDecoder, raw: pa.Table) -> Callable[[], pa.Table]:
        """Return a function that decodes these raw records, in any thread."""
        schemas, headers = await self._schemas(raw), _headers(raw)

        def load(row: int, value: bytes) -> Any:
            schema, payload = _payload(schemas, value, headers[row])
            return decoder.loaded(row, payload) if schema.type == JSON else _object(schema, payload)

        return partial(decoder.object_table, raw, load)


def _headers(raw: pa.Table) -> list[Any]:
    """Return the headers of each record, if any of them names a schema."""
    if not len(header_values(raw["_headers"], VALUE_HEADER)):
        return [()] * len(raw)
    return [[(each["name"], each["value"]) for each in row] for row in raw["_headers"].to_pylist()]


def _payload(schemas: Schemas, value: bytes, headers: Any) -> tuple[Schema, bytes]:
    if (framed := unframe(value, headers)) is None:
        raise Misfit("the value names no registered schema")
    schema = schemas.get(framed.schema, "too many values name different schemas")
    if isinstance(schema, str):
        raise Misfit(schema)
    return schema, framed.payload


def _object(schema: Schema, payload: bytes) -> Any:
    """Return a value of Avro or Protobuf as a dict.  A value that is not a record becomes the field `value`."""
    try:
        found = schema.read(payload)
    except SchemaMismatch as error:
        raise Misfit(str(error)) from None
    if isinstance(found, Message):
        return _message_object(found, ())
    return found if type(found) is dict and not _is_map(schema) else {"value": found}


def _is_map(schema: Any) -> bool:
    return isinstance(schema.resolved, dict) and schema.resolved["type"] == "map"


def _fields(schema: Any, payload: bytes) -> Fields:
    budget = iter(range(RECORD_COUNT_MAX))
    if schema.type == AVRO:
        found = _avro_type(schema.resolved, schema.types, (), budget)
    else:
        found = _message_type(schema.read(payload).DESCRIPTOR, (), budget)
    return (
        {each.name: each.type for each in found} if pa.types.is_struct(found) else {"value": found}
    )


def _avro_type(
    schema: Any, named: dict[str, Any], outer: tuple[str, ...], budget: Any
) -> pa.DataType:
    """outer: the types around this one.  Arrow has no recursive types, so they stay JSON text, like unions of several types."""
    if isinstance(schema, list):
        branches = [each for each in schema if each != "null"] or ["null"]
        return _avro_type(branches[0], named, outer, budget) if len(branches) == 1 else JSON_TEXT
    if isinstance(schema, str):
        schema = named.get(schema) or {"type": schema}
    kind, logical = schema["type"], schema.get("logicalType")
    if kind in ("record", "array", "map"):
        if len(outer) >= DEPTH_MAX - 1 or (kind == "record" and schema["name"] in outer):
            return JSON_TEXT
        inner = partial(
            _avro_type, named=named, outer=(*outer, schema.get("name", "")), budget=budget
        )
        if kind == "record":
            is_struct = schema["fields"] and next(budget, None) is not None
            return (
                pa.struct([(each["name"], inner(each["type"])) for each in schema["fields"]])
                if is_struct
                else JSON_TEXT
            )
        return (
            pa.list_(inner(schema["items"]))
            if kind == "array"
            else pa.map_(pa.string(), inner(schema["values"]))
        )
    if logical == "decimal" and kind in ("bytes", "fixed"):
        with suppress(ValueError, TypeError, KeyError, OverflowError):
            return portable(pa.decimal256(schema["precision"], schema.get("scale", 0)))
        return JSON_TEXT
    return AVRO_TYPES.get(f"{kind}-{logical}", AVRO_TYPES.get(kind, JSON_TEXT))


def _is_text(message: Any, outer: tuple[str, ...]) -> bool:
    """Tell whether a message stays JSON text: it is recursive, empty, or has a JSON form of its own."""
    is_special = message.full_name.startswith("google.protobuf.") or not message.fields
    return bool(outer) and (
        is_special or message.full_name in outer or 2 * len(outer) >= DEPTH_MAX - 2
    )


def _message_type(message: Any, outer: tuple[str, ...], budget: Any) -> pa.DataType:
    if outer and message.full_name == TIMESTAMP_MESSAGE:
        return pa.timestamp("ns", "UTC")
    if _is_text(message, outer) or next(budget, None) is None:
        return JSON_TEXT

    def single(field: Any) -> pa.DataType:
        if field.message_type is not None:
            return _message_type(field.message_type, (*outer, message.full_name), budget)
        return pa.binary() if field.type == field.TYPE_BYTES else PROTOBUF_TYPES[field.cpp_type]

    def whole(field: Any) -> pa.DataType:
        if entry := _map_value(field):
            return pa.map_(pa.string(), single(entry))
        return pa.list_(single(field)) if field.is_repeated else single(field)

    return pa.struct([(field.name, whole(field)) for field in message.fields])


def _map_value(field: Any) -> Any:
    """Return the field of a map's values; None for any other field."""
    entry = field.message_type
    return entry.fields_by_name["value"] if entry and entry.GetOptions().map_entry else None


def _message_object(message: Any, outer: tuple[str, ...]) -> Any:
    """Return a message in the form of `_message_type`."""
    descriptor = message.DESCRIPTOR
    if outer and descriptor.full_name == TIMESTAMP_MESSAGE:
        return message.seconds * 10**9 + message.nanos
    if _is_text(descriptor, outer):
        try:
            return MessageToDict(
                message, preserving_proto_field_name=True, descriptor_pool=descriptor.file.pool
            )
        except Exception as error:
            raise Misfit(f"a {descriptor.full_name} has no JSON form: {error}") from None

    def single(field: Any, value: Any) -> Any:
        if field.message_type is not None:
            return _message_object(value, (*outer, descriptor.full_name))
        if field.enum_type is not None:
            return getattr(field.enum_type.values_by_number.get(value), "name", str(value))
        return value

    found: dict[str, Any] = {}
    for field in descriptor.fields:
        value = getattr(message, field.name)
        if entry := _map_value(field):
            found[field.name] = {str(key): single(entry, value[key]) for key in sorted(value)}
        elif field.is_repeated:
            found[field.name] = [single(field, each) for each in value]
        elif not field.has_presence or message.HasField(field.name):
            found[field.name] = single(field, value)
    return found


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
        # A float would round the digits of Avro's decimals.
        loaded = json.loads(value, parse_float=Decimal if schema.type == AVRO else float)
        return frame(schema_id, schema.encode(loaded))
    except (ValueError, ArithmeticError, RecursionError, SchemaMismatch) as error:
        raise ValueError(
            f"{value!r:.60} is not JSON that fits schema {schema_id}: {error}"
        ) from None


def _encoded_rows(
    schema_id: int, schema: Schema, fields: pa.RecordBatch
) -> tuple[list[bytes], list[tuple[str, bytes]]]:
    objects = objects_of(fields, json_scalars)
    try:
        payloads = [schema.encode(each) for each in objects]
    except SchemaMismatch as error:
        raise InvalidRequest(
            f"column {error.field!r}", f"does not fit schema {schema_id}: {error.problem}"
        ) from None
    if schema.type != JSON:
        _check_return(schema, payloads, fields, objects)
    return [frame(schema_id, each) for each in payloads], types_header(
        fields
    ) if schema.type == JSON else []


def _check_return(
    schema: Schema, payloads: list[bytes], fields: pa.RecordBatch, objects: list[dict[str, Any]]
) -> None:
    """Raise InvalidRequest for a column that the schema changes: encoders round floats, cut times, and make zeros of nulls."""
    found = _fields(schema, payloads[0])
    decoder = FieldDecoder(
        {name: found[name] for name in fields.schema.names if name in found}, is_inferred=False
    )
    structs, errors = decoder.converted(
        pa.array(payloads), lambda _, payload: _object(schema, payload)
    )
    if errors.null_count < len(errors):
        raise InvalidRequest("frame", f"would not come back: {errors.drop_null()[0]}")
    for name, column in zip(decoder.fields, structs.flatten(), strict=True):
        try:
            returned = pa.record_batch({name: column.cast(portable(fields[name].type))})
        except pa.ArrowException:
            # The types differ too much to compare them, as for a union.
            continue
        for given, back in zip(objects, objects_of(returned, json_scalars), strict=True):
            if given[name] != back[name]:
                problem = f"would change with this schema: {given[name]!r:.60} comes back as {back[name]!r:.60}"
                raise InvalidRequest(f"column {name!r}", problem)
