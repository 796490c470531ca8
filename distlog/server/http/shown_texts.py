"""Finds a text that a user has copied from the console, where the stored bytes look different.

    stored or decoded     the console shows
    {"id":7,"a":[1]}      the same with blanks, and in an open record also with line breaks
    a, a line break, b    a\\nb
    the bytes 255 and 0   ff 00
    the Avro string c-17  "c-17"; people leave out the quotes

`page/marks.js` follows the same rules.
"""

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from distlog.schemas.json_values import json_text, load_json
from distlog.server.http.json_escapes import escape_test, spelling_test, unescaped_forms

BACKSLASH = ord("\\")
BLANKS = b" \t\r\n"
JSON_SIGN = re.compile(r"[{}\[\],:]")
JSON_START = re.compile(rb"\s*[{\[]")
LINE_START = re.compile(r"(?<=,)\s+")
BRACKET_BLANKS = re.compile(r"(?<=[{\[])\s+|(?<!\s)\s+(?=[}\]])")
CODE_ESCAPE = r"\\x[0-9a-f]{2}|\\u(?!d[89a-f])[0-9a-f]{4}|\\U00(?:0[1-9a-f]|10)[0-9a-f]{4}"
# JSON spells \t, \n and \r in the same way, so these three may also stand for themselves.
# Hence two patterns: one without them, and one with them.
ESCAPES = (re.compile(CODE_ESCAPE), re.compile(rf"{CODE_ESCAPE}|\\[tnr]"))
HEX = re.compile(r"[0-9a-f]{2}(?: [0-9a-f]{2})*")

Test = Callable[[bytes], Any]


class DecodedJson(bytes):
    """The JSON that a schema has made of a key or a value."""

    __slots__ = ()


class Tests(NamedTuple):
    """The tests for one text."""

    # For a key, a value or a header.
    field: Test
    # A quick test for the bytes of many records, which never misses a match.
    batch: Test


# `plain_tests` or `escaped_tests`.
TestsOf = Callable[..., Tests]


def plain_tests(needle: bytes, *, exact: bool, ignore_case: bool = False) -> Tests:
    """Return the tests for these bytes.  With `ignore_case`, they must be UTF-8."""
    contains: Test = lambda data: needle in data  # noqa: E731
    equals: Test = needle.__eq__
    if ignore_case and needle.isascii():
        lower = needle.lower()
        contains = lambda data: lower in data.lower()  # noqa: E731
        equals = lambda data: lower == data.lower()  # noqa: E731
    elif ignore_case:
        import re2

        options = re2.Options()
        options.literal = True
        options.case_sensitive = False
        pattern = re2.compile(needle, options)
        contains = pattern.search
        equals = pattern.fullmatch
    return Tests(equals if exact else contains, contains)


def escaped_tests(needle: bytes, *, exact: bool, ignore_case: bool = False) -> Tests:
    """Return the tests for a UTF-8 text, as it is or with JSON's escapes."""
    in_field, in_batch = plain_tests(needle, exact=exact, ignore_case=ignore_case)
    has_escape = escape_test(needle.decode(), ignore_case)
    may_spell = spelling_test(needle.decode(), ignore_case)

    def matches(data: bytes) -> Any:
        if in_field(data):
            return True
        return has_escape(data) and may_spell(data) and any(map(in_field, unescaped_forms(data)))

    def may_match(data: bytes) -> Any:
        # Most data has no backslash, and `in` finds that out fastest.
        return may_spell(data) if BACKSLASH in data and has_escape(data) else in_batch(data)

    return Tests(matches, may_match)


def shown_tests(
    needle: bytes, *, exact: bool, ignore_case: bool = False, tests_of: TestsOf = plain_tests
) -> Tests:
    """Return the tests for a UTF-8 text, and for all data that the console shows as that text."""
    text = needle.decode()
    spellings = dict.fromkeys([text, *(each.sub(_unescaped, text) for each in ESCAPES)])
    tests = [tests_of(each.encode(), exact=exact, ignore_case=ignore_case) for each in spellings]
    if JSON_SIGN.search(text):
        tests += [_layout_tests(each, exact, ignore_case, tests_of) for each in spellings]
    # A single byte in hexadecimal counts only in an exact search: most binary data would contain
    # it.
    if HEX.fullmatch(text) and (exact or " " in text):
        spelled = plain_tests(bytes.fromhex(text), exact=exact)
        tests.append(Tests(lambda data: spelled.field(data) and _is_binary(data), spelled.batch))
    fields = [each.field for each in tests]
    if exact:
        fields.append(_decoded_test(text, ignore_case))
    return Tests(_any(fields), _any([each.batch for each in tests]))


def without_quotes(text: str) -> str:
    """Return the content of a JSON string, and any other text as it is."""
    try:
        return msgspec.json.decode(text, type=str)
    except msgspec.DecodeError:
        return text


def _any(tests: list[Test]) -> Test:
    if len(tests) == 1:
        return tests[0]
    first = tests[0]
    others = _any(tests[1:])
    return lambda data: first(data) or others(data)


def _unescaped(escape: re.Match[str]) -> str:
    return escape[0].encode().decode("unicode_escape")


def _is_binary(data: bytes) -> bool:
    try:
        return "\0" in data.decode()
    except UnicodeDecodeError:
        return True


def _layout_tests(text: str, exact: bool, ignore_case: bool, tests_of: TestsOf) -> Tests:
    """Return the tests for JSON that contains the text when compact, on one line, or indented."""
    line = BRACKET_BLANKS.sub("", LINE_START.sub(" ", text.strip()))
    in_layout = tests_of(line.encode(), exact=exact, ignore_case=ignore_case).field
    tight = text.encode().translate(None, BLANKS)
    in_tight = tests_of(tight, exact=False, ignore_case=ignore_case).batch

    def may_match(data: bytes) -> Any:
        return in_tight(data.translate(None, BLANKS))

    def matches(data: bytes) -> bool:
        if not (JSON_START.match(data) and may_match(data)):
            return False
        try:
            # 0 is one line with blanks, and -1 is compact.  Both keep all digits and escapes.
            return any(in_layout(msgspec.json.format(data, indent=each)) for each in (0, -1))
        except msgspec.DecodeError, RecursionError:
            return False

    return Tests(matches, may_match)


def _decoded_test(text: str, ignore_case: bool) -> Test:
    """Return the test for a decoded string without its quotes, or fields in another order."""
    is_quoted = plain_tests(json_text(text).encode(), exact=True, ignore_case=ignore_case).field
    try:
        value = load_json(text)
        size = len(json_text(value).encode(errors="backslashreplace"))
    except ValueError, RecursionError:
        value = None
        size = -1

    def matches(data: bytes) -> bool:
        if type(data) is not DecodedJson:
            return False
        return bool(is_quoted(data)) or (len(data) == size and load_json(data) == value)

    return matches
