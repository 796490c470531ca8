"""The format "registry": the fields of values that name a registered schema.

The columns come from the subject's latest schema, and from the schemas in the sample.  Avro and
Protobuf state their types.  A value with a JSON Schema is plain JSON after the schema id, so its
types are inferred as for other JSON.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from distlog.client.frames.avro_values import avro_fields, avro_object
from distlog.client.frames.column_types import BRANCH_FIELD, Fields, mapped, scalars_of
from distlog.client.frames.columns import header_values
from distlog.client.frames.decoding import FieldDecoder, Loaded
from distlog.client.frames.inference import inferred_fields
from distlog.client.frames.json_values import loaded, types_headers
from distlog.client.frames.merging import common, evolved, merged_fields
from distlog.client.frames.protobuf_values import protobuf_fields, protobuf_object
from distlog.client.frames.typed_values import UNIT_NS, Temporal, parts_of
from distlog.client.schema_admin import SchemaMethods
from distlog.client.schema_values import SchemaCache, parsed
from distlog.client.transport.routing import Routing
from distlog.client.values import DEFAULT_TOPIC
from distlog.errors import NotAuthorized, SchemaInvalid, SchemaMismatch, SchemaNotFound
from distlog.schemas.avro.names import kind_of
from distlog.schemas.source import AVRO, JSON, PROTOBUF, Schema
from distlog.schemas.wire import VALUE_HEADER, read_indexes, unframe

# The most schemas to look up for one table, the most common first.  Values without a schema may
# begin with bytes that look like an id.
LOOKUP_COUNT_MAX = 100
NANOSECOND_RANGE = range(-(1 << 63), 1 << 63)

# By id or GUID: the schema, or the reason why it is not available.
Schemas = dict[int | bytes, Schema | str]


class RegisteredValues:
    """Reads the values of one topic.  Use it in the event loop of its routing."""

    def __init__(self, routing: Routing, topic: str, timeout_s: float) -> None:
        self._registry = SchemaMethods(routing, timeout_s)
        self._subject = f"{topic or DEFAULT_TOPIC}-value"
        # The client's own cache is not used, because it may belong to another event loop.
        self._cache = SchemaCache(self._registry.get_schema)

    async def latest(self) -> tuple[int, Schema]:
        """Return the id and the latest schema of the subject.  Raises SchemaNotFound."""
        latest = await self._registry.get_schema(subject=self._subject)
        return latest.schema_id, parsed(latest)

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
        found: Schemas = {}
        for name in counts:
            if cached := self._cache.cached(name):
                found[name] = cached
        missing = [name for name, _ in counts.most_common() if name not in found]
        for name in missing[:LOOKUP_COUNT_MAX]:
            try:
                found[name] = await self._cache.get(name)
            except (SchemaNotFound, SchemaInvalid, NotAuthorized) as error:
                found[name] = str(error)
        return found

    async def payloads(self, raw: pa.Table) -> dict[int, tuple[Schema, bytes]]:
        """Return the schema and the payload of each row that names a known schema."""
        schemas = await self._schemas(raw)
        headers = _headers(raw)
        found = {}
        for row, value in enumerate(raw["_value"].to_pylist()):
            with suppress(ValueError):
                found[row] = _payload(schemas, value or b"", headers[row])
        return found

    async def fields(self, sample: pa.Table) -> Fields:
        """Return the fields of the latest schema, and of these raw records."""
        fields = Fields()
        latest = None
        with suppress(SchemaNotFound):
            _, latest = await self.latest()
            if latest.type == AVRO:
                fields = fields_of_payload(latest, b"")
        payloads = await self.payloads(sample)
        texts = {}
        seen = set()
        # For each set of field names: the names of the record types that have it.
        twins = defaultdict(set)
        for row, (schema, payload) in payloads.items():
            if schema.type == JSON:
                texts[row] = payload
                continue
            with suppress(SchemaMismatch):
                message: tuple[int, ...] = ()
                if schema.type == PROTOBUF:
                    message, _ = read_indexes(payload)
                if (id(schema), message) not in seen:
                    own = fields_of_payload(schema, payload)
                    fields = merged_fields(fields, own, evolved)
                    twins[frozenset(own)].add(record_name(schema, payload))
                    seen.add((id(schema), message))
        # Record types with the same fields need the column `_branch`.  But if the topic has a
        # subject of its own, a second name is only a later version of the same record type.
        if latest is None and any(len(names - {None}) > 1 for names in twins.values()):
            fields = {BRANCH_FIELD: pa.string()} | fields
        fields = _with_units_that_fit(fields, payloads.values())
        if texts:
            headers = sample["_headers"].take(list(texts))
            raw = pa.table({"_value": list(texts.values()), "_headers": headers})
            fields = merged_fields(fields, inferred_fields(raw), common)
        return fields

    async def step(self, decoder: FieldDecoder, raw: pa.Table) -> Callable[[], pa.Table]:
        """Return a function that decodes these raw records, in any thread."""
        return partial(registered_table, decoder, await self._schemas(raw), raw)


def registered_table(decoder: FieldDecoder, schemas: Schemas, raw: pa.Table) -> pa.Table:
    """Return the fields of raw records that name these schemas."""
    headers = _headers(raw)
    stated = types_headers(raw["_headers"]).to_pylist()

    def load(row: int, value: bytes) -> Loaded:
        schema, payload = _payload(schemas, value, headers[row])
        if schema.type == JSON:
            return Loaded(loaded(payload, stated[row]))
        try:
            found = object_of_payload(schema, payload)
        except SchemaMismatch as error:
            raise ValueError(str(error)) from None
        if BRANCH_FIELD in decoder.fields and BRANCH_FIELD not in found:
            found[BRANCH_FIELD] = record_name(schema, payload)
        return Loaded(found, is_registered=True)

    return decoder.object_table(raw, load)


def _headers(raw: pa.Table) -> list[Any]:
    """Return the headers of each record; empty ones unless some header names a schema."""
    if not len(header_values(raw["_headers"], VALUE_HEADER)):
        return [()] * len(raw)
    return [[(each["name"], each["value"]) for each in row] for row in raw["_headers"].to_pylist()]


def _payload(schemas: Schemas, value: bytes, headers: Any) -> tuple[Schema, bytes]:
    """Return the schema that a value names, and its payload.  Raises ValueError."""
    framed = unframe(value, headers)
    if framed is None:
        raise ValueError("the value refers to no registered schema")
    schema = schemas.get(framed.schema, "too many values name different schemas")
    if isinstance(schema, str):
        raise ValueError(schema)
    return schema, framed.payload


def fields_of_payload(schema: Any, payload: bytes) -> Fields:
    """Return the fields of an Avro or Protobuf payload.  Raises SchemaMismatch."""
    if schema.type == AVRO:
        return avro_fields(schema)
    return protobuf_fields(schema.read(payload).DESCRIPTOR)


def object_of_payload(schema: Any, payload: bytes) -> dict[str, Any]:
    """Return the typed values of an Avro or Protobuf payload.  Raises SchemaMismatch."""
    if schema.type == AVRO:
        return avro_object(schema, payload)
    return protobuf_object(schema.read(payload))


def record_name(schema: Any, payload: bytes) -> str | None:
    """Return the full name of a payload's record or message, for the column `_branch`.

    Returns None if the schema is not a record, or if it has a field named `_branch`.
    """
    if schema.type == PROTOBUF:
        message = schema.read(payload).DESCRIPTOR
        return None if BRANCH_FIELD in message.fields_by_name else str(message.full_name)
    record = schema.resolved
    if kind_of(record) != "record" or any(f["name"] == BRANCH_FIELD for f in record["fields"]):
        return None
    return str(record["name"])


def _with_units_that_fit(fields: Fields, payloads: Iterable[tuple[Schema, bytes]]) -> Fields:
    """Change fields from nanoseconds to microseconds if their times fit only that unit.

    No Arrow type holds all times of Protobuf: nanoseconds reach from 1678 to 2261, but Go and .NET
    write the year 1 for "no time".
    """
    names = [name for name, each in fields.items() if any(map(_has_nanoseconds, scalars_of(each)))]
    if not names:
        return fields
    out_of_range = set()
    needs_nanoseconds = set()
    for schema, payload in payloads:
        if schema.type != PROTOBUF:
            continue
        try:
            found = object_of_payload(schema, payload)
        except SchemaMismatch:
            continue
        for name in names:
            times = [part for part in parts_of(found.get(name)) if type(part) is Temporal]
            if any(each.nanoseconds not in NANOSECOND_RANGE for each in times):
                out_of_range.add(name)
            if any(each.nanoseconds % UNIT_NS["us"] for each in times):
                needs_nanoseconds.add(name)
    changed = out_of_range.difference(needs_nanoseconds)
    return fields | {name: mapped(fields[name], _in_microseconds) for name in changed}


def _has_nanoseconds(given: pa.DataType) -> bool:
    return bool((types.is_timestamp(given) or types.is_duration(given)) and given.unit == "ns")


def _in_microseconds(given: pa.DataType) -> pa.DataType:
    if not _has_nanoseconds(given):
        return given
    return pa.duration("us") if types.is_duration(given) else pa.timestamp("us", given.tz)
