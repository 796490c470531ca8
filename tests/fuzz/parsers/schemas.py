"""Parsers of schemas, and of the records and JSON lines that have one."""

from __future__ import annotations

import base64
import json
from functools import partial
from typing import Any

from distlog.errors import SchemaInvalid, SchemaMismatch
from distlog.schemas.formats import incompatibilities, parse
from distlog.schemas.source import Schema, SchemaSource
from distlog.schemas.wire import frame, unframe
from tests.fuzz.parsers.parser import Parser, changed_bytes, json_field, text_field
from tests.unit.schemas.samples import PROTO2, PROTO3, SAMPLES, schema_of


def compare(known: Schema, text: str | bytes) -> None:
    if isinstance(text, bytes):
        is_descriptor = known.type == "PROTOBUF"
        text = (base64.b64encode(text) if is_descriptor else text).decode(errors="replace")
    schema = parse(SchemaSource(known.type, text), lenient=len(text) % 4 == 0)
    for each in (*incompatibilities(schema, known), *incompatibilities(known, schema)):
        str(each).encode()


def decode(schema: Schema, data: bytes) -> None:
    if framed := unframe(data, [("__value_schema_id", data[:3])]):
        json.dumps(schema.decode(framed.payload), allow_nan=False)


def encode(schema: Schema, line: bytes) -> None:
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        return
    payload = schema.encode(value)
    try:
        schema.read(payload)
    except SchemaMismatch as error:
        raise AssertionError("nobody can read what was encoded") from error


def schema_parsers() -> list[Parser[Any]]:
    found: list[Parser[Any]] = []
    for kind, (document, value) in SAMPLES.items():
        schema = schema_of(kind, document)
        check, invalid, misfit = partial(compare, schema), (SchemaInvalid,), (SchemaMismatch,)
        if kind == "PROTOBUF":
            descriptors = [schema.descriptor, schema_of(kind, PROTO2).descriptor]
            found += [
                Parser(".proto text", [PROTO3, PROTO2], check, invalid, text_field(" ;{}="), 10),
                Parser("descriptor", descriptors, check, invalid, changed_bytes, 10),
            ]
        else:
            found += [
                Parser(f"{kind} schema", [schema.text.encode()], check, invalid, json_field, 10)
            ]
        record, line = frame(1, schema.encode(value)), json.dumps(value).encode()
        found += [
            Parser(f"{kind} record", [record], partial(decode, schema), misfit, changed_bytes, 3),
            Parser(f"{kind} value", [line], partial(encode, schema), misfit, json_field, 5),
        ]
    return found
