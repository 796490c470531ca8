"""Confluent's wire format: how a key or value names its schema.

    in the value   0x00 | id, 4 bytes, big-endian | payload
    in a header    0x01 | GUID, 16 bytes | start of the payload        the value holds the rest

A Protobuf payload begins with the path to its message in the file: a count and that many indexes,
all as zigzag varints.  A single zero stands for the first message.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from distlog.errors import SchemaMismatch
from distlog.schemas.source import DEPTH_MAX

KEY_HEADER = "__key_schema_id"
VALUE_HEADER = "__value_schema_id"


# Not frozen, because that would triple the time to create one for each record.
@dataclass(slots=True)
class Framed:
    """A key or value that names a schema."""

    # An id, or the 16 bytes of a GUID.
    schema: int | bytes
    payload: bytes


def frame(schema_id: int, payload: bytes) -> bytes:
    """Return a key or value that names the schema with this id."""
    return b"\0" + schema_id.to_bytes(4, "big") + payload


def unframe(
    data: bytes, headers: Iterable[tuple[str, bytes | None]] = (), *, key: bool = False
) -> Framed | None:
    """Return the schema and the payload of a value, or of a key.

    Returns None if the data names no schema.
    """
    name = KEY_HEADER if key else VALUE_HEADER
    header = b""
    for each, value in headers:
        if each == name:
            header = value or b""
    if len(header) >= 17 and header[0] == 1:
        return Framed(header[1:17], header[17:] + data)
    if len(header) >= 5 and header[0] == 0:
        data = header + data
    # Ids are positive 32-bit integers.
    if len(data) >= 5 and data[0] == 0:
        schema_id = int.from_bytes(data[1:5])
        if 0 < schema_id < 1 << 31:
            return Framed(schema_id, data[5:])
    return None


def write_indexes(indexes: Sequence[int]) -> bytes:
    """Return the start of a Protobuf payload."""
    if list(indexes) == [0]:
        return b"\0"
    written = bytearray()
    for number in (len(indexes), *indexes):
        rest = number << 1
        while rest > 0x7F:
            written.append(rest & 0x7F | 0x80)
            rest >>= 7
        written.append(rest)
    return bytes(written)


def read_indexes(payload: bytes) -> tuple[tuple[int, ...], int]:
    """Return the message indexes of a Protobuf payload, and the position of the message."""
    if payload.startswith(b"\0"):
        return (0,), 1
    # Most other payloads have one index from 0 to 63, which takes one even byte.
    if len(payload) >= 2 and payload[0] == 2 and not payload[1] & 0x81:
        return (payload[1] >> 1,), 2
    count, position = read_zigzag(payload, 0)
    if not 0 <= count <= DEPTH_MAX:
        raise SchemaMismatch("value", f"it has {count} message indexes")
    indexes = []
    for _ in range(count):
        index, position = read_zigzag(payload, position)
        indexes.append(index)
    return tuple(indexes) or (0,), position


def read_zigzag(payload: bytes, position: int) -> tuple[int, int]:
    """Return the zigzag varint at `position`, and the position after it."""
    number = 0
    for count, byte in enumerate(payload[position : position + 10]):
        number |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return (number >> 1) ^ -(number & 1), position + count + 1
    raise SchemaMismatch("value", f"the number at byte {position} does not end")
