"""The types that declare Kafka's messages.

`messages/` holds the declarations, and `codec.py` reads and writes messages according to them.
"""

from collections.abc import Sequence
from typing import Any, ClassVar

from msgspec import Struct

# Later than any version.
NEVER = (1 << 15) - 1
ZERO_UUID = bytes(16)


class Field(Struct, frozen=True):
    """One field of a message, in versions `first` to `last`."""

    name: str
    # Kafka's name of a primitive type, or a structure.
    kind: str | type[Message]
    first: int = 0
    last: int = NEVER
    is_array: bool = False
    is_nullable: bool = False
    # In a request: the field's value in versions that lack the field.
    # For a tagged field: the value that is not sent.
    default: Any = None
    # None: the field has a fixed place.  Only responses declare tagged fields.
    tag: int | None = None
    # In a request: the array of all-number structures is not decoded, but kept as bytes for NumPy.
    is_packed: bool = False


class Message(Struct, frozen=True, gc=False):
    """A request, a response, or a nested structure, with the fields of all versions."""

    # In the order of their encoding.
    FIELDS: ClassVar[tuple[Field, ...]] = ()


class Encoded[Element](Struct, frozen=True):
    """An array that `codec.encode_array` has encoded already, for one version."""

    data: bytes


# An array in a response.
type Array[Element] = Sequence[Element] | Encoded[Element]


class Schema[RequestBody: Message, ResponseBody: Message](Struct, frozen=True):
    """The messages of one API, from version 0 to `last`."""

    key: int
    name: str
    last: int
    # The first version with compact strings and arrays, and with tagged fields.
    flexible_from: int
    request: type[RequestBody]
    response: type[ResponseBody]
