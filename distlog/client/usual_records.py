"""Checks and encodes a usual record in one pass, three times as fast as protobuf.

A *usual* record has bytes as its value, and perhaps as its key.  Its headers are a list, tuple or
dict of ASCII names and bytes.  It has no null, no delay and no time of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from distlog.api.large_field import varint
from distlog.client.arguments import CheckedHeaders
from distlog.records.delays import DELIVER_AT

# The first bytes of the fields of the message `Record`, and of its `Header`.
KEY_TAG = b"\x0a"
HEADER_TAG = b"\x12"
VALUE_TAG = b"\x1a"
HEADER_NAME_TAG = b"\x0a"
HEADER_VALUE_TAG = b"\x12"
# The limits of each cache of prefixes: its entries, and the characters of a header's name.
PREFIX_COUNT_MAX = 4096
NAME_LENGTH_MAX = 256


class _Prefixes(dict[Any, bytes]):
    """Caches the bytes before a field's contents.  A hit of `lru_cache` takes twice as long."""

    def __init__(self, encode: Callable[[Any], bytes]) -> None:
        self._encode = encode

    def __missing__(self, key: object) -> bytes:
        prefix = self._encode(key)
        if len(self) >= PREFIX_COUNT_MAX:
            self.clear()
        self[key] = prefix
        return prefix


class _UnusualName(Exception):
    """A header's name needs the general checks."""


def _prefix(tag: bytes, size: int) -> bytes:
    """Return the bytes before a field that protobuf leaves out if it is empty."""
    return tag + varint(size) if size else b""


def _header_prefix(header: tuple[str, int]) -> bytes:
    """Return the bytes before a header's value, given its name and the size of its value."""
    name, size = header
    if name == DELIVER_AT or len(name) > NAME_LENGTH_MAX or not name.isascii():
        raise _UnusualName
    fields = _prefix(HEADER_NAME_TAG, len(name)) + name.encode() + _prefix(HEADER_VALUE_TAG, size)
    return HEADER_TAG + varint(len(fields) + size) + fields


_KEY_PREFIXES = _Prefixes(lambda size: KEY_TAG + varint(size))
_VALUE_PREFIXES = _Prefixes(lambda size: _prefix(VALUE_TAG, size))
_HEADER_PREFIXES = _Prefixes(_header_prefix)


def usual_record(value: object, key: object, headers: Any) -> bytes | None:
    """Return a usual record as `records.structured` does, or `value` itself if that is all it has.

    Returns None for any other record.  This function raises no error about the record, and uses up
    no iterator, so the general checks can follow.
    """
    if type(value) is not bytes:
        return None
    if type(key) is bytes:
        start = _KEY_PREFIXES[len(key)] + key
    elif key is not None:
        return None
    elif headers:
        start = b""
    else:
        return value
    if not headers:
        return start + _VALUE_PREFIXES[len(value)] + value
    kind = type(headers)
    if kind is dict:
        headers = headers.items()
    elif kind is not list and kind is not tuple and kind is not CheckedHeaders:
        return None
    parts = [start]
    for pair in headers:
        if type(pair) is not tuple or len(pair) != 2:
            return None
        name, content = pair
        if type(name) is not str or type(content) is not bytes:
            return None
        try:
            parts += _HEADER_PREFIXES[name, len(content)], content
        except _UnusualName:
            return None
    parts += _VALUE_PREFIXES[len(value)], value
    return b"".join(parts)
