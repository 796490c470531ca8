"""Loads of schemas and data frames."""

import io
import json
import sys
from functools import partial
from typing import Any

import fastavro
import jsonschema
import polars
from google.protobuf.type_pb2 import Field

from benchmarks.survey.workbench import Load, Workbench, flush, new_name, orders

TYPES = {
    "id": ("long", "integer"),
    "customer": ("string", "string"),
    "city": ("string", "string"),
    "total": ("double", "number"),
    "paid": ("boolean", "boolean"),
    "note": ("string", "string"),
}
AVRO = {
    "type": "record",
    "name": "Order",
    "fields": [{"name": name, "type": avro} for name, (avro, _) in TYPES.items()],
}
JSON_SCHEMA = {
    "type": "object",
    "properties": {name: {"type": kind} for name, (_, kind) in TYPES.items()},
    "required": list(TYPES),
}
# Confluent's wire format begins with a zero byte and the schema's id.
PREFIX = bytes(5)
POLARS = "Polars and confluent-kafka"


def round_trip(w: Workbench, count: int, *, schema: Any, schema_type: str) -> None:
    encode = w.log.encoder(f"{schema_type}-value", schema, schema_type=schema_type)
    values = messages(count) if schema_type == "PROTOBUF" else orders(count)
    into = Field if schema_type == "PROTOBUF" else None
    with w.timed():
        for value in values:
            w.log.decode(encode(value), into=into)


def round_trip_by_fastavro(w: Workbench, count: int) -> None:
    schema = fastavro.parse_schema(AVRO)
    values = orders(count)
    with w.timed():
        for value in values:
            from_avro(to_avro(value, schema), schema)


def to_avro(value: object, schema: Any) -> bytes:
    output = io.BytesIO()
    output.write(PREFIX)
    fastavro.schemaless_writer(output, schema, value)
    return output.getvalue()


def from_avro(data: bytes, schema: Any) -> Any:
    return fastavro.schemaless_reader(io.BytesIO(data[len(PREFIX) :]), schema)


def round_trip_by_jsonschema(w: Workbench, count: int) -> None:
    validator = jsonschema.Draft7Validator(JSON_SCHEMA)
    values = orders(count)
    with w.timed():
        for value in values:
            validator.validate(value)
            json.loads((PREFIX + json.dumps(value).encode())[len(PREFIX) :])


def round_trip_by_protobuf(w: Workbench, count: int) -> None:
    values = messages(count)
    with w.timed():
        for value in values:
            Field.FromString((PREFIX + value.SerializeToString())[len(PREFIX) :])


def messages(count: int) -> list[Field]:
    """Return the orders in a generated class that comes with protobuf."""
    return [
        Field(number=order["id"], name=order["customer"], default_value=order["note"])
        for order in orders(count)
    ]


def avro_topic(w: Workbench, count: int) -> str:
    def fill(topic: str) -> None:
        encode = w.log.encoder(f"{topic}-value", AVRO)
        pairs = [(order["customer"].encode(), encode(order)) for order in orders(count)]
        w.kafka_write(topic, pairs)

    return w.topic(f"avro-{count}", fill)


def scan_avro(w: Workbench, count: int) -> None:
    topic = avro_topic(w, count)
    with w.timed():
        assert len(polars.DataFrame(w.log.scan(topic, format="registry"))) == count


def scan_avro_by_confluent(w: Workbench, count: int) -> None:
    topic = avro_topic(w, count)
    schema = fastavro.parse_schema(AVRO)
    with w.timed():
        polars.DataFrame([from_avro(each.value(), schema) for each in w.kafka_read(topic, count)])


def frame_of(count: int) -> polars.DataFrame:
    times = polars.from_epoch(polars.col("id") + 1_750_000_000_000, "ms")
    return polars.DataFrame(orders(count)).with_columns(at=times)


def write_frame(w: Workbench, count: int) -> None:
    topic = w.topic("frames")
    frame = frame_of(count)
    with w.timed():
        w.log.write_frame(topic, frame, key="customer", timestamp="at")


def write_frame_by_confluent(w: Workbench, count: int) -> None:
    topic = w.topic("frames")
    frame = frame_of(count)
    producer = w.kafka_producer(topic)
    with w.timed():
        columns = frame.write_ndjson().splitlines(), frame["customer"], frame["at"].dt.epoch("ms")
        for value, key, time_ms in zip(*columns, strict=True):
            producer.produce(topic, value, key, timestamp=time_ms)
        flush(producer)


def export(w: Workbench, count: int) -> None:
    topic = w.kafka_filled(count)
    with w.timed():
        w.distlog("export", topic, w.directory / new_name(), "--format", "json")


def export_by_polars(w: Workbench, count: int) -> None:
    topic = w.kafka_filled(count)
    with w.timed():
        # The command pays for its start too.
        w.run(sys.executable, "-c", "import confluent_kafka, polars")
        lines = b"\n".join(message.value() for message in w.kafka_read(topic, count))
        polars.read_ndjson(lines).write_parquet(w.directory / new_name())


def print_avro(w: Workbench, count: int) -> None:
    topic = avro_topic(w, count)
    with w.timed():
        assert w.distlog("consume", topic, "--decode").count(b"\n") == count


def print_avro_by_fastavro(w: Workbench, count: int) -> None:
    topic = avro_topic(w, count)
    schema = fastavro.parse_schema(AVRO)
    with w.timed(), (w.directory / "output").open("w") as output:
        w.run(sys.executable, "-c", "import confluent_kafka, fastavro")
        for message in w.kafka_read(topic, count):
            print(json.dumps(from_avro(message.value(), schema)), file=output)


SCHEMAS = (
    Load(
        "encode and decode Avro",
        partial(round_trip, schema=AVRO, schema_type="AVRO"),
        "fastavro",
        round_trip_by_fastavro,
        10_000,
    ),
    Load(
        "encode and decode with JSON Schema",
        partial(round_trip, schema=JSON_SCHEMA, schema_type="JSON"),
        "jsonschema",
        round_trip_by_jsonschema,
        3000,
    ),
    Load(
        "encode and decode Protobuf",
        partial(round_trip, schema=Field, schema_type="PROTOBUF"),
        "protobuf",
        round_trip_by_protobuf,
        10_000,
    ),
    Load("`consume --decode`", print_avro, "fastavro", print_avro_by_fastavro, 30_000),
)
FRAMES = (
    Load(
        "`write_frame` with keys and times", write_frame, POLARS, write_frame_by_confluent, 100_000
    ),
    Load("`scan` of Avro", scan_avro, POLARS, scan_avro_by_confluent, 30_000),
    Load("`export` of JSON", export, POLARS, export_by_polars, 100_000),
)
