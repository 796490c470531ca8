"""Decodes Fetch requests and encodes their responses.

Unlike the general codec, this module makes no object for each partition, and copies no large batch.
"""

import struct
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

import numpy as np
from msgspec.structs import replace

from distlog.server.kafka.handling.fetch_sessions import SessionPartition, SessionTopic
from distlog.server.kafka.handling.request import Parts, Request
from distlog.server.kafka.messages.fetch import FETCH, FetchPartition, FetchRequest, FetchTopic
from distlog.server.kafka.wire.codec import INT32, size_writer, string_writer
from distlog.server.kafka.wire.schema import Field, Message, Schema

# partition i32, error i16, high watermark i64, last stable offset i64
PARTITION = struct.Struct(">ihqq")
START_OFFSET = struct.Struct(">q")
# error i16, session i32
SESSION = struct.Struct(">hi")
# Up to this average size, joining the parts of a partition costs less than handing each part to the
# socket.
JOINED_PART_SIZE_MAX = 2 << 10


class PackedTopic(Message, frozen=True):
    topic_id: bytes
    topic: str
    # Rows of the type that `row_type` returns.
    partitions: bytes

    FIELDS = (
        *FetchTopic.FIELDS[:-1],
        Field("partitions", FetchPartition, is_array=True, is_packed=True),
    )


class PackedFetchRequest(FetchRequest, frozen=True):
    topics: Sequence[PackedTopic]  # type: ignore[assignment]

    FIELDS = tuple(  # type: ignore[assignment]
        replace(each, kind=PackedTopic) if each.kind is FetchTopic else each
        for each in FetchRequest.FIELDS
    )


PACKED_FETCH = Schema(
    FETCH.key, FETCH.name, FETCH.last, FETCH.flexible_from, PackedFetchRequest, FETCH.response
)


@cache
def row_type(version: int) -> np.dtype[Any]:
    """Return the layout of a partition in a request."""
    formats = {"int32": ">i4", "int64": ">i8"}
    fields = [each for each in FetchPartition.FIELDS if each.first <= version <= each.last]
    tags = [("tags", "u1")] if version >= FETCH.flexible_from else []
    return np.dtype([(each.name, formats[str(each.kind)]) for each in fields] + tags)


class ResponseWriter:
    """Writes one response, topic by topic."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._version = request.version
        self._size_of = size_writer(request.is_flexible)
        self._no_tags = b"\0" if request.is_flexible else b""
        # The bytes that follow the head of a partition without records.
        self._no_records = self._size_of(0) + self._no_tags
        self._parts: list[bytes | memoryview] = []
        # The fields and small records that follow the last large records in `_parts`.
        self._fields: list[bytes | memoryview] = []
        self._topic_count = 0

    def note_head(self, partition: SessionPartition) -> bool:
        """Encode the fields before a partition's records; return whether they have changed."""
        ends = partition.high_watermark, partition.stable_offset
        head = PARTITION.pack(partition.partition, partition.code, *ends)
        if self._version >= 5:
            head += START_OFFSET.pack(partition.start_offset)
        # The list of aborted transactions is always empty.
        head += self._size_of(0)
        if self._version >= 11:
            head += INT32.pack(partition.preferred_replica)
        before = partition.head
        partition.head = head
        return head != before

    def add_some(self, topic: SessionTopic, partitions: Sequence[SessionPartition]) -> None:
        """Write these partitions of a topic."""
        self._begin_topic(topic, len(partitions))
        for each in partitions:
            self._add_partition(each)
        self._fields.append(self._no_tags)

    def add_all(self, topic: SessionTopic, changed: Iterable[SessionPartition]) -> None:
        """Write all partitions of a topic in the order of the request.

        Args:
            changed: The partitions with a new head or with records, in the order of the request.
        """
        count = len(topic.partitions)
        self._begin_topic(topic, count)
        if count:
            self._add_rows(topic, changed)
        self._fields.append(self._no_tags)

    def _add_rows(self, topic: SessionTopic, changed: Iterable[SessionPartition]) -> None:
        """Write the cached empty rows, and replace the rows of partitions that have records."""
        if not topic.empty_rows:
            in_order = [topic.partitions[number] for number in topic.rows["partition"].tolist()]
            topic.empty_rows += self._no_records.join([each.head for each in in_order] + [b""])
        size = len(topic.empty_rows) // len(topic.partitions)
        for each in changed:
            start = each.slot * size
            topic.empty_rows[start : start + len(each.head)] = each.head
        in_slots = np.frombuffer(topic.empty_rows, f"V{size}")
        ordered = np.empty_like(in_slots)
        ordered[topic.positions] = in_slots
        rows = ordered.tobytes()
        start = 0
        for each in changed:
            if each.size:
                end = topic.positions.item(each.slot) * size
                self._fields.append(rows[start:end])
                self._add_partition(each)
                start = end + size
        self._fields.append(rows[start:])

    def _begin_topic(self, topic: SessionTopic, partition_count: int) -> None:
        key = topic.key
        name = key if isinstance(key, bytes) else string_writer(self._request.is_flexible)(key)
        self._fields += (name, self._size_of(partition_count))
        self._topic_count += 1

    def _add_partition(self, partition: SessionPartition) -> None:
        self._fields += (partition.head, self._size_of(partition.size))
        if partition.size <= len(partition.parts) * JOINED_PART_SIZE_MAX:
            self._fields.append(b"".join(partition.parts))
        else:
            self._parts += (b"".join(self._fields), *partition.parts)
            self._fields = []
        self._fields.append(self._no_tags)

    def finish(self, code: int, session_id: int) -> Parts:
        head = self._request.response_header() + INT32.pack(self._request.throttle_time_ms)
        if self._version >= 7:
            head += SESSION.pack(code, session_id)
        head += self._size_of(self._topic_count)
        return [head, *self._parts, b"".join([*self._fields, self._no_tags])]
