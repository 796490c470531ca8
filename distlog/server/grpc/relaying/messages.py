"""The first and the last message of a relayed call.  Later versions may append fields."""

import re
from collections.abc import Iterable
from typing import Annotated

import grpc
import msgspec

from distlog.cluster.pipes import PipeBroken
from distlog.server.grpc.handling.context import Metadata

CODES = {code.value[0]: code for code in grpc.StatusCode}
# gRPC's values of metadata are bytes if the name has this ending, and otherwise text.
BINARY = "-bin"
# gRPC sends only such names and texts.
NAME = re.compile(r"[0-9a-z_.-]+")
TEXT = re.compile(rb"[ -~]*")
# gRPC's clients may name a longer deadline, but timers have a limit.
TIMEOUT_MAX_S = 1e9

PackedMetadata = list[tuple[str, bytes]]


class Opening(msgspec.Struct, array_like=True, frozen=True):
    """A call and its client, as the entry sees them."""

    # Such as /log.v1.Log/Produce.
    path: str
    metadata: PackedMetadata
    auth_context: dict[str, list[bytes]]
    address: Annotated[str, msgspec.Meta(max_length=1000)]
    timeout_s: Annotated[float, msgspec.Meta(ge=0, le=TIMEOUT_MAX_S)] | None
    # As in the entry's `RelaySettings`.
    authorities: frozenset[str]
    access_settings: dict[str, str]


class Ending(msgspec.Struct, array_like=True, frozen=True):
    """The gRPC status of a call."""

    code: Annotated[int, msgspec.Meta(ge=0, le=16)] = 0
    text: str = ""
    trailers: PackedMetadata = []

    def __post_init__(self) -> None:
        for name, value in self.trailers:
            if not NAME.fullmatch(name) or not (name.endswith(BINARY) or TEXT.fullmatch(value)):
                raise ValueError("gRPC cannot send this trailer")


def decode[Decoded: (Opening, Ending)](data: bytes, kind: type[Decoded]) -> Decoded:
    """Parse a message of the other node.  Raises PipeBroken."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.MsgspecError, RecursionError, ValueError:
        raise PipeBroken("the other node has sent a malformed message") from None


def pack(metadata: Iterable[tuple[str, str | bytes]]) -> PackedMetadata:
    """Convert gRPC's metadata for a message."""
    return [(name, value.encode() if isinstance(value, str) else value) for name, value in metadata]


def unpack(metadata: PackedMetadata) -> Metadata:
    """Reverse `pack`."""
    return tuple(
        (name, value if name.endswith(BINARY) else value.decode(errors="replace"))
        for name, value in metadata
    )
