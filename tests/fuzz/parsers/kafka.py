"""Requests of Kafka clients: each API, in the oldest and newest version that a node serves."""

from random import Random

from kio.index import load_request_schema

from distlog.records.partitions import TopicPartition
from distlog.server.kafka.table import APIS
from distlog.server.kafka.wire.codec import MalformedRequest
from distlog.state.groups.epochs import Grant, allows_commit, decode_grants, encode_grants, epoch_in
from tests.fuzz.parsers.parser import NUMBERS, Parser
from tests.support.kafka_messages import bytes_of, random_message, read_request
from tests.support.kafka_protocol import HEADER, kio_versions

# Of big-endian numbers.
SIZES = (1, 2, 4, 8)
CANDIDATE_COUNT = 5


def examples() -> list[bytes]:
    """Return requests without their size.

    Each is the longest of a few random ones, so that few of its arrays are empty.
    """
    found = []
    random = Random(0)
    for api in APIS.values():
        for version in (kio_versions(api)[0], kio_versions(api)[-1]):
            schema = load_request_schema(api.key, version)
            header = HEADER.pack(api.key, version, 1, 1) + b"c" + b"\0" * schema.__flexible__
            bodies = [bytes_of(random_message(schema, random)) for _ in range(CANDIDATE_COUNT)]
            found.append(header + max(bodies, key=len))
    return found


def number_field(data: bytes, source: Random) -> bytes:
    """Put another number somewhere into a request."""
    size = source.choice(SIZES)
    position = source.randrange(len(data) - size)
    number = source.choice(NUMBERS) & ((1 << 8 * size) - 1)
    return data[:position] + number.to_bytes(size, "big") + data[position + size :]


def read_assignment(data: bytes) -> None:
    """Read a stored assignment as applying a commit does, and as a new leader does."""
    allows_commit(data, max(epoch_in(data) - 1, 1), [(7, 0)])
    decode_grants(data)


def kafka_parsers() -> list[Parser[bytes]]:
    grants = {TopicPartition("jobs", number): Grant(7, number, number + 1) for number in range(3)}
    return [
        Parser(
            "assignments with epochs", [encode_grants(5, grants)], read_assignment, (), number_field
        ),
        Parser(
            "requests of Kafka clients", examples(), read_request, (MalformedRequest,), number_field
        ),
    ]
