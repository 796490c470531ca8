"""If two random schemas are called compatible, the reader reads random values of the writer.

The libraries judge.  `test_avro_readers.py` does this for Avro.
"""

from random import Random

import jsonschema
import pytest
from google.protobuf.message_factory import GetMessageClass

from tests.unit.schemas.pairs import compatible_pairs

PROTO_TYPES = [
    "int32",
    "uint64",
    "bool",
    "sint32",
    "sint64",
    "fixed32",
    "sfixed32",
    "double",
    "string",
    "bytes",
    "M",
    "N",
    "E",
]


def proto_file(source):
    messages = []
    for name in "MN":
        plain = []
        shared = []
        for number in (1, 2, 3):
            field = (
                f"{source.choice(PROTO_TYPES)} f{number} = "
                f"{source.choice([number] * 5 + [number + 3])};"
            )
            label = source.choice(
                ["optional", "optional", "repeated", "oneof", "oneof", "absent", "required"]
            )
            if label == "oneof":
                shared.append(field)
            elif label != "absent" and not (label == "required" and field[0] in "MN"):
                plain.append(f"{label} {field}")
        oneof = f"oneof o {{ {' '.join(shared)} }}" if shared else ""
        messages.append(f"message {name} {{ {' '.join(plain)} {oneof} }}")
    return (
        f'syntax = "proto2"; {" ".join(messages)} enum E {{ A = 0; B = 1; '
        f"{source.choice(['', 'C = 2;'])} }}"
    )


def filled(message, source, depth=0):
    for field in message.DESCRIPTOR.fields:
        if not field.is_required and (depth > 2 or source.random() < 0.3):
            continue
        if field.message_type is not None:
            inner = getattr(message, field.name)
            filled(inner.add() if field.is_repeated else inner, source, depth + 1)
            continue
        value = {field.TYPE_STRING: "ü", field.TYPE_BYTES: b"b", field.TYPE_BOOL: True}.get(
            field.type, 1
        )
        if field.is_repeated:
            getattr(message, field.name).append(value)
        else:
            setattr(message, field.name, value)
    return message


def assert_nothing_lost(read, written):
    """Each field that both sides know has arrived, under its number or its name."""
    assert read.IsInitialized()
    arrived = {field.number: value for field, value in read.ListFields()}
    for field, value in written.ListFields():
        own = read.DESCRIPTOR.fields_by_number.get(
            field.number
        ) or read.DESCRIPTOR.fields_by_name.get(field.name)
        if own is None:
            continue
        last = value[-1] if field.is_repeated else value
        got = arrived[own.number][-1] if own.is_repeated else arrived[own.number]
        if own.message_type is not None:
            assert_nothing_lost(got, last)
        elif not isinstance(got, str | bytes):
            assert got == last


@pytest.mark.seeds(40, sample=1)
def test_protobuf_reader_reads_values_of_writer(seed):
    source = Random(seed)
    for _, _, reader, writer in compatible_pairs("PROTOBUF", proto_file, seed, 20):
        for _ in range(10):
            written = filled(GetMessageClass(writer.file.message_types_by_name["M"])(), source)
            assert_nothing_lost(reader.read(writer.encode(written)), written)


ATOMS = [None, True, False, 0, 1, 2, 3, -1, 1.5, "", "a", "ab", "b"]


def json_schema(source, depth=0):
    def inner():
        return (
            json_schema(part.fork(), depth + 1)
            if depth < 2
            else part.choice([True, False, {"type": "integer"}])
        )

    def property_schema():
        return part.choice([inner(), inner(), {"$ref": "#"}])

    keywords = {
        "type": lambda: part.choice(
            [
                "object",
                "array",
                "string",
                "integer",
                "number",
                ["null", "string"],
                ["object", "integer"],
            ]
        ),
        "properties": lambda: {name: property_schema() for name in part.choice(["a", "b", "ab"])},
        "patternProperties": lambda: {part.choice(["^a", "b"]): inner()},
        "required": lambda: list(part.choice(["a", "b", "ab"])),
        "dependentRequired": lambda: {"a": list(part.choice(["b", "bc"]))},
        "dependentSchemas": lambda: {"a": inner()},
        "enum": lambda: [part.choice(ATOMS), part.choice(ATOMS)],
        "pattern": lambda: part.choice(["a", "b"]),
        "uniqueItems": lambda: part.choice([True, False]),
        **dict.fromkeys(
            (
                "additionalProperties",
                "items",
                "not",
                "contains",
                "if",
                "then",
                "unevaluatedProperties",
            ),
            inner,
        ),
        **dict.fromkeys(
            ("anyOf", "oneOf", "allOf", "prefixItems"),
            lambda: [inner() for _ in range(part.choice([1, 2, 2]))],
        ),
        **dict.fromkeys(
            (
                "minimum",
                "exclusiveMaximum",
                "multipleOf",
                "maxLength",
                "minItems",
                "maxItems",
                "minProperties",
                "maxProperties",
            ),
            lambda: part.choice([1, 2, 3]),
        ),
    }
    schema = {}
    for _ in range(3):
        part = source.fork()
        if keyword := part.choice([*keywords, *["type", "properties", "", ""] * 4]):
            schema[keyword] = keywords[keyword]()
    return schema


def json_value(source, depth=0):
    kind = source.random() if depth < 2 else 0
    if kind < 0.4:
        return source.choice(ATOMS)
    if kind < 0.6:
        return [json_value(source, depth + 1) for _ in range(source.randrange(4))]
    return {
        name: json_value(source, depth + 1)
        for name in source.sample(["a", "b", "ab", "c"], source.randrange(4))
    }


@pytest.mark.slow
@pytest.mark.seeds(100, sample=1)
def test_json_reader_accepts_values_of_writer(seed):
    source = Random(seed)
    values = ATOMS + [json_value(source) for _ in range(80)]
    for reader, writer, _, _ in compatible_pairs("JSON", json_schema, seed, 40):
        read, written = map(jsonschema.Draft202012Validator, (reader, writer))
        for value in filter(written.is_valid, values):
            assert read.is_valid(value), (reader, writer, value)
