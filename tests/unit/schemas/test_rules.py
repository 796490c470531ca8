"""The changes that the published rules of Avro, Protobuf and Confluent allow and forbid.

Each row has the writer's schema, the reader's, and for an incompatible pair the start of the
message.
"""

from itertools import permutations

import pytest

from distlog.schemas.formats import incompatibilities
from tests.unit.schemas.samples import closed, decimal, enum, logical, record, schema_of

OK = ""
FIXED = {"type": "fixed", "name": "F", "size": 2}
MILLIS = logical("long", "timestamp-millis")
MICROS = logical("long", "timestamp-micros")
PROMOTIONS = {
    "int": "long float double",
    "long": "float double",
    "float": "double",
    "string": "bytes",
    "bytes": "string",
}
AVRO = [
    *((old, new, OK) for old, wider in PROMOTIONS.items() for new in wider.split()),
    (record(), record(a=("int", {"default": 1})), OK),
    (record(), record(a=(["null", "int"], {"default": None})), OK),
    (record(a="int", b="int"), record(b="int"), OK),
    (record(a="int", b="string"), record(b="string", a="int"), OK),
    (record(a="int"), record(b=("int", {"aliases": ["a"]})), OK),
    (record(a=("int", {"default": 1})), record(a=("int", {"doc": "x", "order": "ignore"})), OK),
    (record("n.Old"), record("n.New") | {"aliases": ["Old"]}, OK),
    (record("n.Old"), record("m.New") | {"aliases": ["n.Old"]}, OK),
    (record("n.R"), record("m.R"), OK),
    (record(next=["null", "R"]), record(next=["R", "null", "int"]), OK),
    ("int", ["null", "long"], OK),
    (["int"], "int", OK),
    (["int", "float"], "double", OK),
    (enum("A"), enum("B", "A"), OK),
    (enum("A", "B"), enum("A", default="A"), OK),
    ({"type": "array", "items": "int"}, {"type": "array", "items": "long"}, OK),
    ({"type": "map", "values": "int"}, {"type": "map", "values": "long"}, OK),
    (FIXED, FIXED | {"name": "G", "aliases": ["F"]}, OK),
    ("long", {"type": "long", "logicalType": "timestamp-millis"}, OK),
    ({"type": "int", "logicalType": "unknown"}, "int", OK),
    (MILLIS, "long", OK),
    (MILLIS, ["null", MILLIS], OK),
    (MILLIS, logical("long", "local-timestamp-millis"), OK),
    # A logical type on the wrong type means nothing.
    (logical("int", "timestamp-millis"), MICROS, OK),
    (MILLIS, MICROS, "value: the writer's timestamp-millis cannot be read as timestamp-micros"),
    (MICROS, logical("long", "local-timestamp-nanos"), "value: the writer's timestamp-micros"),
    (record(a=["null", MICROS]), record(a=["null", MILLIS]), "R.a: the writer's timestamp-micros"),
    (logical("int", "date"), MILLIS, "value: the writer's date"),
    (logical("int", "date"), ["null", MILLIS], "value: the writer's date"),
    (logical("int", "time-millis"), logical("long", "time-micros"), "value: the writer's time-m"),
    (decimal(4, -2), decimal(5, -2), OK),
    (decimal(4, -2), decimal(4, 0), "value: the writer's decimal(4, -2) cannot"),
    (decimal("4", 2), decimal(4, 2), OK),
    (decimal(4, 2), decimal(6, 2), OK),
    (decimal(4, 2), decimal(4, 3), "value: the writer's decimal(4, 2) cannot"),
    (["null", decimal(4, 2)], ["null", decimal(3, 2)], "value: the writer's decimal(4, 2) cannot"),
    (record(), record(a=["null", "int"]), "R.a: the writer does not have this field"),
    (record(), record(a=enum("A", default="A")), "R.a: the writer does not have this field"),
    (
        record(a=["null", record("S", b="long")]),
        record(a=["null", record("S", b="int")]),
        "R.a.b: the writer's long",
    ),
    (record("Old"), record("New"), "New: the writer's Old cannot be read as New: add"),
    (["null", "int"], "int", "value: the writer's null"),
    (enum("A", "B"), enum("A"), "E: the reader's enum is missing B"),
    (FIXED, FIXED | {"size": 3}, "F: the writer has 2 bytes"),
    # In a union, the branch that a reader takes decides.
    (
        [record("a.R"), record("b.R")],
        [record("a.R"), record("b.R", x="int")],
        "value.x: the writer",
    ),
    ([record("a.R"), record("b.R")], [record("a.R", x=("int", {"default": 1})), record("b.R")], OK),
    (record("b.R"), [record("a.R", x="int"), record("b.R")], OK),
    (record("c.R"), [record("a.R", x="int"), record("b.R")], "value.x: the writer does not have"),
    (record("c.R"), [record("a.R"), record("b.R", x="int")], OK),
    (record("A"), [record("A"), record("B", x="int") | {"aliases": ["A"]}], "value.x: the writer"),
    (decimal(4, 2), [decimal(4, 3), "string"], "value: the writer's decimal(4, 2) cannot"),
    (decimal(4, 2), ["null", "string"], OK),
    ([record("a.R"), record("b.R")], [record("b.R"), record("a.R")], "value: Java would read"),
    ([record("a.R"), record("b.R", x="int")], [record("b.R", x="int"), record("a.R")], OK),
    (["null", enum("A", name="a.E")], ["null", enum("A", name="b.E")], OK),
    (["null", enum("A", name="a.E")], ["null", enum("A", "B", name="b.E")], "value: Java does not"),
    (enum("A", name="a.E"), ["null", enum("A", name="b.E", aliases=["a.E"])], OK),
]

GROUPS = (
    "int32 uint32 int64 uint64 bool E",
    "sint32 sint64",
    "fixed32 sfixed32",
    "fixed64 sfixed64",
    "string bytes",
)
PROTOBUF = [
    *(
        (f"{old} a = 1;", f"{new} a = 1;", OK)
        for each in GROUPS
        for old, new in permutations(each.split(), 2)
    ),
    *(
        pair
        for one, other in (
            ("", "int32 a = 1;"),
            ("int32 a = 1;", "reserved 1;"),
            ("int32 a = 1;", "int32 renamed = 1;"),
            ("int32 a = 1;", "reserved 1; string a = 2;"),
            ("int32 a = 1; int32 b = 2;", "int32 b = 2; optional int32 a = 1;"),
            ("string a = 1;", "repeated string a = 1;"),
            ("bytes a = 1;", "repeated bytes a = 1;"),
            ("M a = 1;", "repeated M a = 1;"),
            ("repeated int32 a = 1;", "repeated int32 a = 1 [packed = false];"),
            ("int32 a = 1;", "oneof o { int32 a = 1; }"),
            ("oneof o { int32 a = 1; }", "oneof p { int32 a = 1; int32 b = 2; }"),
            ("map<string, int32> a = 1;", "repeated Pair a = 1;"),
            ("enum F { X = 0; } F a = 1;", "enum F { X = 0; Y = 1; } F a = 1;"),
            ("message A {} message B {}", "message B {} message A {}"),
        )
        for pair in ((one, other, OK), (other, one, OK))
    ),
    ("M a = 1;", "bytes a = 1;", OK),
    ("int32 a = 1;", "repeated int32 a = 1;", OK),
    ("", "message A {}", OK),
    ("oneof o { int32 a = 1; int32 b = 2; }", "int32 a = 1; int32 b = 2;", OK),
    ("int32 a = 1;", "sint32 a = 1;", "M.a: the writer's int32"),
    ("float a = 1;", "double a = 1;", "M.a: the writer's float"),
    ("bytes a = 1;", "M a = 1;", "M.a: the writer's bytes"),
    ("repeated int32 a = 1;", "int32 a = 1;", "M.a: the writer's repeated int32"),
    ("int32 a = 1;", "int32 a = 2;", "M.a: the writer's number is 1"),
    (
        "map<string, int32> a = 1;",
        "map<string, string> a = 1;",
        "M.AEntry.value: the writer's int32",
    ),
    (
        "int32 a = 1; int32 b = 2;",
        "oneof o { int32 a = 1; int32 b = 2; }",
        "M.o: the writer can set several",
    ),
    (
        "int32 a = 1; oneof o { int32 b = 2; }",
        "oneof o { int32 a = 1; int32 b = 2; }",
        "M.o: the writer can set",
    ),
    ("message A {}", "", "M.A: the reader does not have this message"),
]
PROTOBUF_FILES = [
    (
        "message M { optional int32 a = 1; }",
        "message M { extensions 1; } extend M { optional int32 a = 1; }",
        OK,
    ),
    ("message M { optional int32 a = 1; }", 'syntax = "proto3"; message M { int32 a = 1; }', OK),
    (
        "message M { optional int32 a = 1 [default = 1]; }",
        'edition = "2023"; message M { int32 a = 1; }',
        OK,
    ),
    ("message M { required int32 a = 1; }", "message M { optional int32 a = 1; }", OK),
    ("message M {}", "message M { required int32 a = 1; }", "M.a: the reader requires it"),
    ("package a; message M {}", "package b; message M {}", "package: the writer's is 'a'"),
]

S = {"type": "string"}
N = {"type": "number"}
OPEN = {"type": "object"}
INTEGER = {"type": "integer"}
DRAFT4, DRAFT7 = ({"$schema": f"http://json-schema.org/draft-0{n}/schema#"} for n in (4, 7))
# A looser and a stricter value of each keyword.
BOUNDS = {
    **{f"min{each}": (1, 2) for each in ("Length", "Items", "Properties", "imum")},
    **{f"max{each}": (2, 1) for each in ("Length", "Items", "Properties", "imum")},
    "exclusiveMinimum": (1, 2),
    "exclusiveMaximum": (2, 1),
    "multipleOf": (0.1, 0.3),
    "uniqueItems": (False, True),
    "enum": ([1, "a"], [1]),
    "required": (["a"], ["a", "b"]),
    "dependentRequired": ({"a": ["b"]}, {"a": ["b", "c"]}),
    "dependencies": ({"a": ["b"]}, {"a": ["b", "c"]}),
    "dependentSchemas": ({"a": {"required": ["b"]}}, {"a": {"required": ["b", "c"]}}),
    "items": (N, INTEGER),
    "prefixItems": ([N], [INTEGER]),
    "additionalProperties": (N, INTEGER),
    "patternProperties": ({"^a": N}, {"^a": INTEGER}),
    "not": (INTEGER, N),
    "allOf": ([N], [N, {"minimum": 1}]),
    "anyOf": ([S, N], [S]),
    "oneOf": ([S, N], [S]),
    "type": (["string", "null"], "string"),
}


def tree(kind):
    return {"$ref": "#/$defs/t", "$defs": {"t": closed(value=kind, next={"$ref": "#/$defs/t"})}}


def event(name, **properties):
    return {
        "type": "object",
        "properties": {"kind": {"const": name}, **properties},
        "required": ["kind"],
    }


JSON = [
    *(
        row
        for keyword, (loose, strict) in BOUNDS.items()
        for row in (
            ({keyword: strict}, {keyword: loose}, OK),
            ({keyword: strict}, {}, OK),
            ({keyword: loose}, {keyword: strict}, "$"),
        )
    ),
    (INTEGER, N, OK),
    (S, S | {"title": "t", "description": "d", "default": "", "x-own": 1}, OK),
    (S | {"pattern": "a", "format": "date"}, S, OK),
    (S | {"pattern": "a", "maxLength": 1}, S | {"pattern": "a"}, OK),
    (closed(), closed(a=S), OK),
    (closed(a=S), OPEN, OK),
    (OPEN | {"properties": {"a": S}}, OPEN, OK),
    (OPEN, OPEN | {"properties": {"a": {}}}, OK),
    (OPEN | {"properties": {"a": False}}, OPEN | {"properties": {"a": S}}, OK),
    (closed(a=S), OPEN | {"additionalProperties": S}, OK),
    (closed(a=S), closed() | {"patternProperties": {"^a": S}}, OK),
    (OPEN | {"additionalProperties": S}, OPEN | {"properties": {"a": S}}, OK),
    (
        closed() | {"patternProperties": {"^a": S}},
        closed(a=S) | {"patternProperties": {"^a": S}},
        OK,
    ),
    (DRAFT7 | {"items": [S], "additionalItems": False}, DRAFT7 | {"items": [S, N]}, OK),
    (DRAFT7 | {"items": [S, N]}, DRAFT7 | {"items": [S]}, OK),
    ({"items": [S, N]}, {"items": [S]}, OK),
    (DRAFT7 | {"dependencies": {"a": ["b", "c"]}}, {"dependentRequired": {"a": ["b"]}}, OK),
    (DRAFT4 | {"minimum": 1, "exclusiveMinimum": True}, {"exclusiveMinimum": 1}, OK),
    (S, {"oneOf": [S, {"type": "null"}]}, OK),
    ({"oneOf": [INTEGER, N | {"maximum": 0}]}, N, OK),
    ({"oneOf": [S, N]}, {"anyOf": [N, S]}, OK),
    ({"oneOf": [event("a")]}, {"oneOf": [event("a"), event("b", n=N)]}, OK),
    (closed(a=S), {"$ref": "#/$defs/a", "$defs": {"a": closed(a=S, b=S)}}, OK),
    (tree(INTEGER), tree(N), OK),
    (tree(N), tree(INTEGER), "$.value: the writer allows the type number"),
    (OPEN, OPEN | {"properties": {"a": S}}, "$.a: the writer allows any value here"),
    (closed(a=S), closed(), "$.a: the writer has this property"),
    (closed(), closed(a=S | {"default": ""}) | {"required": ["a"]}, "$.a: the reader requires it"),
    (S | {"pattern": "a"}, S | {"pattern": "b"}, "$: the reader's pattern"),
    (S, S | {"format": "date"}, "$: the reader's format"),
    ({"const": 1}, {"const": True}, "$: the reader refuses the writer's value 1"),
    (INTEGER, {"oneOf": [INTEGER, N]}, "$: a value of the writer may match two"),
    (
        DRAFT4 | {"minimum": 1},
        DRAFT4 | {"minimum": 1, "exclusiveMinimum": True},
        "$: the reader's minimum",
    ),
]


def in_file(body):
    return (
        f'syntax = "proto3"; message M {{ {body} }} enum E {{ Z = 0; }} message Pair {{ string k = '
        "1; int32 v = 2; }"
    )


ROWS = {
    "AVRO": AVRO,
    "PROTOBUF": [
        *((in_file(old), in_file(new), text) for old, new, text in PROTOBUF),
        *PROTOBUF_FILES,
    ],
    "JSON": JSON,
}


@pytest.mark.parametrize("kind", ROWS)
def test_verdicts_follow_the_rules(kind):
    wrong = []
    for writer, reader, expected in ROWS[kind]:
        found = incompatibilities(schema_of(kind, reader), schema_of(kind, writer))
        if bool(found) != bool(expected) or (found and not str(found[0]).startswith(expected)):
            wrong.append(f"{writer} -> {reader}: {found}")
    assert not wrong, "\n".join(wrong)


def test_other_format_is_incompatible():
    (found,) = incompatibilities(schema_of("AVRO", S), schema_of("JSON", S))
    assert found.reason == "the reader's schema is AVRO, and the writer's is JSON"


@pytest.mark.parametrize(
    ("kind", "user", "name", "old", "new"),
    [
        ("AVRO", record(a="n.T"), "n.T", record("n.T", b="int"), record("n.T", b="string")),
        ("JSON", {"$id": "https://example.com/a", "items": {"$ref": "t"}}, "t", S, N),
        (
            "PROTOBUF",
            'import "t"; message M { optional T a = 1; }',
            "t",
            "message T { optional int32 b = 1; }",
            "message T { optional string b = 1; }",
        ),
    ],
)
def test_change_in_a_reference_counts(kind, user, name, old, new):
    assert incompatibilities(
        schema_of(kind, user, **{name: new}), schema_of(kind, user, **{name: old})
    )
