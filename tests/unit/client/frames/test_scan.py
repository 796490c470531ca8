"""Scans and written frames, judged by `consume`, Polars, pandas and DuckDB.

The tests import these slow libraries themselves.
"""

import asyncio
import json
import math
import subprocess
import sys
from collections.abc import Iterator
from datetime import date, datetime
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID

import pytest

import distlog
from distlog import Client, SyncClient
from distlog.client.records import structured
from distlog.errors import (
    InvalidRequest,
    OffsetOutOfRange,
    ProducerStopped,
    RecordTooLarge,
    TopicNotFound,
)
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from tests.support.frames import frame_of_every_type, row_of, topic_with
from tests.support.gaps import control_batch, numbered_block, sparse_batch
from tests.support.grpc_server import Serving, serve
from tests.support.record_batches import ENCODERS, InputRecord, encoded
from tests.support.running import run_by

DAY_MS = 86_400_000
FIRST_MS = 1_700_000_000_000


def blocks_of_every_kind(source: Random) -> Iterator[Block]:
    def field(*others: None) -> Any:
        return source.choice([b"", b"abc", b"x" * 200, *others])

    def headers(*others: None) -> list[tuple[str, Any]]:
        return [
            (source.choice(["", "h", "é"]), field(*others))
            for _ in range(source.choice([0, 0, 1, 3]))
        ]

    for size in (1, 40):
        yield Block.from_records([field() for _ in range(size)])
        records = [structured(field(), field(None), headers()) for _ in range(size)]
        # Not a message; its fields out of order; a name that is not UTF-8.
        for odd in ([], [b"\xff"], [b"\x1a\1v\x0a\1k"], [b"\x12\3\x0a\1\xff"]):
            yield Block.from_records(records + odd, ATTRIBUTE_STRUCTURED)
        for codec in range(5):
            given = [
                InputRecord(source.randrange(10**12), field(None), field(None), headers(None))
                for _ in range(size)
            ]
            yield Block.from_kafka(encoded(ENCODERS["kafka-python"], given, codec))
    for layout in ("--r-", "xxx", "r-" * 40, "---"):
        yield numbered_block(0, [layout])


def test_scan_equals_consume(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distlog.client.frames.columns.TABLE_COUNT", 100)

    async def body(server: Serving) -> None:
        source = Random(1)
        await server.node.append_blocks(blocks_of_every_kind(source))
        end = server.node.high_watermark()
        async with Client(f"127.0.0.1:{server.port}") as client:
            for first, last in [
                (0, end),
                (5, 5),
                *(sorted(source.sample(range(end), 2)) for _ in range(6)),
            ]:
                expected = [row_of(each) async for each in client.consume(start=first, end=last)]
                scan = await client.scan(start=first, end=last)
                assert [row async for batch in scan for row in batch.to_pylist()] == expected
            whole = await client.scan()
            assert whole.ends == {0: end}
            # The node shares this loop, so the blocking read needs a thread.
            assert len(await asyncio.to_thread(whole.to_arrow)) == 2 * 3 + 41 * 10 + 41

    serve(body)


def test_libraries_read_a_scan_again_and_again(log: SyncClient) -> None:
    import duckdb
    import pandas as pd
    import polars as pl

    values = [b'{"name":"%c","price":%d}' % (b"ab"[each % 2], 2**60 + each) for each in range(100)]
    orders = log.scan(topic := topic_with(log, [*values, b"{}"], 3), format="json")
    log.produce(topic, b'{"name":"later"}')
    found = duckdb.sql("select name, count(*) from orders group by name order by name").fetchall()
    assert found == [("a", 50), ("b", 50), (None, 1)]
    assert pl.DataFrame(orders)["price"].max() == orders.to_pandas()["price"].max() == 2**60 + 99
    if not pd.__version__.startswith("2."):
        assert len(pd.DataFrame.from_arrow(orders)) == 101
    with pytest.raises(TypeError, match="to_pandas"):
        pd.DataFrame(orders)
    assert log.scan(topic, format="json", start=orders.ends).to_arrow()["name"].to_pylist() == [
        "later"
    ]
    log.delete_topic(topic)
    log.create_topic(topic, partition_count=3)
    with pytest.raises(TopicNotFound):
        orders.to_arrow()


def test_bounds(log: SyncClient) -> None:
    topic = topic_with(log, [], 2)
    days = [0, 1, 5, 2, 0, 6]
    for day in days:
        log.produce(topic, b"%d" % day, partition=1, timestamp_ms=FIRST_MS + day * DAY_MS)
    log.produce(topic, b"9", partition=0)

    def found(**bounds: Any) -> list[int]:
        return list(map(int, log.scan(topic, **bounds).to_arrow()["_value"].to_pylist()))

    since = datetime.fromtimestamp(FIRST_MS / 1000 + 1)
    until = FIRST_MS + 5 * DAY_MS
    assert found(since=since, until=until) == [1, 2]
    assert found(since=since, until=until, in_time_order=True) == [1]
    assert found(since=date(1960, 1, 1), limit=3) == [9, 0, 1]
    assert found(partition=1, start=2, end=99) == days[2:]
    assert (found(end={1: 2}), found(limit=0)) == ([0, 1], [])
    with pytest.raises(InvalidRequest, match="2 partitions"):
        found(start=1)
    with pytest.raises(OffsetOutOfRange):
        found(start={0: 5})


def test_latest_by_key_equals_the_table(log: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distlog.client.frames.reading.TABLE_COUNT", 5)
    topic = topic_with(log, [], 3)
    source = Random(2)
    with log.producer(topic) as producer:
        producer.produce(b"no key")
        for number in range(300):
            value = source.choice([None, b"%d" % number])
            key = b"%d" % source.randrange(40)
            producer.produce(
                value,
                key=key,
                partition=source.randrange(3),
                timestamp_ms=FIRST_MS + source.randrange(3),
            )
    rows = log.scan(topic, latest_by_key=True).to_arrow().to_pylist()
    with log.table(topic) as table:
        assert sorted((row["_key"], row["_value"]) for row in rows) == sorted(table.items())


def compacted_block(**values: bytes) -> Block:
    """Return these records by key, behind one that compaction has removed."""
    records = {at: (key.encode(), values[key]) for at, key in enumerate(values, 1)}
    return Block.from_kafka(sparse_batch(records, len(records) + 1))


async def latest_during_writes(
    server: Serving, blocks: Iterator[Block], policy: str = "compact", **bounds: Any
) -> tuple[dict[bytes, bytes], dict[int, int]]:
    """Scan a topic that gets its next block whenever the scan begins to read."""
    from distlog.client.frames.reading import Source

    read = Source.read
    loop = asyncio.get_running_loop()

    async def read_after_a_write(source: Source, extent: Any) -> Any:
        if source.chosen is None and (block := next(blocks, None)):
            write = asyncio.run_coroutine_threadsafe(server.node.append_block(block, "t"), loop)
            await asyncio.wrap_future(write)
        async for table in read(source, extent):
            yield table

    async with Client(f"127.0.0.1:{server.port}") as client:
        await client.create_topic("t", cleanup_policy=policy)
        await server.node.append_block(next(blocks), "t")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Source, "read", read_after_a_write)
            scan = await client.scan("t", latest_by_key=True, **bounds)
        rows = [row async for batch in scan for row in batch.to_pylist()]
        return {row["_key"]: row["_value"] for row in rows}, scan.ends


WHOLE = Block.from_kafka(sparse_batch({0: (b"c", b"3")}, 1))


@run_by(serve)
async def test_latest_by_key_reads_on_behind_compaction(server: Serving) -> None:
    blocks = iter([compacted_block(a=b"1"), compacted_block(b=b"2"), WHOLE, WHOLE])
    found = await latest_during_writes(server, blocks)
    assert found == ({b"a": b"1", b"b": b"2", b"c": b"3"}, {0: 5})


@pytest.mark.parametrize("reason", ["aborted", "end", "policy"])
@run_by(serve)
async def test_latest_by_key_keeps_its_end(server: Serving, *, reason: str) -> None:
    is_aborted = reason == "aborted"
    first = Block.from_kafka(control_batch(2)) if is_aborted else compacted_block(c=b"3")
    policy = "delete" if reason == "policy" else "compact"
    end = 2 if reason == "end" else None
    blocks = iter([first, compacted_block(b=b"2")])
    found = await latest_during_writes(server, blocks, policy, end=end)
    assert found == ({} if is_aborted else {b"c": b"3"}, {0: 2})


@run_by(serve)
async def test_latest_by_key_gives_up_after_ten_rounds(server: Serving) -> None:
    with pytest.raises(InvalidRequest, match="keeps overtaking"):
        await latest_during_writes(server, iter([compacted_block(a=b"1")] * 12))


def test_value_outside_the_sample_raises(log: SyncClient) -> None:
    usual = [b'{"_key":1,"any":{},"price":10}'] * 20
    topic = topic_with(log, [*usual, b'{"price":9.5}', *usual])
    scan = log.scan(topic, format="json", sample_count=8)
    with pytest.raises(InvalidRequest, match=r"offset 20 of .* 'price' .* schema=scan\.schema"):
        scan.to_arrow()
    with pytest.raises(InvalidRequest, match="'price'"):
        log.write_frame(topic_with(log, []), scan)
    table = log.scan(topic, format="json", schema=scan.schema).to_arrow()
    assert table.schema == scan.schema
    assert table["_error"].null_count == 40
    assert [table[name][0].as_py() for name in ("_key_", "any")] == [1, "{}"]
    assert log.scan(topic, format="json").to_arrow()["price"][20].as_py() == 9.5


@pytest.mark.parametrize("odd", [b'{"o":{"new":1}}', b'{"o":{"n":0.5},"new":1}'])
def test_unknown_field_gets_no_advice_that_drops_it(log: SyncClient, odd: bytes) -> None:
    usual = [b'{"o":{"n":1}}'] * 20
    scan = log.scan(topic_with(log, [*usual, odd, *usual]), format="json", sample_count=8)
    with pytest.raises(InvalidRequest, match=r"new'.*sample_count") as raised:
        scan.to_arrow()
    assert "scan.schema" not in str(raised.value)


def test_larger_sample_may_have_more_bytes(
    log: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distlog.client.frames.reading.SAMPLE_SIZE_MAX", 1)
    topic = topic_with(log, [b'{"n":1}'] * 2)
    log.add_partitions(topic, partition_count=2)
    log.produce(topic, b'{"new":1}', partition=1)
    assert "new" not in log.scan(topic, format="json").schema.names
    assert "new" in log.scan(topic, format="json", sample_count=10**8).schema.names


def test_scan_that_skips_rows_has_no_ends(log: SyncClient) -> None:
    topic = topic_with(log, [b"1", b"2"])
    for bounds in {"limit": 1}, {"until": FIRST_MS}, {"end": date(2020, 1, 1)}:
        with pytest.raises(InvalidRequest, match="ends"):
            _ = log.scan(topic, **bounds).ends
    assert log.scan(topic, end=1).ends == {0: 1}
    assert log.scan(topic, until=FIRST_MS, in_time_order=True).ends == {0: 0}


BAD_VALUES = [
    *(
        b"",
        b"{}{}",
        b'{"n":1',
        b'{"s":"}',
        b'{"}',
        b"{}\n{}",
        b"null",
        b"[1]",
        b'{"s":"\xff"}',
        b'{"s":"\\ud800"}',
    ),
    *(
        b'{"n":"1"}',
        b'{"n":1.5}',
        b'{"n":18446744073709551615}',
        b'{"f":9007199254740993}',
        b'{"f":1e999}',
        b"[" * 5000,
    ),
]


@pytest.mark.usefixtures("rows_with_errors")
def test_bad_value_does_not_move_its_neighbours(
    log: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distlog.client.frames.decoding.RUN_COUNT_MIN", 2)
    good = [b'{"n":%d,\n"f":0.5,"s":"2026-01-01"} ' % each for each in range(64)]
    values = [
        *good,
        *BAD_VALUES,
        None,
        b"{}",
        b'{"n":7,"new":1}',
        *(each for bad in BAD_VALUES for each in (bad, good[1])),
        *good,
    ]
    rows = log.scan(topic_with(log, values), format="json", sample_count=40).to_arrow().to_pylist()
    for value, row in zip(values, rows, strict=True):
        if value in good:
            assert row.items() >= {**json.loads(value), "_value": None, "_error": None}.items()
        else:
            assert (row["_value"], row["n"]) == (value, 7 if b"new" in (value or b"") else None)
            assert (row["_error"] is None) == (value in (None, b"{}"))


def test_columns_come_from_both_ends_or_from_the_schema(log: SyncClient) -> None:
    first = b'{"_key":1,"at":1000,"o":{}}'
    last = b'{"big":18446744073709551615,"l":[null,null],"o":{}}'
    topic = topic_with(log, [first] * 30 + [last])
    row = (
        log.scan(topic, format="json", sample_count=8)
        .to_arrow()
        .drop_columns(["_timestamp"])
        .to_pylist()[-1]
    )
    assert list(row.items())[4:] == [
        ("_key_", None),
        ("at", None),
        ("o", "{}"),
        ("big", 2**64 - 1),
        ("l", [None, None]),
        ("_value", None),
        ("_error", None),
    ]
    table = log.scan(topic, format="json", schema={"at": "timestamp[s]"}).to_arrow()
    assert (table["at"][0].as_py(), table["_error"].null_count) == (
        datetime(1970, 1, 1, 0, 16, 40),
        31,
    )
    with pytest.raises(InvalidRequest, match="column 'at'"):
        log.scan(topic, format="json", schema={"at": "moment"})


def test_commit_after_a_written_frame_passes_a_failed_result(log: SyncClient) -> None:
    source = topic_with(log, [b"1", b"2"])
    target = topic_with(log, [])
    closed = log.producer(target)
    closed.close()
    with log.consume(source, group=source, end="latest") as records:
        for _ in records:
            with pytest.raises(ProducerStopped):
                closed.produce(b"first attempt")
            log.write_frame(target, frame_of_every_type())
            records.commit()
    assert log.describe_group(source).partitions[0].offset == 2


def test_every_type_comes_back(log: SyncClient) -> None:
    whole = frame_of_every_type()
    # Alone, most columns are parsed by Arrow.  Together, Python converts them.
    for frame in [whole, *(whole.select([name]) for name in whole.column_names)]:
        topic = topic_with(log, [])
        assert log.write_frame(topic, frame) == 3
        found = log.scan(topic, format="json").to_arrow()
        assert found["_error"].null_count == 3
        assert found.select(frame.column_names).equals(frame)


def test_uuids_and_intervals_are_written(log: SyncClient) -> None:
    import pyarrow as pa

    ids = pa.array([UUID(int=7).bytes, None], pa.uuid())
    waits = pa.array([(0, 1, 5), None], pa.month_day_nano_interval())
    frame = pa.table({"id": ids, "ids": pa.ListArray.from_arrays([0, 2, 2], ids), "wait": waits})
    topic = topic_with(log, [])
    log.write_frame(topic, frame, key="id")
    found = log.scan(topic, format="json").to_arrow()
    text = str(UUID(int=7))
    assert found["_key"].to_pylist() == [text.encode(), None]
    assert found["id"].to_pylist() == [text, None]
    assert found["ids"].to_pylist() == [[text, None], []]
    assert found["wait"][0].value == 86_400 * 10**9 + 5


def test_floats_that_json_lacks_do_not_make_a_column_text(log: SyncClient) -> None:
    import pyarrow as pa

    frame = pa.table({"x": [math.inf, -math.inf, 1.0]})
    log.write_frame(topic := topic_with(log, []), frame)
    assert log.scan(topic, format="json").to_arrow().select(["x"]).equals(frame)


def test_frames_of_libraries_are_written(log: SyncClient) -> None:
    import duckdb
    import pandas as pd
    import polars as pl

    frame = pl.DataFrame({"id": [7, 8], "x": [math.nan, None], "at": [datetime(2024, 1, 1)] * 2})
    log.write_frame(topic := topic_with(log, []), frame, key="id", timestamp="at")
    scan = log.scan(topic, format="json")
    assert pl.DataFrame(scan).select(frame.columns).equals(frame)
    log.write_frame(
        topic,
        pd.DataFrame({"id": pd.Categorical(["a", "b", "c"])}).iloc[[2, 0, 1]].head(1),
        key="id",
    )
    log.write_frame(topic, duckdb.from_arrow(scan).query("rows", "select max(id) as id from rows"))
    first, _, *others = log.consume(topic, end="latest")
    assert (first.key, first.timestamp_ms) == (b"7", 1_704_067_200_000)
    assert first.value == b'{"id":7,"x":"NaN","at":"2024-01-01T00:00:00.000000"}'
    assert [each[1:4] for each in others] == [(b'{"id":"c"}', b"c", ()), (b'{"id":8}', None, ())]


@pytest.mark.parametrize("format", ["raw", "json"])
def test_written_scan_is_a_copy(log: SyncClient, format: Any) -> None:
    topics = topic_with(log, [b'{"n":1}', None, b"bad", b"{}", b""]), topic_with(log, [])
    schema = {"n": "int64"} if format == "json" else None
    log.write_frame(topics[1], log.scan(topics[0], format=format, schema=schema))
    original, copy = (
        [(*each, each.is_null) for each in log.consume(name, end="latest")] for name in topics
    )
    assert copy == original


def test_failed_write_names_the_column_and_the_rows(
    log: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    import pyarrow as pa

    monkeypatch.setattr("distlog.client.frames.writing.RUN_COUNT_MAX", 1)
    topic = topic_with(log, [])
    late = pa.array([0, 10**12], pa.timestamp("s"))
    for column in (late, pa.array([(1, 1, 1)], pa.month_day_nano_interval()), pa.array([{}])):
        with pytest.raises(InvalidRequest, match="column 'bad'"):
            log.write_frame(topic, pa.table({"bad": column}))
    with pytest.raises(InvalidRequest, match="column 'id': is not one of a"):
        log.write_frame(topic, pa.table({"a": [1]}), key="id")
    assert log.describe_topic(topic).record_count == 0
    with pytest.raises(RecordTooLarge, match="the first 1 rows are in the log"):
        log.write_frame(topic, pa.table({"a": ["", "x" * (2 << 20)]}))
    monkeypatch.setattr("distlog.client.frames.calls.CHECKED_SIZE", 0)
    with pytest.raises(InvalidRequest, match=r"column 'bad'.*the first 1 rows are in the log"):
        log.write_frame(topic, pa.table({"bad": late}))


async def test_scan_never_blocks_the_loop_of_its_log(tmp_path: Any) -> None:
    async with distlog.open(tmp_path, durability="os") as embedded:
        await embedded.produce(b"1")
        scan = await embedded.scan()
        with pytest.raises(InvalidRequest, match="async for"):
            scan.to_arrow()
        assert await embedded.write_frame("", scan) == 1
    with pytest.raises(InvalidRequest, match="closed"):
        await asyncio.to_thread(scan.to_arrow)


def test_without_arrow_the_error_says_what_to_install() -> None:
    program = (
        "import sys; sys.modules['pyarrow'] = None; import distlog; "
        "distlog.SyncClient('127.0.0.1:1').scan()"
    )
    finished = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert "which is not installed: pip install pyarrow\n" in finished.stderr


ORDER = {
    "type": "record",
    "name": "Order",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {
            "name": "price",
            "type": [
                "null",
                {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
            ],
        },
        {"name": "weights", "type": {"type": "map", "values": "double"}},
        {"name": "parent", "type": ["null", "Order"], "default": None},
    ],
}


def test_avro_comes_back_in_all_versions(log: SyncClient) -> None:
    import pyarrow as pa

    topic = topic_with(log, [b"plain", b"\0\0\0\7\7", None])
    log.register_schema(f"{topic}-value", json.dumps(ORDER), schema_type="AVRO")
    frame = pa.table({
        "id": [2**63 - 1, 0],
        "at": pa.array([FIRST_MS, -1], pa.timestamp("ms", "UTC")),
        "price": pa.array([Decimal("1.50"), None], pa.decimal128(9, 2)),
        "weights": pa.array([[("a", math.inf)], []], pa.map_(pa.string(), pa.float64())),
    })  # fmt: skip
    log.write_frame(topic, frame, format="registry")
    for number, column in (
        (0, pa.array([None, 1])),
        (1, pa.array([1, 0], pa.timestamp("us", "UTC"))),
    ):
        name = frame.column_names[number]
        with pytest.raises(InvalidRequest, match=f"column '{name}'"):
            log.write_frame(topic, frame.set_column(number, name, column), format="registry")
    newer = {
        **ORDER,
        "fields": [
            {"name": "id", "type": "long"},
            {"name": "note", "type": "string", "default": ""},
        ],
    }
    log.register_schema(f"{topic}-value", json.dumps(newer), schema_type="AVRO")
    log.write_frame(topic, pa.table({"id": [1], "note": ["new"]}), format="registry")
    scan = log.scan(topic, format="registry")
    with pytest.raises(InvalidRequest, match="refers to no registered schema"):
        scan.to_arrow()
    found = log.scan(topic, format="registry", schema=scan.schema).to_arrow()
    assert found.select(frame.column_names).slice(3, 2).equals(frame)
    assert found["note"].to_pylist() == [None] * 5 + ["new"]
    assert [each is None for each in found["_error"].to_pylist()] == [False, False] + [True] * 4


PROTO = """syntax = "proto3"; import "google/protobuf/timestamp.proto";
message Order {
  enum State { NEW = 0; PAID = 1; }
  message Line { optional int32 count = 1; Line next = 2; }
  uint64 id = 1; google.protobuf.Timestamp at = 2; State state = 3; \
repeated Line lines = 4; map<string, double> weights = 5;
}"""


@pytest.mark.parametrize(
    ("text", "schema_type"),
    [(PROTO, "PROTOBUF"), ('{"properties": {"id": {"type": "integer"}}}', "JSON")],
    ids=["PROTOBUF", "JSON"],
)
def test_other_schemas_come_back(log: SyncClient, text: str, schema_type: str) -> None:
    import pyarrow as pa

    topic = topic_with(log, [])
    log.register_schema(f"{topic}-value", text, schema_type=schema_type)
    line = pa.struct([("count", pa.int32()), ("next", pa.string())])
    frame = pa.table({
        "id": pa.array([2**64 - 1, 0], pa.uint64()),
        "at": pa.array([1_700_000_000_123_456_789, None], pa.timestamp("ns", "UTC")),
        "state": ["PAID", "NEW"],
        "lines": pa.array([[{"count": 0}, {}], []], pa.list_(line)),
        "weights": pa.array([[("a", -math.inf)], []], pa.map_(pa.string(), pa.float64())),
    })  # fmt: skip
    log.write_frame(topic, frame, format="registry")
    with pytest.raises(InvalidRequest, match="column 'id'"):
        log.write_frame(topic, pa.table({"id": [1, None]}), format="registry")
    assert log.scan(topic, format="registry").to_arrow().select(frame.column_names).equals(frame)


def test_value_without_a_schema_is_encoded_or_refused(log: SyncClient) -> None:
    source = topic_with(log, [b'{"id":7}', None])
    target = topic_with(log, [])
    log.register_schema(f"{target}-value", json.dumps({**ORDER, "fields": ORDER["fields"][:1]}))
    for topic in (source, target):
        log.write_frame(target, log.scan(topic), format="registry")
    for bad in (b"bad", b'{"id":"7"}'):
        with pytest.raises(InvalidRequest, match="column '_value'"):
            log.write_frame(target, log.scan(topic_with(log, [bad])), format="registry")
    assert log.scan(target, format="registry").to_arrow()["id"].to_pylist() == [7, None] * 2


def test_written_scan_forgets_the_schema_in_its_headers(log: SyncClient) -> None:
    topics = topic_with(log, []), topic_with(log, [])
    old, _ = (
        log.register_schema(
            f"{topic}-value", json.dumps({**ORDER, "fields": [{"name": "id", "type": kind}]})
        )
        for topic, kind in zip(topics, ("int", "long"), strict=True)
    )
    log.produce(topics[0], b"\x0e", headers={"__value_schema_id": b"\1" + UUID(old.guid).bytes})
    log.write_frame(topics[1], log.scan(topics[0], format="registry"), format="registry")
    assert log.scan(topics[1], format="registry").to_arrow()["id"].to_pylist() == [7]


@pytest.mark.parametrize(
    "value", ["['1'::bit]", "{'a': [1::uhugeint]}", "map {1: '12:00:00+02'::timetz}", "1::variant"]
)
def test_types_that_duckdb_would_change_are_refused(log: SyncClient, value: str) -> None:
    import duckdb

    with pytest.raises(InvalidRequest, match=r"column 'c': .* DuckDB would"):
        log.write_frame(topic_with(log, []), duckdb.sql(f"select {value} as c"))


def test_texts_of_polars_are_written_beside_a_tombstone(log: SyncClient) -> None:
    import polars as pl

    values = [b'{"s":"a","l":["b"]}', None, b'{"s":"c","l":[]}', b'{"s":"d","l":[null]}']
    frame = pl.DataFrame(log.scan(topic_with(log, values), format="json"))
    log.write_frame(copy := topic_with(log, []), frame)
    assert log.scan(copy).to_arrow()["_value"].to_pylist() == values


def test_key_of_a_time_has_no_unit_and_no_zone(log: SyncClient) -> None:
    import pyarrow as pa

    for kinds, expected in (
        (
            [pa.timestamp("ms"), pa.timestamp("ns")],
            ["1970-01-01 00:00:10", "1970-01-01 00:00:00.5"],
        ),
        (
            [pa.timestamp("ms", "Asia/Tokyo"), pa.timestamp("us", "Etc/UTC")],
            ["1970-01-01 00:00:10Z", "1970-01-01 00:00:00.5Z"],
        ),
        ([pa.time32("ms"), pa.time64("ns")], ["00:00:10", "00:00:00.5"]),
        ([pa.duration("ms"), pa.duration("us")], ["10000000000", "500000000"]),
    ):
        topic = topic_with(log, [])
        for kind in kinds:
            times = pa.array([10_000, 500, None], kinds[0]).cast(kind)
            log.write_frame(topic, pa.table({"at": times}), key="at")
        keys = log.scan(topic).to_arrow()["_key"].cast(pa.string()).to_pylist()
        assert keys == [*expected, None] * 2
