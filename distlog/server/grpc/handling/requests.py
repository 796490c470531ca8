"""Reads a request: its message, its topic and its partition."""

from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from typing import Any, Protocol

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

from distlog.api.large_field import SIZED, read_field
from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import data_shards_in
from distlog.cluster.core_log import CoreLog
from distlog.errors import (
    InvalidRequest,
    PartitionCountChanged,
    TopicNotFound,
)
from distlog.records.partitions import SEPARATOR, TopicPartition, partition_of_key
from distlog.server.common.gate import DEFAULT_TOPIC
from distlog.server.common.limits import ServerLimits
from distlog.state.groups.limits import SESSIONS
from distlog.state.transactions.limits import LIMITS

TOPIC_NAME_LENGTH_MAX = 249
# Limit of the fields in a request.  A field can be as small as two bytes, so the largest message
# could have six million, which would hold up the event loop for many seconds.
FIELD_COUNT_MAX = 32_768
# As `ProduceRequest.partition`: the node chooses the partition by the record's key.
# An absent partition cannot mean "by key", because older stubs leave out partition 0.
BY_KEY = 0xFFFF_FFFF
# The event loop hashes the key, which takes several milliseconds at this size.
HASHED_KEY_SIZE_MAX = 64 << 10


class NamesPartition(Protocol):
    """A request about one partition."""

    @property
    def topic(self) -> str: ...
    @property
    def partition(self) -> int: ...


def parse[Parsed: Message](message_class: type[Parsed], data: bytes) -> Parsed:
    """Return the message that `data` encodes.

    Raises InvalidRequest if it encodes none, or has too many fields.
    """
    try:
        if len(data) > 2 * FIELD_COUNT_MAX:
            check_field_count(message_class, data)
        return message_class.FromString(data)
    except DecodeError:
        raise not_a_message(message_class) from None


def check_field_count(message_class: type[Message], data: bytes) -> None:
    """Raise InvalidRequest for a serialized request with too many fields and list elements.

    The fields of its records, and of the requests in its bundle, count too.
    Raises DecodeError if `data` is no message.
    """
    # A stack of the messages that contain `position`: their inner messages by tag, and their end.
    within = [(_inner_messages(message_class.DESCRIPTOR), len(data))]
    position = 0
    for _ in range(FIELD_COUNT_MAX):
        if position == len(data):
            return
        while position == within[-1][1]:
            within.pop()
        inner, end = within[-1]
        tag, start, position = read_field(data, position)
        if position > end:
            raise DecodeError("a record ends within a field")
        if tag in inner:
            within.append((_inner_messages(inner[tag]), position))
            position = start
    if position < len(data):
        problem = (
            f"has more than {FIELD_COUNT_MAX} fields, headers and other list elements: send fewer "
            "at a time"
        )
        raise InvalidRequest("request", problem)


@cache
def _inner_messages(descriptor: Descriptor) -> dict[int, Descriptor]:
    """Return, by tag, the fields of a message that hold messages whose fields are counted too."""
    fields = (each for each in descriptor.fields if each.name in ("records", "appends", "commit"))
    inner = {each.number << 3 | SIZED: each.message_type for each in fields if each.message_type}
    if bundle := descriptor.fields_by_name.get("bundle"):
        inner[bundle.number << 3 | SIZED] = descriptor
    return inner


def not_a_message(message_class: type[Message]) -> InvalidRequest:
    """Return the error for bytes that encode no message of this class."""
    name = message_class.DESCRIPTOR.full_name
    problem = f"is not a {name}: generate the client from log.proto"
    return InvalidRequest(field="request", problem=problem)


def check_topic(name: str) -> None:
    """Raise InvalidRequest for a name that has a colon, or is too long to quote in an error."""
    if len(name) > TOPIC_NAME_LENGTH_MAX:
        problem = (
            f"the name has {len(name)} characters, at most {TOPIC_NAME_LENGTH_MAX} are possible"
        )
        raise InvalidRequest(field="topic", problem=problem)
    if SEPARATOR in name:
        raise InvalidRequest(field="topic", problem=f"no name has a {SEPARATOR!r} in it: {name!r}")


def check_transactional_id(name: str) -> None:
    """Raise InvalidRequest for an id that is too long to exist, and so to quote in an error."""
    if len(name) > LIMITS.id_size_max:
        raise InvalidRequest("transactional_id", f"has at most {LIMITS.id_size_max} bytes")


def check_count(field: str, named: Sequence[Any]) -> None:
    """Raise InvalidRequest for a list with more partitions than can exist.

    A request may repeat partitions, and each element takes time.
    """
    if len(named) > SESSIONS.named_count_max:
        raise InvalidRequest(
            field, f"has {len(named)} elements, and at most {SESSIONS.named_count_max} exist"
        )


def partition_of(request: NamesPartition) -> TopicPartition:
    """Return the partition that a request is about.  Raises InvalidRequest."""
    return _checked_partition(request.topic, request.partition)


# Every record passes here, and a lookup is faster than the check and a new tuple.
@lru_cache(maxsize=4096)
def _checked_partition(topic: str, partition: int) -> TopicPartition:
    check_topic(topic)
    return TopicPartition(topic or DEFAULT_TOPIC, partition)


def partition_by_key(log: CoreLog, topic: str, request: log_pb2.ProduceRequest) -> TopicPartition:
    """Return the partition for a request with BY_KEY.  Raises InvalidRequest.

    For an unknown topic that is partition 0, so that the write fails like any other.
    """
    if not request.HasField("key"):
        raise InvalidRequest("key", f"is missing, but partition {BY_KEY} means 'by key'")
    if len(request.key) > HASHED_KEY_SIZE_MAX:
        raise _not_by_key(f"a key above {HASHED_KEY_SIZE_MAX} bytes")
    if request.producer_id:
        raise _not_by_key("producer_id, because each partition has its own sequences")
    if request.HasField("expected_offset"):
        raise _not_by_key("expected_offset, because each partition has its own offsets")
    if data_shards_in(log.reads.shards(topic)):
        raise _not_by_key("a topic that has partitions on data shards")
    partition_count = several_partitions(log, topic)
    if not partition_count:
        return TopicPartition(topic, 0)
    return TopicPartition(topic, partition_of_key(request.key, partition_count))


def check_default_partition(log: CoreLog, request: log_pb2.ProduceRequest) -> None:
    """Raise InvalidRequest if a key would go to partition 0 only because the request names none."""
    if not request.HasField("partition") and request.HasField("key"):
        _check_keys_of_partition_0(log, request, [request.key], f"{BY_KEY} for the key's partition")


def check_default_batch_partition(log: CoreLog, request: log_pb2.ProduceBatchRequest) -> None:
    """Do the same for the `records` of a batch.  Whoever encodes blocks chooses partitions too."""
    if request.records and not request.partition:
        keys = (record.key for record in request.records if record.HasField("key"))
        _check_keys_of_partition_0(log, request, keys, "a batch for each key's partition")


def _check_keys_of_partition_0(
    log: CoreLog,
    request: log_pb2.ProduceRequest | log_pb2.ProduceBatchRequest,
    keys: Iterable[bytes],
    remedy: str,
) -> None:
    if request.partition_count or request.HasField("expected_offset"):
        return
    partition_count = several_partitions(log, request.topic)
    if not partition_count:
        return
    hashed_size = 0
    for key in keys:
        if len(key) > HASHED_KEY_SIZE_MAX or partition_of_key(key, partition_count):
            problem = (
                "is missing, and partition 0 could part a record from the others of its key: send "
                f"{remedy}, or a number and partition_count = {partition_count}"
            )
            raise InvalidRequest("partition", problem)
        hashed_size += len(key)
        if hashed_size > HASHED_KEY_SIZE_MAX:
            # Further keys would hold up the event loop.
            return


def check_single_partition(log: CoreLog, request: log_pb2.ConsumeRequest) -> None:
    """Raise InvalidRequest if the offset of a request could belong to several partitions."""
    if request.needs_single_partition and (count := several_partitions(log, request.topic)):
        problem = (
            f"{request.topic or DEFAULT_TOPIC} has {count} partitions, each with offsets of its "
            f"own: name the one of offset {request.offset}"
        )
        raise InvalidRequest("partition", problem)


def _not_by_key(obstacle: str) -> InvalidRequest:
    problem = (
        f"'by key' does not work with {obstacle}: hash the key with murmur2 yourself, and send "
        "partition and partition_count"
    )
    return InvalidRequest("partition", problem)


def check_partition_count(
    log: CoreLog,
    request: log_pb2.ProduceRequest | log_pb2.ProduceBatchRequest | log_pb2.ConsumeKeyRequest,
) -> None:
    """Raise PartitionCountChanged if the client assumed another number of partitions.

    Also raises TopicNotFound.
    """
    if request.partition_count:
        partition_count = log.reads.partition_count(request.topic)
        if partition_count != request.partition_count:
            raise PartitionCountChanged(request.topic or DEFAULT_TOPIC, partition_count)


def record_size_max_of(log: CoreLog, limits: ServerLimits, topic: str) -> int:
    """Return the size limit for a record of this topic: the topic's own, or else the node's."""
    own = log.reads.settings(topic).record_size_max
    return min(own, limits.topic_record_size_max) if own else limits.record_size_max


def several_partitions(log: CoreLog, topic: str) -> int:
    """Return the number of partitions for a response: 0 for one partition, or for no such topic."""
    try:
        partition_count = log.reads.partition_count(topic)
    except TopicNotFound:
        return 0
    return partition_count if partition_count > 1 else 0
