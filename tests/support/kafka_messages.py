"""Random kio messages of every API and version, and the node's reader without a connection."""

from dataclasses import fields, is_dataclass
from datetime import UTC, datetime, timedelta
from random import Random
from types import NoneType, SimpleNamespace
from typing import Any, cast, get_args, get_origin
from uuid import UUID

from kio.schema.errors import ErrorCode
from kio.serial import entity_writer

from distlog.server.kafka.apis.produce import Produce
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.table import APIS
from tests.support.kafka_protocol import Written

# The last two strings need a size of two bytes in flexible versions.
STRINGS = ("", "a", "orders", "größe", "x" * 127, "y" * 300)
BITS = {"int8": 8, "int16": 16, "int32": 32, "int64": 64}


def random_message(schema: Any, random: Random) -> Any:
    """Return an instance of a class of kio.  Half of the tagged fields keep their default."""
    return schema(
        **{
            field.name: _value(field.type, field.metadata.get("kafka_type"), random)
            for field in fields(schema)
            if "tag" not in field.metadata or random.random() < 0.5
        }
    )


def bytes_of(message: Any) -> bytes:
    """Return a message as kio encodes it."""
    written = Written()
    entity_writer(type(message))(written, message)
    return bytes(written)


def read_request(data: bytes, element_count_max: int = 100_000, *, is_kept: bool = False) -> Any:
    """Read a request without its size as a connection does.  Raises MalformedRequest."""
    frame = memoryview(data)
    unused = cast(Any, None)
    request = Request(frame, APIS, unused, 0.0, unused)
    if not request.api.has_records:
        return request.read(data, element_count_max)
    context: Any = SimpleNamespace(limits=KafkaLimits(element_count_max=element_count_max))
    return Produce(context, request, frame, is_kept=is_kept)


def _value(annotation: Any, kind: str, random: Random) -> Any:
    arguments = get_args(annotation)
    if NoneType in arguments:
        return None if random.random() < 0.25 else _value(arguments[0], kind, random)
    if get_origin(annotation) is tuple:
        return tuple(_value(arguments[0], kind, random) for _ in range(random.choice((0, 1, 2, 2))))
    if is_dataclass(annotation):
        return random_message(annotation, random)
    if kind in BITS:
        return random.getrandbits(BITS[kind]) - (1 << BITS[kind] - 1)
    number = random.getrandbits(16)
    return {
        "bool": number % 2 == 1,
        "uint16": number,
        "float64": number / 8,
        "string": STRINGS[number % len(STRINGS)],
        "bytes": random.randbytes(number % 200),
        "records": random.randbytes(number % 200),
        "uuid": UUID(int=number + 1),
        "error_code": ErrorCode(number % 50),
        "timedelta_i32": timedelta(seconds=number),
        "timedelta_i64": timedelta(seconds=number),
        "datetime_i64": datetime.fromtimestamp(number, UTC),
    }[kind]
