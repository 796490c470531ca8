"""Encodes records as a Kafka batch; see `records` for the format."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise

import google_crc32c

from distlog.base.lazy_numpy import np
from distlog.records.kafka.header import ATTRIBUTES_POSITION, HEADER, HEADER_SIZE, MAGIC, SIZE_START
from distlog.records.pieces import Numbers

NULL = b"\1"


def encode_batch(
    records: bytes,
    record_count: int,
    base_offset: int,
    leader_epoch: int,
    timestamp_ms: int,
    attributes: int = 0,
    greatest_delta_ms: int = 0,
    offset_count: int = 0,
) -> bytes:
    """Return a batch of encoded records.

    Args:
        timestamp_ms: The time that the records' timestamp deltas count from.
        attributes: The codec with which `records` is compressed, and the timestamp type.
        offset_count: The number of offsets that the batch covers, if its records leave gaps.
    """
    size = HEADER_SIZE - SIZE_START + len(records)
    before_crc = (base_offset, size, leader_epoch, MAGIC)
    greatest_ms = timestamp_ms + greatest_delta_ms
    last_delta = (offset_count or record_count) - 1
    after_crc = (attributes, last_delta, timestamp_ms, greatest_ms, -1, -1, -1, record_count)
    covered = HEADER.pack(*before_crc, 0, *after_crc)[ATTRIBUTES_POSITION:]
    crc = google_crc32c.extend(google_crc32c.value(covered), records)
    return HEADER.pack(*before_crc, crc, *after_crc) + records


def encode_record(
    index: int, value: bytes, key: bytes | None = None, headers: Sequence[tuple[str, bytes]] = ()
) -> bytes:
    """Return the record with offset delta `index`."""
    return encode_placed(index, encode_fields(value, key, headers))


def encode_fields(
    value: bytes | None, key: bytes | None, headers: Sequence[tuple[str, bytes | None]]
) -> bytes:
    """Return the part of a record that does not depend on its batch: key, value and headers."""
    if not headers and value is not None:
        if key is None:
            return b"".join((NULL, _varint(len(value)), value, b"\0"))
        return b"".join((_varint(len(key)), key, _varint(len(value)), value, b"\0"))
    parts = [NULL] if key is None else [_varint(len(key)), key]
    parts += (NULL,) if value is None else (_varint(len(value)), value)
    parts.append(_varint(len(headers)))
    for name, content in headers:
        encoded = name.encode()
        parts += _varint(len(encoded)), encoded
        parts += (NULL,) if content is None else (_varint(len(content)), content)
    return b"".join(parts)


def encode_placed(index: int, fields: bytes, delta_ms: int = 0) -> bytes:
    """Return the record with offset delta `index`.

    Args:
        fields: A result of `encode_fields`.
        delta_ms: The timestamp delta, 0 or more.
    """
    head = b"\0" + _varint(delta_ms) + _varint(index)
    return b"".join((_varint(len(head) + len(fields)), head, fields))


def encode_all_placed(indexes: Numbers, fields: Sequence[bytes], deltas_ms: Numbers) -> bytes:
    """Return the results of `encode_placed` for one or more records, joined."""
    index_sizes = varint_sizes(indexes)
    delta_sizes = varint_sizes(deltas_ms)
    # A head is the record's size, its attributes, which are 0, and the two deltas.
    tail_sizes = 1 + delta_sizes + index_sizes
    sizes = tail_sizes + np.fromiter(map(len, fields), dtype=np.int64, count=len(fields))
    size_sizes = varint_sizes(sizes)
    ends = np.cumsum(size_sizes + tail_sizes)
    starts = ends - tail_sizes - size_sizes
    heads = np.zeros(int(ends[-1]), dtype=np.uint8)
    put_varints(heads, starts, sizes)
    put_varints(heads, ends - index_sizes - delta_sizes, deltas_ms)
    put_varints(heads, ends - index_sizes, indexes)
    parts = [b""] * (2 * len(fields))
    data = heads.tobytes()
    parts[::2] = [data[start:end] for start, end in pairwise([0, *ends.tolist()])]
    parts[1::2] = fields
    return b"".join(parts)


# The same sizes and indexes recur often.
@lru_cache(maxsize=1 << 13)
def _varint(number: int) -> bytes:
    """Return a number of 0 or more, zigzag-encoded."""
    rest = number << 1
    # Each record has at least five numbers, and most of them need no loop.
    if rest < 1 << 7:
        return rest.to_bytes()
    if rest < 1 << 14:
        return ((rest & 127 | 128) << 8 | rest >> 7).to_bytes(2)
    octets = bytearray()
    while rest > 127:
        octets.append(rest & 127 | 128)
        rest >>= 7
    octets.append(rest)
    return bytes(octets)


def varint_sizes(numbers: Numbers) -> Numbers:
    """Return how many bytes each number of -1 or more takes."""
    sizes = np.ones(len(numbers), dtype=np.int64)
    # The sign takes one bit of the first group.
    for shift in range(6, int(numbers.max(initial=0)).bit_length(), 7):
        sizes += numbers >= 1 << shift
    return sizes


def put_varints(octets: np.ndarray, at: Numbers, numbers: Numbers) -> None:
    """Write each number of -1 or more at its position."""
    rest = (numbers << 1) ^ (numbers >> 63)
    while True:
        rows = (rest > 0x7F).nonzero()[0]
        groups = rest.astype(np.uint8)
        groups[rows] |= 0x80
        octets[at] = groups
        if not len(rows):
            return
        at = at[rows] + 1
        rest = rest[rows] >> 7
