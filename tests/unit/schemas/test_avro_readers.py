"""Real readers read old records with each new Avro schema that the registry accepts.

Each value must arrive as it was written, except for the promotions that Avro defines.
"""

import io
import json
import shutil
import struct
import subprocess
from decimal import Decimal
from pathlib import Path
from random import Random

import fastavro
import pytest

from distlog.schemas.avro.names import branch_name, kind_of
from distlog.schemas.avro.values import Branch
from tests.support.paths import ROOT
from tests.unit.schemas.pairs import compatible_pairs
from tests.unit.schemas.samples import decimal, enum, record, schema_of

JARS = ROOT / ".venv" / "java-avro"
PROGRAM = Path(__file__).parent / "java" / "Resolve.java"
needs_java = pytest.mark.skipif(
    not (shutil.which("javac") and JARS.is_dir()),
    reason="there is no JDK here, or there are no jars of Avro: make java-avro",
)
# Bytes are UTF-8, also those of a decimal: only then do the rules let a string read them.
SCALARS = {
    "null": None,
    "boolean": True,
    "int": -(1 << 24) - 1,
    "long": (1 << 53) + 1,
    "float": 0.5,
    "double": 0.1,
    "string": "ü",
    "bytes": b"b",
}
UNSCALED = b"\x04\x52"


def avro_type(source, name="R", depth=0):
    parts = [source.fork() for _ in range(3)]
    nested = ["array", "map", "union", "union", "twins", "record"] * 2 if depth < 3 else []
    kind = source.choice([*SCALARS, "enum", "fixed", "decimal", *nested]) if depth else "record"
    if kind == "record":
        renaming = source.choice([{}, {"name": f"{name}2", "aliases": [name]}] if depth else [{}])
        return record(name, **avro_fields(parts, name, depth)) | renaming
    if kind == "twins":
        names = [f"{space}.{name}" for space in source.choice(["pq", "pq", "qp", "pr", "q"])]
        make = source.choice([small_record, small_record, small_enum])
        return [make(part, each) for part, each in zip(parts, names, strict=False)]
    if kind == "union":
        branches = [avro_type(part, f"{name}{n}", depth + 1) for n, part in enumerate(parts[:2])]
        price = [decimal(9, parts[2].choice([2, 4])), "string"]
        return source.choice([branches, branches, price])
    if kind in ("array", "map"):
        attribute = "items" if kind == "array" else "values"
        return {"type": kind, attribute: avro_type(parts[0], name, depth + 1)}
    if kind == "enum":
        symbols = source.choice(["A", "AB", "BAC"])
        return enum(*symbols, name=name, **source.choice([{}, {"default": "A"}]))
    if kind == "decimal":
        return decimal(source.choice([6, 9]), source.choice([2, 4]))
    return {"type": kind, "name": name, "size": source.choice([1, 2])} if kind == "fixed" else kind


def avro_fields(parts, name, depth):
    fields = {}
    for letter, part in zip("abc", parts, strict=True):
        inner = avro_type(part.fork(), name + letter, depth + 1)
        optional = ["null", *inner] if isinstance(inner, list) else ["null", inner]
        shapes = [
            {letter: inner},
            {letter: (optional, {"default": None})},
            {letter * 2: (inner, {"aliases": [letter]})},
            {letter: ["null", "R"]},
            {},
        ]
        fields |= part.choice(shapes)
    return fields


def small_record(source, name):
    extra = source.choice([{}, {}, {"y": "long"}, {"y": ("long", {"default": 0})}])
    return record(name, x="long", **extra)


def small_enum(source, name):
    return enum(*source.choice(["A", "A", "AB"]), name=name)


def definition(schema, parsed):
    return parsed.types.get(schema, schema) if isinstance(schema, str) else schema


def avro_value(schema, parsed, source, depth=0):
    """Return a value in which each union has a `Branch`."""
    schema = definition(schema, parsed)
    kind = kind_of(schema)
    if kind == "union":
        branch = schema[0] if depth > 3 else source.choice(schema)
        value = avro_value(branch, parsed, source, depth + 1)
        return None if value is None else Branch(branch_name(branch), value)
    if kind == "record":
        return {f["name"]: avro_value(f["type"], parsed, source, depth) for f in schema["fields"]}
    if kind == "array":
        return [avro_value(schema["items"], parsed, source, depth)]
    if kind == "map":
        return {"k": avro_value(schema["values"], parsed, source, depth)}
    if isinstance(schema, str):
        return SCALARS[schema]
    if kind == "bytes":
        return Decimal(int.from_bytes(UNSCALED)).scaleb(-schema["scale"])
    return source.choice(schema["symbols"]) if kind == "enum" else b"f" * schema["size"]


def records(seed, pair_count):
    """Yield the reader, the writer, a value and its payload."""
    source = Random(seed)
    for _, _, reader, writer in compatible_pairs("AVRO", avro_type, seed, pair_count):
        for _ in range(6):
            value = avro_value(writer.resolved, writer, source)
            yield reader, writer, value, writer.encode(value)


def promotions(written):
    """Return all that a scalar may become."""
    if type(written) is int:
        return [written, float(written), struct.unpack("f", struct.pack("f", written))[0]]
    if isinstance(written, Decimal):
        # A reader without the logical type sees the bytes.
        return [written, UNSCALED, UNSCALED.decode()]
    if isinstance(written, str | bytes):
        data = written.encode() if isinstance(written, str) else written
        return [data, data.decode()]
    return [written]


def has_arrived(read, written, schema, reader):
    """Tell whether a reader has kept a value.  schema: the reader's type at this place."""
    schema = definition(schema, reader)
    kind = kind_of(schema)
    if kind == "union":
        return any(has_arrived(*each, reader) for each in branches(read, written, schema))
    if isinstance(written, Branch):
        written = written.value
    if kind == "record":
        return type(read) is dict and has_fields(read, written, schema, reader)
    if kind == "array":
        return type(read) is list and has_arrived(*read, *written, schema["items"], reader)
    if kind == "map":
        is_map = type(read) is dict and list(read) == ["k"]
        return is_map and has_arrived(read["k"], written["k"], schema["values"], reader)
    if kind == "enum":
        return read == (written if written in schema["symbols"] else schema.get("default"))
    if isinstance(schema, dict) and kind == "bytes":
        return has_decimal(read, written, schema["scale"])
    return type(read) is type(SCALARS.get(kind, b"")) and read in promotions(written)


def branches(read, written, union):
    """Return the value and the type for each branch that a reader may have taken."""
    if not isinstance(read, Branch):
        return [(read, written, each) for each in union]
    named = {branch_name(each): each for each in union}
    # A record or an enum must stay in the branch of its name.
    if isinstance(written, Branch) and written.name in named.keys() - SCALARS.keys():
        return [(read.value, written, named[read.name])] if read.name == written.name else []
    return [(read.value, written, named[read.name])]


def has_fields(read, written, schema, reader):
    if set(read) != {field["name"] for field in schema["fields"]}:
        return False
    for field in schema["fields"]:
        names = [each for each in (field["name"], *field.get("aliases", ())) if each in written]
        if names and not has_arrived(read[field["name"]], written[names[0]], field["type"], reader):
            return False
        if not names and read[field["name"]] != field.get("default", "none"):
            return False
    return True


def has_decimal(read, written, scale):
    if type(read) is bytes:
        read = Decimal(int.from_bytes(read, signed=True)).scaleb(-scale)
    if isinstance(written, str | bytes):
        # Avro ignores logical types here, so plain bytes get the reader's scale.
        written = Decimal(int.from_bytes(promotions(written)[0], signed=True)).scaleb(-scale)
    return read == written


def for_fastavro(schema, reader):
    """Return a schema in which each later twin of the reader has a short name of its own.

    fastavro compares only short names, so it reads q.R as an earlier p.R even if neither changed.
    """
    # Without logical types, because fastavro would take a decimal's scale from the writer.
    text = json.dumps(schema.resolved).replace('"logicalType"', '"ignored"')
    seen = set()
    for name in reader.types:
        short_name = name.rpartition(".")[2]
        if short_name in seen:
            text = text.replace(f'"{name}"', f'"{name.replace(".", "_")}"')
        seen.add(short_name)
    return json.loads(text)


@pytest.mark.slow
@pytest.mark.seeds(40, sample=1)
def test_fastavro_reads_old_records(seed):
    for reader, writer, value, payload in records(seed, 40):
        old = for_fastavro(writer, reader)
        new = for_fastavro(reader, reader)
        read = fastavro.schemaless_reader(io.BytesIO(payload), old, new)
        assert has_arrived(read, value, reader.resolved, reader), (writer.text, reader.text)


def resolved_by_java(lines):
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{JARS}/*", str(PROGRAM)]
    text = "".join("\t".join(each) + "\n" for each in lines)
    done = subprocess.run(
        command, input=text, capture_output=True, text=True, timeout=300, check=True
    )
    return done.stdout.splitlines()


@needs_java
@pytest.mark.slow
def test_java_reads_old_records():
    found = list(records(1, 200))
    lines = [(writer.text, reader.text, payload.hex()) for reader, writer, _, payload in found]
    for (reader, writer, value, _), result in zip(found, resolved_by_java(lines), strict=True):
        assert not result.startswith("!"), (result, writer.text, reader.text)
        read = reader.read_branches(bytes.fromhex(result))
        assert has_arrived(read, value, reader.resolved, reader), (writer.text, reader.text)


@needs_java
@pytest.mark.slow
def test_java_refuses_the_same_field_names():
    names = ["a", "_1", "größe", "名前", "a٣", "٣a", "1a", "a-b", "a b", "a.b", "$a", "", "a²"]
    names += ["e\u0301", "\U00020000", "\u2167"]
    documents = [record(**{name: "null"}) for name in names]
    results = resolved_by_java((json.dumps(each), json.dumps(each), "") for each in documents)
    for document, result in zip(documents, results, strict=True):
        invalid = schema_of("AVRO", document, lenient=True).invalid_field_names(
            with_references=False
        )
        assert bool(invalid) == result.startswith("!"), (document, result)
