"""A schema as plain data, the interface of a parsed one, and the limits of both."""

import hashlib
from dataclasses import dataclass
from typing import Any, Protocol

from distlog.errors import SchemaInvalid

# Confluent's names of the formats.
AVRO = "AVRO"
PROTOBUF = "PROTOBUF"
JSON = "JSON"
TYPES = (AVRO, PROTOBUF, JSON)

SCHEMA_SIZE_MAX = 1 << 20
# Indirect references count, too.
REFERENCES_MAX = 100
# Levels of nesting in the JSON of a schema, and in a value.
DEPTH_MAX = 100
# Fields and elements in one value.
ELEMENTS_MAX = 4_000_000
# Characters of the names and strings in one value's JSON.
# A long name in the schema is repeated for each element.
JSON_SIZE_MAX = 128 << 20
# A check reports at most this many incompatibilities.
INCOMPATIBILITIES_MAX = 20
PROBLEM_SIZE_MAX = 400


@dataclass(frozen=True, slots=True)
class ReferencedSource:
    """A schema that another schema refers to.

    `name` is the name in that reference: an Avro type, a path to import, or the target of `$ref`.
    """

    name: str
    text: str
    descriptor: bytes = b""


@dataclass(frozen=True, slots=True)
class SchemaSource:
    """Everything that `parse` needs."""

    type: str
    # For Protobuf, the text may also be a FileDescriptorProto in base64.
    text: str
    # Direct and indirect references, in any order.  If several have one name, the last counts.
    references: tuple[ReferencedSource, ...] = ()
    # `Schema.descriptor` of an earlier parse.  It saves compiling the text.
    descriptor: bytes = b""


@dataclass(frozen=True, slots=True)
class Incompatibility:
    """One reason why a reader's schema cannot read the records of a writer's schema."""

    # A path such as `Order.lines[].price`.
    field: str
    reason: str

    def __str__(self) -> str:
        return shortened(f"{self.field}: {self.reason}")


class Schema(Protocol):
    """A parsed schema.

    A payload is the bytes after the schema's id (`wire.py`).  For Protobuf it begins with the
    message indexes.
    """

    type: str
    # 32 bytes.  Equal for schemas that differ only in layout, comments, or between Protobuf's text
    # and descriptor.
    fingerprint: bytes
    # The text to store: compact JSON, or .proto text.
    text: str
    # A FileDescriptorProto for Protobuf, otherwise empty.
    descriptor: bytes

    def read(self, payload: bytes) -> Any:
        """Return the value as Confluent's deserializers do.

        For Avro it contains bytes, times and decimals.  For Protobuf it is a message.
        """

    def decode(self, payload: bytes) -> Any:
        """Return a value for `json_text`.  Bytes are base64, times ISO 8601, decimals strings."""

    def encode(self, value: Any, message: str = "") -> bytes:
        """Return the payload for a value of `read` or `decode`.

        `message` names a Protobuf message; the default is the first.
        """

    def incompatibilities(self, writer: Any) -> list[Incompatibility]:
        """Return why this schema cannot read the records of `writer`, which has the same type."""


def invalid_schema(problem: object) -> SchemaInvalid:
    """Return the error for a schema that cannot be parsed."""
    return SchemaInvalid(shortened(problem))


def shortened(problem: object) -> str:
    """Return a message of limited size that UTF-8 can encode.

    Libraries quote whole schemas and values.
    """
    text = str(problem)
    if len(text) > PROBLEM_SIZE_MAX:
        text = f"{text[: PROBLEM_SIZE_MAX // 2]} ... {text[-PROBLEM_SIZE_MAX // 2 :]}"
    return text.encode(errors="backslashreplace").decode()


def fingerprint_of(*parts: str | bytes) -> bytes:
    """Return a hash of the parts and their boundaries."""
    digests = (hashlib.sha256(p.encode() if isinstance(p, str) else p).digest() for p in parts)
    return hashlib.sha256(b"".join(digests)).digest()
