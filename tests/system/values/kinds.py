"""Types with extreme values, their spellings in each format, and what counts as the same value.

Nothing here uses distlog: the oracle is the value that was drawn.
"""

import base64
import json
import math
import re
import struct
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Context, Decimal
from typing import Any
from uuid import UUID

import pyarrow as pa

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
SECOND = 10**9
NANOSECONDS = {"s": SECOND, "ms": 10**6, "us": 1000, "ns": 1}
YEAR_1 = -62_135_596_800 * SECOND
YEAR_10000 = 253_402_300_800 * SECOND
ODD = (1 << 53) + 1


@dataclass(frozen=True)
class Instant:
    ns: int


@dataclass(frozen=True)
class Span:
    ns: int


@dataclass(frozen=True)
class Event:
    """One of two records with the same fields."""

    name: str
    cents: int


@dataclass(frozen=True)
class Kind:
    """A type.  None: that format has no such type."""

    values: list[Any]
    arrow: Any
    avro: Any = None
    protobuf: str | None = None


def _logical(kind, name, **more):
    return {"type": kind, "logicalType": name, **more}


def _instants(unit, avro):
    step = NANOSECONDS[unit]
    ends = [-(1 << 62), 1 << 62] if unit == "ns" else [YEAR_1, YEAR_10000 - step]
    values = [Instant(each) for each in (*ends, -step, 1_769_860_800 * SECOND + step)]
    return Kind(values, pa.timestamp(unit, "UTC"), avro, "google.protobuf.Timestamp")


def _spans(unit):
    step = NANOSECONDS[unit]
    values = [Span(each * step) for each in (1500, -1, 10**10 + 1)]
    return Kind(values, pa.duration(unit), None, "google.protobuf.Duration")


def _decimals(precision, scale):
    unscaled = [10**precision - 1, -(10**precision) + 1, 1, int(("1234567890" * 8)[:precision])]
    values = [Decimal(each).scaleb(-scale, Context(prec=99)) for each in unscaled]
    arrow = (pa.decimal128 if precision <= 38 else pa.decimal256)(precision, scale)
    return Kind(values, arrow, _logical("bytes", "decimal", precision=precision, scale=scale))


def _event_type(name):
    return {"type": "record", "name": name, "fields": [{"name": "cents", "type": "long"}]}


INT32 = Kind([(1 << 31) - 1, -(1 << 31), (1 << 24) + 1], pa.int32(), "int", "int32")
INT64 = Kind([(1 << 63) - 1, -(1 << 63), ODD, 7], pa.int64(), "long", "int64")
UINT64 = Kind([(1 << 64) - 1, 1 << 63, 0], pa.uint64(), None, "uint64")
FLOAT32 = Kind([0.5, 0.10000000149011612, 16777216.0], pa.float32(), "float", "float")
FLOAT64 = Kind([0.1, 5e-324, 1.7976931348623157e308, 1e22, 3.0], pa.float64(), "double", "double")
NOT_FINITE = Kind([math.inf, -math.inf, 0.25], pa.float64(), "double", "double")
ANY_NUMBER = Kind([ODD, 5, 0.1], None, ["double", "long"])
TEXT = Kind(
    ["é\u2028💥", "007", "1e5", "AAAA", 'a,"b"', "2026-01-31"], pa.string(), "string", "string"
)
BYTES = Kind([b"\xff\0", b"abcd"], pa.binary(), "bytes", "bytes")
BOOL = Kind([True, False], pa.bool_(), "boolean", "bool")
DAY = Kind([date.min, date.max, date(1969, 12, 31)], pa.date32(), _logical("int", "date"))
ID = Kind([UUID(int=1), UUID(int=(1 << 128) - 1)], pa.uuid(), _logical("string", "uuid"))
EVENT = Kind(
    [Event("Paid", 500), Event("Refunded", 500)],
    None,
    [_event_type("Paid"), _event_type("Refunded")],
)
# The change of schema gives a column another kind of its family.
FAMILIES = [
    [INT32, INT64, UINT64, FLOAT32, FLOAT64, NOT_FINITE, ANY_NUMBER],
    [_decimals(9, 2), _decimals(19, 18), _decimals(38, 10), _decimals(50, 20), INT64],
    [
        _instants("ms", _logical("long", "timestamp-millis")),
        _instants("us", _logical("long", "timestamp-micros")),
        _instants("ns", None),
    ],
    [_spans("ms"), _spans("us"), _spans("ns")],
    [TEXT, BYTES, BOOL, DAY, ID],
    [EVENT, ANY_NUMBER],
]


# --- Spellings ---


def as_python(value):
    """Return a value as a program gives it to an encoder."""
    if isinstance(value, Instant) and not value.ns % 1000:
        return EPOCH + timedelta(microseconds=value.ns // 1000)
    if isinstance(value, Event):
        return value.name, {"cents": value.cents}
    return as_text(value) if isinstance(value, Instant | Span) else value


def as_arrow(value, kind):
    if isinstance(value, Instant | Span):
        return value.ns // NANOSECONDS[kind.arrow.unit]
    return value.bytes if isinstance(value, UUID) else value


def as_text(value):
    if isinstance(value, Instant):
        seconds, fraction = divmod(value.ns, SECOND)
        return f"{(EPOCH + timedelta(seconds=seconds)).isoformat()[:19]}.{fraction:09}Z"
    if isinstance(value, Span):
        return f"{Decimal(value.ns).scaleb(-9):f}s"
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, Decimal):
        return f"{value:f}"
    return json.dumps(value) if isinstance(value, bool | float) else str(value)


def as_json(value):
    """Return JSON text.  A decimal is a number with all its digits."""
    if isinstance(value, list):
        return f"[{', '.join(map(as_json, value))}]"
    if isinstance(value, dict):
        return f"{{{', '.join(f'{json.dumps(k)}: {as_json(v)}' for k, v in value.items())}}}"
    if isinstance(value, Event):
        return as_json({value.name: {"cents": value.cents}})
    is_number = isinstance(value, int | float | Decimal) and math.isfinite(value)
    if value is None:
        return "null"
    return as_text(value) if is_number else json.dumps(as_text(value))


def from_json(text):
    return json.loads(text, parse_float=Decimal)


def from_arrow(scalar):
    """Return a cell as Python values, with all the digits of its times."""
    kind = scalar.type
    if not scalar.is_valid:
        return None
    if pa.types.is_struct(kind):
        return {name: from_arrow(each) for name, each in scalar.items()}
    if pa.types.is_list(kind):
        return [from_arrow(each) for each in scalar]
    if pa.types.is_timestamp(kind):
        return Instant(scalar.value * NANOSECONDS[kind.unit])
    if pa.types.is_duration(kind):
        return Span(scalar.value * NANOSECONDS[kind.unit])
    return scalar.as_py()


# --- The oracle ---


def is_same(found, drawn, kind, *, is_typed):
    """Tell whether a value has arrived, in any spelling that keeps it.

    is_typed: whether it comes from a column.  Only plain JSON has durations as bare numbers.
    """
    if is_typed and isinstance(found, str):
        # A column whose values have several types has their JSON text.
        with suppress(ValueError):
            if is_same(from_json(found), drawn, kind, is_typed=False):
                return True
    if drawn is None or found is None:
        return found is drawn
    if isinstance(drawn, dict):
        inner = found.get("x") if isinstance(found, dict) else getattr(found, "x", None)
        return is_same(inner, drawn["x"], kind, is_typed=is_typed)
    if isinstance(drawn, list):
        if isinstance(found, str | bytes | dict) or not hasattr(found, "__len__"):
            return False
        pairs = zip(found, drawn, strict=False)
        are_same = (is_same(*each, kind, is_typed=is_typed) for each in pairs)
        return len(found) == len(drawn) and all(are_same)
    if isinstance(drawn, Span) and type(found) is int and not is_typed:
        return found == as_arrow(drawn, kind)
    if isinstance(drawn, Instant | Span):
        return _time(found, type(drawn)) == drawn
    if isinstance(drawn, Event):
        fields = {"cents": drawn.cents}
        return found in ((drawn.name, fields), {drawn.name: fields})
    if isinstance(drawn, int | float | Decimal) and not isinstance(drawn, bool):
        return _is_same_number(found, drawn, kind)
    # Avro promotes a string to bytes and back.
    if isinstance(drawn, str | UUID) and isinstance(found, bytes):
        return found == str(drawn).encode()
    if is_typed and isinstance(drawn, bytes) and isinstance(found, str) and found.encode() == drawn:
        return True
    return (type(found) is type(drawn) and found == drawn) or found == as_text(drawn)


def _is_same_number(found, drawn, kind):
    if not isinstance(found, int | float | Decimal | str) or isinstance(found, bool):
        return False
    try:
        number = Decimal(found)
    except ArithmeticError:
        return False
    if kind is FLOAT32:
        return struct.pack("f", float(number)) == struct.pack("f", drawn)
    if isinstance(drawn, float):
        return float(number) == drawn
    # A float stands for its shortest digits, as 0.1 does.
    is_short = isinstance(found, float) and isinstance(drawn, Decimal)
    return (Decimal(repr(found)) if is_short else number) == drawn


def _time(found, wanted):
    if hasattr(found, "nanos"):
        return wanted(found.seconds * SECOND + found.nanos)
    if isinstance(found, str) and re.fullmatch(r"-?[\d.]+s", found):
        return Span(int(Decimal(found[:-1]) * SECOND))
    pattern = r"([\d-]{10}T[\d:]{8})(?:\.(\d+))?(?:Z|\+00:00)?"
    if isinstance(found, str) and (parts := re.fullmatch(pattern, found)):
        whole = _time(datetime.fromisoformat(f"{parts[1]}Z"), wanted)
        return Instant(whole.ns + int((parts[2] or "").ljust(9, "0")))
    if isinstance(found, datetime):
        return Instant((found - EPOCH) // timedelta(microseconds=1) * 1000)
    return found
