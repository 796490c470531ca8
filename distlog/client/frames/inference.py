"""Finds the columns of JSON values in a sample.

`write_frame` can give a record a *types header* (`TYPES_HEADER`), which states the types of its
fields.  For values without a stated type, a field gets the most common type.  A bad value then
spoils only its own row.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any

import msgspec
import pyarrow as pa
from pyarrow import types

from distlog.client.frames.column_types import (
    DEPTH_MAX,
    FIELD_COUNT_MAX,
    JSON_TEXT,
    READABLE_DIGITS_MAX,
    Fields,
    is_column_name,
)
from distlog.client.frames.json_values import HEADER_COUNT_MAX, stated_fields, types_headers
from distlog.client.frames.long_fractions import is_long_fraction, may_have_long_fraction
from distlog.client.frames.merging import common, merged, merged_fields, wider

PLAIN_TYPES = {bool: pa.bool_(), float: pa.float64(), str: pa.string()}


def inferred_fields(sample: pa.Table) -> Fields:
    """Return the fields of the JSON objects in a table of raw records.

    A field that is always null has the type null.
    """
    headers = types_headers(sample["_headers"])
    stated_types: Fields = {}
    # By header, the fields that it states a type for.
    stated_names: dict[bytes | None, set[str]] = defaultdict(set)
    for header in headers.drop_null().unique()[:HEADER_COUNT_MAX].to_pylist():
        header_fields = stated_fields(header)
        stated_types = merged_fields(stated_types, header_fields, common)
        typed_names = {name for name, kind in header_fields.items() if not types.is_null(kind)}
        stated_names[header] = typed_names & stated_types.keys()
    texts = sample["_value"].to_pylist()
    has_long_fraction = may_have_long_fraction(b"\n".join(filter(None, texts)))
    decoder = msgspec.json.Decoder(float_hook=_fraction if has_long_fraction else None)
    objects = []
    for text, header in zip(texts, headers.to_pylist(), strict=True):
        document = _loaded(decoder, text)
        if type(document) is not dict:
            continue
        if header:
            # Values with a stated type become None, so that they do not affect the inference.
            document |= dict.fromkeys(stated_names[header] & document.keys())
        objects.append(document)
    values = _by_name(objects)
    frequent = set(sorted(values, key=lambda name: -len(values[name]))[:FIELD_COUNT_MAX])
    return {
        name: merged(stated_types.get(name, pa.null()), _inferred(samples, 1), wider)
        for name, samples in values.items()
        if name in frequent and is_column_name(name)
    }


def _fraction(text: str) -> float | Decimal:
    with suppress(ArithmeticError):
        number = Decimal(text)
        if is_long_fraction(number):
            return number
    return float(text)


def _loaded(decoder: msgspec.json.Decoder[Any], value: bytes | None) -> Any:
    """Parse a value.  Return None for a tombstone, and for a value that is not JSON."""
    if value is None:
        return None
    try:
        return decoder.decode(value)
    except ValueError, RecursionError:
        # This slower parser also takes NaN, and a byte-order mark.
        with suppress(ValueError, RecursionError):
            return json.loads(value.decode("utf-8-sig"), parse_float=_fraction)
    return None


def _by_name(objects: Iterable[dict[str, Any]]) -> dict[str, list[Any]]:
    values = defaultdict(list)
    for each in objects:
        for name, value in each.items():
            values[name].append(value)
    return values


def _inferred(values: Sequence[Any], depth: int) -> pa.DataType:
    """Return the most common type of the values."""
    counts = Counter(map(type, values))
    del counts[type(None)]
    has_long_fraction = Decimal in counts
    if float in counts or has_long_fraction:
        counts[float] += counts.pop(int, 0) + counts.pop(Decimal, 0)
    if not counts:
        return pa.null()
    kind = counts.most_common(1)[0][0]
    if kind is float and has_long_fraction:
        return _decimal_or_float(values)
    if kind in PLAIN_TYPES:
        return PLAIN_TYPES[kind]
    chosen: list[Any] = [each for each in values if type(each) is kind]
    if kind is int:
        least = min(chosen)
        greatest = max(chosen)
        if least >= -(1 << 63) and greatest < 1 << 63:
            return pa.int64()
        if least >= 0 and greatest < 1 << 64:
            return pa.uint64()
        return pa.decimal128(38, 0)
    if kind in (list, dict) and depth >= DEPTH_MAX:
        return JSON_TEXT
    if kind is list:
        return pa.list_(_inferred([item for each in chosen for item in each], depth + 1))
    found = _by_name(chosen)
    if not 0 < len(found) <= FIELD_COUNT_MAX or not all(map(is_column_name, found)):
        return JSON_TEXT
    return pa.struct([(name, _inferred(each, depth + 1)) for name, each in found.items()])


def _decimal_or_float(values: Sequence[Any]) -> pa.DataType:
    """Return a decimal type for all numbers; float64 if they need too many digits."""
    numbers = [Decimal(str(each)) for each in values if type(each) in (int, float, Decimal)]
    if not all(each.is_finite() for each in numbers):
        return pa.float64()
    scale = max(0, *(-int(each.as_tuple().exponent) for each in numbers))
    whole_count = max(0, *(each.adjusted() + 1 for each in numbers))
    if whole_count + scale > READABLE_DIGITS_MAX:
        return pa.float64()
    return pa.decimal128(READABLE_DIGITS_MAX, scale)
