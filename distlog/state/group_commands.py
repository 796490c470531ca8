"""The encoding of consumer group commands (docs/change/formats.md).

Every decoder raises struct.error or ValueError for malformed data.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from distlog.state.groups.stored import (
    CommittedOffset,
    FieldReader,
    StoredGroup,
    encode_offset,
    encode_text,
)

# generation, offset_count; then group and member, and the offsets
COMMIT_HEAD = struct.Struct("<iI")
COUNT = struct.Struct("<I")
# topic id, partition
PARTITION = struct.Struct("<QI")


def encode_commit(
    group: str, member_id: str, generation: int, offsets: Sequence[CommittedOffset]
) -> bytes:
    head = COMMIT_HEAD.pack(generation, len(offsets)), encode_text(group), encode_text(member_id)
    return b"".join((*head, *map(encode_offset, offsets)))


def decode_commit(body: bytes) -> tuple[str, str, int, tuple[CommittedOffset, ...]]:
    """Return group, member, generation and offsets."""
    fields = FieldReader(body)
    generation, count = fields.unpack(COMMIT_HEAD)
    group, member_id = fields.text(), fields.text()
    offsets = tuple([fields.offset() for _ in range(count)])
    fields.finish()
    return group, member_id, generation, offsets


def decode_stored_group(body: bytes) -> StoredGroup:
    fields = FieldReader(body)
    group = fields.group()
    fields.finish()
    return group


def encode_names(names: Sequence[str]) -> bytes:
    return b"".join((COUNT.pack(len(names)), *map(encode_text, names)))


def decode_names(body: bytes) -> tuple[str, ...]:
    fields = FieldReader(body)
    (count,) = fields.unpack(COUNT)
    names = tuple([fields.text() for _ in range(count)])
    fields.finish()
    return names


def encode_forgotten(group: str, partitions: Sequence[tuple[int, int]]) -> bytes:
    rows = [PARTITION.pack(*partition) for partition in partitions]
    return b"".join((COUNT.pack(len(rows)), encode_text(group), *rows))


def decode_forgotten(body: bytes) -> tuple[str, tuple[tuple[int, int], ...]]:
    """Return the group, and its partitions by topic id and number."""
    fields = FieldReader(body)
    (count,) = fields.unpack(COUNT)
    group = fields.text()
    partitions = []
    for _ in range(count):
        topic_id, partition = fields.unpack(PARTITION)
        partitions.append((topic_id, partition))
    fields.finish()
    return group, tuple(partitions)
