"""Tells how large records become in a response, before the node builds that response.

A packed Kafka batch of a few kilobytes can hold a record of many megabytes, and JSON can make that
record six times as large.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET, UnsetType

from distlog.errors import InvalidRequest
from distlog.records.kafka import KafkaRecord
from distlog.server.http.limits import ConsoleLimits
from distlog.server.http.scan import size_of

# The bytes that JSON writes as \u0000 and the like.
CONTROL_BYTES = bytes(byte for byte in range(32) if byte not in b"\b\t\n\f\r")
CONTROL_ESCAPE_SIZE = 6


def large_records_size(
    found: Sequence[tuple[int, KafkaRecord]], size_max: int | UnsetType, limits: ConsoleLimits
) -> int:
    """Estimate the JSON of the records that are larger than a page, each with its partition.

    Raises InvalidRequest if one record is too large to show.

    Args:
        size_max: The response cuts each key, value and header to this size.
    """
    cut = 1 << 31 if size_max is UNSET else size_max
    limit = limits.shown_record_size_max
    total_size = 0
    for partition, record in found:
        size = size_of(record, cut)
        if size <= limits.page_size_max:
            continue
        if size <= limit:
            fields = [record.key, record.value, *(value for _, value in record.headers)]
            size += sum(_escapes_size(data[:cut]) for data in fields if data)
        if size > limit:
            raise InvalidRequest(
                "size_max",
                f"the record at offset {record.offset} of partition {partition} needs more than "
                f"{limit} bytes of JSON: lower size_max, or download it by the route /record",
            )
        total_size += size
    return min(total_size, limit)


def _escapes_size(data: bytes) -> int:
    """Return the bytes that JSON's escapes add to a text, or that base64 adds to other data."""
    try:
        str(data, "utf-8")
    except UnicodeDecodeError:
        return len(data) // 3
    control_count = len(data) - len(bytes(data).translate(None, CONTROL_BYTES))
    return control_count * (CONTROL_ESCAPE_SIZE - 1)
