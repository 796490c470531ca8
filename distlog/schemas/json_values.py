"""Reads JSON as people save it, and turns Python's values into JSON.

Both directions keep to the limits of depth and size.
"""

import base64
import json
import math
import re
from collections import Counter
from collections.abc import Callable
from datetime import date, time
from decimal import Decimal
from typing import Any
from uuid import UUID

from distlog.errors import SchemaMismatch
from distlog.schemas.source import DEPTH_MAX, JSON_SIZE_MAX, invalid_schema

TOO_DEEP = f"it is nested more than {DEPTH_MAX} levels deep"
# Strings are matched too, because they may contain `//`.
# A string or comment that does not end matches the rest of the text, so the time is linear.
STRING_OR_COMMENT = re.compile(r'"(?:[^"\\]|\\.)*+"?|(//[^\n]*|/\*.*?(?:\*/|\Z))', re.DOTALL)


class LongNumber(Decimal):
    """A JSON number that a float would change.

    It is written as a JSON number again, while other Decimals are written as strings.
    """

    __slots__ = ()


def load_json(text: str | bytes, *, refuses_repeats: bool = False) -> Any:
    """Return the value of a JSON text with every digit.  Raises ValueError and RecursionError.

    Args:
        refuses_repeats: Whether a name twice in one object is an error.  Otherwise the last one
            counts.
    """
    if isinstance(text, bytes):
        text = text.decode(json.detect_encoding(text), "surrogatepass")
    return (STRICT_DECODER if refuses_repeats else DECODER).decode(text)


def _number(text: str) -> float | LongNumber:
    number = float(text)
    shortest = repr(number)
    if shortest == text:
        return number
    try:
        exact = LongNumber(text)
    except ArithmeticError:
        raise ValueError("the exponent of a number is too large") from None
    return number if exact == Decimal(shortest) else exact


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"an object has the name {name!r:.60} twice")
    return found


DECODER = json.JSONDecoder(parse_float=_number)
STRICT_DECODER = json.JSONDecoder(parse_float=_number, object_pairs_hook=_object)


def json_text(value: Any, separators: tuple[str, str] = (", ", ": ")) -> str:
    """Return the JSON of a value that may contain a `LongNumber`, which `json` cannot write."""
    try:
        return json.dumps(value, ensure_ascii=False, separators=separators)
    except TypeError:
        return _text_with_long_numbers(value, *separators)


def _text_with_long_numbers(value: Any, comma: str, colon: str) -> str:
    if isinstance(value, LongNumber):
        return str(value) if value.as_tuple().exponent else f"{value}.0"
    if isinstance(value, list):
        return f"[{comma.join(_text_with_long_numbers(each, comma, colon) for each in value)}]"
    if not isinstance(value, dict):
        return json.dumps(value, ensure_ascii=False)
    members = []
    for name, each in value.items():
        quoted = json.dumps(name if isinstance(name, str) else json.dumps(name), ensure_ascii=False)
        members.append(quoted + colon + _text_with_long_numbers(each, comma, colon))
    return f"{{{comma.join(members)}}}"


def with_long_numbers_as(convert: Callable[[LongNumber], Any], value: Any) -> Any:
    """Return a result of `to_json` with each `LongNumber` converted."""
    if type(value) is list:
        return [with_long_numbers_as(convert, each) for each in value]
    if type(value) is dict:
        return {name: with_long_numbers_as(convert, each) for name, each in value.items()}
    return convert(value) if type(value) is LongNumber else value


def without_comments(text: str) -> str:
    """Return a text with spaces in place of its comments, so that lines and columns stay."""
    return STRING_OR_COMMENT.sub(lambda m: re.sub(r".", " ", m[1]) if m[1] else m[0], text)


def load_schema(text: str) -> Any:
    """Return the JSON of a schema, which may have comments."""
    text = without_comments(text)
    try:
        document = json.loads(text)
        to_json(document)
    except json.JSONDecodeError as error:
        raise invalid_schema(
            f"line {error.lineno}, column {error.colno} is not JSON: {error.msg}"
        ) from None
    except RecursionError, SchemaMismatch:
        raise invalid_schema(TOO_DEEP) from None
    except ValueError:
        raise invalid_schema("it has a number with too many digits") from None
    return document


def compact(document: Any, *, sort_keys: bool = False) -> str:
    """Return JSON without spaces."""
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False, sort_keys=sort_keys)


def to_json(value: Any) -> Any:
    """Return a decoded value in JSON's types.

    Raises SchemaMismatch if it is too deep or too large.
    """
    size = 0

    def convert(value: Any, depth: int) -> Any:
        nonlocal size
        kind = type(value)
        if kind is str:
            size += len(value)
            return value
        if value is None or kind is int or kind is bool:
            return value
        if not isinstance(value, dict | list | tuple):
            return json_scalar(value)
        if depth == DEPTH_MAX:
            raise SchemaMismatch("value", TOO_DEEP)
        if not isinstance(value, dict):
            return [convert(each, depth + 1) for each in value]
        size += sum(len(str(name)) for name in value)
        return {name: convert(each, depth + 1) for name, each in value.items()}

    converted = convert(value, 0)
    if size > JSON_SIZE_MAX:
        raise SchemaMismatch("value", f"its JSON has more than {JSON_SIZE_MAX} characters")
    return converted


def json_scalar(value: Any) -> Any:
    """Return a scalar value in JSON's types.  Raises SchemaMismatch."""
    if isinstance(value, str | int | LongNumber):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Decimal):
        return format(value, "f")
    if isinstance(value, UUID):
        return str(value)
    raise SchemaMismatch("value", f"JSON has no {type(value).__name__}")
