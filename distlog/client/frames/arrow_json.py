"""The fast path for JSON: Arrow parses many values at once.

The result is exactly the rows that `json_values` and `conversion` would give.  If Arrow might read
any value of a run differently, this path declines the whole run.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache, partial

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json
from pyarrow import types

from distlog.client.frames.column_types import JSON_TEXT, Fields, mapped, scalars_of
from distlog.client.frames.conversion import CALENDAR, Rules, meanings_of
from distlog.client.frames.json_values import HEADER_COUNT_MAX, stated_fields
from distlog.client.frames.long_fractions import LARGE_MIN, has_large_amount, may_have_long_fraction

# The size of the blocks that Arrow's threads parse.
BLOCK_SIZE = 1 << 20
# Arrow uses threads only for a run of more values than this.
THREADED_COUNT_MIN = 256
# From this number on, a float cannot hold every integer.
EXACT_MAX = 1 << 53
# A value of fewer bytes cannot be nested too deeply for Python's parser.
DEEP_SIZE_MIN = 1500
# Python's parser may reach its recursion limit this many levels before msgspec does.
DEPTH_MARGIN = 50
# The years that a time in nanoseconds can hold.  Older versions of Arrow wrap other times around.
NANOSECOND_YEARS = ("1678", "2262")
# Arrow scales a decimal by a table of 76 powers of ten, and does not check the index.  So an
# exponent far below zero gives a wrong value, or crashes the process.  In a text, Arrow also takes
# exponents with two signs or in hexadecimal, and an escape can hide any character of a number.
DOUBTFUL_EXPONENT = r"-0*([3-9]\d|[1-9]\d\d+)|\+-\d+|\+?0x\w+"
DOUBTFUL_NUMBER = rf'[":,\[\s][-+]?[\d.]+e({DOUBTFUL_EXPONENT})[",\]}}\s]'
ESCAPED_NUMERAL = r"\\u00(2[bde]|3\d|[46][1-6]|[57]8)"
# Leaves out dates and base64, in which some writers escape the plus sign.
ESCAPED_NUMBER = rf'"([-+.\da-fx]*{ESCAPED_NUMERAL})+[-+.\da-fx]*"'


class ArrowParser:
    """Parses JSON objects as structs of these fields."""

    def __init__(
        self, fields: Fields, rules_of: Callable[[str], Rules], has_chosen_fields: bool
    ) -> None:
        """Prepare a parser for fields that `can_parse` accepts."""
        self._fields = fields
        self._rules_of = rules_of
        self._has_chosen_fields = has_chosen_fields
        self._type = pa.struct(fields)
        parsed = {
            name: mapped(each, partial(_parsed_as, rules_of(name))) for name, each in fields.items()
        }
        self._options = pyarrow.json.ParseOptions(
            pa.schema(parsed),
            unexpected_field_behavior="ignore" if has_chosen_fields else "error",
        )
        self._has_exact_floats = any(
            not rules_of(name).has_chosen_type and any(map(types.is_floating, scalars_of(each)))
            for name, each in fields.items()
        )
        self._has_decimals = any(map(types.is_decimal, scalars_of(self._type)))
        self._doubtful_names = lru_cache(HEADER_COUNT_MAX)(self._find_doubtful_names)

    def structs(self, values: pa.Array, headers: pa.Array) -> pa.Array | None:
        """Return a struct for each value; None if any value needs the slow path.

        Args:
            headers: The types header of each value.
        """
        texts = (values.fill_null(b"{}") if values.null_count else values).view(pa.string())
        # Arrow skips an empty value, and makes two rows of `{}{}`, so rows and values could get out
        # of step.  But in JSON a newline between `}` and `{` can only lie between two documents.
        # So if each value is in braces, each gives at least one row, and equal counts prove that
        # each gives exactly one.
        if not _are_in_braces(texts) and not _are_in_braces(pc.ascii_trim(texts, " \t\r\n")):
            return None
        lines = pc.binary_join(pa.ListArray.from_arrays([0, len(texts)], texts), "\n")
        if self._has_exact_floats and may_have_long_fraction(lines[0].as_buffer()):
            return None
        if self._has_decimals and _may_have_doubtful_number(lines):
            return None
        size_max = pc.max(pc.binary_length(texts)).as_py()
        uses_threads = len(values) > THREADED_COUNT_MIN
        try:
            table = pyarrow.json.read_json(
                pa.BufferReader(lines[0].as_buffer()),
                pyarrow.json.ReadOptions(uses_threads, max(BLOCK_SIZE, 2 * size_max)),
                self._options,
            )
            # The parser checks neither UTF-8 nor the digits of a decimal.
            table.validate(full=True)
            if self._has_chosen_fields:
                lines.validate(full=True)
            parsed = table.to_struct_array().combine_chunks()
            structs = parsed.cast(self._type)
            # In a list, the cast can give a field of the type null the wrong length.
            structs.validate()
        except pa.ArrowException:
            return None
        if len(structs) != len(values):
            return None
        if self._has_chosen_fields and size_max >= DEEP_SIZE_MIN and _has_deep_value(values):
            return None
        if any(map(self._may_be_changed, _leaves(parsed), _leaves(structs), strict=False)):
            return None
        return None if self._has_doubtful_value(structs, headers) else structs

    def _may_be_changed(self, parsed: pa.Array, cast: pa.Array) -> bool:
        if types.is_floating(cast.type):
            # `pc.max` ignores NaN.
            greatest = pc.max(pc.abs(cast)).as_py() or 0
            may_be_amount = self._has_exact_floats and greatest >= LARGE_MIN
            if may_be_amount and has_large_amount(cast.to_numpy(zero_copy_only=False)):
                return True
            may_round = self._has_chosen_fields and not self._has_exact_floats
            return bool(greatest >= (float("inf") if may_round else EXACT_MAX))
        if types.is_timestamp(cast.type) and cast.type.unit == "ns":
            bounds = pc.min_max(parsed).as_py()
            first, end = NANOSECOND_YEARS
            return bounds["min"] is not None and not first <= bounds["min"] <= bounds["max"] < end
        return False

    def _has_doubtful_value(self, structs: pa.Array, headers: pa.Array) -> bool:
        """Tell whether any value means something else in its stated type than in its column's."""
        for header in headers.unique():
            if not (names := self._doubtful_names(header.as_py())):
                continue
            rows = structs.filter(
                pc.equal(headers, header) if header.is_valid else headers.is_null()
            )
            if any(rows.field(name).null_count < len(rows) for name in names):
                return True
        return False

    def _find_doubtful_names(self, header: bytes | None) -> list[str]:
        stated = stated_fields(header)
        return [
            name
            for name, column in self._fields.items()
            if _is_doubtful(stated.get(name, pa.null()), column, self._rules_of(name))
        ]


def can_parse(fields: Fields) -> bool:
    """Tell whether Arrow reads these fields from JSON."""
    return bool(fields) and all(map(_can_parse, fields.values()))


def _can_parse(given: pa.DataType) -> bool:
    if types.is_struct(given):
        return all(_can_parse(each.type) for each in given)
    if types.is_list(given):
        return _can_parse(given.value_type)
    if types.is_decimal256(given):
        # No wider type has room to scale it.
        return False
    return not (given in (JSON_TEXT, pa.binary()) or types.is_time(given) or types.is_map(given))


def _parsed_as(rules: Rules, given: pa.DataType) -> pa.DataType:
    """Return the scalar type that Arrow reads from JSON, and then casts to `given`."""
    if types.is_timestamp(given):
        # The parser ignores whether a time has a zone.  The cast does not.
        takes_any = set(meanings_of(given, rules)) == set(CALENDAR)
        return given if takes_any and given.unit != "ns" else pa.string()
    if types.is_date(given):
        return pa.string()
    if types.is_duration(given):
        return pa.int64()
    if types.is_decimal(given):
        # Arrow may miss an overflow when it scales a number.  256 bits hold 38 digits at any scale.
        return pa.decimal256(given.precision, given.scale)
    return pa.float64() if types.is_floating(given) else given


def _is_doubtful(stated: pa.DataType, column: pa.DataType, rules: Rules) -> bool:
    """Tell whether Arrow, which knows only the column's type, may misread a value."""
    if stated == column:
        return False
    if types.is_struct(stated) and types.is_struct(column):
        own = {each.name: each.type for each in stated}
        return any(_is_doubtful(own.get(each.name, pa.null()), each.type, rules) for each in column)
    if types.is_list(stated) and types.is_list(column):
        return _is_doubtful(stated.value_type, column.value_type, rules)
    if types.is_timestamp(stated) and types.is_timestamp(column):
        return False
    is_plain = types.is_integer(stated) or types.is_boolean(stated)
    if not is_plain and stated not in (pa.null(), pa.string(), pa.float64()):
        return True
    kinds = (types.is_float32, types.is_duration, types.is_decimal)
    return not rules.has_chosen_type and any(
        is_kind(each) for each in scalars_of(column) for is_kind in kinds
    )


def _are_in_braces(texts: pa.Array) -> bool:
    _, offsets, data = texts.buffers()
    bounds = np.frombuffer(offsets, np.int32, len(texts) + 1, 4 * texts.offset)
    starts = bounds[:-1]
    ends = bounds[1:]
    if not (starts < ends).all():
        return False
    octets = np.frombuffer(data, np.uint8)
    return bool((octets[starts] == ord("{")).all() and (octets[ends - 1] == ord("}")).all())


def _may_have_doubtful_number(lines: pa.Array) -> bool:
    pattern = f"(?i){DOUBTFUL_NUMBER}|{ESCAPED_NUMBER}"
    return bool(pc.match_substring_regex(lines.view(pa.binary()), pattern)[0].as_py())


def _has_deep_value(values: pa.Array) -> bool:
    """Tell whether a field that Arrow has ignored may be nested too deeply for Python."""
    long_values = values.filter(pc.greater_equal(pc.binary_length(values), DEEP_SIZE_MIN))
    lists = pa.ListArray.from_arrays([0, len(long_values)], long_values)
    joined = pc.binary_join(lists, pa.scalar(b","))[0].as_buffer()
    try:
        nested = b"".join((b"[" * DEPTH_MARGIN, joined, b"]" * DEPTH_MARGIN))
        msgspec.json.decode(nested, type=msgspec.Raw)
    except ValueError, RecursionError:
        return True
    return False


def _leaves(array: pa.Array) -> Iterator[pa.Array]:
    if types.is_struct(array.type):
        for each in array.flatten():
            yield from _leaves(each)
    elif types.is_list(array.type):
        yield from _leaves(array.flatten())
    else:
        yield array
