"""Programs and commands that use schemas, beside Confluent's serializers at a real node."""

import asyncio
import io
import json
import re
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.rpc.context.attribute_context_pb2 import AttributeContext

from distlog import Client, Record, SchemaReference, SyncClient
from distlog.cli.admin import schema
from distlog.cli.records import consume, produce
from distlog.errors import ConfigurationInvalid, SchemaMismatch
from tests.support.commands import parsed
from tests.support.grpc_server import serve
from tests.support.process_cluster import ProcessCluster
from tests.unit.schemas.samples import AVRO, JSON, PROTO3, SAMPLES, record

ORDER = SAMPLES["AVRO"][1] | {
    "at": datetime(2026, 1, 31, tzinfo=UTC),
    "lines": [{"price": Decimal("-1.50"), "weight": 0.1}],
    # The text is no symbol of the union's enum, because fastavro would then choose that branch.
    "tags": {"a": None, "b": b"b", "c": "text"},
    "code": b"ab",
}
REQUEST = AttributeContext.Request(id="7", time={"seconds": 5})


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    cluster = ProcessCluster(tmp_path_factory.mktemp("schemas"), ["n1"])
    try:
        cluster.serve_console()
        cluster.start_missing()
        with SyncClient(cluster["n1"].address) as client:
            for topic in ("orders", "table", "copy", "nulls", "guids", *SAMPLES):
                client.create_topic(topic)
        yield cluster["n1"]
    finally:
        cluster.close()


@pytest.fixture
def log(node):
    with SyncClient(node.address) as client:
        yield client


def arguments(module, node, *words):
    return parsed(module, None, *map(str, words), "--server", node.address)


def test_bytes_are_those_of_confluents_serializers(node, log):
    registry = SchemaRegistryClient({"url": node.console_url})
    avro = AvroDeserializer(registry)
    kind = type(REQUEST)
    for topic, value, options, serializer, deserializer in (
        ("avro", ORDER, {"schema": AVRO}, AvroSerializer(registry, json.dumps(AVRO)), avro),
        ("bytes", b"raw", {"schema": '"bytes"'}, AvroSerializer(registry, '"bytes"'), avro),
        (
            "json",
            SAMPLES["JSON"][1],
            {"schema": JSON, "schema_type": "JSON"},
            JSONSerializer(json.dumps(JSON), registry),
            JSONDeserializer(None, schema_registry_client=registry),
        ),
        (
            "proto",
            REQUEST,
            {"schema": kind},
            ProtobufSerializer(kind, registry),
            ProtobufDeserializer(kind),
        ),
    ):
        context = SerializationContext(topic, MessageField.VALUE, [])
        ours = log.encoder(f"{topic}-value", **options)(value)
        theirs = serializer(value, context)
        assert ours == theirs
        assert (
            deserializer(ours, context)
            == log.decode(theirs, into=kind if topic == "proto" else None)
            == value
        )
    with pytest.raises(SchemaMismatch, match=r"\.Request, not .*\.Peer"):
        log.decode(theirs, into=AttributeContext.Peer)
    context = SerializationContext("proto", MessageField.KEY, [])
    key = ProtobufSerializer(kind, registry, {"schema.id.serializer": header_schema_id_serializer})(
        REQUEST, context
    )
    assert log.decode(Record(0, b"", key, tuple(context.headers), 0), key=True).id == "7"


async def test_async_client_decodes_keys_and_tombstones(node):
    async with Client(node.address) as client:
        encode = await client.encoder("table-key", '"long"')
        await client.produce("table", None, key=encode(5))
        async with client.consume("table", end="latest") as records:
            (found,) = [each async for each in records]
        assert (await client.decode(found, key=True), await client.decode(found)) == (5, None)
        with pytest.raises(SchemaMismatch, match="refers to no schema"):
            await client.decode(b"plain")


@pytest.mark.parametrize("kind", SAMPLES)
def test_commands_write_and_read_json_lines(kind, node, tmp_path, capsys):
    document, value = SAMPLES[kind]
    subject = f"{kind}-value"
    file = tmp_path / "schema"
    lines = tmp_path / "lines"
    file.write_text(document if kind == "PROTOBUF" else json.dumps(document), "utf-16")
    lines.write_text(f"k|{json.dumps(value)}\n\nk|{json.dumps(value | {'lines': 1})}\n")
    assert schema.run(arguments(schema, node, "register", subject, file)) == 0
    assert (
        produce.run(
            arguments(produce, node, lines, "-t", kind, "--schema", subject, "--key-separator", "|")
        )
        == 1
    )
    assert f"line 3 does not fit version 1 of {subject}: lines: " in capsys.readouterr().err
    for flags in ((), ("--last", 1), ("--group", "g"), ("--json",)):
        output = io.BytesIO()
        asyncio.run(consume.consume(arguments(consume, node, kind, "--decode", *flags), output))
        found = json.loads(output.getvalue())
        assert (found["value"] if "--json" in flags else found) == value
    lines.write_bytes(output.getvalue())
    assert (
        produce.run(
            arguments(
                produce,
                node,
                lines,
                "-t",
                "copy",
                "--format=json",
                "--keep=none",
                "--schema",
                subject,
            )
        )
        == 0
    )


def test_undecodable_records_stay_raw(node, log, capsysbinary):
    good = log.encoder("nulls-value", {"type": "array", "items": "null"})([None])
    values = [b"plain", good[:5] + b"\x80\xb4\x89\x13\0", b"\0\x7f\0\0\0"]
    with log.producer("nulls") as producer:
        producer.produce_many([*values, good])
    assert consume.run(arguments(consume, node, "nulls", "--decode", "--count", 1)) == 0
    assert capsysbinary.readouterr() == (b"plain\n", b"")
    assert consume.run(arguments(consume, node, "nulls", "--decode")) == 1
    printed = capsysbinary.readouterr()
    assert printed.out.splitlines() == [*values, b"[null]"]
    assert b"value at offset 1 of partition 0 is not decoded: its 5 bytes expand" in printed.err


def test_encoded_copy_loses_the_header_of_its_old_schema(node, log, tmp_path):
    log.register_schema("guids-value", '"long"')
    header = {"name": "__value_schema_id", "value": "\1" + "g" * 16}
    (lines := tmp_path / "lines").write_text(json.dumps({"value": 7, "headers": [header]}))
    flags = ("-t", "guids", "--format", "json", "--schema", "guids-value")
    assert produce.run(arguments(produce, node, lines, *flags)) == 0
    assert [log.decode(each) for each in log.consume("guids", end="latest")] == [7]


def test_parquet_rows_get_the_schema(node, log, tmp_path, capsys):
    import pyarrow as pa
    import pyarrow.parquet as pq

    log.create_topic("rows")
    log.register_schema("rows-value", json.dumps(record(a="int")))
    flags = arguments(
        produce, node, file := tmp_path / "rows", "-t", "rows", "--schema", "rows-value"
    )
    for column, code in (([1, 2], 0), ([1 << 40], 1)):
        pq.write_table(pa.table({"a": column}), file)
        assert produce.run(flags) == code
    assert "column 'a'" in capsys.readouterr().err
    assert [log.decode(each) for each in log.consume("rows", end="latest")] == [{"a": 1}, {"a": 2}]


def test_check_names_the_field(node, log, tmp_path, capsys):
    log.register_schema("checked", json.dumps(record()))
    (file := tmp_path / "a.avsc").write_text(json.dumps(record(a="int")))
    assert schema.run(arguments(schema, node, "check", "checked", file)) == 1
    assert "R.a: the writer does not have this field" in capsys.readouterr().err
    for words in (
        ("configure", "checked", "--compatibility", "forward"),
        ("check", "checked", file),
        ("list",),
        ("show", "checked"),
    ):
        assert schema.run(arguments(schema, node, *words)) == 0
    assert re.search(
        r'checked +1 +1 +\d+ +FORWARD +READWRITE.*"name": "R"', capsys.readouterr().out, re.S
    )


def test_shown_schema_is_the_registered_one(node, log, capsys):
    document = record(a=("string", {"default": "a  \x9b\u2028\xa0ü"}))
    log.register_schema("shown", json.dumps(document))
    assert schema.run(arguments(schema, node, "show", "shown")) == 0
    assert capsys.readouterr().out == json.dumps(document, indent=2).replace("\\u00fc", "ü") + "\n"


def test_import_keeps_ids_references_and_deletions(node, log, capsys):
    log.register_schema("z/base.proto", PROTO3, schema_type="PROTOBUF")
    user = 'import "base.proto"; message M { optional shop.Order order = 1; }'
    references = [SchemaReference("base.proto", "z/base.proto", 1)]
    written = log.encoder("a user", user, schema_type="PROTOBUF", references=references)(
        {"order": {"card": "c"}}
    )
    log.register_schema(
        "a user", f"{user} message N {{}}", schema_type="PROTOBUF", references=references
    )
    log.delete_schemas("a user", 1)
    log.configure_schemas("a user", compatibility="NONE")
    expected = log.list_schemas()

    async def body(server):
        address = f"127.0.0.1:{server.port}"
        for _ in range(2):
            assert (
                await schema.act(
                    parsed(schema, None, "import", node.console_url, "--server", address)
                )
                == 0
            )
        async with Client(address) as client:
            assert await client.list_schemas() == expected
            assert (await client.decode(written)).order.card == "c"
        with pytest.raises(ConfigurationInvalid, match="status 404"):
            await schema.act(
                parsed(schema, None, "import", f"{node.console_url}/v1/x", "--server", address)
            )

    serve(body)
    assert capsys.readouterr().out.splitlines()[-1].startswith("imported 0 versions")
