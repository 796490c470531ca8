"""A value is encoded and decoded exactly, in its own branch, or an error names it."""

import json
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal

import pytest
from google.protobuf.type_pb2 import Enum, Field, Type

from distlog.errors import SchemaMismatch
from distlog.schemas.formats import parse
from distlog.schemas.json_values import json_text, load_json
from distlog.schemas.source import SchemaSource
from tests.unit.schemas.samples import decimal, enum, logical, record, schema_of

PAID = record("Paid", cents="long")
REFUNDED = record("shop.Refunded", cents="long")
MILLIS = logical("long", "timestamp-millis")
DATE = logical("int", "date")
TEXTS = {"type": "map", "values": "string"}
NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
ODD = (1 << 53) + 1


def field_of(kind):
    return schema_of("AVRO", record(a=kind))


# A union, a branch, its value, whether Python's value tells the branch, and the JSON.
BRANCHES = [
    ([PAID, REFUNDED], "Paid", {"cents": 5}, False, {"Paid": {"cents": 5}}),
    ([PAID, REFUNDED], "shop.Refunded", {"cents": 5}, False, {"shop.Refunded": {"cents": 5}}),
    ([PAID, record("Note", cents="string")], "Note", {"cents": "5"}, True, {"cents": "5"}),
    (
        [record("Wide", cents="long", x=["null", "int"]), PAID],
        "Paid",
        {"cents": 5},
        True,
        {"cents": 5},
    ),
    (
        [record("Wide", at=MILLIS, x=["null", "int"]), record("Slim", at=MILLIS)],
        "Slim",
        {"at": NOON},
        True,
        {"at": NOON.isoformat()},
    ),
    ([enum("A"), enum("A", "B", name="F")], "E", "A", False, {"E": "A"}),
    ([enum("A"), enum("A", "B", name="F")], "F", "B", True, "B"),
    (["string", enum("A")], "string", "A", True, "A"),
    (["string", enum("A")], "E", "A", False, {"E": "A"}),
    (["null", "double", "long"], "long", 5, True, 5),
    (["null", "long", "double"], "double", 5.0, True, 5.0),
    (["int", "long"], "long", 5, False, {"long": 5}),
    (["int", "long"], "long", ODD, True, ODD),
    (["bytes", "string"], "string", "AAAA", True, "AAAA"),
    (["bytes", "string"], "bytes", b"\0\0\0", True, {"bytes": "AAAA"}),
    (["string", "double"], "double", float("inf"), True, {"double": "Infinity"}),
    (["string", MILLIS], "long", NOON, True, {"long": "2026-01-31T12:00:00+00:00"}),
    (["double", decimal(9, 2)], "bytes", Decimal("1.50"), True, "1.50"),
    ([TEXTS, record("Note", text="string")], "Note", {"text": "x"}, False, {"Note": {"text": "x"}}),
    ([TEXTS, "string", "bytes"], "bytes", b"\0\0\0", True, {".bytes": "AAAA"}),
    ([TEXTS, "string", "bytes"], "map", {"bytes": "AAAA"}, True, {"bytes": "AAAA"}),
    ([TEXTS, "string"], "map", {".string": "x"}, False, {"map": {".string": "x"}}),
]


def test_branch_is_named_only_where_the_value_does_not_tell_it():
    for union, name, value, tells, shown in BRANCHES:
        schema = field_of(union)
        payload = schema.encode({"a": (name, value)})
        assert schema.read_branches(payload) == {"a": (name, value)}
        assert schema.read(payload) == {"a": value if tells else (name, value)}
        assert schema.decode(payload) == {"a": shown}
        assert schema.encode(schema.read(payload)) == payload
        assert schema.encode(load_json(json_text(schema.decode(payload)))) == payload


def test_value_takes_the_branch_that_keeps_it():
    fine = time(1, 2, 3, 4)
    for union, value, name in [
        (["double", "long"], ODD, "long"),
        (["float", "int"], (1 << 24) + 1, "int"),
        (["float", "double"], 0.5, "double"),
        (["float", decimal(9, 2)], 0.1, "bytes"),
        (["double", decimal(30, 20)], load_json("1.234567890123456789"), "bytes"),
        ([DATE, MILLIS], NOON, "long"),
        ([logical("int", "time-millis"), logical("long", "time-micros")], fine, "long"),
        ([record("A", v="float"), record("B", v="double")], {"v": 0.1}, "B"),
        ([PAID, REFUNDED], {"cents": 5}, "Paid"),
    ]:
        schema = field_of(union)
        assert schema.read_branches(schema.encode({"a": value}))["a"].name == name


def test_stated_type_keeps_its_rounding():
    for kind, value, kept in [
        (["null", "float", "string"], 0.1, 0.10000000149011612),
        (["long", "double"], load_json("1.234567890123456789"), 1.2345678901234568),
        ("double", ODD, float(ODD)),
        (MILLIS, NOON + timedelta(microseconds=999), NOON),
        (DATE, NOON, date(2026, 1, 31)),
        (decimal(3, 0), load_json("1e2"), 100),
    ]:
        schema = field_of(kind)
        assert schema.read(schema.encode({"a": value})) == {"a": kept}


def test_value_that_would_change_is_refused():
    berlin = timezone(timedelta(hours=1))
    for kind, value, problem in [
        (["long", "double"], (1 << 64) + 1, "does not fit long, and double would round"),
        (["double", decimal(9, 2)], Decimal("0.123"), "does not fit decimal"),
        ("double", load_json("1e400"), "out of the range"),
        (logical("long", "local-timestamp-micros"), NOON.astimezone(berlin), "has a time zone"),
        (logical("int", "time-millis"), "12:00:00+01:00", "has a time zone"),
    ]:
        with pytest.raises(SchemaMismatch, match=f"^a: .*{problem}"):
            field_of(kind).encode({"a": value})


def test_default_takes_the_first_branch():
    schema = field_of((["double", "long"], {"default": 5}))
    assert schema.read_branches(schema.encode({})) == {"a": ("double", 5.0)}


def test_value_beyond_python_leaves_its_neighbours_alone():
    fields = record(end=MILLIS, start=MILLIS, price=decimal(9, 2), at=logical("int", "time-millis"))
    schema = schema_of("AVRO", fields)
    value = {"end": (1 << 63) - 1, "start": NOON, "price": Decimal("12.34"), "at": -1}
    assert schema.read(schema.encode(value)) == value


def test_decimal_keeps_its_digits():
    alone = schema_of("AVRO", decimal(50, 2))
    text = "1234567890" * 4 + ".12"
    assert alone.decode(alone.encode(text)) == text
    fixed = field_of(decimal(2, 1) | {"type": "fixed", "name": "F", "size": 2})
    assert fixed.decode((12345).to_bytes(2)) == {"a": "1234.5"}


def test_nested_twins_take_linear_time():
    second = record("B", next=["null", "A", "B"], at=MILLIS)
    schema = schema_of("AVRO", record("A", next=["null", "A", second], at=MILLIS))
    value = None
    for _ in range(40):
        value = {"next": value, "at": "2026-01-31T12:00:00Z"}
    payload = schema.encode(value)
    assert schema.encode(schema.decode(payload)) == payload


def test_imported_union_may_repeat_a_type():
    schema = parse(SchemaSource("AVRO", json.dumps(["long", MILLIS])), lenient=True)
    assert schema.read_branches(b"\0\2") == ("long", 1)
    assert schema.read_branches(b"\2\0") == ("long", datetime(1970, 1, 1, tzinfo=UTC))


def test_json_schema_keeps_every_digit():
    schema = schema_of("JSON", {"items": {"type": "number", "minimum": 0.1, "multipleOf": 0.5}})
    text = "[0.5,1.50000000000000000001,9007199254740993.0,18446744073709551617]"
    assert schema.encode(load_json(text)) == text.encode()
    assert json_text(schema.decode(text.encode()), (",", ":")) == text
    assert json_text(schema.decode(b'{"a": [1e400, 1.10]}')) == '{"a": [1E+400, 1.1]}'
    with pytest.raises(SchemaMismatch, match="not of type 'integer'"):
        schema_of("JSON", {"type": "integer"}).encode(load_json("9007199254740993.5"))


NUMBERS = """syntax = "proto3";
import "google/protobuf/struct.proto";
import "google/protobuf/wrappers.proto";
message M {
  int64 long_id = 1; float f = 2; double d = 3; bytes b = 4; E e = 5; string s = 6;
  google.protobuf.Int64Value w = 7; google.protobuf.Value v = 8; map<int32, M> m = 9;
  enum E { A = 0; B = 1; }
}"""


def test_protobuf_reads_numbers_exactly():
    schema = schema_of("PROTOBUF", NUMBERS)
    line = '{"longId": 9007199254740993.0, "w": "9007199254740993e0", "v": 0.10000000000000000001}'
    message = schema.read(schema.encode(load_json(line)))
    assert (message.long_id, message.w.value, message.v.number_value) == (ODD, ODD, 0.1)


def test_protobuf_refuses_what_its_library_would_change():
    schema = schema_of("PROTOBUF", NUMBERS)
    for line, field in [
        ('{"long_id": 1.234567890123457e18}', "long_id"),
        ('{"long_id": "9007199254740993.5"}', "long_id"),
        ('{"long_id": 1, "longId": 2}', "longId"),
        ('{"f": "1e39"}', "f"),
        ('{"d": 1e400}', "d"),
        ('{"d": true}', "d"),
        ('{"m": {"1": {"b": "not base64!"}}}', "m.b"),
        ('{"m": {"1": {}, "01": {}}}', "m"),
        ('{"m": {"1": ""}}', "m"),
        ('{"e": 1.5}', "e"),
        ('{"s": 0.10000000000000000001}', "s"),
    ]:
        with pytest.raises(SchemaMismatch, match=f"^{field}: "):
            schema.encode(load_json(line))


def test_protobuf_string_that_is_not_utf8_has_no_json():
    with pytest.raises(SchemaMismatch, match="name is not UTF-8"):
        schema_of("PROTOBUF", "message M { optional string name = 1; }").decode(b"\0\n\1\xff")


def test_protobuf_reads_into_a_generated_class():
    schema = schema_of("PROTOBUF", "package google.protobuf; message Field {} message Enum {}")
    message = Field(name="a", number=7)
    assert schema.read(schema.encode(message), Field) == message
    with pytest.raises(SchemaMismatch, match=r"it is google\.protobuf\.Enum, not .*Field"):
        schema.read(schema.encode(Enum()), Field)
    with pytest.raises(SchemaMismatch, match=r"it is no google\.protobuf\.Field"):
        schema.read(schema.encode(message)[:-1], Field)
    with pytest.raises(SchemaMismatch, match="the schema has no message"):
        schema.encode(Type())


def test_protobuf_message_is_named_where_its_fields_do_not_tell_it():
    messages = {"Paid": "cents", "Refunded": "cents", "Shipped": "parcel"}
    text = "".join(f"message {name} {{ int32 {field} = 1; }}" for name, field in messages.items())
    schema = schema_of("PROTOBUF", f'syntax = "proto3"; {text}')
    paid, refunded, shipped = (schema.encode({}, name) for name in messages)
    assert schema.decode(paid) == {"cents": 0}
    assert schema.decode(shipped) == {"parcel": 0}
    assert schema.decode(refunded) == {"@type": "type.googleapis.com/Refunded", "cents": 0}
    assert schema.encode(schema.decode(refunded)) == refunded
    with pytest.raises(SchemaMismatch, match="it is Refunded, not Paid"):
        schema.encode(schema.decode(refunded), "Paid")


@pytest.mark.parametrize(
    ("kind", "fitting", "refused"),
    [
        ("int", [-(1 << 31), (1 << 31) - 1], [-(1 << 31) - 1, 1 << 31, True, 1.0, "1"]),
        ("long", [-(1 << 63), (1 << 63) - 1], [-(1 << 63) - 1, 1 << 63]),
        ("string", ["", "Zürich", "é\n"], ["é\ud800", 0, b""]),
        ("boolean", [False, True], [0, "true"]),
        ("double", [0.1, 0], [True, []]),
        ("float", [0.5], [1e39]),
        ("bytes", [b"\xff"], [0]),
    ],
)
@pytest.mark.parametrize("is_optional", [False, True])
def test_primitive_takes_only_its_values(kind, fitting, refused, is_optional):
    schema = field_of(["null", kind] if is_optional else kind)
    assert [schema.read(schema.encode({"a": value}))["a"] for value in fitting] == fitting
    for value in refused if is_optional else [*refused, None]:
        with pytest.raises(SchemaMismatch, match=r"^a: "):
            schema.encode({"a": value})
