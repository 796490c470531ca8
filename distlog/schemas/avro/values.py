"""Checks a value against an Avro schema, and prepares it for fastavro.

fastavro alone writes 2**40 as an int and "no" as true, drops unknown fields, and does not say where
a nested value is wrong.  It also takes none of JSON's spellings of bytes, times and decimals.

A bare value goes to the branch of a union that changes it least: not at all, only in its form, by
adding defaults, or by rounding.  A tie goes to the first branch, because programs rely on that.
`{"Name": value}` does not always name a branch, since it can also be a map with one key.
"""

import base64
import math
import reprlib
import struct
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from numbers import Integral, Real
from typing import Any, NamedTuple
from uuid import UUID

from distlog.errors import SchemaMismatch
from distlog.schemas.avro.logical import LOGICAL, logical_name, stored_value
from distlog.schemas.avro.names import branch_name, kind_of
from distlog.schemas.avro.unions import Unions
from distlog.schemas.json_values import TOO_DEEP
from distlog.schemas.source import DEPTH_MAX, shortened

INTEGER_ENDS = {"int": 1 << 31, "long": 1 << 63}
# For these Avro types, every value of the Python type fits unchanged.
EXACT_TYPES = {"boolean": bool, "double": float, "bytes": bytes}
FLOAT_MAX = 3.4028235677973362e38
FLOAT = struct.Struct("f")
NOT_FINITE = ("NaN", "Infinity", "-Infinity")
# Defaults in defaults can take exponential time.
DEFAULTS_MAX = 100_000
# The prefix in {".name": value}.  It marks the object as a named branch, not a map or a record.
ESCAPE = "."
# How a type changes a value that is written and read again: not at all, into an equal value of
# another form, by adding fields, or by rounding.
SAME, CONVERTED, FILLED, ROUNDED = range(4)


class Branch(NamedTuple):
    """The value of a union, with the name of its branch.  fastavro spells it in the same way."""

    name: str
    value: Any


class _Fit(NamedTuple):
    """A value as one branch of a union holds it."""

    # From SAME to ROUNDED.
    change: int
    name: str
    value: Any


class _Mismatch(Exception):
    """A value does not fit.

    Each level adds to the path as the error propagates, so values that fit pay nothing for it.
    """

    def __init__(self, problem: str, path: str = "") -> None:
        self.problem = problem
        self.path = path


def prepared(value: Any, schema: Any, unions: Unions, *, is_default: bool = False) -> Any:
    """Return the value as fastavro writes it, with all defaults and the branch of each union.

    Raises SchemaMismatch.
    """
    try:
        return Preparation(unions, is_default).convert(value, schema, 0)
    except _Mismatch as mismatch:
        path = mismatch.path.removeprefix(".") or "value"
        raise SchemaMismatch(shortened(path), shortened(mismatch.problem)) from None


class Preparation:
    """Converts one value.  In a union it takes the branch that changes the value least."""

    def __init__(self, unions: Unions, is_default: bool = False) -> None:
        self._unions = unions
        self._types = unions.types
        # A default spells bytes as the characters U+0000 to U+00FF, and logical types as their
        # underlying type.
        self._is_default = is_default
        self._default_count = 0
        # The greatest change within the branch that is being tried.
        self._change = SAME
        # The outcome for each object that several branches might take.  Without it, nested unions
        # of similar records take exponential time.  An entry holds the object, so that no other
        # object gets its id.
        self._outcomes: dict[tuple[int, int, int], tuple[Any, _Fit | tuple[str, str]]] = {}

    def convert(self, value: Any, schema: Any, depth: int) -> Any:
        if type(schema) is str:
            if _fits_unchanged(value, schema):
                return value
            schema = self._types.get(schema, schema)
        elif type(schema) is list:
            return self._union(value, schema, depth)
        kind = kind_of(schema)
        if kind not in ("record", "array", "map"):
            return self._scalar(value, schema, kind)
        if depth == DEPTH_MAX:
            raise SchemaMismatch("value", TOO_DEEP)
        expected: Any = (list, tuple) if kind == "array" else (dict, Mapping)
        if not isinstance(value, expected):
            raise _type_mismatch(value, schema)
        if kind == "record":
            return self._record(value, schema, depth + 1)
        converted = {}
        inner = schema["items" if kind == "array" else "values"]
        elements = enumerate(value) if kind == "array" else value.items()
        for key, each in elements:
            try:
                if kind == "map":
                    self.convert(key, "string", depth)
                converted[key] = self.convert(each, inner, depth + 1)
            except _Mismatch as mismatch:
                mismatch.path = f"[{key!r}]{mismatch.path}"
                raise
        return converted if kind == "map" else list(converted.values())

    def _record(self, value: Mapping[str, Any], schema: Any, depth: int) -> dict[str, Any]:
        converted = {}
        missing = None
        for field in schema["fields"]:
            name = field["name"]
            try:
                if name in value:
                    converted[name] = self.convert(value[name], field["type"], depth)
                elif "default" in field:
                    converted[name] = self._default(field, depth)
                elif isinstance(field["type"], list) and "null" in field["type"]:
                    self._note(FILLED)
                    converted[name] = ("null", None)
                else:
                    missing = missing or name
            except _Mismatch as mismatch:
                mismatch.path = f".{name}{mismatch.path}"
                raise
        # Report an unknown field first, because it is often the missing field with a typing error.
        for name in value:
            if name not in converted:
                raise _Mismatch(f"{schema['name']} has no such field", f".{name}")
        if missing is not None:
            raise _Mismatch("it is missing, and has no default", f".{missing}")
        return converted

    def _default(self, field: Any, depth: int) -> Any:
        was_default = self._is_default
        if was_default:
            self._default_count += 1
            if self._default_count > DEFAULTS_MAX:
                raise SchemaMismatch("value", f"it needs more than {DEFAULTS_MAX} defaults")
        change = max(self._change, FILLED)
        self._is_default = True
        try:
            return self.convert(field["default"], field["type"], depth)
        finally:
            self._is_default = was_default
            self._change = change

    def _note(self, change: int) -> None:
        if change > self._change:
            self._change = change

    # --- Unions ---

    def identifies_branch(self, value: Any, union: list[Any], name: str) -> bool:
        """Tell whether a value that was read from a branch identifies it without the name.

        If two records, enums or fixed types take the value equally well, it identifies neither.
        """
        branches = self._unions.of(union).branches
        kind = kind_of(branches[name])
        if kind == "double" and type(value) is float:
            return True
        if isinstance(value, dict) and _escaped_name(value) in branches:
            return False
        names = _candidates(value, branches)
        if names == [name]:
            return True
        fits, _ = self._fits(value, {each: branches[each] for each in names}, 0, wants_all=True)
        try:
            best = _best(value, fits, branches)
        except _Mismatch:
            return False
        if best is None or best.name != name:
            return False
        equals = [each for each in fits if each.change == best.change and each is not best]
        return all(kind_of(branches[each.name]) != kind for each in equals)

    def has_branch_for(self, value: dict[str, Any], union: list[Any]) -> bool:
        """Tell whether a map or record branch accepts an object as its value."""
        branches = self._unions.of(union).branches
        candidates = {name: branches[name] for name in _candidates(value, branches)}
        fits, _ = self._fits(value, candidates, 0)
        return bool(fits)

    def _union(self, value: Any, union: list[Any], depth: int) -> tuple[str, Any]:
        if value is None and "null" in union:
            return "null", None
        # Most unions are optional values of a primitive type.
        if len(union) == 2 and union[0] == "null":
            only = union[1]
            if type(only) is str and _fits_unchanged(value, only):
                return only, value
        branches = self._unions.of(union).branches
        if isinstance(value, tuple) and len(value) == 2:
            name = value[0]
            if isinstance(name, str) and name in branches:
                return name, self.convert(value[1], branches[name], depth)
        if len(branches) == 1 and not isinstance(value, dict):
            ((name, only),) = branches.items()
            return name, self.convert(value, only, depth)
        if len(branches) > 1 and isinstance(value, Mapping):
            name = _escaped_name(value)
            if name in branches:
                return name, self.convert(value[ESCAPE + name], branches[name], depth)
            fit = self._remembered_choice(value, union, depth)
        else:
            fit = self._choice(value, union, depth)
        self._note(fit.change)
        return fit.name, fit.value

    def _remembered_choice(self, value: Any, union: list[Any], depth: int) -> _Fit:
        key = (id(value), id(union), depth)
        if key not in self._outcomes:
            try:
                self._outcomes[key] = (value, self._choice(value, union, depth))
            except _Mismatch as mismatch:
                self._outcomes[key] = (value, (mismatch.problem, mismatch.path))
        _, outcome = self._outcomes[key]
        if not isinstance(outcome, _Fit):
            raise _Mismatch(*outcome)
        return outcome

    def _choice(self, value: Any, union: list[Any], depth: int) -> _Fit:
        branches = self._unions.of(union).branches
        candidates = branches
        if len(branches) > 1 and (names := _candidates(value, branches)):
            candidates = {name: branches[name] for name in names}
        fits, mismatches = self._fits(value, candidates, depth)
        if fits and self._is_default:
            # Avro gives a default the first branch that matches.
            order = list(map(branch_name, union))
            return min(fits, key=lambda fit: order.index(fit.name))
        if best := _best(value, fits, branches):
            return best
        # Avro's own JSON encoding wraps a value in the name of its branch.
        if isinstance(value, dict) and len(value) == 1 and (name := next(iter(value))) in branches:
            fits, mismatches = self._fits(value[name], {name: branches[name]}, depth)
            if fits:
                return fits[0]
            raise mismatches[0]
        deepest = max(mismatches, key=lambda mismatch: len(mismatch.path), default=None)
        if deepest and (deepest.path or len(branches) == 1):
            raise deepest
        raise _type_mismatch(value, union)

    def _fits(
        self, value: Any, branches: dict[str, Any], depth: int, *, wants_all: bool = False
    ) -> tuple[list[_Fit], list[_Mismatch]]:
        """Try a value in each branch, and return the fits and the mismatches.

        Stops at the first branch that leaves the value unchanged, unless `wants_all` is true or the
        value is a default.
        """
        outer_change = self._change
        fits = []
        mismatches = []
        for name, schema in branches.items():
            self._change = SAME
            try:
                converted = self.convert(value, schema, depth)
            except _Mismatch as mismatch:
                mismatches.append(mismatch)
                continue
            fits.append(_Fit(self._change, name, converted))
            if self._change == SAME and not wants_all and not self._is_default:
                break
        self._change = outer_change
        return fits, mismatches

    # --- Scalars ---

    def _scalar(self, value: Any, schema: Any, kind: str) -> Any:
        if not self._is_default and (logical := logical_name(schema)):
            value = self._underlying(value, schema, logical)
        if isinstance(value, bool):
            if kind == "boolean":
                return value
        elif kind in INTEGER_ENDS:
            if type(value) is int or isinstance(value, Integral):
                if not -INTEGER_ENDS[kind] <= int(value) < INTEGER_ENDS[kind]:
                    raise _Mismatch(f"the number is out of the range of {kind}")
                return int(value)
        elif kind in ("float", "double"):
            is_not_finite = isinstance(value, str) and value in NOT_FINITE
            if is_not_finite or isinstance(value, float | Real | Decimal):
                return self._float(value, kind)
        elif kind in ("bytes", "fixed"):
            return self._bytes(value, schema)
        elif kind == "null":
            if value is None:
                return None
        elif kind in ("string", "enum") and isinstance(value, str):
            if kind == "enum" and value not in schema["symbols"]:
                raise _Mismatch(f"{reprlib.repr(value)} is none of {', '.join(schema['symbols'])}")
            with suppress(UnicodeEncodeError):
                value.encode()
                return value
        raise _type_mismatch(value, schema)

    def _bytes(self, value: Any, schema: Any) -> bytes:
        if isinstance(value, str):
            self._note(CONVERTED)
            try:
                if self._is_default:
                    value = value.encode("latin-1")
                else:
                    value = base64.b64decode(value, validate=True)
            except ValueError:
                raise _Mismatch(f"{reprlib.repr(value)} is not bytes in base64") from None
        if not isinstance(value, bytes | bytearray | memoryview):
            raise _type_mismatch(value, schema)
        if kind_of(schema) == "fixed" and len(value) != schema["size"]:
            raise _Mismatch(f"it has {len(value)} bytes instead of {schema['size']}")
        return bytes(value)

    def _float(self, value: Any, kind: str) -> float:
        try:
            number = float(value)
        except OverflowError, ValueError:
            raise _Mismatch(f"the number is out of the range of {kind}") from None
        if not isinstance(value, float):
            self._note(CONVERTED)
        if isinstance(value, str) or math.isnan(number):
            return number
        # numpy would compare its integers as floats.
        given = int(value) if isinstance(value, Integral) else value
        is_too_large = math.isinf(number) or (kind == "float" and abs(number) > FLOAT_MAX)
        was_infinite = math.isinf(number) and given == number
        if is_too_large and not was_infinite:
            raise _Mismatch(f"the number is out of the range of {kind}")
        kept = FLOAT.unpack(FLOAT.pack(number))[0] if kind == "float" else number
        if kept != given:
            self._note(ROUNDED)
        return number

    def _underlying(self, value: Any, schema: Any, logical: str) -> Any:
        """Return the stored form of a logical type's value, and any other value unchanged."""
        expected, from_text = LOGICAL[logical]
        given = value
        try:
            if isinstance(given, str):
                value = from_text(given)
                if expected is UUID:
                    return given
            elif expected is Decimal and type(given) in (int, float):
                value = Decimal(str(given))
            if value is not given or not isinstance(value, expected):
                self._note(CONVERTED)
            if not isinstance(value, expected):
                return value
            if isinstance(value, datetime | time):
                self._check_time(value, given, logical)
            return stored_value(value, schema, logical)
        except ValueError, ArithmeticError, LookupError, TypeError:
            raise _type_mismatch(value, schema) from None

    def _check_time(self, value: datetime | time, given: Any, logical: str) -> None:
        """Refuse a time whose meaning would change, and note if the type rounds or converts it."""
        offset = value.utcoffset()
        is_instant = logical.startswith("long-timestamp")
        if is_instant and offset is None and isinstance(given, str):
            problem = "has no time zone: add Z or an offset such as +01:00"
            raise _Mismatch(f"{reprlib.repr(given)} {problem}")
        if offset and not is_instant and LOGICAL[logical][0] is not date:
            problem = f"has a time zone, which {logical.partition('-')[2]} cannot hold: remove it"
            raise _Mismatch(f"{value.isoformat()} {problem}")
        if logical == "int-date" or (logical.endswith("millis") and value.microsecond % 1000):
            self._note(ROUNDED)
        elif is_instant == (offset is None):
            # An instant gains a time zone, or a local time loses one.
            self._note(CONVERTED)


def _fits_unchanged(value: Any, name: str) -> bool:
    """Tell quickly whether a usual value fits a primitive type.  Other values may fit too."""
    if type(value) is str:
        return name == "string" and (value.isascii() or value.isprintable())
    if type(value) is int:
        end = INTEGER_ENDS.get(name, 0)
        return -end <= value < end
    return type(value) is EXACT_TYPES.get(name)


def _escaped_name(value: Mapping[Any, Any]) -> str:
    """Return the name in {".name": value}, or ""."""
    key = next(iter(value)) if len(value) == 1 else None
    return key[1:] if isinstance(key, str) and key.startswith(ESCAPE) else ""


def _candidates(value: Any, branches: dict[str, Any]) -> list[str]:
    """Return the names of the branches that may take a value, without a look at its contents."""
    if not isinstance(value, Mapping):
        return [name for name, each in branches.items() if kind_of(each) not in ("record", "map")]
    return [name for name, each in branches.items() if _may_take(each, value)]


def _may_take(schema: Any, value: Mapping[Any, Any]) -> bool:
    if kind_of(schema) != "record":
        return kind_of(schema) == "map"
    return sum(1 for field in schema["fields"] if field["name"] in value) == len(value)


def _best(value: Any, fits: list[_Fit], branches: dict[str, Any]) -> _Fit | None:
    """Return the first fit that changes a value least.

    Raises _Mismatch if a number does not fit the union's integer or decimal type, and the union's
    float would round it.
    """
    best = min(fits, key=lambda fit: fit.change, default=None)
    if best is None or best.change != ROUNDED or best.name not in ("float", "double"):
        return best
    for each in branches.values():
        is_decimal = logical_name(each).endswith("decimal")
        is_integer = kind_of(each) in INTEGER_ENDS and not logical_name(each)
        is_meant_as_decimal = is_decimal and not isinstance(value, float)
        is_meant_as_integer = is_integer and isinstance(value, Integral)
        if is_meant_as_decimal or is_meant_as_integer:
            problem = f"it does not fit {_described(each)}, and {best.name} would round it"
            raise _Mismatch(f'{problem}: to allow that, write {{"{best.name}": ...}}')
    return best


def _described(schema: Any) -> str:
    if isinstance(schema, list):
        return " or ".join(map(_described, schema))
    if isinstance(schema, dict) and (logical := schema.get("logicalType")):
        if logical == "decimal":
            return f"decimal({schema.get('precision')}, {schema.get('scale', 0)})"
        return str(logical)
    return branch_name(schema)


def _type_mismatch(value: Any, schema: Any) -> _Mismatch:
    if value is None:
        shown = "null"
    else:
        shown = reprlib.repr(str(value) if isinstance(value, Decimal) else value)
    return _Mismatch(f"expected {_described(schema)}, not {shown}")
