"""Encodes and decodes the subscriptions and assignments of consumers.

These are Kafka's formats.  The coordinator of a classic group passes them on without reading them.
distlog's own members use them, too, so Kafka's tools and distlog's can describe every group.

    subscription   version i16, topics [text], user data; newer versions append more fields
    assignment     version i16, topics [text, partitions [i32]], user data

Numbers are big-endian.  An array begins with its i32 count, and a text with its i16 size.
User data begins with its i32 size, which is -1 if there is no user data.
"""

import struct
from collections.abc import Iterable, Sequence
from itertools import groupby

from distlog.records.partitions import TopicPartition

PROTOCOL_TYPE = "consumer"
INT16 = struct.Struct(">h")
INT32 = struct.Struct(">i")
VERSION = INT16.pack(0)
NO_USER_DATA = INT32.pack(-1)
# Limit on the topics and partitions that are decoded for one group.
# A correct assignment names each partition once, and a cluster has at most 10,000.
ASSIGNED_COUNT_MAX = 40_000


def encode_subscription(topics: Sequence[str], user_data: bytes = b"") -> bytes:
    return b"".join((VERSION, INT32.pack(len(topics)), *map(_text, topics), _data(user_data)))


def encode_assignment(partitions: Iterable[TopicPartition], user_data: bytes = b"") -> bytes:
    topics = [
        (topic, [partition.partition for partition in found])
        for topic, found in groupby(sorted(partitions), lambda partition: partition.topic)
    ]
    parts = [VERSION, INT32.pack(len(topics))]
    for topic, numbers in topics:
        parts.append(_text(topic))
        parts.append(struct.pack(f">i{len(numbers)}i", len(numbers), *numbers))
    return b"".join((*parts, _data(user_data)))


def decode_subscription(data: bytes) -> tuple[str, ...]:
    """Return the topics of a subscription; () if it has another format."""
    topics, _ = _split_subscription(data)
    return topics


def subscription_user_data(data: bytes) -> bytes:
    """Return the user data in a result of `encode_subscription`."""
    _, topics_end = _split_subscription(data)
    return data[topics_end + INT32.size :]


def _split_subscription(data: bytes) -> tuple[tuple[str, ...], int]:
    """Return the topics of a subscription, and the position after them."""
    try:
        count, position = _int32(data, INT16.size)
        topics = []
        for _ in range(count):
            topic, position = _read_text(data, position)
            topics.append(topic)
        return tuple(topics), position
    except struct.error, UnicodeDecodeError:
        return (), len(data)


def decode_assignment(data: bytes) -> tuple[TopicPartition, ...]:
    """Return the partitions of an assignment; () if it has another format."""
    return decode_assignments([data])[0]


def decode_assignments(assignments: Iterable[bytes]) -> list[tuple[TopicPartition, ...]]:
    """Return the partitions of each assignment of a group.

    An assignment gives () if it has another format, or if it would take the group's total above
    ASSIGNED_COUNT_MAX.  A Kafka client may have written the assignments, so the partitions need not
    exist.
    """
    room = ASSIGNED_COUNT_MAX

    def count_at(data: bytes, position: int) -> tuple[int, int]:
        nonlocal room
        count, position = _int32(data, position)
        if not 0 <= count <= min(room, len(data)):
            raise struct.error("an array is too long")
        room -= count
        return count, position

    def decode(data: bytes) -> tuple[TopicPartition, ...]:
        partitions = []
        try:
            topic_count, position = count_at(data, INT16.size)
            for _ in range(topic_count):
                topic, position = _read_text(data, position)
                count, position = count_at(data, position)
                numbers = struct.unpack_from(f">{count}i", data, position)
                partitions += [TopicPartition(topic, number) for number in numbers]
                position += count * INT32.size
        except struct.error, UnicodeDecodeError:
            return ()
        return tuple(partitions)

    return [decode(data) for data in assignments]


def _text(text: str) -> bytes:
    data = text.encode()
    return INT16.pack(len(data)) + data


def _data(data: bytes) -> bytes:
    return INT32.pack(len(data)) + data if data else NO_USER_DATA


def _int32(data: bytes, position: int) -> tuple[int, int]:
    return int(INT32.unpack_from(data, position)[0]), position + INT32.size


def _read_text(data: bytes, position: int) -> tuple[str, int]:
    (size,) = INT16.unpack_from(data, position)
    start = position + INT16.size
    end = position + INT16.size + size
    if size < 0 or end > len(data):
        raise struct.error("a text ends too early")
    return data[start:end].decode(), end
