"""A client's side of the protocol, in every declared version.

It builds requests from dictionaries, and returns responses as dictionaries.

This client uses distlog's declarations, since kio lacks the versions that Kafka 4 has dropped.
Kafka checks the declarations, because it reads the same requests.
"""

import struct
from collections.abc import Mapping
from typing import Any

from distlog.server.kafka.wire import codec
from distlog.server.kafka.wire.schema import ZERO_UUID, Field, Message, Schema
from tests.support.kafka_protocol import CLIENT_ID, HEADER, SIZE, Key

Values = dict[str, Any]
EMPTY = {"string": "", "bytes": b"", "uuid": ZERO_UUID}


def framed(data: bytes) -> bytes:
    return SIZE.pack(len(data)) + data


def encoded(schema: Schema[Any, Any], version: int, values: Mapping[str, Any]) -> bytes:
    """Return a request with its size.

    Fields that `values` lacks have their default, or are null, empty or 0.
    """
    is_flexible = version >= schema.flexible_from
    tagged_fields = b"\0" if is_flexible else b""
    header = HEADER.pack(schema.key, version, 1, len(CLIENT_ID)) + CLIENT_ID + tagged_fields
    return framed(header + codec.encode(_message(schema.request, values), version, is_flexible))


def _message(kind: type[Message], values: Mapping[str, Any]) -> Message:
    unknown = values.keys() - {field.name for field in kind.FIELDS}
    assert not unknown, f"{kind.__name__} has no field {unknown}"
    return kind(*(_value(field, values) for field in kind.FIELDS))


def _value(field: Field, values: Mapping[str, Any]) -> Any:
    if field.name not in values:
        if field.default is not None or field.is_nullable:
            return field.default
        return () if field.is_array else EMPTY.get(field.kind, 0)
    value = values[field.name]
    if value is None or isinstance(field.kind, str):
        return value
    if field.is_array:
        return [_message(field.kind, each) for each in value]
    return _message(field.kind, value)


def decoded(schema: Schema[Any, Any], version: int, frame: bytes) -> Values:
    """Return a response.

    A tagged field that it lacks has its default.  frame: without its size.
    """
    reader = _Reader(frame, version, version >= schema.flexible_from)
    if reader.is_flexible and schema.key != Key.API_VERSIONS:
        reader.position = codec.skip_tagged_fields(frame, reader.position)
    response = reader.structure(schema.response)
    assert reader.position == len(frame), f"{schema.name} {version} is not as declared"
    return response


class _Reader:
    def __init__(self, data: bytes, version: int, is_flexible: bool) -> None:
        self._data = data
        self._version = version
        self.is_flexible = is_flexible
        # After the correlation id.
        self.position = 4

    def structure(self, kind: type[Message]) -> Values:
        fields = [each for each in kind.FIELDS if each.first <= self._version <= each.last]
        values = {each.name: self._field(each) for each in fields if each.tag is None}
        tagged = {each.tag: each for each in fields if each.tag is not None}
        values |= {each.name: [] if each.is_array else each.default for each in tagged.values()}
        for _ in range(self._varint() if self.is_flexible else 0):
            tag = self._varint()
            size = self._varint()
            if tag in tagged:
                values[tagged[tag].name] = self._field(tagged[tag])
            else:
                values[f"tag_{tag}"] = self._take(size)
        return values

    def _varint(self) -> int:
        return self._size(codec.read_compact) + 1

    def _field(self, field: Field) -> Any:
        if field.is_array:
            count = self._size(codec.read_int32)
            return None if count < 0 else [self._element(field.kind) for _ in range(count)]
        if field.is_nullable and not isinstance(field.kind, str) and self._element("int8") < 0:
            return None
        return self._element(field.kind)

    def _element(self, kind: str | type[Message]) -> Any:
        if not isinstance(kind, str):
            return self.structure(kind)
        if kind in codec.FORMATS:
            layout = ">" + codec.FORMATS[kind]
            return struct.unpack(layout, self._take(struct.calcsize(layout)))[0]
        size = self._size(codec.read_int16 if kind == "string" else codec.read_int32)
        if size < 0:
            return None
        return self._take(size).decode() if kind == "string" else self._take(size)

    def _size(self, read_classic: codec.ReadSize) -> int:
        read = codec.read_compact if self.is_flexible else read_classic
        size, self.position = read(self._data, self.position)
        return size

    def _take(self, size: int) -> bytes:
        self.position += size
        return self._data[self.position - size : self.position]
