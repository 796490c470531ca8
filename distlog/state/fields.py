"""Texts and bytes with a prefix of their size, as commands and checkpoint rows store them."""

import struct

TEXT_SIZE = struct.Struct("<H")
BYTES_SIZE = struct.Struct("<I")


def encode_text(text: str) -> bytes:
    data = text.encode()
    return TEXT_SIZE.pack(len(data)) + data


class FieldReader:
    """Reads one field after the other.  Raises struct.error or ValueError for invalid data."""

    def __init__(self, data: bytes, position: int = 0) -> None:
        self._data = data
        self._position = position

    def unpack(self, layout: struct.Struct) -> tuple[int, ...]:
        found = layout.unpack_from(self._data, self._position)
        self._position += layout.size
        return found

    def text(self) -> str:
        (size,) = TEXT_SIZE.unpack_from(self._data, self._position)
        self._position += TEXT_SIZE.size
        return self._take(size).decode() if size else ""

    def data(self) -> bytes:
        return self._take(self.unpack(BYTES_SIZE)[0])

    def rest(self) -> bytes:
        return self._take(len(self._data) - self._position)

    @property
    def is_at_end(self) -> bool:
        return self._position == len(self._data)

    def finish(self) -> None:
        if not self.is_at_end:
            raise ValueError("bytes after its end")

    def _take(self, size: int) -> bytes:
        end = self._position + size
        if end > len(self._data):
            raise ValueError("it ends too early")
        taken = self._data[self._position : end]
        self._position = end
        return taken
