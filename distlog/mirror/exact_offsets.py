"""Reads a group's offsets by librdkafka's C API, because confluent-kafka garbles their metadata.

librdkafka gives the metadata a size, and no final NUL.  confluent-kafka 2.16 ignores the size, and
reads on into the heap, which also holds the login's secret.  Delete this file once the lowest
supported version respects the size.

The functions and structures here are librdkafka's stable interface.  The only private fact is that
a client's first field is its `rd_kafka_t`.
"""

from __future__ import annotations

import ctypes
from contextlib import ExitStack
from ctypes import POINTER, byref, c_char_p, c_int, c_int32, c_int64, c_size_t, c_void_p
from functools import cache
from typing import Any

from confluent_kafka import KafkaError, KafkaException, cimpl
from confluent_kafka.admin import AdminClient

from distlog.mirror.values import GroupPosition
from distlog.records.partitions import TopicPartition

ANY_OPERATION = 0


class NativePartition(ctypes.Structure):
    """`rd_kafka_topic_partition_t`."""

    _fields_ = (
        ("topic", c_char_p),
        ("partition", c_int32),
        ("offset", c_int64),
        ("metadata", c_void_p),
        ("metadata_size", c_size_t),
        ("opaque", c_void_p),
        ("error", c_int),
        ("private", c_void_p),
    )


class NativePartitions(ctypes.Structure):
    """`rd_kafka_topic_partition_list_t`."""

    _fields_ = (("count", c_int), ("capacity", c_int), ("elements", POINTER(NativePartition)))


class NativePointer(c_void_p):
    """A pointer.  ctypes would turn a plain `c_void_p` into an int, and pass that as 32 bits."""


def exact_positions(
    client: AdminClient, group: str, *, require_stable: bool, timeout_s: float
) -> dict[TopicPartition, GroupPosition]:
    """Return a group's committed offsets.  Blocks, and raises KafkaException."""
    handle = NativePointer.from_address(id(client) + object.__basicsize__)
    timeout_ms = int(1000 * timeout_s)
    with ExitStack() as stack:

        def new(kind: str, *arguments: object) -> Any:
            made = _call(f"{kind}_new", *arguments)
            stack.callback(_call, f"{kind}_destroy", made, result=None)
            return made

        queue = new("queue", handle)
        options = new("AdminOptions", handle, ANY_OPERATION)
        _call("AdminOptions_set_request_timeout", options, timeout_ms, None, c_size_t(0))
        _call("AdminOptions_set_require_stable_offsets", options, int(require_stable))
        request = new("ListConsumerGroupOffsets", group.encode(), None)
        _call("ListConsumerGroupOffsets", handle, byref(request), c_size_t(1), options, queue)
        event = _call("queue_poll", queue, 2 * timeout_ms)
        if not event:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        stack.callback(_call, "event_destroy", event, result=None)
        return _positions_in(event)


def _positions_in(event: NativePointer) -> dict[TopicPartition, GroupPosition]:
    _check(_call("event_error", event, result=c_int))
    answer = _call("event_ListConsumerGroupOffsets_result", event)
    count = c_size_t()
    groups = _call(
        "ListConsumerGroupOffsets_result_groups",
        answer,
        byref(count),
        result=POINTER(NativePointer),
    )
    assert count.value == 1, "the request has named one group"
    if error := _call("group_result_error", groups[0]):
        _check(_call("error_code", error, result=c_int))
    partitions = _call("group_result_partitions", groups[0], result=POINTER(NativePartitions))
    if not partitions:
        return {}
    positions = {}
    for each in partitions.contents.elements[: partitions.contents.count]:
        _check(each.error)
        if each.offset >= 0:
            metadata = ctypes.string_at(each.metadata, each.metadata_size).decode(errors="replace")
            partition = TopicPartition(each.topic.decode(), each.partition)
            positions[partition] = GroupPosition(each.offset, metadata)
    return positions


def _check(code: int) -> None:
    if code:
        raise KafkaException(KafkaError(code))


def _call(name: str, *arguments: object, result: Any = NativePointer) -> Any:
    function = _library()[f"rd_kafka_{name}"]
    function.restype = result
    return function(*arguments)


@cache
def _library() -> ctypes.CDLL:
    # The extension module resolves the names in the very librdkafka that it has loaded.
    return ctypes.CDLL(cimpl.__file__)
