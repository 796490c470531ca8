"""Kafka's encoding of numbers, texts and arrays: reads the fields of requests, and encodes those of answers.

Newer versions of each message are *flexible*.  Their sizes are varints, one larger than the value, so that 0 means null.  Every structure
ends with tagged fields; a node sends none.

A stranger may write any size into a request, so nothing allocates memory by it.  An array is read element by element, and a request has a
limited number of elements.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

# Behind the head of most answers: the client need not pause.
NO_THROTTLE = bytes(4)
INT8, INT16 = struct.Struct(">b"), struct.Struct(">h")
INT32, INT64 = struct.Struct(">i"), struct.Struct(">q")
# The most bytes of a text in versions that are not flexible.
TEXT_SIZE_MAX = (1 << 15) - 1


def varint(value: int) -> bytes:
    """Return an unsigned number in as many bytes as it needs."""
    if value < 128:
        return _SMALL[value]
    encoded = bytearray()
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


_SMALL = [bytes((value,)) for value in range(128)]


class Classic:
    """The encoding of older versions."""

    # Behind the last field of a structure.
    end = b""

    @staticmethod
    def count(count: int) -> bytes:
        """Return the size field of an array."""
        return INT32.pack(count)

    @staticmethod
    def size(size: int) -> bytes:
        """Return the size field of bytes."""
        return INT32.pack(size)

    @staticmethod
    def text(text: str) -> bytes:
        encoded = text.encode()
        if len(encoded) > TEXT_SIZE_MAX:
            # An error message may quote a text of the request that has the full size already.
            encoded = encoded[:TEXT_SIZE_MAX].decode(errors="ignore").encode()
        return INT16.pack(len(encoded)) + encoded

    @staticmethod
    def text_or_null(text: str | None) -> bytes:
        return b"\xff\xff" if text is None else Classic.text(text)


class Flexible:
    """The encoding of flexible versions."""

    end = b"\0"

    @staticmethod
    def count(count: int) -> bytes:
        return varint(count + 1)

    @staticmethod
    def size(size: int) -> bytes:
        return varint(size + 1)

    @staticmethod
    def text(text: str) -> bytes:
        encoded = text.encode()
        return varint(len(encoded) + 1) + encoded

    @staticmethod
    def text_or_null(text: str | None) -> bytes:
        return b"\0" if text is None else Flexible.text(text)


Encoding = type[Classic] | type[Flexible]


def encoding_of(*, is_flexible: bool) -> Encoding:
    return Flexible if is_flexible else Classic


def skip_tagged_fields(data: bytes | memoryview, position: int) -> int:
    """Return where the tagged fields that begin at `position` end.  Raises IndexError if `data` ends before."""
    count, position = read_varint(data, position)
    for _ in range(count):
        _, position = read_varint(data, position)
        size, position = read_varint(data, position)
        position += size
    return position


def read_varint(data: bytes | memoryview, position: int) -> tuple[int, int]:
    value = shift = 0
    # A number of 32 bits has at most five bytes.
    while shift < 35:
        byte = data[position]
        position += 1
        value |= (byte & 127) << shift
        if byte < 128:
            return value, position
        shift += 7
    raise IndexError("a number does not end")


Element = TypeVar("Element")
# The head of a request: API, version, correlation id, size of the client's id.
HEADER = struct.Struct(">hhih")


class MalformedRequest(Exception):
    """The bytes are no valid request.  Close the connection, and log the reason."""


class TooManyElements(MalformedRequest):
    """The request has more elements than its reader accepts."""

    def __init__(self) -> None:
        super().__init__("a request for more topics and partitions than the limit")


class RequestFields:
    """Reads one field after the other.  Raises IndexError, struct.error and UnicodeDecodeError for malformed ones."""

    def __init__(
        self, frame: memoryview, position: int, element_count_max: int, *, is_flexible: bool
    ) -> None:
        """position: the start of the body."""
        self._frame = frame
        self._position = position
        self._is_flexible = is_flexible
        self._elements_left = element_count_max

    def skip(self, size: int) -> None:
        self._position += size

    def unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        """Return several numbers at once."""
        start = self._position
        self._position += layout.size
        return layout.unpack_from(self._frame, start)

    def flag(self) -> bool:
        self._position += 1
        return bool(self._frame[self._position - 1])

    def int8(self) -> int:
        self._position += 1
        return int(INT8.unpack_from(self._frame, self._position - 1)[0])

    def int16(self) -> int:
        self._position += 2
        return int(INT16.unpack_from(self._frame, self._position - 2)[0])

    def int32(self) -> int:
        self._position += 4
        return int(INT32.unpack_from(self._frame, self._position - 4)[0])

    def int64(self) -> int:
        self._position += 8
        return int(INT64.unpack_from(self._frame, self._position - 8)[0])

    def seconds(self) -> float:
        return self.int32() / 1000

    def text_or_null(self) -> str | None:
        start = self._position
        if self._is_flexible and 0 < (size := self._frame[start]) < 128:
            # A fast path, since requests have many short texts.
            self._position = end = start + size
            if end > len(self._frame):
                raise IndexError("it ends before what it announces")
            return str(self._frame[start + 1 : end], "utf-8")
        size = self._size() if self._is_flexible else self.int16()
        return None if size < 0 else str(self._bytes(size), "utf-8")

    def text(self) -> str:
        text = self.text_or_null()
        if text is None:
            raise IndexError("a text that must be there is null")
        return text

    def data(self) -> bytes:
        """Return bytes, empty for null."""
        return bytes(self._bytes(max(self._size(), 0)))

    def client_id(self) -> str:
        """Return the name of the client, from the header of the request."""
        size = HEADER.unpack_from(self._frame)[3]
        return str(self._frame[HEADER.size : HEADER.size + max(size, 0)], "utf-8", "replace")

    def array_or_null(self, read: Callable[[], Element]) -> list[Element] | None:
        """Return an array of the results of `read`, which may end with a call of `end`."""
        count = self._size()
        if count == 1 and self._elements_left > 0:
            self._elements_left -= 1
            return [read()]
        return None if count < 0 else [read() for _ in self._elements(count)]

    def array(self, read: Callable[[], Element]) -> list[Element]:
        return self.array_or_null(read) or []

    def end(self) -> None:
        """Skip the end of a structure."""
        if self._is_flexible:
            self._position = skip_tagged_fields(self._frame, self._position)

    def _size(self) -> int:
        if not self._is_flexible:
            return self.int32()
        size, self._position = read_varint(self._frame, self._position)
        return size - 1

    def _bytes(self, size: int) -> memoryview:
        start = self._position
        self._position += size
        if self._position > len(self._frame):
            raise IndexError("it ends before what it announces")
        return self._frame[start : self._position]

    def _elements(self, count: int) -> Iterator[None]:
        for _ in range(count):
            self._elements_left -= 1
            if self._elements_left < 0:
                raise TooManyElements
            yield
