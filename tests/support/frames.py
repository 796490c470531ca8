"""Examples and expected rows for the tests of data frames."""

import math
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import count
from typing import Any

from distlog import NULL, Record, SyncClient

NAMES = (f"topic-{number}" for number in count())


def topic_with(log: SyncClient, values: list[bytes | None], partition_count: int = 1) -> str:
    log.create_topic(topic := next(NAMES), partition_count=partition_count)
    with log.producer(topic) as producer:
        for number, value in enumerate(values):
            producer.produce(value, key=b"%d" % number)
    return topic


def avro_record(name: str, /, **fields: Any) -> dict[str, Any]:
    listed = [{"name": each, "type": kind} for each, kind in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


def protobuf_file(messages: str) -> str:
    known = ("timestamp", "duration", "wrappers", "field_mask", "struct", "any")
    imports = "".join(f'import "google/protobuf/{each}.proto"; ' for each in known)
    return f'syntax = "proto3"; {imports}{messages}'


def row_of(record: Record) -> dict[str, Any]:
    return {
        "_partition": record.partition,
        "_offset": record.offset,
        "_timestamp": datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=record.timestamp_ms),
        "_key": record.key,
        "_headers": [
            {"name": name, "value": None if each is NULL else each} for name, each in record.headers
        ],
        "_value": None if record.is_null else record.value,
    }


def frame_of_every_type() -> Any:
    import pyarrow as pa

    columns = [
        (pa.int64(), 2**63 - 1, -(2**63)),
        (pa.uint64(), 2**64 - 1, 0),
        (pa.int8(), -128, 1),
        (pa.float64(), 5e-324, 0.1),
        (pa.float32(), 0.1, 3.0),
        (pa.float64(), math.inf, -0.0),
        (pa.string(), "é\n\0", ""),
        (pa.bool_(), True, False),
        (pa.timestamp("ns", "Europe/Berlin"), 1_700_000_000_123_456_789, -1),
        (pa.timestamp("us"), datetime(9999, 12, 31), 0),
        (pa.date32(), date(1, 1, 1), 0),
        (pa.time64("ns"), time(23, 59, 59), 1),
        (pa.duration("ns"), -(2**62), 1),
        (pa.decimal128(38, 10), Decimal("1234567890123456789012345678.0123456789"), Decimal(0)),
        (pa.binary(), b"\xff", b""),
        (pa.list_(pa.struct([("day", pa.date32())])), [{"day": 1}, None, {}], []),
        (pa.map_(pa.string(), pa.int64()), [("a", 1)], []),
        (pa.map_(pa.int32(), pa.map_(pa.date32(), pa.bool_())), [(-1, [(0, True)])], []),
    ]
    return pa.table(
        {
            f"c{number}": pa.array([one, None, other], kind)
            for number, (kind, one, other) in enumerate(columns)
        }
    )
