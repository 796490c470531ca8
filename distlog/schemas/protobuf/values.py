"""Checks the values that Protobuf's JSON mapping would silently change.

`json_format` reads "9007199254740993.0" through a float, takes 1.5 for the enum value 1, skips the
characters that are not base64, makes "1e999" infinite, and prints invalid UTF-8 as Python's `repr`.
"""

import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from distlog.errors import SchemaMismatch
from distlog.schemas.json_values import LongNumber, with_long_numbers_as
from distlog.schemas.source import shortened

# The member of a JSON object that names its message.
TYPE_KEY = "@type"
INTEGERS = (
    FieldDescriptor.CPPTYPE_INT32,
    FieldDescriptor.CPPTYPE_INT64,
    FieldDescriptor.CPPTYPE_UINT32,
    FieldDescriptor.CPPTYPE_UINT64,
)
INTEGER_END = 1 << 64
# The least numbers that round to infinity.
FLOAT_ENDS = {
    FieldDescriptor.CPPTYPE_FLOAT: 2**128 - 2**103,
    FieldDescriptor.CPPTYPE_DOUBLE: 2**1024 - 2**970,
}
# Both alphabets, and lines as `base64` wraps them.
BASE64 = re.compile(r"[A-Za-z0-9+/_\r\n-]*+={0,2}\s*")
STRUCTS = "google/protobuf/struct.proto"
WRAPPERS = "google/protobuf/wrappers.proto"
ANY = "google.protobuf.Any"
# The messages whose JSON is a string.
TEXTS = ("google.protobuf.Timestamp", "google.protobuf.Duration", "google.protobuf.FieldMask")


def prepared(value: Any, message: Any, path: str = "") -> Any:
    """Return JSON whose numbers and bytes `ParseDict` reads exactly.

    Raises SchemaMismatch.  A value that `ParseDict` refuses by itself is returned unchanged.

    Args:
        value: A result of `to_json`.
        message: The descriptor of the value's message.
        path: The fields that lead to the value.
    """
    if message.file.name == STRUCTS:
        return with_long_numbers_as(lambda each: _float(each, path), value)
    if message.file.name == WRAPPERS:
        return _single(value, message.fields_by_name["value"], path)
    if type(value) is not dict:
        if message.full_name in TEXTS:
            return value
        raise _mismatch(path, f"expected an object with the fields of {message.full_name}")
    if message.full_name == ANY:
        return _packed(value, message.file.pool, path)
    found = {}
    given = set()
    for name, each in value.items():
        inner = f"{path}.{name}".removeprefix(".")
        field = _field(message, name)
        if field is None:
            found[name] = each
            continue
        if field.number in given:
            raise _mismatch(inner, "it is given twice, under both of its names")
        given.add(field.number)
        found[name] = _field_value(each, field, inner)
    return found


def _packed(value: dict[str, Any], pool: Any, path: str) -> Any:
    try:
        message = pool.FindMessageTypeByName(str(value[TYPE_KEY]).rpartition("/")[2])
    except KeyError, TypeError, ValueError:
        return value
    if message.file.name in (STRUCTS, WRAPPERS) or message.full_name == ANY:
        return value | {"value": prepared(value.get("value"), message, path)}
    return prepared(value, message, path)


def _field(message: Any, name: Any) -> Any:
    if not isinstance(name, str):
        return None
    # The look-ups raise an error for a name with half of a surrogate pair.
    with suppress(KeyError, TypeError, ValueError):
        if name.startswith("["):
            return message.file.pool.FindExtensionByName(name[1:-1])
        if (field := message.fields_by_name.get(name)) is not None:
            return field
    return next((each for each in message.fields if each.json_name == name), None)


def _field_value(value: Any, field: Any, path: str) -> Any:
    """Prepare the whole value of a field: a map, a list, or a single value."""
    entry = field.message_type
    if type(value) is dict and entry is not None and entry.GetOptions().map_entry:
        key_field = entry.fields_by_name["key"]
        value_field = entry.fields_by_name["value"]
        found = {
            _single(key, key_field, path): _single(each, value_field, path)
            for key, each in value.items()
        }
        if len(found) < len(value):
            raise _mismatch(path, "it has a key twice")
        return found
    if type(value) is list and field.is_repeated:
        return [_single(each, field, path) for each in value]
    return _single(value, field, path)


def _single(value: Any, field: Any, path: str) -> Any:
    if value is None:
        return None
    if field.message_type is not None:
        return prepared(value, field.message_type, path)
    if field.cpp_type in FLOAT_ENDS:
        return _float(value, path, FLOAT_ENDS[field.cpp_type])
    if field.cpp_type in INTEGERS or (field.enum_type is not None and not isinstance(value, str)):
        return _integer(value, path)
    if field.type == field.TYPE_BYTES and not (isinstance(value, str) and BASE64.fullmatch(value)):
        raise _mismatch(path, f"{value!r:.60} is not bytes in base64")
    return value


def _exact(value: Any, path: str) -> Decimal:
    """Return a number, or its text, as a Decimal."""
    if isinstance(value, str | int | float | LongNumber) and not isinstance(value, bool):
        with suppress(ArithmeticError, ValueError):
            return Decimal(value)
    raise _mismatch(path, f"expected a number, not {value!r:.60}")


def _integer(value: Any, path: str) -> int:
    if type(value) is int:
        return value
    number = _exact(value, path)
    if not number.is_finite() or number != number.to_integral_value():
        raise _mismatch(path, f"expected an integer, not {value!s:.60}")
    if number.copy_abs() >= INTEGER_END:
        raise _mismatch(path, f"{value!s:.60} is out of range")
    # The float of 1.234567890123457e18 is 1234567890123457024.  Either may be meant.
    if isinstance(value, float) and number != Decimal(repr(float(value))):
        raise _mismatch(path, f"{value} is no exact integer: write all its digits")
    return int(number)


def _float(value: Any, path: str, end: int = FLOAT_ENDS[FieldDescriptor.CPPTYPE_DOUBLE]) -> Any:
    if type(value) is float and math.fabs(value) < end:
        return value
    number = _exact(value, path)
    if number.is_finite() and number.copy_abs() >= end:
        raise _mismatch(path, f"{number!s:.60} is out of range")
    return float(value) if isinstance(value, LongNumber) else value


def _mismatch(path: str, problem: str) -> SchemaMismatch:
    return SchemaMismatch(shortened(path or "value"), shortened(problem))


def messages_in(message: Any) -> Iterator[Any]:
    """Yield a message and all messages in it."""
    waiting = [message]
    while waiting:
        message = waiting.pop()
        yield message
        for field, value in message.ListFields():
            if field.message_type is not None:
                waiting += [each for each in _elements(field, value) if isinstance(each, Message)]


def check_strings(message: Any) -> None:
    """Raise SchemaMismatch for a string that is not UTF-8.  Protobuf returns it as bytes."""
    for each in messages_in(message):
        for field, value in each.ListFields():
            if field.type == field.TYPE_STRING and bytes in map(type, _elements(field, value)):
                raise _mismatch(field.name, f"the string {field.name} is not UTF-8")


def _elements(field: Any, value: Any) -> Any:
    if not field.is_repeated:
        return [value]
    return value.values() if isinstance(value, Mapping) else value
