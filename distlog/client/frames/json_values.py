"""Reads JSON as typed values, with the types that `write_frame` has stated in a header."""

import base64
import json
import re
from collections.abc import Callable
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from distlog.client.frames.column_types import TYPES_HEADER, Fields, given_fields
from distlog.client.frames.conversion import NON_FINITE_TEXTS, REFUSALS, as_float32, shown
from distlog.client.frames.typed_values import (
    HUGE,
    NEGATIVE_ZERO,
    TINY,
    StatedDecimal,
    Unreadable,
    counted,
    temporal_of_text,
)
from distlog.errors import InvalidRequest

# How many different types headers are cached.
HEADER_COUNT_MAX = 128
MINUS_ZERO = re.compile(r"-0(?![.\deE])")
# Arrow's parser also accepts `Inf` and `-NaN`.  A row must not depend on the parser, so these
# literals are replaced outside of strings.
STRING_OR_ARROW_LITERAL = re.compile(r'"(?:[^"\\]|\\.)*+"?|Inf(?!inity)|-NaN', re.DOTALL)
PYTHON_LITERALS = {"Inf": "Infinity", "-NaN": "NaN"}

# Takes a JSON value that is not None, and returns its typed value.
Read = Callable[[Any], Any]


def _whole_number(text: str) -> int | Decimal:
    return NEGATIVE_ZERO if text == "-0" else int(text)


def _fraction(text: str) -> Decimal:
    try:
        return Decimal(text)
    except ArithmeticError:
        # The exponent has too many digits.
        digits, _, exponent = text.lower().partition("e")
        mantissa = Decimal(digits)
        if mantissa.is_zero():
            return mantissa
        extreme = TINY if exponent.startswith("-") else HUGE
        return extreme.copy_sign(mantissa)


USUAL_DECODER = json.JSONDecoder(parse_float=Decimal, parse_constant=Decimal)
THOROUGH_DECODER = json.JSONDecoder(
    parse_float=_fraction, parse_int=_whole_number, parse_constant=Decimal
)


def loaded(value: bytes, header: bytes | None = None) -> Any:
    """Return the typed value of a JSON text with this types header.  Raises ValueError."""
    try:
        found = _parsed(value.decode("utf-8-sig"))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"the value is not JSON: {error}") from None
    read = _header_reader(header) if header else None
    return read(found) if read else found


def _parsed(text: str) -> Any:
    if MINUS_ZERO.search(text) is None:
        try:
            return USUAL_DECODER.decode(text)
        except ValueError, ArithmeticError:
            pass
    if "Inf" in text or "-NaN" in text:
        text = STRING_OR_ARROW_LITERAL.sub(
            lambda found: PYTHON_LITERALS.get(found[0], found[0]), text
        )
    return THOROUGH_DECODER.decode(text)


def types_headers(headers: pa.ChunkedArray) -> pa.Array:
    """Return the last types header of each record, or null if the record has none."""
    lists = headers.combine_chunks()
    names, values = lists.flatten().flatten()
    indexes = pc.indices_nonzero(pc.equal(names, TYPES_HEADER)).to_numpy().astype(np.int64)
    if not len(indexes):
        return pa.nulls(len(lists), pa.binary())
    last = np.full(len(lists), -1)
    np.maximum.at(last, pc.list_parent_indices(lists).to_numpy()[indexes], indexes)
    return values.take(pa.array(last, mask=last < 0))


@lru_cache(HEADER_COUNT_MAX)
def stated_fields(header: bytes | None) -> Fields:
    """Return the types in a header.  The result is cached, so do not change it.

    Any producer can write this header, so an invalid header is ignored.
    """
    try:
        return given_fields(json.loads(header)) if header else {}
    except ValueError, TypeError, RecursionError, InvalidRequest:
        return {}


@lru_cache(HEADER_COUNT_MAX)
def _header_reader(header: bytes) -> Read | None:
    return _reader(pa.struct(stated_fields(header)))


def _reader(stated: pa.DataType) -> Read | None:
    """Return the reader of a stated type; None if the JSON values need no conversion."""
    if types.is_struct(stated):
        members = {each.name: read for each in stated if (read := _reader(each.type))}
        return partial(_struct, members) if members else None
    if types.is_map(stated):
        key = _reader(stated.key_type)
        item = _reader(stated.item_type)
        if types.is_duration(stated.key_type):
            key = partial(_checked, lambda name: counted(stated.key_type, int(name)), stated)
        elif types.is_floating(stated.key_type):
            key = None
        return partial(_map, key, item) if key or item else None
    if types.is_list(stated):
        item = _reader(stated.value_type)
        return None if item is None else partial(_list, item)
    scalar = _scalar_reader(stated)
    return None if scalar is None else partial(_checked, scalar, stated)


def _struct(members: dict[str, Read], value: Any) -> Any:
    if type(value) is dict:
        for name, read in members.items():
            if (each := value.get(name)) is not None:
                value[name] = read(each)
    return value


def _map(key: Read | None, item: Read | None, value: Any) -> Any:
    if type(value) is not dict:
        return value
    found = {}
    for name, each in value.items():
        typed_key = key(name) if key else name
        found[typed_key] = item(each) if item and each is not None else each
    return found if len(found) == len(value) else Unreadable("it has a key twice")


def _list(item: Read, value: Any) -> Any:
    if type(value) is not list:
        return value
    return [None if each is None else item(each) for each in value]


def _checked(read: Read, stated: pa.DataType, value: Any) -> Any:
    try:
        return read(value)
    except REFUSALS:
        return Unreadable(f"its header states {stated}, but it is {shown(value)}")


def _scalar_reader(stated: pa.DataType) -> Read | None:
    if types.is_temporal(stated):
        return partial(_temporal, stated)
    if types.is_floating(stated):
        return partial(_float, types.is_float32(stated))
    if types.is_decimal(stated):
        return _decimal
    return partial(base64.b64decode, validate=True) if types.is_binary(stated) else None


def _temporal(stated: pa.DataType, value: Any) -> Any:
    if type(value) is int or value is NEGATIVE_ZERO:
        return counted(stated, int(value))
    return temporal_of_text(value)


def _float(is_narrow: bool, value: Any) -> Any:
    if type(value) is str and value in NON_FINITE_TEXTS:
        return float(value)
    if is_narrow and type(value) in (Decimal, int) and abs(float(value)) < float("inf"):
        return as_float32(float(value))
    return value


def _decimal(value: Any) -> StatedDecimal:
    if type(value) not in (str, int, Decimal):
        raise TypeError
    number = StatedDecimal(value)
    # Written out in digits, "1e999999999" would take a gigabyte.
    if not number.is_finite() or abs(number.adjusted()) > 1000:
        raise ValueError
    return number
