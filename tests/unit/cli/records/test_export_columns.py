"""The columns of an export: changed types, hidden names, and exports that 0.4.0 began."""

import json
import runpy
from datetime import UTC, datetime, timedelta

import pytest

from distlog import Client
from distlog.errors import InvalidRequest
from tests.support.exports import run_export, run_produce
from tests.support.frames import avro_record, protobuf_file
from tests.support.grpc_server import serve
from tests.support.paths import ROOT
from tests.support.release_data import unpack


def query(directory, columns):
    import duckdb

    files = f"read_parquet('{directory}/*/*/*.parquet', union_by_name = true)"
    return duckdb.sql(f"select {columns} from {files} order by _offset").fetchall()


async def append_with_schema(server, schema, value):
    async with Client(f"127.0.0.1:{server.port}") as client:
        if isinstance(schema, str):
            text = protobuf_file(f"message M {{ {schema} x = 1; }}")
            encode = await client.encoder("default-value", text, schema_type="PROTOBUF")
        else:
            encode = await client.encoder("default-value", json.dumps(avro_record("R", x=schema)))
        await client.produce(encode({"x": value}))


@pytest.mark.slow
def test_changed_type_goes_on_and_is_read_as_the_manual_says(tmp_path, monkeypatch):
    async def body(server):
        await server.node.append(b'{"zip":10115,"amount":1}')
        await run_export(server, "lake", "--format", "json")
        await server.node.append(b'{"zip":"01067","amount":2}')
        await run_export(server, "lake")
        await server.node.append(b'{"zip":"01069","amount":0.5,"new":true}')
        summary = await run_export(server, "lake")
        (tmp_path / "lake" / summary.url.split("/")[-2]).rename("lake/orders-7")

    monkeypatch.chdir(tmp_path)
    serve(body)
    monkeypatch.setattr("sys.argv", ["read_export.py", "lake/orders-7"])
    found = runpy.run_path(str(ROOT / "examples" / "read_export.py"))
    rows = [("10115", 1, None), ("01067", 2, None), ("01069", 0.5, True)]
    assert found["in_duckdb"].select("zip, amount, new").fetchall() == rows
    assert found["in_polars"].select("zip", "amount", "new").collect().rows() == rows
    assert found["in_pandas"]["zip"].dropna().tolist() == [10115, "01067", "01069"]
    assert found["in_pandas"]["amount"].tolist() == [1, 2, 0.5]


def test_type_that_readers_cannot_mix_gets_a_new_column(tmp_path, capsys):
    async def body(server):
        await server.node.append(b'{"tag":"a","tag_":1}')
        await run_export(server, str(tmp_path), "--format", "json")
        await server.node.append(b'{"tag":["b"],"tag_":2}')
        await run_export(server, str(tmp_path))
        flags = ("--column", 'tag=["string"]')
        for value in (b'{"tag":["c"],"tag_":3}', b'{"tag":["d"],"tag__":4}'):
            await server.node.append(value)
            await run_export(server, str(tmp_path), *flags)
        assert capsys.readouterr().err.count("in the column 'tag__'") == 1

    serve(body)
    assert query(tmp_path, "tag, tag_, tag__, tag___") == [
        ("a", 1, None, None),
        ('["b"]', 2, None, None),
        (None, 3, ["c"], None),
        (None, None, ["d"], 4),
    ]


def test_durations_keep_the_unit_of_their_column(tmp_path):
    import pyarrow as pa

    async def body(server):
        async with Client(f"127.0.0.1:{server.port}") as client:
            for unit in ("ms", "ns"):
                waits = pa.array([timedelta(seconds=1.5)], pa.duration(unit))
                await client.write_frame("", pa.table({"wait": waits}))
                await run_export(server, str(tmp_path), "--format", "json")

    serve(body)
    assert query(tmp_path, "wait") == [(1500,), (1500,)]


def test_finer_duration_gets_a_new_column(tmp_path):
    import pyarrow as pa

    async def body(server):
        async with Client(f"127.0.0.1:{server.port}") as client:
            for unit in ("ms", "ns"):
                await client.write_frame("", pa.table({"wait": pa.array([7], pa.duration(unit))}))
                await run_export(server, str(tmp_path), "--format", "json")

    serve(body)
    assert query(tmp_path, "wait, wait_") == [(7, None), (None, 7)]


def test_field_named_partition_is_read_and_produced(tmp_path):
    value = b'{"Partition":"/dev/sda1"}'

    async def body(server):
        await server.node.append(value)
        await run_export(server, str(tmp_path), "--format", "json")
        refused = await run_produce(server, str(tmp_path))
        assert "--keep none" in refused.error
        await run_produce(server, str(tmp_path), "--keep=none")
        async with Client(f"127.0.0.1:{server.port}") as client:
            assert [each.value async for each in client.consume(end="latest")] == [value] * 2

    serve(body)
    assert query(tmp_path, "partition_, partition") == [("/dev/sda1", 0)]


def test_field_named_like_an_own_column_is_exported(tmp_path):
    async def body(server):
        await server.node.append(b'{"_key":1,"_timestamp":"noon"}')
        await run_export(server, str(tmp_path), "--format", "json")
        await server.node.append(b'{"_key":"a","_error":true}')
        await run_export(server, str(tmp_path))
        await server.node.append(b'{"_key":"b"}')
        await run_export(server, str(tmp_path))

    serve(body)
    assert query(tmp_path, "_key_, _timestamp_, _error_") == [
        ("1", "noon", None),
        ("a", None, True),
        ("b", None, None),
    ]


def test_range_index_of_a_parquet_file_is_produced(tmp_path):
    import pandas as pd

    pd.DataFrame({"n": [1, 2]}, pd.RangeIndex(5, 9, 2, name="id")).to_parquet(tmp_path / "file")

    async def body(server):
        await run_produce(server, str(tmp_path / "file"), "--key-column", "id")
        async with Client(f"127.0.0.1:{server.port}") as client:
            records = [(each.key, each.value) async for each in client.consume(end="latest")]
        assert records == [(b"5", b'{"n":1,"id":5}'), (b"7", b'{"n":2,"id":7}')]

    serve(body)


def test_unreachable_file_of_a_directory_is_named(tmp_path):
    import pandas as pd

    pd.DataFrame({"n": [1]}).to_parquet(tmp_path / "first.parquet")
    (tmp_path / "second.parquet").symlink_to("unmounted")

    async def body(server):
        summary = await run_produce(server, str(tmp_path))
        assert "second.parquet cannot be read" in str(summary.error)
        assert summary.records == 0

    serve(body)


def test_file_ends_at_the_limit_of_column_chunks(tmp_path, monkeypatch):
    monkeypatch.setattr("distlog.client.frames.decoding.CELL_COUNT_MAX", 1)
    monkeypatch.setattr("distlog.cli.records.exporter.BUFFERED_SIZE_MAX", 0)
    monkeypatch.setattr("distlog.cli.records.exporter.COLUMN_CHUNK_COUNT_MAX", 20)

    async def body(server):
        await server.node.append(*[b'{"n":1}'] * 6)
        assert (await run_export(server, str(tmp_path), "--format", "json")).files == 2

    serve(body)


NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
PAID, REFUNDED = (avro_record(name, amount="long") for name in ("Paid", "Refunded"))
DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 64, "scale": 2}
# 0.4.0 has exported one record for each row: its schema, its value, and the flags of the command.
EQUAL_ROWS = {
    "timestamp": ("google.protobuf.Timestamp", NOON.isoformat()),
    "duration": ("google.protobuf.Duration", "1.5s"),
    "string-value": ("google.protobuf.StringValue", "a"),
    "int-map": ("map<int32, string>", {"1": "a"}),
    "mixed-union": (["string", PAID], {"amount": 5}),
    "nanos": ({"type": "long", "logicalType": "timestamp-nanos"}, 5),
    "decimal": (DECIMAL, "19.99"),
}
CHANGED_MEANINGS = {
    "partition": (None, b'{"partition":"a"}'),
    "chosen-timestamp": (*EQUAL_ROWS["timestamp"], "--column=x=timestamp[us, tz=UTC]"),
    "int-value": ("google.protobuf.Int64Value", 5),
    "bool-map": ("map<bool, string>", {"true": "a"}),
    "record-union": ([PAID, REFUNDED], ("Refunded", {"amount": 5})),
}
TYPED_VALUE = b'{"at":1000,"blob":"YQ==","n":1}'
OLD_EXPORTS = {
    **EQUAL_ROWS,
    **CHANGED_MEANINGS,
    "chosen-types": (None, TYPED_VALUE, "--column=at=timestamp[ms]", "--column=blob=binary"),
    "nulls": (None, b'{"id":1,"coupon":null,"ids":[]}'),
}


async def append(server, schema, value):
    await (append_with_schema(server, schema, value) if schema else server.node.append(value))


def continue_old_export(name, directory, *flags, next_value=None):
    """Append the record that 0.4.0 has exported, and another one.  Then export the second."""
    schema, value, *_ = OLD_EXPORTS[name]
    lake = unpack("0.4.0", "exports", directory, name)

    async def body(server):
        await append(server, schema, value)
        await append(server, schema, next_value or value)
        await run_export(server, str(lake), *flags)

    serve(body)
    return lake


@pytest.mark.slow
def test_export_of_0_4_0_goes_on_with_its_chosen_types(tmp_path):
    lake = continue_old_export("chosen-types", tmp_path)
    assert query(lake, '"at", blob, n') == [(datetime(1970, 1, 1, 0, 0, 1), b"a", 1)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("name", EQUAL_ROWS)
def test_export_of_0_4_0_goes_on_with_equal_rows(tmp_path, name):
    old, new = (table["x"] for table in tables_of(continue_old_export(name, tmp_path)))
    assert old.null_count == 0
    assert new.equals(old)


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGED_MEANINGS)
def test_export_of_0_4_0_stops_at_a_changed_meaning(tmp_path, name):
    schema, _, *flags = CHANGED_MEANINGS[name]
    column = "x" if schema else "partition"
    with pytest.raises(InvalidRequest, match=f"column '{column}' .*: export to another place"):
        continue_old_export(name, tmp_path, *flags)
    assert len(list(tmp_path.rglob("*.parquet"))) == 1


def tables_of(directory):
    import pyarrow.parquet as pq

    return [pq.ParquetFile(path).read() for path in sorted(directory.rglob("*.parquet"))]


def export_one_by_one(directory, *values):
    async def body(server):
        for value in values:
            await server.node.append(json.dumps(value).encode())
            assert (await run_export(server, str(directory), "--format", "json")).errors == 0

    serve(body)


def test_no_column_has_the_type_null(tmp_path):
    first = {
        "coupon": None,
        "tags": [],
        "home": {"city": "Ulm", "zip": None, "more": {}},
        "gift": {"note": None},
        "lines": [{"count": 1, "color": None}, None],
        "holes": [[None], []],
    }
    later = {"coupon": 5, "tags": ["red"], "home": {"zip": 89073}, "gift": {"note": "hi"}}
    export_one_by_one(tmp_path, first, later)
    tables = tables_of(tmp_path)
    assert not any("null" in str(column.type) for table in tables for column in table.schema)
    (row,) = tables[0].to_pylist()
    assert {name: value for name, value in row.items() if name[0] != "_"} == {
        "tags": [],
        "home": {"city": "Ulm", "more": "{}"},
        "gift": {"note": None},
        "lines": [{"count": 1}, None],
        "holes": [[None], []],
    }
    assert query(tmp_path, "coupon, tags, home.zip, gift.note") == [
        (None, [], None, None),
        (5, ["red"], 89073, "hi"),
    ]


@pytest.mark.parametrize(
    ("values", "columns", "rows"),
    [
        ([3, "4.50", 5, True, {"a": 1}], "x", ["3", "4.50", "5", "true", '{"a":1}']),
        (["tea", 5, "milk"], "x", ["tea", "5", "milk"]),
        ([0.5, 2**60 + 1], "x", ["0.5", str(2**60 + 1)]),
        ([[1], [2, "a"]], "x", [["1"], ["2", "a"]]),
        ([[{"a": 1}], [{"a": "b"}]], "x", [[{"a": "1"}], [{"a": "b"}]]),
        ([[1], 2, [3]], "coalesce(x_, x::json)", ["[1]", "2", "[3]"]),
        ([{"a": 1}, "", {"a": 2}], "coalesce(x_, x::json)", ['{"a":1}', '""', '{"a":2}']),
    ],
    ids=["number", "text", "float", "list", "nested", "no list", "no object"],
)
def test_changed_field_keeps_its_value(tmp_path, values, columns, rows):
    export_one_by_one(tmp_path, *({"x": each} for each in values))
    assert [each for (each,) in query(tmp_path, columns)] == rows


def test_mixed_types_take_one_file_and_are_restored(tmp_path):
    kinds = [1, "a", 0.5, True, [1, "b"], {"c": [2]}, None, "1"]
    documents = [{"x": one, "y": {"z": other}} for one in kinds for other in kinds]

    async def body(server):
        await server.node.append(*(json.dumps(each).encode() for each in documents))
        summary = await run_export(server, str(tmp_path), "--format", "json")
        assert (summary.files, summary.errors) == (1, 0)
        (path,) = tmp_path.rglob("*.parquet")
        for name in (path, path.copy(tmp_path / "renamed")):
            assert (await run_produce(server, str(name), "--keep=none")).error is None
        async with Client(f"127.0.0.1:{server.port}") as client:
            values = [json.loads(each.value) async for each in client.consume(end="latest")]
        assert values == documents * 3

    serve(body)


def test_chosen_type_and_unreadable_value_change_no_column(tmp_path):
    values = b'{"n":1,"l":["a"]}', b'{"n":"n/a","l":["\\ud800"]}'

    async def body(server):
        await server.node.append(*values)
        flags = ("--format", "json", "--column", "n=int64")
        assert (await run_export(server, str(tmp_path), *flags)).errors == 1

    serve(body)
    assert query(tmp_path, "n, l, _value") == [(1, ["a"], None), (None, None, values[1])]


def test_changed_field_of_a_schema_keeps_its_value(tmp_path):
    async def body(server):
        await append_with_schema(server, {"type": "long"}, 3)
        await run_export(server, str(tmp_path), "--format", "registry")
        async with Client(f"127.0.0.1:{server.port}") as client:
            encode = await client.encoder("other", json.dumps(avro_record("R", x="string")))
            await client.produce(encode({"x": "4.50"}))
        assert (await run_export(server, str(tmp_path))).errors == 0

    serve(body)
    assert query(tmp_path, "x") == [("3",), ("4.50",)]


def test_wrong_guess_gives_a_new_column(tmp_path, capsys):
    export_one_by_one(tmp_path, {"ids": []}, {"ids": [7]}, {"ids": [0.5]})
    assert query(tmp_path, "ids, ids_") == [([], None), (None, [7]), (None, [0.5])]
    assert capsys.readouterr().err.count("in the column 'ids_'") == 1


def test_chosen_type_replaces_a_guess_in_a_new_column(tmp_path):
    async def body(server):
        await server.node.append(b'{"ids":[]}')
        await run_export(server, str(tmp_path), "--format", "json")
        await server.node.append(b'{"ids":[7]}')
        await run_export(server, str(tmp_path), "--column", 'ids=["int8"]')

    serve(body)
    assert query(tmp_path, "ids, ids_") == [([], None), (None, [7])]


def test_null_columns_of_0_4_0_get_their_types(tmp_path):
    lake = continue_old_export("nulls", tmp_path, next_value=b'{"id":2,"coupon":5,"ids":[7]}')
    assert query(lake, "id, coupon, ids") == [(1, None, []), (2, 5, [7])]
