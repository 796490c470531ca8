"""Reads the committed offsets of groups, by librdkafka's C API and with a consumer's handle.

`AdminClient.list_consumer_group_offsets` has three faults in confluent-kafka 2.16:

- It crashes the process when a broker answers NOT_COORDINATOR, as in every rolling restart.
  librdkafka then notifies the client's own group, which only a consumer has (its issue 5040).
- It asks a group's former coordinator for ever.  Only a new client looks for the new one.
- It reads beyond the end of an offset's metadata, into the heap that holds the login's secret.
"""

import ctypes
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from ctypes import POINTER, byref, c_char_p, c_int, c_int32, c_int64, c_size_t, c_void_p

from confluent_kafka import Consumer, KafkaError, KafkaException

from distlog.mirror.native import NativePointer, NativeRequest, call, check
from distlog.mirror.values import GroupPosition
from distlog.records.partitions import TopicPartition

REQUEST = "ListConsumerGroupOffsets"
# librdkafka aborts the process if it finds the coordinator for a request that has timed out.
# So a request gets the longest timeout that the library allows, and we close its consumer instead.
NEVER_MS = 3_600_000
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
        answers: dict[str, GroupAnswer] = {}
        for first in range(0, len(groups), ASKED_COUNT_MAX):
            some = groups[first : first + ASKED_COUNT_MAX]
            answers |= self._read_some(some, require_stable=require_stable)
        codes = {each.code() for each in answers.values() if isinstance(each, KafkaError)}
        if codes - {KafkaError.GROUP_AUTHORIZATION_FAILED}:
            self.close()
        return answers

    def _read_some(self, groups: Sequence[str], *, require_stable: bool) -> dict[str, GroupAnswer]:
        answers: dict[str, GroupAnswer] = {}
        wait_ms = self._timeout_ms
        with ExitStack() as stack:
            requests = [self._ask(stack, each, require_stable=require_stable) for each in groups]
            for group, request in zip(groups, requests, strict=True):
                try:
                    answers[group] = _positions_in(request.answer(REQUEST, wait_ms))
                except KafkaException as error:
                    answers[group] = error.args[0]
                    if error.args[0].code() == KafkaError._TIMED_OUT:
                        # The later requests have waited for as long.
                        wait_ms = 0
        return answers

    def _ask(self, stack: ExitStack, group: str, *, require_stable: bool) -> NativeRequest:
        request = NativeRequest(stack, self._consumer, NEVER_MS)
        call("AdminOptions_set_require_stable_offsets", request.options, int(require_stable))
        asked = request.own(REQUEST, call(f"{REQUEST}_new", group.encode(), None))
        request.send(REQUEST, byref(asked), c_size_t(1))
        return request

    def close(self) -> None:
        consumer = self._consumer
        self._consumer = None
        if consumer is not None:
            consumer.close()


def _positions_in(answer: NativePointer) -> dict[TopicPartition, GroupPosition]:
    count = c_size_t()
    groups = call(
        "ListConsumerGroupOffsets_result_groups",
        answer,
        byref(count),
        result=POINTER(NativePointer),
    )
    assert count.value == 1, "the request has named one group"
    if error := call("group_result_error", groups[0]):
        check(call("error_code", error, result=c_int))
    partitions = call("group_result_partitions", groups[0], result=POINTER(NativePartitions))
    if not partitions:
        return {}
    positions = {}
    for each in partitions.contents.elements[: partitions.contents.count]:
        check(each.error)
        if each.offset >= 0:
            metadata = ctypes.string_at(each.metadata, each.metadata_size).decode(errors="replace")
            partition = TopicPartition(each.topic.decode(), each.partition)
            positions[partition] = GroupPosition(each.offset, metadata)
    return positions
