"""Reads the committed offsets of groups, by librdkafka's C API and with a consumer's handle.

`AdminClient.list_consumer_group_offsets` has three faults in confluent-kafka 2.16:

- It crashes the process when a broker answers NOT_COORDINATOR, as in every rolling restart.
  librdkafka then notifies the client's own group, which only a consumer has (its issue 5040).
- It asks a group's former coordinator for ever.  Only a new client looks for the new one.
- It reads beyond the end of an offset's metadata, into the heap that holds the login's secret.

The functions and structures here are librdkafka's stable interface.  The only private fact is that
a client's first field is its `rd_kafka_t`.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from ctypes import POINTER, byref, c_char_p, c_int, c_int32, c_int64, c_size_t, c_void_p
from functools import cache
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, cimpl

from distlog.mirror.values import GroupPosition
from distlog.records.partitions import TopicPartition

ANY_OPERATION = 0
# This many groups are asked at the same time.
ASKED_COUNT_MAX = 100
# A group's positions, or the reason why they are unknown.
GroupAnswer = dict[TopicPartition, GroupPosition] | KafkaError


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


class PositionReader:
    """Asks the groups' coordinators.  It blocks, and only one thread may use it."""

    def __init__(self, new_consumer: Callable[[], Consumer], timeout_s: float) -> None:
        self._new_consumer = new_consumer
        self._timeout_ms = int(1000 * timeout_s)
        # None before the first read, and after a failure.
        self._consumer: Consumer | None = None

    def read(self, groups: Sequence[str], *, require_stable: bool) -> dict[str, GroupAnswer]:
        """Return an answer for each group.  Raises the errors of `new_consumer`."""
        if self._consumer is None:
            self._consumer = self._new_consumer()
        # Polling renews the token, and drops the errors about the consumer's own unused group.
        while self._consumer.poll(0) is not None:
            pass
        answers = {}
        for first in range(0, len(groups), ASKED_COUNT_MAX):
            some = groups[first : first + ASKED_COUNT_MAX]
            with ExitStack() as stack:
                queues = [self._ask(stack, each, require_stable=require_stable) for each in some]
                for group, queue in zip(some, queues, strict=True):
                    answers[group] = self._answer_in(queue)
        codes = {each.code() for each in answers.values() if isinstance(each, KafkaError)}
        if codes - {KafkaError.GROUP_AUTHORIZATION_FAILED}:
            self.close()
        return answers

    def _ask(self, stack: ExitStack, group: str, *, require_stable: bool) -> Any:
        """Send a request, and return the queue for its answer."""

        def new(kind: str, *arguments: object) -> Any:
            made = _call(f"{kind}_new", *arguments)
            stack.callback(_call, f"{kind}_destroy", made, result=None)
            return made

        handle = NativePointer.from_address(id(self._consumer) + object.__basicsize__)
        queue = new("queue", handle)
        options = new("AdminOptions", handle, ANY_OPERATION)
        _call("AdminOptions_set_request_timeout", options, self._timeout_ms, None, c_size_t(0))
        _call("AdminOptions_set_require_stable_offsets", options, int(require_stable))
        request = new("ListConsumerGroupOffsets", group.encode(), None)
        _call("ListConsumerGroupOffsets", handle, byref(request), c_size_t(1), options, queue)
        return queue

    def _answer_in(self, queue: NativePointer) -> GroupAnswer:
        event = _call("queue_poll", queue, 2 * self._timeout_ms)
        if not event:
            return KafkaError(KafkaError._TIMED_OUT)
        try:
            return _positions_in(event)
        except KafkaException as error:
            cause: KafkaError = error.args[0]
            return cause
        finally:
            _call("event_destroy", event, result=None)

    def close(self) -> None:
        consumer = self._consumer
        self._consumer = None
        if consumer is not None:
            consumer.close()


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
