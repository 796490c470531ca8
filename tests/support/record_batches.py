"""Test batches, built by clients' own encoders, or field by field to make one field wrong."""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import google_crc32c
from aiokafka.record.default_records import DefaultRecordBatchBuilder as AiokafkaBuilder
from kafka.record.default_records import DefaultRecordBatchBuilder as KafkaPythonBuilder

HEADER = struct.Struct(">qiibIhiqqqhii")
Headers = Sequence[tuple[str, bytes | None]]


@dataclass(frozen=True)
class InputRecord:
    """A record that a test produces."""

    timestamp_ms: int = 1_000
    key: bytes | None = None
    value: bytes | None = b"v"
    headers: Headers = ()


def encoded(builder_class: Any, records: Iterable[InputRecord], codec: int = 0) -> bytes:
    """Return the batch that a client's encoder makes of the records."""
    builder = builder_class(2, codec, 0, -1, -1, -1, 1 << 40)
    for offset, record in enumerate(records):
        headers = list(record.headers)
        assert builder.append(offset, record.timestamp_ms, record.key, record.value, headers)
    return bytes(builder.build())


ENCODERS = {"aiokafka": AiokafkaBuilder, "kafka-python": KafkaPythonBuilder}


def varint(number: int, size: int = 0) -> bytes:
    """Return a zigzag-encoded number, padded to `size` bytes."""
    rest = number << 1 if number >= 0 else (-number << 1) - 1
    octets = bytearray()
    while rest > 127 or len(octets) + 1 < size:
        octets.append(rest & 127 | 128)
        rest >>= 7
    return bytes([*octets, rest])


def record(
    offset: int = 0,
    *,
    size: int | None = None,
    attributes: bytes = b"\0",
    delta: bytes = b"\0",
    key: bytes = varint(-1),
    value: bytes = varint(1) + b"v",
    headers: bytes = varint(0),
) -> bytes:
    """Return a record.  `size` is its declared size."""
    body = attributes + delta + varint(offset) + key + value + headers
    return varint(len(body) if size is None else size) + body


def batch(records: bytes, count: int = 1, **fields: int) -> bytes:
    """Wrap any records in a batch with a valid checksum.  `fields` override its header."""
    given = {
        "base_offset": 0, "size": 49 + len(records), "epoch": -1, "magic": 2, "attributes": 0,
        "last_offset_delta": count - 1, "first_timestamp": 1_000, "greatest_timestamp": 1_000,
        "producer_id": -1, "producer_epoch": -1, "base_sequence": -1, "count": count,
    } | fields  # fmt: skip
    base_offset, size, epoch, magic, *covered = given.values()
    rest = struct.pack(">hiqqqhii", *covered) + records
    return struct.pack(">qiibI", base_offset, size, epoch, magic, google_crc32c.value(rest)) + rest


def sealed(data: bytes) -> bytes:
    """Return a batch with its size and checksum repaired."""
    if len(data) < 61:
        return data
    crc = struct.pack(">I", google_crc32c.value(data[21:]))
    return data[:8] + struct.pack(">i", len(data) - 12) + data[12:17] + crc + data[21:]
