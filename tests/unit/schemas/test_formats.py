"""Parsing, decoding and encoding in all three formats, and their limits."""

import base64
import json
import subprocess
import sys

import pytest
from google.protobuf import descriptor_pb2

from distlog.api.log.v1 import log_pb2
from distlog.errors import SchemaInvalid, SchemaMismatch
from distlog.schemas.avro.matching import matches
from distlog.schemas.formats import incompatibilities, parse
from distlog.schemas.source import SchemaSource
from distlog.schemas.wire import Framed, read_indexes, unframe, write_indexes
from tests.unit.schemas.samples import EDITION, PROTO2, PROTO3, SAMPLES, decimal, record, schema_of

MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
TWO_BYTES = {"type": "fixed", "name": "F", "size": 2}
WIDE = f"message M {{ {' '.join(f'repeated M f{n} = {n};' for n in range(1, 500))} }}"


@pytest.mark.parametrize("kind", SAMPLES)
def test_value_round_trips(kind):
    document, value = SAMPLES[kind]
    schema = schema_of(kind, document)
    payload = schema.encode(value)
    assert schema.decode(payload) == value
    stored = parse(SchemaSource(kind, schema.text, descriptor=schema.descriptor))
    assert stored.encode(stored.read(payload)) == payload


@pytest.mark.parametrize("kind", SAMPLES)
def test_saved_file_has_the_same_fingerprint(kind):
    document = SAMPLES[kind][0]
    text = document if kind == "PROTOBUF" else json.dumps(document, indent=2, sort_keys=True)
    saved = '\ufeff// import "google/type/date.proto";\n/* a " */' + text + " // end"
    found = parse(SchemaSource(kind, saved.replace("\n", "\r\n")))
    assert found.fingerprint == schema_of(kind, document).fingerprint


def test_avro_fingerprint_has_defaults_but_no_spellings():
    def fingerprint(document):
        return schema_of("AVRO", document).fingerprint

    assert fingerprint(record("n.R", a="int")) == fingerprint(
        record(a={"type": "int"}) | {"namespace": "n"}
    )
    assert fingerprint(record(a="int")) != fingerprint(record(a=("int", {"default": 1})))
    assert fingerprint("long") != fingerprint(MILLIS)


def test_printed_descriptor_compiles_to_itself():
    descriptors = [schema_of("PROTOBUF", each).descriptor for each in (PROTO3, PROTO2, EDITION)]
    for descriptor in (*descriptors, log_pb2.DESCRIPTOR.serialized_pb):
        printed = schema_of("PROTOBUF", base64.b64encode(descriptor).decode())
        assert schema_of("PROTOBUF", printed.text).fingerprint == printed.fingerprint


def test_map_as_confluent_prints_it_is_a_map():
    entry = "message AEntry { option map_entry = true; string key = 1; int32 value = 2; }"
    spelled, usual = (
        schema_of("PROTOBUF", f'syntax = "proto3"; message M {{ {body} }}')
        for body in (f"repeated AEntry a = 1; {entry}", "map<string, int32> a = 1;")
    )
    assert spelled.fingerprint == usual.fingerprint


@pytest.mark.parametrize(
    ("kind", "text", "problem"),
    [
        ("XML", "<a/>", "none of AVRO"),
        ("AVRO", " ", "it is empty"),
        ("AVRO", '{\n"type": "int",\n}', "line 2, column 14 .* trailing comma"),
        ("AVRO", json.dumps(record(a="Missing")), "R.a has the unknown type 'Missing'"),
        ("AVRO", json.dumps(record(a=("int", {"default": "1"}))), "default of R.a is wrong"),
        ("AVRO", json.dumps(record(a="int", b="int")).replace('"b"', '"a"'), "a already in use"),
        ("AVRO", "[" * 200_000, "100 levels"),
        ("JSON", '{"items":' * 101 + "{}" + "}" * 101, "100 levels"),
        ("JSON", " " * (1 << 20) + "{}", "the limit is 1048576"),
        ("JSON", '{"properties": {"a": {"type": "text"}}}', "#/properties/a/type"),
        ("JSON", '{"items": [1]}', "#/items: .* is not of type"),
        ("AVRO", json.dumps(record("my-db.R")), "not a valid Avro name"),
        ("JSON", '{"$ref": "file:///schema.json"}', "refers to no schema"),
        ("JSON", '{"title": "\\ud800"}', "surrogate"),
        ("PROTOBUF", "message M {\n optional N a = 1; }", 'line 2, column 11: "N" is not defined'),
        ("PROTOBUF", 'import "../in";', "Add a reference"),
        ("PROTOBUF", "message M {" * 5000, "line 1"),
        ("PROTOBUF", "////", "neither .proto text nor a descriptor"),
        (
            "PROTOBUF",
            base64.b64encode(
                descriptor_pb2.FileDescriptorProto(dependency=["a"]).SerializeToString()
            ).decode(),
            "imports 'a'",
        ),
    ],
    ids=lambda each: each[:24],
)
def test_invalid_schema_names_the_cause(kind, text, problem, capfd):
    with pytest.raises(SchemaInvalid, match=problem):
        parse(SchemaSource(kind, text))
    assert capfd.readouterr().err == ""


def test_stored_schema_may_have_a_wrong_default():
    text = json.dumps(record(a=("string", {"default": None})))
    assert parse(SchemaSource("AVRO", text), lenient=True).decode(b"\2x") == {"a": "x"}


def test_stored_schema_with_invalid_name_can_evolve():
    stored = parse(SchemaSource("AVRO", json.dumps(record("my-db.R"))), lenient=True)
    assert not incompatibilities(schema_of("AVRO", record("my_db.R")), stored)


@pytest.mark.parametrize(("scale", "text"), [(2, "12345.67"), (8, "0.01234567")])
def test_decimal_beyond_its_precision_is_not_rounded(scale, text):
    schema = schema_of("AVRO", record(a=decimal(4, scale)))
    assert schema.decode(b"\6" + (1234567).to_bytes(3)) == {"a": text}


@pytest.mark.parametrize(
    ("kind", "kept", "refused"),
    [
        (decimal(5, -2), ["0", "12300", "-9999900"], ["12345", "10000000"]),
        (decimal(9, 2) | TWO_BYTES, ["327.67", "-327.68"], ["327.68", "-12300"]),
        (decimal(2, 4) | TWO_BYTES, ["0.0099"], ["0.01"]),
        (decimal("5", 2), ["1234567.89"], ["0.001"]),
        # Without a scale that is a number, these are plain bytes.
        (decimal(5, "2"), ["AAE="], ["1.5"]),
    ],
)
def test_invalid_decimal_type_changes_no_value(kind, kept, refused):
    schema = schema_of("AVRO", record(a=kind))
    for value in kept:
        assert schema.decode(schema.encode({"a": value})) == {"a": value}
    for value in refused:
        with pytest.raises(SchemaMismatch):
            schema.encode({"a": value})


def test_negative_scale_multiplies():
    assert schema_of("AVRO", record(a=decimal(5, -2))).decode(b"\2\x7b") == {"a": "12300"}


@pytest.mark.parametrize(
    ("kind", "change", "message"),
    [
        ("AVRO", {"id": 1 << 31}, "id: the number is out of the range of int"),
        ("AVRO", {"id": True}, "id: expected int, not True"),
        ("AVRO", {"di": 1}, "di: shop.Order has no such field"),
        ("AVRO", {"at": "2026-01-31T12:00:00"}, "at: .* has no time zone"),
        (
            "AVRO",
            {"lines": [{"price": "1.234", "weight": 1}]},
            r"lines\[0\].price: expected decimal\(20, 2\)",
        ),
        ("AVRO", {"next": {"id": 1}}, "next.at: it is missing"),
        ("AVRO", {"code": b"abc"}, "code: it has 3 bytes instead of 2"),
        ("PROTOBUF", {"lines": {"a": {"price": "x"}}}, "lines.price: "),
        ("PROTOBUF", {"di": 1}, "di: shop.Order has no such field"),
        ("JSON", {"lines": [{}, {"price": "x"}]}, r"lines\[1\].price: 'x' is not of type"),
    ],
)
def test_type_mismatch_names_the_field(kind, change, message):
    document, value = SAMPLES[kind]
    with pytest.raises(SchemaMismatch, match=f"^{message}"):
        schema_of(kind, document).encode(value | change)


def doubling(levels, leaf):
    """Return a schema whose one value has 2**levels leaves."""
    schema = record("T0", a=leaf)
    for level in range(levels):
        schema = record(f"T{level + 1}", a=schema, b=f"T{level}")
    return schema


def nested_message(levels):
    payload = b""
    for _ in range(levels):
        size = len(payload)
        payload = (
            b"\n"
            + (bytes([size]) if size < 128 else bytes([size & 127 | 128, size >> 7]))
            + payload
        )
    return b"\0" + payload


@pytest.mark.parametrize(
    ("kind", "document", "payload", "problem"),
    [
        ("AVRO", {"type": "array", "items": "null"}, b"\x80\xb4\x89\x13\0", "5 bytes expand"),
        ("AVRO", {"type": "array", "items": record()}, b"\xff\xb3\x89\x13\0\0", "6 bytes expand"),
        ("AVRO", doubling(30, "null"), b"", "0 bytes expand"),
        ("AVRO", record(a=["null", "R"]), b"\2" * 500_000 + b"\0", "100 levels"),
        (
            "AVRO",
            record(a={"type": "bytes", "logicalType": "decimal", "precision": 4}),
            b"\x80\x80\x01" + b"\1" * 8192,
            "a decimal has",
        ),
        ("AVRO", "string", b"\xfe\xff\xff\xff\xff\x0f", "ends too early"),
        ("AVRO", "int", b"\2\2", "1 bytes follow"),
        ("PROTOBUF", "message M { optional M a = 1; }", nested_message(3000), "too deeply"),
        ("PROTOBUF", "message M {}", b"\2\2", r"no message \[1\]"),
        ("PROTOBUF", "message M {}", b"\x80\xb4\x89\x13", "20000000 message indexes"),
        ("PROTOBUF", WIDE, b"\0" + b"\n\0" * 9000, "more than 4000000 fields"),
        ("JSON", {}, b"[" * 500_000, "100 levels"),
    ],
    ids=lambda each: str(each)[:20],
)
def test_hostile_payload_is_refused(kind, document, payload, problem):
    with pytest.raises(SchemaMismatch, match=problem):
        schema_of(kind, document).decode(payload)


def test_shared_types_are_compared_once():
    assert (
        len(incompatibilities(*(schema_of("AVRO", doubling(30, each)) for each in ("int", "long"))))
        == 1
    )


def test_time_beyond_python_stays_a_number():
    schema = schema_of("AVRO", MILLIS)
    assert schema.decode(schema.encode((1 << 63) - 1)) == (1 << 63) - 1


def test_wire_header():
    assert unframe(b"\0\0\0\0\7x") == Framed(7, b"x")
    assert [unframe(each) for each in (b"", b"\0\0\0\1", b"\0\0\0\0\0", b"plain")] == [None] * 4
    headers = [("__key_schema_id", b"\1" + b"g" * 16 + b"\0")]
    assert unframe(b"x", headers, key=True) == Framed(b"g" * 16, b"\0x")
    assert unframe(b"x", headers) is None
    for indexes, written in (((0,), b"\0"), ((1, 64), b"\4\2\x80\1")):
        assert write_indexes(indexes) == written
        assert read_indexes(written + b"x") == (indexes, len(written))
    assert [read_indexes(write_indexes([n]))[0] for n in (1, 63, 64)] == [(1,), (63,), (64,)]
    assert read_indexes(b"\2\1") == ((-1,), 2)


@pytest.mark.slow
def test_client_imports_no_schema_library():
    program = (
        "import sys, distlog.client; print(*{'avro', 'fastavro', 'grpc_tools.protoc', "
        "'jsonschema'} & set(sys.modules))"
    )
    assert subprocess.check_output([sys.executable, "-c", program]).strip() == b""


@pytest.mark.parametrize(
    ("offered", "stored", "is_match"),
    [
        (("int", {"order": "ascending", "aliases": [], "doc": None}), "int", True),
        (("int", {"order": "DESCENDING"}), ("int", {"order": "descending"}), True),
        (("int", {"aliases": ["z", "b"]}), ("int", {"aliases": ["b", "z"]}), True),
        (("double", {"default": 1}), ("double", {"default": 1.0}), True),
        ({"type": "string", "doc": "x", "name": "n", "size": 1}, "string", True),
        ({"type": "array", "items": "int", "name": "n"}, {"type": "array", "items": "int"}, True),
        (("int", {"order": "descending"}), "int", False),
        (("int", {"doc": "x"}), "int", False),
        (("int", {"default": True}), ("int", {"default": 1}), False),
        (MILLIS, "long", False),
        (["int", "null"], ["null", "int"], False),
        (record("S", a="int", b="int"), record("S", b="int", a="int"), False),
        (TWO_BYTES, TWO_BYTES | {"size": 3}, False),
    ],
)
def test_avro_matches_what_java_prints(offered, stored, is_match):
    schemas = (schema_of("AVRO", record(a=each), lenient=True) for each in (offered, stored))
    assert matches(*schemas) == is_match
