"""Limits the memory for large records, before the node builds their response.

A packed Kafka batch of a few kilobytes can hold a record of many megabytes, and JSON can make that
record six times as large.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

from msgspec import UNSET, UnsetType

from distlog.errors import InvalidRequest
from distlog.records.kafka import KafkaRecord
from distlog.server.http.limits import ConsoleLimits, Quota
from distlog.server.http.scan import size_of

# The bytes that JSON writes as \u0000 and the like.
CONTROL_BYTES = bytes(byte for byte in range(32) if byte not in b"\b\t\n\f\r")
CONTROL_ESCAPE_SIZE = 6


class LargeRecords:
    """The memory for the records above the size of a page, in all responses under way."""

    def __init__(self, limits: ConsoleLimits) -> None:
        self._size_min = limits.page_size_max
        self._size_max = limits.shown_record_size_max
        self._quota = Quota("the size of large records in responses under way", self._size_max)

    def hold_json(
        self,
        subject: str,
        found: Sequence[tuple[int, KafkaRecord]],
        size_max: int | UnsetType = UNSET,
        *,
        remedy: str = "lower size_max, or download it by the route /record",
    ) -> AbstractContextManager[None]:
        """Hold the memory for the JSON of records, each with its partition.

        Raises InvalidRequest if one record is too large to show, and Overloaded.

        Args:
            size_max: The response cuts each key, value and header to this size.
        """
        total_size = 0
        for partition, record in found:
            size = self.json_size(record, size_max)
            if size > self._size_max:
                raise InvalidRequest(
                    f"the record at offset {record.offset} of partition {partition}",
                    f"needs more than {self._size_max} bytes of JSON: {remedy}",
                )
            total_size += size
        return self.hold(subject, total_size)

    def hold(self, subject: str, size: int) -> AbstractContextManager[None]:
        """Hold the memory for so many bytes.  Any size fits alone.  Raises Overloaded."""
        if size <= self._size_min:
            return nullcontext()
        return self._quota.hold(subject, min(size, self._size_max))

    def is_too_large(self, record: KafkaRecord) -> bool:
        return self.json_size(record) > self._size_max

    def json_size(self, record: KafkaRecord, size_max: int | UnsetType = UNSET) -> int:
        """Estimate the JSON of a record that is larger than a page; 0 for any other."""
        cut = 1 << 31 if size_max is UNSET else size_max
        size = size_of(record, cut)
        if size <= self._size_min:
            return 0
        if size <= self._size_max:
            fields = [record.key, record.value, *(value for _, value in record.headers)]
            size += sum(_escapes_size(data[:cut]) for data in fields if data)
        return size


def _escapes_size(data: bytes) -> int:
    """Return the bytes that JSON's escapes add to a text, or that base64 adds to other data."""
    try:
        str(data, "utf-8")
    except UnicodeDecodeError:
        return len(data) // 3
    control_count = len(data) - len(bytes(data).translate(None, CONTROL_BYTES))
    return control_count * (CONTROL_ESCAPE_SIZE - 1)
