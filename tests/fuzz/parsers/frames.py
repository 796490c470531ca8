"""Parsers of scans, exports and Parquet files.  Functions import Arrow themselves: that takes long."""

from __future__ import annotations

import os
from argparse import Namespace
from functools import partial
from itertools import islice
from operator import eq
from typing import Any

from distlog import Batch
from distlog.cli.records.export import columns_of
from distlog.cli.records.export_files import parse_settings
from distlog.cli.records.parquet_records import parquet_records
from distlog.client.records import structured
from distlog.errors import AnswerInvalid, ConfigurationInvalid, InvalidRequest
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.schemas.source import Schema
from distlog.schemas.wire import frame
from tests.fuzz.parsers.parser import Parser, changed_bytes, json_field, text_field
from tests.support.frames import frame_of_every_type, row_of
from tests.support.record_batches import ENCODERS, InputRecord, encoded
from tests.unit.schemas.samples import SAMPLES, schema_of

STRUCTURED = structured(b"v" * 130, b"key", [("name", b"1"), ("", b"")])
# Enough records for the path with NumPy.
RECORD_COUNT = 40
COLUMNS = (
    "price=decimal(10, 2)",
    "at=timestamp[ms, tz=UTC]",
    'o={"a":["int8"],"m":["map","json"]}',
)
SETTINGS = b'{"cluster_id":"c","format":"json","starts":[0,7],"columns":{"a":"int64","o":{"l":["date32[day]"]}}}'


def raw_table(values: list[bytes], headers: Any = ()) -> Any:
    import pyarrow as pa

    from distlog.client.frames.columns import RAW

    return pa.Table.from_pylist([{"_value": each, "_headers": headers} for each in values], RAW)


def scan_json(good: bytes, types: bytes, value: bytes) -> None:
    """Arrow's parser and Python's must agree, and the value must not move its neighbours."""
    from distlog.client.frames.column_types import TYPES_HEADER, inferred_fields
    from distlog.client.frames.decoding import FieldDecoder

    raw = raw_table([good, value, good], [(TYPES_HEADER, types)])
    decoder = FieldDecoder(inferred_fields(raw), is_inferred=True)
    fast, slow = decoder.json_table(raw), decoder.object_table(raw, decoder.loaded)
    fast.validate(full=True)
    if slow["_error"][1].is_valid and not fast["_error"][1].is_valid:
        # Arrow takes a few more forms of a value.
        fast, slow = fast.take([0, 2]), slow.take([0, 2])
    for one, other in zip(fast.columns, slow.columns, strict=True):
        # NaN equals nothing.
        assert one.equals(other) or one.to_string() == other.to_string()


def scan_registered(schema: Schema, good: bytes, value: bytes) -> None:
    from distlog.client.frames import registered
    from distlog.client.frames.decoding import FieldDecoder

    def load(_row: int, each: bytes) -> Any:
        return registered._object(*registered._payload({1: schema}, each, ()))

    decoder = FieldDecoder(registered._fields(schema, good), is_inferred=True)
    found = decoder.object_table(raw_table([value, frame(1, good)]), load)
    found.validate(full=True)
    assert not found["_error"][1].is_valid


def scan_block(block: Block, frames: bytes) -> None:
    """A scan must give the records that `consume` gives."""
    from distlog.client.frames.columns import TableBuilder

    wanted = range(RECORD_COUNT - 2, RECORD_COUNT)
    batch = Batch("", 0, RECORD_COUNT, block.attributes, 1, 0, memoryview(frames), wanted)
    builder = TableBuilder(0)
    assert not list(builder.add(batch))
    found = builder.take()
    found.validate(full=True)
    records = list(batch.records())
    assert found["_timestamp"].cast("int64").fill_null(-1).to_pylist() == [
        each.timestamp_ms for each in records
    ]
    # A damaged time may be beyond the years of `datetime`.
    for row, record in zip(found.drop_columns("_timestamp").to_pylist(), records, strict=True):
        assert row.items() <= row_of(record._replace(timestamp_ms=0)).items()


def scan_structured(record: bytes) -> None:
    block = Block.from_records([*[STRUCTURED] * (RECORD_COUNT - 1), record], ATTRIBUTE_STRUCTURED)
    scan_block(block, block.frames)


def parquet_file(table: Any) -> bytes:
    """Return a file without compression and checksums, so that a change reaches the values."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    sink = pa.BufferOutputStream()
    pq.write_table(table, sink, compression="none", write_statistics=False)
    return bytes(sink.getvalue())


def read_parquet(data: bytes) -> None:
    flags = Namespace(file="", keep=(), key=None, key_column=None, header=[], encoders={})
    with open(os.memfd_create("parquet"), "wb", buffering=0) as file:
        file.write(data)
        # A small file may validly hold billions of rows.
        list(islice(parquet_records(file.fileno(), flags), 10))


def frame_parsers() -> list[Parser[Any]]:
    from distlog.client.frames.writing import json_encoding

    whole = frame_of_every_type()
    tables = [whole.select([name]) for name in whole.column_names]
    examples = [json_encoding(each.to_batches()[0]) for each in tables]
    values, types = [each[0] for each, _ in examples], [each[0][1] for _, each in examples]

    def like(known: list[bytes], data: bytes) -> int:
        """Return the place of the example from which `data` was probably made."""
        return max(range(len(known)), key=lambda at: sum(map(eq, known[at], data)))

    def scan_value(value: bytes) -> None:
        scan_json(values[at := like(values, value)], types[at], value)

    def scan_types(header: bytes) -> None:
        scan_json(values[at := like(types, header)], header, values[at])

    records = [InputRecord(each, b"k", b"value", [("h", b"1")]) for each in range(RECORD_COUNT)]
    kafka = Block.from_kafka(encoded(ENCODERS["kafka-python"], records, 0))
    exported = raw_table([b"v"], [("h", b"1")]).drop_columns("_timestamp")
    files = list(map(parquet_file, [*tables, exported]))
    found: list[Parser[Any]] = [
        Parser("JSON value in a scan", values, scan_value, (), json_field, 10),
        Parser("header with types", types, scan_types, (), json_field, 10),
        Parser("structured record in a scan", [STRUCTURED], scan_structured, (), changed_bytes, 10),
        Parser("Kafka batch in a scan", [bytes(kafka.frames)], partial(scan_block, kafka), (AnswerInvalid,), changed_bytes, 10),
        Parser("Parquet file", files, read_parquet, (InvalidRequest,), changed_bytes, 5),
        Parser("settings of an export", [SETTINGS], parse_settings, (ValueError,), json_field, 5),
        Parser("--column", COLUMNS, lambda text: columns_of([text]), (ConfigurationInvalid,), text_field('=(), "[]'), 5),
    ]  # fmt: skip
    for kind in ("AVRO", "PROTOBUF"):
        schema = schema_of(kind, SAMPLES[kind][0])
        good = schema.encode(SAMPLES[kind][1])
        scan = partial(scan_registered, schema, good)
        found.append(
            Parser(f"{kind} record in a scan", [frame(1, good)], scan, (), changed_bytes, 10)
        )
    return found
