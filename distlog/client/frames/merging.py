"""Finds one column for values of two types.

`merged` descends into structs, lists and maps.  Where the types still differ, it asks a rule:

    wider       keeps the old type, unless a type of the same kind holds both
    common      returns a type that holds both, if necessary JSON text
    evolved     like `common`, for the versions of a registered schema
"""

from collections.abc import Callable

import pyarrow as pa
from pyarrow import types

from distlog.client.frames.column_types import (
    FIELD_COUNT_MAX,
    JSON_TEXT,
    READABLE_DIGITS_MAX,
    Fields,
    portable,
)
from distlog.client.frames.typed_values import meaning_of, unit_ns

# Takes the old and the new type, and returns the type of the column.
Rule = Callable[[pa.DataType, pa.DataType], pa.DataType]

DECIMAL_DIGITS_MAX = 76
SIGNED_TYPES = {16: pa.int16(), 32: pa.int32(), 64: pa.int64()}


def merged_fields(old: Fields, new: Fields, rule: Rule) -> Fields:
    """Return the old fields in their order, then the new fields up to FIELD_COUNT_MAX."""
    found = {name: merged(each, new.get(name, each), rule) for name, each in old.items()}
    added = [(name, each) for name, each in new.items() if name not in old]
    return found | dict(added[: max(0, FIELD_COUNT_MAX - len(old))])


def merged(old: pa.DataType, new: pa.DataType, rule: Rule) -> pa.DataType:
    """Return the type of a column for both types."""
    if old == new or types.is_null(new):
        return old
    if types.is_null(old):
        return new
    if types.is_struct(old) and types.is_struct(new):
        return pa.struct(merged_fields(fields_of(old), fields_of(new), rule))
    if types.is_list(old) and types.is_list(new):
        return pa.list_(merged(old.value_type, new.value_type, rule))
    if types.is_map(old) and types.is_map(new):
        key = merged(old.key_type, new.key_type, rule)
        item = merged(old.item_type, new.item_type, rule)
        return pa.map_(pa.string() if key == JSON_TEXT else key, item)
    return rule(old, new)


def differences(old: pa.DataType, new: pa.DataType) -> list[tuple[pa.DataType, pa.DataType]]:
    """Return the pairs of types about which `merged` asks its rule."""
    pairs = []

    def note(one: pa.DataType, other: pa.DataType) -> pa.DataType:
        pairs.append((one, other))
        return one

    merged(old, new, note)
    return pairs


def fields_of(struct: pa.DataType) -> Fields:
    """Return the fields of a struct."""
    return {each.name: each.type for each in struct}


def wider(old: pa.DataType, new: pa.DataType) -> pa.DataType:
    """Return a type whose files readers can mix with the files of the old type."""
    if types.is_duration(old):
        # DuckDB reads a duration in Parquet as its number, without the unit.
        return old
    found = _of_one_kind(old, new)
    if found is None:
        return old
    if types.is_decimal(found):
        are_both_decimal = types.is_decimal(old) and types.is_decimal(new)
        if not are_both_decimal or found.precision > READABLE_DIGITS_MAX:
            return old
    return found


def common(old: pa.DataType, new: pa.DataType) -> pa.DataType:
    """Return a type that holds the values of both."""
    found = _of_one_kind(old, new)
    if found is not None:
        return found
    if pa.string() in (old, new):
        other = new if old == pa.string() else old
        if types.is_binary(other):
            return other
        if types.is_decimal(other) or (types.is_temporal(other) and not types.is_duration(other)):
            return pa.string()
    return JSON_TEXT


def evolved(old: pa.DataType, new: pa.DataType) -> pa.DataType:
    """Like `common`, with the changes that Protobuf allows."""
    for one, other in ((old, new), (new, old)):
        if types.is_list(one) and other != JSON_TEXT and not types.is_map(other):
            return pa.list_(merged(one.value_type, other, evolved))
        if types.is_boolean(one) and types.is_integer(other):
            return other
        # The column of an enum is a text, and Protobuf lets an enum replace a number.
        if one == pa.string() and (types.is_boolean(other) or types.is_integer(other)):
            return one
    return common(old, new)


def _of_one_kind(old: pa.DataType, new: pa.DataType) -> pa.DataType | None:
    """Return the type that holds two numeric types, or two units of a time; otherwise None."""
    both = (old, new)
    if all(map(types.is_temporal, both)):
        if meaning_of(old) != meaning_of(new):
            return None
        finer = min(both, key=unit_ns)
        return pa.timestamp(finer.unit, old.tz) if types.is_timestamp(old) else finer
    if all(map(types.is_integer, both)):
        if types.is_signed_integer(old) == types.is_signed_integer(new):
            return max(both, key=lambda each: each.bit_width)
        unsigned, signed = sorted(both, key=types.is_signed_integer)
        width = max(2 * unsigned.bit_width, signed.bit_width)
        if width in SIGNED_TYPES:
            return SIGNED_TYPES[width]
    if all(types.is_integer(each) or types.is_decimal(each) for each in both):
        scale = max(each.scale if types.is_decimal(each) else 0 for each in both)
        precision = scale + max(map(_whole_digit_count, both))
        if precision > DECIMAL_DIGITS_MAX:
            return None
        return portable(pa.decimal256(precision, scale))
    if all(types.is_integer(each) or types.is_floating(each) for each in both):
        return pa.float64()
    return None


def _whole_digit_count(given: pa.DataType) -> int:
    if types.is_decimal(given):
        return int(given.precision - given.scale)
    return len(str(1 << given.bit_width))
