"""Values that carry their own type, between a record and its column.

A reader turns each value into one of the classes below, by the type that the record's schema or
header states.  `conversion` then needs no schema, so it cannot apply another record's type.

    None, bool, int, float, str, bytes, UUID, list, dict    themselves
    Decimal                                                 a JSON number with a fraction
    StatedDecimal                                           a value of a decimal type
    Temporal, datetime, date, time                          a time, with its meaning and its unit
    Named                                                   a union's value that needs its branch
    Unreadable                                              a value that contradicts its own type
"""

import base64
import json
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import MAX_EMAX, MIN_EMIN, Decimal
from typing import Any, NamedTuple

import pyarrow as pa
from pyarrow import types

SECOND_NS = 10**9
DAY_NS = 86_400 * SECOND_NS
UNIT_NS = {"s": SECOND_NS, "ms": 10**6, "us": 10**3, "ns": 1}
EPOCH_DAY = date(1970, 1, 1).toordinal()
# The calendar repeats after 400 years, which have this many days.
CYCLE_DAY_COUNT = 146_097
# The meanings of a `Temporal`.
INSTANT = "a time with a zone"
LOCAL = "a time without a zone"
DATE = "a date"
TIME_OF_DAY = "a time of day"
DURATION = "a duration"
# The forms of ISO 8601 that Arrow reads, too.
CLOCK = r"([01]\d|2[0-3])(?::([0-5]\d)(?::([0-5]\d)(?:\.(\d{1,9}))?)?)?"
ZONE = r"Z|([+-])([01]\d|2[0-3])(?::?([0-5]\d))?"
CLOCK_TEXT = re.compile(CLOCK, re.ASCII)
MOMENT_TEXT = re.compile(rf"(\d{{4}})-(\d\d)-(\d\d)(?:[T ]{CLOCK}({ZONE})?)?", re.ASCII)
# JSON's `-0`, which is 0 in a column of integers, and -0.0 in a column of floats.
NEGATIVE_ZERO = Decimal("-0")
# These stand for JSON numbers beyond the range of Decimal, which are neither zero nor infinite.
TINY = Decimal(f"1e{MIN_EMIN}")
HUGE = Decimal(f"1e{MAX_EMAX}")


class StatedDecimal(Decimal):
    """A value of a decimal type.  Unlike a JSON number, it is not meant to become a float."""

    __slots__ = ()


class Temporal(NamedTuple):
    """A time, a date or a duration of any size."""

    meaning: str
    # Since 1970 for a time or a date, since midnight for a time of day, or a duration's length.
    nanoseconds: int
    # The number or the text as the record stores it; None if the record has neither.
    stored: int | str | None = None

    def __str__(self) -> str:
        """Return ISO 8601, or seconds such as "1.5s" for a duration."""
        if isinstance(self.stored, str):
            return self.stored
        if self.meaning == DURATION:
            seconds, fraction = divmod(abs(self.nanoseconds), SECOND_NS)
            sign = "-" if self.nanoseconds < 0 else ""
            return f"{sign}{seconds}{_fraction_text(fraction)}s"
        days, rest = divmod(self.nanoseconds, DAY_NS)
        seconds, fraction = divmod(rest, SECOND_NS)
        clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
        clock += _fraction_text(fraction)
        if self.meaning == TIME_OF_DAY:
            return f"{clock} {days:+} days" if days else clock
        day = _day_text(days)
        if self.meaning == DATE:
            return day
        return f"{day}T{clock}{'Z' if self.meaning == INSTANT else ''}"


@dataclass(frozen=True, slots=True)
class Named:
    """A union's value that is ambiguous without its branch.  In JSON it is {name: value}."""

    name: str
    value: Any


@dataclass(frozen=True, slots=True)
class Unreadable:
    """Stands for a value that is invalid for its stated type."""

    problem: str


def _day_text(days: int) -> str:
    """Return the date so many days after 1970.  Python's and NumPy's dates have a last year."""
    cycles, day_of_cycle = divmod(days, CYCLE_DAY_COUNT)
    day = date.fromordinal(EPOCH_DAY + day_of_cycle)
    return f"{day.year + 400 * cycles:04}-{day.month:02}-{day.day:02}"


def _fraction_text(nanoseconds: int) -> str:
    """Return a point and 3, 6 or 9 digits; "" for no fraction."""
    if not nanoseconds:
        return ""
    return f".{nanoseconds:09}".removesuffix("000").removesuffix("000")


def meaning_of(given: pa.DataType) -> str:
    """Return what the values of a temporal type mean."""
    if types.is_timestamp(given):
        return LOCAL if given.tz is None else INSTANT
    if types.is_date(given):
        return DATE
    return TIME_OF_DAY if types.is_time(given) else DURATION


def unit_ns(given: pa.DataType) -> int:
    """Return the nanoseconds in one unit of a temporal type."""
    return DAY_NS if types.is_date(given) else UNIT_NS[given.unit]


def counted(given: pa.DataType, count: int) -> Temporal:
    """Return the `Temporal` for `count` units of a temporal type."""
    return Temporal(meaning_of(given), count * unit_ns(given), count)


def temporal_of_text(text: str) -> Temporal:
    """Parse a time, a date or a time of day in ISO 8601.  Raises ValueError."""
    found = MOMENT_TEXT.fullmatch(text)
    if found is None:
        clock = CLOCK_TEXT.fullmatch(text)
        if clock is None:
            raise ValueError(f"{text!r:.60} is not a time in ISO 8601")
        return Temporal(TIME_OF_DAY, _clock_ns(*clock.groups()), text)
    year, month, day, hour, minute, second, fraction, zone, sign, *offset = found.groups()
    # Python has no year 0, so compute with the same day in the years 400 to 799.
    cycles, year_of_cycle = divmod(int(year), 400)
    days = date(year_of_cycle + 400, int(month), int(day)).toordinal() - EPOCH_DAY
    nanoseconds = (days + (cycles - 1) * CYCLE_DAY_COUNT) * DAY_NS
    if hour is None:
        return Temporal(DATE, nanoseconds, text)
    nanoseconds += _clock_ns(hour, minute, second, fraction)
    if sign:
        offset_ns = _clock_ns(*offset)
        nanoseconds += offset_ns if sign == "-" else -offset_ns
    return Temporal(INSTANT if zone else LOCAL, nanoseconds, text)


def _clock_ns(
    hour: Any, minute: str | None, second: str | None = None, fraction: str | None = None
) -> int:
    seconds = int(hour) * 3600 + int(minute or 0) * 60 + int(second or 0)
    return seconds * SECOND_NS + (int(fraction.ljust(9, "0")) if fraction else 0)


def temporal_of_object(value: date | time) -> Temporal:
    """Return the `Temporal` of a datetime, a date or a time."""
    if isinstance(value, time):
        return Temporal(TIME_OF_DAY, _since_midnight_ns(value))
    nanoseconds = (value.toordinal() - EPOCH_DAY) * DAY_NS
    if not isinstance(value, datetime):
        return Temporal(DATE, nanoseconds)
    nanoseconds += _since_midnight_ns(value)
    offset = value.utcoffset()
    if offset is None:
        return Temporal(LOCAL, nanoseconds)
    return Temporal(INSTANT, nanoseconds - offset // timedelta(microseconds=1) * 1000)


def _since_midnight_ns(value: datetime | time) -> int:
    seconds = value.hour * 3600 + value.minute * 60 + value.second
    return seconds * SECOND_NS + value.microsecond * 1000


def parts_of(value: Any) -> Iterator[Any]:
    """Yield the scalar values inside a typed value."""
    if type(value) in (list, dict):
        members = value.values() if type(value) is dict else value
        for each in members:
            yield from parts_of(each)
    else:
        yield value


def is_extreme(value: Any) -> bool:
    """Tell whether a value only stands for a number beyond the range of Decimal."""
    return type(value) is Decimal and value.copy_abs() in (TINY, HUGE)


def json_form(value: Any) -> Any:
    """Return a typed value in the types that msgspec writes exactly.  Raises ValueError."""
    kind = type(value)
    if kind is dict:
        return {key_text(key): json_form(each) for key, each in value.items()}
    if kind is list:
        return [json_form(each) for each in value]
    if kind is float:
        return value if math.isfinite(value) else json.dumps(value)
    if isinstance(value, Decimal):
        if is_extreme(value):
            raise ValueError("the exponent has too many digits")
        return Decimal(value) if value.is_finite() else json.dumps(float(value))
    if kind is Temporal:
        return str(value)
    if kind is Named:
        return {value.name: json_form(value.value)}
    if kind is Unreadable:
        raise ValueError(value.problem)
    return value


def key_text(key: Any) -> str:
    """Return the key of a map as the name of a member in JSON."""
    if type(key) is str:
        return key
    if type(key) is bytes:
        return base64.b64encode(key).decode()
    if isinstance(key, Decimal):
        return format(key, "f")
    return str(key) if type(key) is Temporal else json.dumps(key)
