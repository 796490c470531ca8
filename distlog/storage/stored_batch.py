"""A batch that was read from a log."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    PREFIX,
    PREFIX_SIZE,
    kafka_offset_count,
    split_frames,
)


class StoredFrame(NamedTuple):
    """One frame of a batch: its offsets, and its bytes in `StoredBatch.frames`, prefix included."""

    base_offset: int
    next_offset: int
    position: int
    end_position: int


@dataclass(frozen=True, slots=True)
class StoredBatch:
    """One batch.  `frames` are its bytes in the store, prefixes included, and `data_crc32c` covers them."""

    base_offset: int
    record_count: int
    attributes: int
    timestamp_ms: int
    # The entry that brought the batch.  No decision depends on it.
    raft_index: int
    term: int
    data_crc32c: int
    frames: bytes

    @property
    def next_offset(self) -> int:
        return self.base_offset + self.record_count

    def records(self) -> Iterator[bytes]:
        """Yield the data of each frame: a record, or a Kafka batch."""
        return split_frames(self.frames)

    def split(self) -> Iterator[StoredFrame]:
        """Yield the place of each frame."""
        offset, position = self.base_offset, 0
        is_kafka = self.attributes & ATTRIBUTE_KAFKA
        while position < len(self.frames):
            end = position + PREFIX_SIZE + int(PREFIX.unpack_from(self.frames, position)[0])
            next_offset = offset + (kafka_offset_count(self.frames, position) if is_kafka else 1)
            yield StoredFrame(offset, next_offset, position, end)
            offset, position = next_offset, end
