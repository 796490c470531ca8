"""Checks and encodes a usual record in one pass, three times as fast as protobuf.

A *usual* record has bytes as its value, and perhaps as its key.  Its headers are a list, tuple or
dict of ASCII names and bytes.  It has no null, no delay and no time of its own.
"""

from typing import Any

from distlog.api.large_field import varint
from distlog.client.arguments import CheckedHeaders
from distlog.records import tags
from distlog.records.delays import DELIVER_AT

KEY_TAG = bytes([tags.KEY])
VALUE_TAG = bytes([tags.VALUE])
# The limits of each cache of prefixes: its entries, and the characters of a header's name.
PREFIX_COUNT_MAX = 4096
NAME_LENGTH_MAX = 256

# The bytes before a field's contents, by its size; for a header's value, also by the header's name.
# A hit of `lru_cache` would take three times as long.
_KEY_PREFIXES: dict[int, bytes] = {}
_VALUE_PREFIXES: dict[int, bytes] = {}
_HEADER_PREFIXES: dict[tuple[str, int], bytes] = {}


def usual_record(value: object, key: object, headers: Any) -> bytes | None:
    """Return a usual record as `records.structured` does, or `value` itself if that is all it has.

    Returns None for any other record.  This function raises no error about the record, and uses up
    no iterator, so the general checks can follow.
    """
    if type(value) is not bytes:
        return None
    if type(key) is bytes:
        start = (_KEY_PREFIXES.get(len(key)) or _key_prefix(len(key))) + key
    elif key is not None:
        return None
    elif headers:
        start = b""
    else:
        return value
    value_prefix = _VALUE_PREFIXES.get(len(value)) or _value_prefix(len(value))
    if not headers:
        return start + value_prefix + value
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
        size = len(content)
        prefix = _HEADER_PREFIXES.get((name, size)) or _header_prefix(name, size)
        if prefix is None:
            return None
        parts.append(prefix)
        parts.append(content)
    parts.append(value_prefix)
    parts.append(value)
    return b"".join(parts)


def structured_value(value: bytes) -> bytes:
    """Return a record without a key and headers as `records.structured` does."""
    return (_VALUE_PREFIXES.get(len(value)) or _value_prefix(len(value))) + value


def value_behind_key(record: bytes, key: bytes) -> bytes | None:
    """Return the value of a structured record; None if that value is empty or follows headers."""
    tag_position = len(_KEY_PREFIXES.get(len(key)) or _key_prefix(len(key))) + len(key)
    if not record.startswith(VALUE_TAG, tag_position):
        return None
    # Only the last byte of the value's size lacks the highest bit.
    position = tag_position + 1
    while record[position] > 0x7F:
        position += 1
    return record[position + 1 :]


def _prefix(tag: int, size: int) -> bytes:
    """Return the bytes before a field that protobuf leaves out if it is empty."""
    return bytes([tag]) + varint(size) if size else b""


def _header_prefix(name: str, size: int) -> bytes | None:
    """Return the bytes before a header's value; None if the name needs the general checks."""
    if name == DELIVER_AT or len(name) > NAME_LENGTH_MAX or not name.isascii():
        return None
    fields = _prefix(tags.HEADER_NAME, len(name)) + name.encode() + _prefix(tags.HEADER_VALUE, size)
    prefix = bytes([tags.HEADER]) + varint(len(fields) + size) + fields
    return _cached(_HEADER_PREFIXES, (name, size), prefix)


def _key_prefix(size: int) -> bytes:
    return _cached(_KEY_PREFIXES, size, KEY_TAG + varint(size))


def _value_prefix(size: int) -> bytes:
    return _cached(_VALUE_PREFIXES, size, _prefix(tags.VALUE, size))


def _cached(prefixes: dict[Any, bytes], key: object, prefix: bytes) -> bytes:
    if len(prefixes) >= PREFIX_COUNT_MAX:
        prefixes.clear()
    prefixes[key] = prefix
    return prefix
