"""Reads the ids of topics, by librdkafka's C API.

`AdminClient.describe_topics` never frees the id of a topic in confluent-kafka 2.16, and the command
asks for the ids several times in a second.
"""

from collections.abc import Collection
from contextlib import ExitStack
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t

from confluent_kafka import KafkaError

from distlog.mirror.native import NativePointer, NativeRequest, call

REQUEST = "DescribeTopics"


def read_topic_ids(
    client: object, names: Collection[str], timeout_s: float
) -> dict[str, str | KafkaError]:
    """Return the id of each topic in base64, or why it is unknown.

    Blocks, and raises KafkaException.
    """
    timeout_ms = int(1000 * timeout_s)
    with ExitStack() as stack:
        request = NativeRequest(stack, client, timeout_ms)
        texts = (c_char_p * len(names))(*(name.encode() for name in names))
        topics = call("TopicCollection_of_topic_names", texts, c_size_t(len(names)))
        request.send(REQUEST, request.own("TopicCollection", topics))
        count = c_size_t()
        descriptions = call(
            "DescribeTopics_result_topics",
            request.answer(REQUEST, 2 * timeout_ms),
            byref(count),
            result=POINTER(NativePointer),
        )
        unknown = KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART)
        found: dict[str, str | KafkaError] = dict.fromkeys(names, unknown)
        for each in filter(None, descriptions[: count.value]):
            name = call("TopicDescription_name", each, result=c_char_p).decode()
            if error := call("TopicDescription_error", each):
                found[name] = KafkaError(call("error_code", error, result=c_int))
            else:
                uuid = call("TopicDescription_topic_id", each)
                found[name] = call("Uuid_base64str", uuid, result=c_char_p).decode()
        return found
